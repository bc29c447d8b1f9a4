"""Loads the small rows of `Space.META` in which a node keeps its state across restarts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import msgspec

from dynamo_py.errors import Damaged
from dynamo_py.storage.engine import Space


class ReadableRows(Protocol):
    """A running node's store, or the tables of a stopped node."""

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """Return a row's value, or None. Raises `Damaged` if the row is corrupt."""
        ...


def load_state[T, D](
    store: ReadableRows,
    key: bytes,
    decode: Callable[[bytes], T],
    *,
    missing: D,
    damaged: D,
    partition: int = 0,
) -> T | D:
    """Return the decoded row, ``missing`` if there is none, or ``damaged`` if it is unreadable.

    A row is unreadable if the store reports damage, or if ``decode`` raises a msgspec error. Other
    errors of the store propagate. ``damaged`` has no default, because it is often unsafe to treat
    lost state like state that was never written.
    """
    try:
        row = store.get(Space.META, partition, key)
        return missing if row is None else decode(row)
    except Damaged, msgspec.MsgspecError:
        return damaged
