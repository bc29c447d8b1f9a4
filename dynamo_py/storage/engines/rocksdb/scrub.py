"""Verifies the tables in RocksDB, in the same way as `dynamo_py.storage.engines.scrub` does.

RocksDB verifies each block that it reads, so damage on the disk always makes a part `MALFORMED`,
and never hides a row. The rows' checksums and the sums reveal damage from before a block was built.

A *part* is the rows of one partition in one space, and `WHOLE` stands for the whole store. A part's
*sums* are its stored number of rows and the total of their checksums.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import ALL_KEYS, DamagedStore, RowChange, Space
from dynamo_py.storage.engines.rocksdb.tables import PartSums, RocksTables
from dynamo_py.storage.engines.scrub import (
    PART_ROWS,
    WHOLE,
    Integrity,
    PartState,
    ScrubPosition,
    StorePart,
)
from dynamo_py.storage.engines.sqlite import ROW_BYTES
from dynamo_py.storage.engines.sqlite_file import damage_marker


class RocksScrub:
    """Implements `FollowingScrub`. `TableScrub` documents the methods."""

    def __init__(self, tables: RocksTables, checkpoint_lock: threading.Lock) -> None:
        self._tables = tables
        self._lock = checkpoint_lock
        self._position: ScrubPosition | None = None
        self._left = 0
        """The number of small rows that the current step may still read."""
        self._surplus: dict[StorePart, tuple[int, int]] = {}
        """How far the rows and the checksums of each differing part exceed the stored sums."""
        self.rows_read = 0

    @property
    def size_in_rows(self) -> int:
        totals = map(self._tables.total, Space)
        return sum(rows + size_bytes // ROW_BYTES for rows, size_bytes in totals)

    def _sums(self, part: StorePart) -> PartSums:
        return self._tables.sums.get(part, PartSums())

    def states(self) -> dict[StorePart, PartState]:
        with self._lock:
            return {
                part: PartState(sums.rows, sums.scrubbed_ms, Integrity(sums.verdict))
                for part, sums in (self._tables.sums | {WHOLE: PartSums()}).items()
            }

    def step(self, parts: Iterable[StorePart], rows: int) -> list[Integrity]:
        """Verify about ``rows`` small rows, and return the verdicts of the finished parts."""
        verdicts: list[Integrity] = []
        self._left = rows
        with self._lock:
            for part in parts:
                self._left -= PART_ROWS
                try:
                    verdict = self._whole() if part == WHOLE else self._continue(part)
                except DamagedStore:
                    verdict = Integrity.MALFORMED
                if verdict is not None:
                    self._position = None
                    verdicts.append(verdict)
                if verdict is None or self._left <= 0:
                    break
        return verdicts

    def _continue(self, part: StorePart) -> Integrity | None:
        """Verify more rows of a part. Return None if some remain."""
        tables = self._tables
        sums = self._sums(part)
        if self._position is None or self._position.part != part:
            self._position = ScrubPosition(part)
            # Cached blocks would hide damage in the files.
            tables.database.forget_blocks()
        position = self._position
        space, partition = Space(part.space), part.partition
        average_row_bytes = max(0, sums.size_bytes) // max(1, sums.rows)
        # The step's budget (`_left`) counts small rows, so a large row costs several.
        row_weight = 1 + average_row_bytes // ROW_BYTES
        keys = ALL_KEYS.after(position.last_key)
        limit = max(1, self._left // row_weight)
        tables.warm(space, partition, keys, limit)
        page, checksums = tables.summed_page(space, partition, keys, limit)

        rows = len(page.rows) + len(page.damaged_keys)
        self.rows_read += rows
        self._left -= rows * row_weight
        position.rows += rows
        position.checksums += checksums
        for key in page.damaged_keys:
            # A damaged row does no harm if the commit log has a newer version.
            if not tables.is_replaced((space, partition, key)):
                position.bad_rows += 1
        if page.next_start is not None:
            position.last_key = page.next_start
            return None

        # The whole part has been read, so compare it with its sums. Keep any difference, with which
        # `accept` can later correct the sums.
        self._surplus.pop(part, None)
        surplus = position.rows - sums.rows, position.checksums - sums.checksums
        if surplus != (0, 0):
            self._surplus[part] = surplus
            return Integrity.DIFFERS
        return Integrity.BAD_ROWS if position.bad_rows else Integrity.INTACT

    def _whole(self) -> Integrity:
        """Return the verdict about damage that belongs to no single part."""
        self._tables.verify_sums()
        if damage_marker(self._tables.database.path).exists():
            return Integrity.MALFORMED
        return Integrity.DIFFERS if self.has_lost_writes() else Integrity.INTACT

    def has_lost_writes(self) -> bool:
        return bool(self._sums(WHOLE).rows)

    def abandon(self) -> None:
        with self._lock:
            self._position = None

    def is_well_formed(self) -> bool:
        # Nothing needs to be read, because a damaged block cannot hide new rows without an error.
        return not damage_marker(self._tables.database.path).exists()

    @contextmanager
    def following(self, changes: Sequence[RowChange]) -> Iterator[None]:
        position, self._position = self._position, None  # After a failure, the part starts again.
        if position is not None:
            position.follow(changes, self._tables)
        yield
        self._position = position

    def distrust_misses(self, partitions: Iterable[int]) -> None:
        """Do nothing, because the checksums of the blocks already verify every miss."""

    def set_only_replica(self, *, is_only: bool) -> None:
        """Do nothing, like `distrust_misses`."""

    def record(self, verdicts: Sequence[tuple[StorePart, Integrity]], now_ms: int) -> None:
        """Store the time and the result of each scrub, if the disk allows it."""
        with self._lock, suppress(StorageError):
            self._tables.store_sums(
                {
                    part: self._sums(part)._replace(scrubbed_ms=now_ms, verdict=verdict)
                    for part, verdict in verdicts
                    if part in self._tables.sums
                }
            )

    def accept(self, part: StorePart) -> None:
        with self._lock:
            if part == WHOLE:
                self._tables.store_sums({WHOLE: PartSums()})
            elif surplus := self._surplus.pop(part, None):
                self._tables.store_sums({part: self._sums(part).plus(*surplus)})
