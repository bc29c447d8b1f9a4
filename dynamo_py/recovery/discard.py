"""Discards the records and hints of a store that was rolled back past a tombstone collection.

Such a store may hold deleted values whose tombstones have been purged everywhere, and no other node
could distinguish those values from new writes (docs/design/tombstones.md). The discarded data is
still on the other replicas.

`rollback_detection` decides when to discard, and `last_replicas` decides which records to keep.
"""

from __future__ import annotations

from collections.abc import Collection, Set
from functools import partial
from typing import NamedTuple

import trio

from dynamo_py.background.pages import Pages
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import commit
from dynamo_py.replica.stored_copies import StoredCopies
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.strong.proposals import Proposals

PAGE_ROWS = 500

log = get_logger(__name__)


class Kept(NamedTuple):
    """The data that no other node can replace."""

    partitions: Collection[int] = ()
    """The partitions that retain their records and proposals."""
    keys: Set[bytes] = frozenset()
    """The routing keys in other partitions that retain their records."""


async def discard_all(
    copies: StoredCopies, proposals: Proposals, partitions: int, kept: Kept
) -> int:
    """Delete all hints, and all records that are not ``kept``, even damaged ones.

    Return their number after the commit. Raises `DynamoError` if the store rejects a deletion. In
    that case some rows are already gone, and the next call deletes the rest.
    """
    whole = frozenset(kept.partitions)
    if whole or kept.keys:
        log.error(
            "not discarded: no other node has a copy", partitions=len(whole), keys=len(kept.keys)
        )
    discarded = 0
    try:
        for space in (Space.RECORDS, Space.HINTS):
            stored = copies.store.occupied(space, range(partitions))
            for partition in sorted({*stored, *proposals.partitions_in_use()}):
                if partition not in whole:  # An acknowledged write may be only a proposal so far.
                    proposals.drop(partition)
                if space is Space.HINTS:
                    discarded += await _discard(copies, space, partition, frozenset())
                elif partition not in whole:
                    discarded += await _discard(copies, space, partition, kept.keys)
    finally:
        copies.index.parts.mark_stale()
        copies.due.rebuild()
        copies.trees.mark_all_dirty()
        copies.replica.hints.recount()
    return discarded


async def _discard(copies: StoredCopies, space: Space, partition: int, kept: Set[bytes]) -> int:
    store, discarded = copies.store, 0
    read = partial(store.scan, space, partition, limit=PAGE_ROWS)
    async for page in Pages(trio.lowlevel.checkpoint, store.prefetch, read):
        keys = [*(key for key, _ in page.rows if key not in kept), *page.damaged_keys]
        discarded += len(keys)
        copies.trees.mark_dirty(partition)  # A crash must not leave a saved tree with these keys.
        await commit(store, [RowChange(space, partition, key, None) for key in keys])
    return discarded
