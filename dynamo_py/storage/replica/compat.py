"""The stored marker that all keys of a node's sorted buckets are in their groups' partitions.

It lets a restart skip the search for misplaced keys
(`dynamo_py.background.ownership_transfer.compat.regrouping`). An earlier release may store such
keys without removing the marker, so any write by an earlier release invalidates the marker.
"""

from __future__ import annotations

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.tombstones.due_index import is_current
from dynamo_py.storage.replica.trees.tree_journal import BatchedStore

_ADDRESS = (Space.META, 0, b"grouped-1")


class GroupMarker:
    """One node's marker. Create it before any change is submitted to the store."""

    def __init__(self, store: BatchedStore) -> None:
        self._store = store
        try:
            self.is_set = store.get(*_ADDRESS) is not None
            is_outdated = self.is_set and not is_current(store)
        except Damaged, StorageError:
            # An unreadable marker must be removed, and `clear` removes only a marker that is set.
            self.is_set = is_outdated = True
        if is_outdated:
            self.clear()

    def set(self) -> None:
        """Record that no committed or pending key is misplaced. Store errors propagate."""
        # If the commit fails, the next start merely searches again.
        self._store.submit([RowChange(*_ADDRESS, b"")], ignore)
        self.is_set = True

    def clear(self) -> None:
        """Remove the marker, no later than the latest submission is committed."""
        if self.is_set:
            self.is_set = False
            self._store.number_batches(self._rows_for_batch)

    def _rows_for_batch(self, sequence: int) -> tuple[RowChange, ...]:
        # Every batch repeats the removal, because the previous batch may have failed.
        return () if self.is_set else (RowChange(*_ADDRESS, None),)
