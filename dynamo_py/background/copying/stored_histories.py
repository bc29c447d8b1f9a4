"""Stores the histories of `dynamo_py.background.copying.history`, so that they outlast a restart.

Each history is one row beside its partition's records. A missing row is always safe, because the
history then begins at the start. A row that may be out of date is therefore ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from dynamo_py.cluster.view import Placement
from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.transfers import PastPlacement

ENTRIES_MAX = 512
"""Maximum number of table entries in a stored history, which is rewritten at each change."""

_KEY = b"history-1"


class StoredHistory(NamedTuple):
    """The history of one partition. `PlacementHistory` describes the fields."""

    since: tuple[TableEntry, ...]
    past: list[tuple[PastPlacement, bool]]
    before_resize: list[PastPlacement]


class _Row(NamedTuple):
    placement_digest: int
    has_records: bool
    """An earlier release may delete the records, and would leave this row behind."""
    history: StoredHistory


_decode = msgspec.msgpack.Decoder(_Row).decode


class StoredHistories:
    """Reads and writes the rows. A write that the store rejects is skipped."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.partitions: dict[int, object] = {}
        """The partitions that may have a row, each with a token for its latest write."""

    def load(self, placement: Placement) -> dict[int, StoredHistory]:
        """Return the histories that lead up to ``placement``."""
        found = {}
        with_records = self._with_records(placement)
        for at in self._store.occupied(Space.META, range(placement.partitions)):
            row = load_state(self._store, _KEY, _decode, missing=None, damaged=(), partition=at)
            if row is not None:
                self.partitions[at] = object()
            is_current = isinstance(row, _Row) and row.placement_digest == placement.digest(at)
            if row and is_current and (not row.has_records or at in with_records):
                found[at] = row.history
        return found

    def save(self, placement: Placement, histories: Mapping[int, StoredHistory]) -> None:
        """Store the histories that lead up to ``placement``, unless they are too long."""
        changes = []
        with_records = self._with_records(placement) if histories else ()
        for at, history in histories.items():
            if sum(len(each.entries) for each, _ in history.past) > ENTRIES_MAX:
                self.erase([at])
                continue
            self.partitions[at] = object()
            row = _Row(placement.digest(at), at in with_records, history)
            changes.append(RowChange(Space.META, at, _KEY, msgspec.msgpack.encode(row)))
        if changes:
            with suppress(DynamoError):
                self._store.submit(changes, ignore)

    def erase(self, partitions: Collection[int]) -> None:
        """Delete the rows of ``partitions``. If that fails, the next call tries again."""
        erased = {at: self.partitions[at] for at in sorted(partitions) if at in self.partitions}

        def on_stored(error: StorageError | None) -> None:
            for at, token in erased.items():
                if error is None and self.partitions.get(at) is token:
                    del self.partitions[at]

        if changes := [RowChange(Space.META, at, _KEY, None) for at in erased]:
            with suppress(DynamoError):
                self._store.submit(changes, on_stored)

    def _with_records(self, placement: Placement) -> set[int]:
        return set(self._store.occupied(Space.RECORDS, range(placement.partitions)))
