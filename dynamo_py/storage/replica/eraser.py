"""Deletes an unneeded replica by key ranges, without reading its records.

An ordinary deletion needs each record to update the state that is derived from it. If the whole
replica is going, most of that state can be discarded instead (docs/design/ownership-transfer.md).
Index entries and Paxos state cannot, so the caller first deletes the buckets that have them.

The *due index* lists the keys that tombstone collection has to visit. It keeps the *due entries* of
partition ``p`` in the partition ``FIRST_PARTITION - p`` of `Space.META`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from dynamo_py.errors import NodeUnavailable
from dynamo_py.storage.committer import Committer
from dynamo_py.storage.engine import Space
from dynamo_py.storage.overlay import has_rows
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import Inspections
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.buckets import STRONG_KEYS

ERASED_ROWS = 3000
"""Number of rows that one step deletes. Other commits wait for the step."""


@dataclass
class Eraser:
    """Erases one node's replicas. Use it only from the event loop's thread."""

    _store: Committer
    _replica: Replica
    _trees: Trees
    _due: DueIndex
    _inspections: Inspections
    _needs_records: Callable[[bytes], bool]
    """Returns whether an index or a snapshot has to see the deleted records of a key's bucket."""

    def may_erase(self, partition: int, key: bytes) -> bool:
        """Return whether the records of this key's bucket can now be deleted without a read.

        They cannot if Paxos state, an index or a snapshot depends on each record, or if the
        partition has known damage.
        """
        return not (
            key.startswith(STRONG_KEYS)
            or self._needs_records(key)
            or partition in self._replica.unreliable
        )

    def occupied(self, partitions: int) -> set[int]:
        """Return the partitions that may have records or due entries, in a ring of this size."""
        with_records = self._store.occupied(Space.RECORDS, range(partitions))
        return {*with_records, *self._due.occupied(partitions)}

    def has_due_entries(self, partition: int) -> bool:
        """Return whether the partition has entries in the due index, as after a crash."""
        return has_rows(partial(self._store.scan, Space.META, FIRST_PARTITION - partition))

    async def erase(
        self, partition: int, permit: Callable[[], Awaitable[None]], check: Callable[[], None]
    ) -> None:
        """Delete the replica as it is now. ``check`` runs before each step, and raises to stop.

        Raises `NodeUnavailable` if a record changes meanwhile. Store errors propagate. In each
        case, the remaining records are intact, and have their due entries.

        ``permit`` is awaited before each step, so that the caller can pace the erasure.
        """
        # Any change to a record removes the partition from this set, which stops the erasure.
        self._replica.unchanged.add(partition)
        # The due entries go last, so that each remaining record keeps its entry after a crash.
        parts = [(Space.RECORDS, partition)]
        # Until the due index has been discovered after a start, any partition may have entries.
        if partition in self._due.queues or not self._due.is_discovered:
            parts.append((Space.META, FIRST_PARTITION - partition))
        try:
            for space, stored_in in parts:
                start: bytes | None = b""
                while start is not None:
                    await permit()
                    await self._store.prefetch.page(space, stored_in, start, ERASED_ROWS)
                    check()
                    if partition not in self._replica.unchanged:
                        raise NodeUnavailable("the copy has changed meanwhile")
                    start = await self._erase_range(partition, space, stored_in, start)
        finally:
            self._replica.unchanged.discard(partition)

    async def _erase_range(
        self, partition: int, space: Space, stored_in: int, start: bytes
    ) -> bytes | None:
        """Delete the next rows after ``start``, and return the start of the rest, if any.

        ``stored_in`` is the store's partition for the records or the due entries of ``partition``.
        """
        assert partition in self._replica.unchanged, "an erasure stops if a record has changed"
        # Before the first step, the store can still tell which keys with siblings belong here.
        if space is Space.RECORDS and not start:
            self._forget_conflicts(partition)
        commits = Commits()
        next_start = self._store.submit_erasure(space, stored_in, start, ERASED_ROWS, commits.add())
        self._discard_derived(partition)
        await commits.wait()
        return next_start

    def _forget_conflicts(self, partition: int) -> None:
        if conflicts := self._replica.conflicts.values:
            for key in self._store.stored_among(Space.RECORDS, partition, list(conflicts)):
                del conflicts[key]

    def _discard_derived(self, partition: int) -> None:
        """Discard the derived state. Any task may have computed it again since the last step."""
        if self._trees.is_building(partition):
            self._trees.mark_dirty(partition)  # A task may be waiting for the tree.
        else:
            self._trees.drop(partition)
        if partition in self._due.queues:
            self._due.reset(partition)
        # Tell running tombstone collections that these keys have changed.
        self._inspections.note_partition(partition)
        # This node forgets its own CRDT changes, so it must use a new actor for later ones.
        self._replica.records.record_loss(partition)
        self._replica.bucket_sizes.forget(partition)
