"""Changes that were submitted and are not committed yet, in batches, laid over reads.

Pure: knows no engine, no event loop and no thread. `dynamo_py.storage.committer` fills and empties
it, `dynamo_py.storage.visible_rows` reads through it.

The oldest batch may be in flight, which is on its way to the disk; the newest one takes what
arrives. A submission is never split between batches, so that it stays atomic. Reads look at the
batches themselves: a batch that is dropped, committed or not, takes all of its changes with it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeAlias

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import Address, KeyRange, RowChange, Space
from dynamo_py.storage.overlay import Newer

BATCH_CHANGES_MAX = 4096
"""A batch with this many changes takes no further submission."""

BATCH_BYTES_MAX = 4 * 1024 * 1024
"""A batch of this size takes no further submission."""

CHANGE_OVERHEAD_BYTES = 200
"""What a pending change takes in memory beside its key and value, about."""

OnCommit: TypeAlias = Callable[[StorageError | None], None]
"""Called once: with None when the changes are committed, else with the error."""


class PendingBatch:
    """Submissions that are committed together. Only the last change of each row is kept."""

    __slots__ = ("callbacks", "changes", "is_durable", "is_in_flight", "size_bytes")

    def __init__(self) -> None:
        self.changes: dict[Address, RowChange] = {}
        self.callbacks: list[OnCommit] = []
        self.size_bytes = 0
        self.is_durable = False
        """Whether a callback waits for the fsync."""
        self.is_in_flight = False

    def is_open(self) -> bool:
        """Whether it may take a further submission."""
        return (
            not self.is_in_flight
            and self.size_bytes < BATCH_BYTES_MAX
            and len(self.changes) < BATCH_CHANGES_MAX
        )


class PendingChanges:
    """Batches from the oldest to the newest, and reads that see through them."""

    def __init__(self) -> None:
        self._batches: deque[PendingBatch] = deque()
        self.size_bytes = 0
        """An upper bound: a row that changed twice in one batch counts twice."""

    def __bool__(self) -> bool:
        return bool(self._batches)

    def add(
        self, changes: Sequence[RowChange], on_commit: OnCommit | None, *, durable: bool
    ) -> None:
        """Add one submission to the newest batch. O(len(changes))."""
        batches = self._batches
        if batches and batches[-1].is_open():
            batch = batches[-1]
        else:
            batch = PendingBatch()
            batches.append(batch)
        size_bytes = len(changes) * CHANGE_OVERHEAD_BYTES
        kept = batch.changes
        for change in changes:
            key = change.key
            value = change.value
            kept[(change.space, change.partition, key)] = change
            size_bytes += len(key) + (0 if value is None else len(value))
        if on_commit is not None:
            batch.callbacks.append(on_commit)
        batch.size_bytes += size_bytes
        self.size_bytes += size_bytes
        if durable:
            batch.is_durable = True

    @property
    def is_awaited(self) -> bool:
        """Whether anybody waits for them, or they are more than one batch."""
        batches = self._batches
        return len(batches) > 1 or (bool(batches) and bool(batches[0].callbacks))

    @property
    def oldest(self) -> PendingBatch:
        """The batch that is committed next, or is in flight. There must be one."""
        return self._batches[0]

    def take(self) -> PendingBatch:
        """The oldest batch, now in flight. Reads see it until it is dropped."""
        batch = self._batches[0]
        assert not batch.is_in_flight, "one batch is in flight at a time"
        batch.is_in_flight = True
        return batch

    def drop(self, batch: PendingBatch) -> None:
        """Remove the batch in flight, which is committed."""
        assert batch is self._batches[0]
        assert batch.is_in_flight
        self._batches.popleft()
        self.size_bytes -= batch.size_bytes

    def drop_all(self) -> list[PendingBatch]:
        """Remove all batches, and return them, the oldest first."""
        dropped = list(self._batches)
        self._batches.clear()
        self.size_bytes = 0
        return dropped

    def find(self, address: Address) -> RowChange | None:
        """The newest pending change of a row, if any. O(batches), of which there are few."""
        for batch in reversed(self._batches):
            change = batch.changes.get(address)
            if change is not None:
                return change
        return None

    def keys_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """Those of ``keys`` that some pending change stores or removes. O(keys * batches)."""
        return {
            key
            for batch in self._batches
            for key in keys
            if (space, partition, key) in batch.changes
        }

    def among(self, space: Space, partition: int, keys: KeyRange) -> Newer:
        """The newest pending changes of a partition's rows with such keys. O(pending changes)."""
        return Newer(
            {
                key: change.value
                for batch in self._batches
                for (its_space, its_partition, key), change in batch.changes.items()
                if its_partition == partition and its_space == space and key in keys
            }
        )

    def stores_into(self, space: Space) -> bool:
        """Whether some pending change stores a row of this space. O(pending changes)."""
        return any(
            change.space == space and change.value is not None
            for batch in self._batches
            for change in batch.changes.values()
        )

    def changes_count(self) -> int:
        """How many changes are pending; a row counts once in each batch. O(batches)."""
        return sum(len(batch.changes) for batch in self._batches)

    def _check(self) -> None:
        assert self.size_bytes == sum(batch.size_bytes for batch in self._batches)
        assert not any(batch.is_in_flight for batch in list(self._batches)[1:])
        for batch in self._batches:
            for address, change in batch.changes.items():
                assert address == (change.space, change.partition, change.key)


def call_back(batches: Sequence[PendingBatch], error: StorageError | None) -> None:
    """Call every callback, then raise the first exception, which is a bug of a callback."""
    bugs: list[Exception] = []
    for batch in batches:
        for on_commit in batch.callbacks:
            try:
                on_commit(None if error is None else copied(error))
            except Exception as bug:  # The other callbacks must still be called.
                bugs.append(bug)
    if bugs:
        raise bugs[0]


def copied(error: StorageError, *, is_applied: bool = True) -> StorageError:
    """An equal error for one more receiver: an exception that was raised keeps its frames.

    Without ``is_applied`` its outcome is that nothing was written.
    """
    outcome = error.outcome if is_applied else "not_applied"
    return type(error)(error.message, outcome=outcome)
