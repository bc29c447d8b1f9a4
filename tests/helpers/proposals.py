"""Stands in for promises, proposals and histories, where a test has no strong buckets."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from dynamo_py.requests.strong.ballots import Promise
from dynamo_py.runtime.callbacks import ignore


async def _take_over(source: bytes, partitions: Any, *, at_once: int = 1) -> Any:
    return partitions


async def _drop_leftovers(giver: bytes, partition: int, earlier: Any) -> bool:
    return False


async def is_never_needed(partitions: Any = None) -> bool:
    return False


NO_DISPLACED = cast(
    Any,
    SimpleNamespace(
        of=lambda partition: frozenset(),
        returned=lambda partition: frozenset(),
        share=lambda node, told: lambda: _take_over(node, told),
        tell_primaries=lambda partitions: _take_over(b"", ()),
        unaware_members=lambda partitions: _take_over(b"", {}),
        add=ignore,
        has_lost_successors=False,
    ),
)
NO_LOSSES = cast(
    Any,
    SimpleNamespace(
        ask=lambda source, partitions: lambda: _take_over(source, None),
        on_taken_over=lambda partition, giver: None,
        on_source=ignore,
        on_copied=lambda partitions, source: None,
    ),
)
NO_HISTORY = cast(
    Any, SimpleNamespace(is_needed=is_never_needed, before_deleting=lambda partition: None)
)
NO_PROPOSALS = cast(
    Any,
    SimpleNamespace(
        take_over=_take_over,
        proposed=lambda partition: set(),
        drop_leftovers=_drop_leftovers,
        holds_any=lambda partition: False,
        held=list,
        partitions_in_use=list,
        promised=lambda partition: Promise(),
        drop=lambda partition: None,
        floor=None,
    ),
)
