"""The interface of the tables, into which `LoggedEngine` moves the rows of its commit log.

Threads: the methods that write are called from one thread at a time. Reads may run concurrently
with them. Any method may raise `StorageError`, which is a `DamagedStore` if a file is malformed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.engine import (
    Address,
    EngineStats,
    FoundRecords,
    KeyAddress,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
)


class SortedTables(Protocol):
    """Rows on disk in key order, with exact totals."""

    is_replaced: Callable[[Address], bool]
    """Returns whether the commit log has a newer version of a row. The engine sets this."""

    @property
    def sequence(self) -> int:
        """The batch number last passed to `sync`. All batches up to it are in the tables."""

    @property
    def closed_at(self) -> int:
        """The batch number last passed to `mark_closed`, or 0."""

    @property
    def spare_bytes(self) -> int:
        """The free disk space that the tables need to reorganize their files."""

    def table_usage(self) -> list[TableUsage]:
        """Return how full the caches and write buffers in memory are."""

    def total(self, space: Space) -> tuple[int, int]:
        """Return the number of rows in a space, and the size of their keys and values."""

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """See `Engine.get`."""

    def get_records(self, addresses: Sequence[KeyAddress], *, is_for_write: bool) -> FoundRecords:
        """See `Engine.get_records`."""

    def fetch_records(self, addresses: Sequence[KeyAddress]) -> dict[KeyAddress, bytes]:
        """See `Engine.fetch_records`."""

    def warm(self, space: Space, partition: int, keys: KeyRange, limit: int) -> None:
        """See `Engine.warm`."""

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """See `Engine.stored_among`."""

    def scan(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange
    ) -> RowPage:
        """See `Engine.scan`."""

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        """See `Engine.scan_across`."""

    def occupied(self, space: Space) -> set[int]:
        """See `Engine.occupied`."""

    def value_bytes(self, space: Space, partition: int, key: bytes) -> int | None:
        """Return the length of a row's value, or None if there is no row."""

    def stored_checksum(self, space: Space, partition: int, key: bytes) -> int | None:
        """Return the checksum that is stored with a row, or None if there is no row."""

    def keys(self, space: Space) -> Iterator[tuple[int, bytes]]:
        """Yield the partition and key of each row, last first."""

    def stats_after(
        self, changes: Sequence[RowChange], weights: Mapping[Space, float]
    ) -> EngineStats:
        """Estimate the totals after a set of changes. See `estimated_stats`."""

    def apply(self, changes: Sequence[RowChange]) -> None:
        """Apply 1 to 4,096 changes atomically. They are on disk once `sync` returns."""

    def sync(self, sequence: int | None = None) -> None:
        """Wait until all applied changes are on disk, and store ``sequence`` too if it is given."""

    def checkpoint(self) -> None:
        """Write out the tables' own log, so that no later sync has much to write."""

    def mark_closed(self, sequence: int) -> None:
        """Store the number of a batch that is on disk, in the tables or in the commit log."""

    def note_lost_batches(self, count: int) -> None:
        """Record that the commit log has lost batches, for the scrub to report."""

    def needs_compacting(self, *, has_room: bool) -> bool:
        """Return whether `compact` has work. Without ``has_room``, the disk is nearly full."""

    def compact(self, rows: int, *, has_room: bool, is_idle: bool) -> None:
        """Reorganize the files for about as long as it takes to store ``rows`` small rows."""

    def close(self) -> None:
        """Release files and memory."""

    def _check(self) -> None:
        """Check that the totals match the rows, for tests. O(rows)."""


def estimated_stats(
    totals: Mapping[Space, tuple[int, int]],
    changes: Sequence[RowChange],
    held_bytes: Sequence[int | None],
    weights: Mapping[Space, float],
) -> EngineStats:
    """Estimate the totals after a set of changes, of which ``changes`` is a sample.

    ``held_bytes`` has the length of the value that each change replaces, if any. ``weights`` gives,
    for each space, the number of changes that one sampled change represents.
    """
    rows = {space: float(count) for space, (count, _) in totals.items()}
    size_bytes = float(sum(size for _, size in totals.values()))
    for change, held in zip(changes, held_bytes, strict=True):
        weight = weights[change.space]
        if held is not None:
            rows[change.space] -= weight
            size_bytes -= weight * (len(change.key) + held)
        if change.value is not None:
            rows[change.space] += weight
            size_bytes += weight * (len(change.key) + len(change.value))
    # A sample with many deletes can represent more rows than exist.
    return EngineStats(
        records=max(0, round(rows[Space.RECORDS])),
        hints=max(0, round(rows[Space.HINTS])),
        bytes=max(0, round(size_bytes)),
    )
