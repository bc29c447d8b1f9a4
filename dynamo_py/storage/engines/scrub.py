"""Verifies the SQLite tables in small steps, while checkpoints keep changing them.

The unit of a scrub is a *part*: the rows of one partition in one space. A step reads the next rows
of a part, and verifies their checksums and their order. After the last row, the number of rows and
the sum of their checksums must match the table ``sums`` (`dynamo_py.storage.engines.sums`).

No snapshot is kept between steps, because it would make SQLite's log grow. Instead, a checkpoint
reports its changes, and those to rows that the scrub has passed are added to the scrub's sums.

Threads: the methods block, and may be called from any thread. They exclude checkpoint steps.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import DamagedStore, RowChange, Space
from dynamo_py.storage.engines.renumbering import SumRenumbering
from dynamo_py.storage.engines.sqlite import (
    ROW_BYTES,
    ROWS_AFTER,
    SqliteTables,
    has_flipped_key,
    is_intact_row,
)
from dynamo_py.storage.engines.sqlite_file import (
    SCHEMA,
    check_schema,
    check_structure,
    damage_marker,
    open_reader,
    translated_in_use,
)
from dynamo_py.storage.engines.sqlite_rows import checksum
from dynamo_py.storage.engines.sums import LOST_BATCHES, NO_SPACE, SUMS_SCHEMA, adding
from dynamo_py.storage.engines.tables import SortedTables

PART_ROWS = 8
"""Number of rows that take about as long to verify as starting and finishing a part."""
RECORDS_PER_CHECKPOINT = 64
"""Number of calls to `TableScrub.record` after which SQLite's log is checkpointed."""
EXCESSES_MAX = 1024
"""Maximum number of possible errors in a part's sum that its bad rows may explain. Each adds a
chance of one in four billion that an outdated row is overlooked."""

_OF_PART = "WHERE space = ? AND partition = ?"


class StorePart(NamedTuple):
    """The rows of one partition in one `Space`."""

    space: int
    partition: int


WHOLE = StorePart(NO_SPACE, LOST_BATCHES)
"""Stands for the whole store, for damage that cannot be attributed to one part."""


class Integrity(IntEnum):
    """The result of scrubbing a part. The numbers are part of the disk format."""

    INTACT = 0
    BAD_ROWS = 1
    """Some rows fail their checksums, and the sums show that all other rows are current."""
    DIFFERS = 2
    """Rows are missing, old or superfluous, and it is not known which. Some may be bad too."""
    MALFORMED = 3
    """A page cannot be read, or a key is damaged. Writing cannot repair this."""


class PartState(NamedTuple):
    """The stored size of a part, and the time and result of its last scrub."""

    rows: int
    scrubbed_ms: int
    verdict: Integrity


class PartScrub(Protocol):
    """The interface of `TableScrub`, which documents it. The simulator has its own version."""

    rows_read: int

    @property
    def size_in_rows(self) -> int:
        """The amount of work in a whole scrub."""

    def states(self) -> dict[StorePart, PartState]:
        """Return the state of each part."""

    def step(self, parts: Iterable[StorePart], rows: int) -> list[Integrity]:
        """Verify more rows, and return the verdicts of the finished parts."""

    def abandon(self) -> None:
        """Start the current part again."""

    def is_well_formed(self) -> bool:
        """Return whether the file's pages fit together."""

    def has_lost_writes(self) -> bool:
        """Return whether `WHOLE` differs, even if it is also malformed."""

    def distrust_misses(self, partitions: Iterable[int]) -> None:
        """Verify every miss in these partitions."""

    def set_only_replica(self, *, is_only: bool) -> None:
        """Set whether reads verify their misses in all partitions."""

    def record(self, verdicts: Sequence[tuple[StorePart, Integrity]], now_ms: int) -> None:
        """Store the results of scrubs."""

    def accept(self, part: StorePart) -> None:
        """Make the sums match a part."""


class FollowingScrub(PartScrub, Protocol):
    """A scrub of tables that checkpoints change between its steps."""

    def following(self, changes: Sequence[RowChange]) -> AbstractContextManager[None]:
        """Account for the changes that are applied within the block."""


@runtime_checkable
class ScrubbedEngine(Protocol):
    """An engine whose rows are in pages that can be damaged."""

    scrub: PartScrub


class ScrubPosition:
    """The progress through one part."""

    def __init__(self, part: StorePart) -> None:
        self.part = part
        self.last_key = b""
        """The last intact key. The counts include every row up to this key."""
        self.rows = self.checksums = self.bad_rows = 0
        self.excesses = {0}
        """The amounts by which the bad rows can make `checksums` exceed the stored sum."""
        self._excess_total = 0

    def add_excess(self, excess: int) -> None:
        """Count a bad row whose stored checksum exceeds that of its contents by ``excess``.

        The row changes the sum by that amount if its checksum is damaged, and not at all if its
        contents are. With many bad rows, only the cases in which all are alike remain.
        """
        self._excess_total += excess
        if 2 * len(self.excesses) <= EXCESSES_MAX:
            self.excesses |= {each + excess for each in self.excesses}
        else:
            self.excesses = {0, self._excess_total}

    def follow(self, changes: Sequence[RowChange], tables: SortedTables) -> None:
        """Count the changes to rows that have been passed, before ``tables`` applies them."""
        for change in changes:
            address = change.space, change.partition, change.key
            if address[:2] == self.part and change.key <= self.last_key:
                if (old := tables.stored_checksum(*address)) is not None:
                    self.rows -= 1
                    self.checksums -= old
                if change.value is not None:
                    self.rows += 1
                    self.checksums += checksum(*address, change.value)


class TableScrub:
    """Scrubs the tables of one engine. Its methods raise `StorageError` unless it means damage."""

    def __init__(self, path: Path, tables: SqliteTables, checkpoint_lock: threading.Lock) -> None:
        self._path = path.absolute()  # Each step opens it, and the program may change directory.
        self._tables = tables
        self._lock = checkpoint_lock
        self._scan: ScrubPosition | None = None
        self._left = 0
        """The number of small rows that the current step may still read."""
        self._surplus: dict[StorePart, tuple[int, int]] = {}
        """How far the rows and the checksums of each differing part exceed the stored sums."""
        self._records = 0
        self._renumbering = SumRenumbering(tables)
        self.rows_read = 0
        """The number of rows that have been verified since the engine was opened."""

    @property
    def size_in_rows(self) -> int:
        """The number of small rows that would take as long to scrub as the tables."""
        totals = map(self._tables.total, Space)
        return sum(rows + size_bytes // ROW_BYTES for rows, size_bytes in totals)

    def states(self) -> dict[StorePart, PartState]:
        """Return the state of `WHOLE`, and of each part that has ever had a row."""
        with suppress(StorageError), self._reading() as reader:  # The scrubs report any damage.
            self._renumbering.run(reader)
        found = {WHOLE: PartState(0, 0, Integrity.INTACT)}
        with suppress(DamagedStore), self._reading() as reader:  # Scrubbing `WHOLE` reports this.
            # The plus makes SQLite test each row, instead of relying on the order of damaged keys.
            # The bit operations force a damaged column into a valid number.
            for space, partition, rows, scrubbed_ms, verdict in reader.execute(
                "SELECT space, partition, coalesce(rows | 0, 0), coalesce(scrubbed_ms | 0, 0),"
                " coalesce(verdict & 3, 0) FROM sums WHERE +space IN (1, 2, 3)"
                " AND typeof(space) = 'integer' AND typeof(partition) = 'integer'"
            ):
                found[StorePart(space, partition)] = PartState(
                    rows, scrubbed_ms, Integrity(verdict)
                )
        for unlisted in self._renumbering.unlisted:
            found.setdefault(StorePart(*unlisted), PartState(0, 0, Integrity.INTACT))
        return found

    def step(self, parts: Iterable[StorePart], rows: int) -> list[Integrity]:
        """Verify about ``rows`` small rows, and return the verdicts of the parts that are finished.

        The parts are scrubbed in order. The first continues where the last step has left it.
        """
        verdicts: list[Integrity] = []
        self._left = rows
        try:
            with self._reading() as reader:
                for part in parts:
                    # `_left` is the step's budget in rows, and starting a part costs some of it.
                    self._left -= PART_ROWS
                    verdict = self._whole(reader) if part == WHOLE else self._continue(reader, part)
                    if verdict is not None:
                        self._scan = None
                        verdicts.append(verdict)
                    if self._left <= 0:
                        break
        except DamagedStore:
            verdicts.append(Integrity.MALFORMED)
        return verdicts

    def abandon(self) -> None:
        """Make the next step start at the first row of its part."""
        with self._lock:
            self._scan = None

    def is_well_formed(self) -> bool:
        """Return whether the pages fit together. This reads them all, beside any checkpoints."""
        try:
            with closing(open_reader(self._path)) as reader:
                check_structure(reader, self._path)
        except DamagedStore:
            return False
        return True

    def has_lost_writes(self) -> bool:
        """Return whether the totals or the commit log show a loss that belongs to no known part."""
        with suppress(DamagedStore), self._reading() as reader:
            return _has_lost_writes(reader)
        return False

    @contextmanager
    def _reading(self) -> Iterator[sqlite3.Connection]:
        # A new connection has no cached pages, which would hide damage.
        with self._lock:
            try:
                with closing(open_reader(self._path)) as reader:
                    reader.execute("BEGIN")
                    yield reader
            except (sqlite3.Error, MemoryError) as error:
                self._scan = None
                raise translated_in_use(error, self._path) from error

    def _continue(self, reader: sqlite3.Connection, part: StorePart) -> Integrity | None:
        """Verify more rows of a part. Return None if some remain."""
        if self._scan is None or self._scan.part != part:
            self._scan = ScrubPosition(part)
        scan, space = self._scan, Space(part.space)
        previous_key = scan.last_key
        for row in reader.execute(ROWS_AFTER[space], (part.partition, scan.last_key)):
            partition, key, value, _, stored_sum = row
            # The query is ordered, so only damage can return a row out of place.
            if partition != part.partition or type(key) is not bytes or key <= previous_key:
                return self._misplaced(part)
            previous_key = key
            self.rows_read += 1
            scan.rows += 1
            scan.checksums += stored_sum
            if not is_intact_row(space, row):
                # A damaged row does no harm if the commit log has a newer version.
                if not self._tables.is_replaced((space, part.partition, key)):
                    scan.bad_rows += 1
                if type(value) is bytes:
                    if space is Space.RECORDS and has_flipped_key(space, row):
                        # A write to the wrong key would replace this row and hide the loss. So add
                        # 1 to the stored sum of checksums, which then keeps differing.
                        with suppress(StorageError):
                            self._tables.execute([(adding(1), (*part, 0, 1))])
                        return self._misplaced(part)
                    scan.add_excess(stored_sum - checksum(space, part.partition, key, value))
                continue
            scan.last_key = key
            self._left -= 1 + len(value) // ROW_BYTES
            if self._left <= 0:
                return None
        return self._compare(reader, scan)

    def _misplaced(self, part: StorePart) -> Integrity:
        """Return the verdict about a part in which a row is out of order, or has a wrong key.

        Checking the neighbours of a miss is not enough there. Later writes can land next to that
        row, and a search that it has misled then ends between two intact rows.
        """
        self._surplus.pop(part, None)
        # `MALFORMED` would require a new store. `Space.META` holds indexes and the change log,
        # which can be rebuilt in place, and whose unreadable pages raise errors.
        return Integrity.DIFFERS if part.space == Space.META else Integrity.MALFORMED

    def _compare(self, reader: sqlite3.Connection, scan: ScrubPosition) -> Integrity:
        """Return the verdict about a part that has been read, by comparing it with its sums."""
        # ``| 0`` forces a damaged column into a valid number.
        query = f"SELECT coalesce(rows | 0, 0), coalesce(checksums | 0, 0) FROM sums {_OF_PART}"
        rows, checksums = reader.execute(query, scan.part).fetchone() or (0, 0)
        self._surplus.pop(scan.part, None)
        excess = scan.checksums - checksums
        # A difference that the bad rows do not explain exactly may come from outdated rows.
        if scan.rows != rows or excess not in scan.excesses:
            # Keep the difference, with which `accept` can later correct the sums.
            self._surplus[scan.part] = scan.rows - rows, excess
            return Integrity.DIFFERS
        if excess:
            # Add it to the stored sum, because replacing the bad rows will subtract their damaged
            # checksums.
            with suppress(StorageError):  # A part with bad rows is soon scrubbed again.
                self._tables.execute([(adding(1), (*scan.part, 0, excess))])
        return Integrity.BAD_ROWS if scan.bad_rows else Integrity.INTACT

    def _whole(self, reader: sqlite3.Connection) -> Integrity:
        """Return the verdict about damage that belongs to no single part."""
        check_schema(reader, self._path, SCHEMA | SUMS_SCHEMA)
        if damage_marker(self._path).exists():
            return Integrity.MALFORMED
        return Integrity.DIFFERS if _has_lost_writes(reader) else Integrity.INTACT

    @contextmanager
    def following(self, changes: Sequence[RowChange]) -> Iterator[None]:
        """Account for a checkpoint step that applies changes to distinct rows within the block.

        The caller must hold the checkpoint lock.
        """
        scan, self._scan = self._scan, None  # After a failure, the part starts again.
        if scan is not None:
            scan.follow(changes, self._tables)
        yield
        self._scan = scan

    def restart(self, part: StorePart) -> None:
        """Discard the progress through a part. The caller must hold the checkpoint lock."""
        if self._scan is not None and self._scan.part == part:
            self._scan = None

    def distrust_misses(self, partitions: Iterable[int]) -> None:
        """Verify every miss in these partitions, even for a write or next to a large value."""
        self._tables.suspect_partitions = frozenset(partitions)

    def set_only_replica(self, *, is_only: bool) -> None:
        """Set whether reads verify their misses in all partitions, because no quorum would."""
        self._tables.is_only_replica = is_only

    def record(self, verdicts: Sequence[tuple[StorePart, Integrity]], now_ms: int) -> None:
        """Store the results of scrubs, if the disk allows it."""
        update = f"UPDATE sums SET scrubbed_ms = ?, verdict = ? {_OF_PART}"
        with self._lock, suppress(StorageError):
            self._tables.execute([(update, (now_ms, int(v), *part)) for part, v in verdicts])
            self._records += 1
            if self._records % RECORDS_PER_CHECKPOINT == 0:
                self._tables.checkpoint()

    def accept(self, part: StorePart) -> None:
        """Make the sums match a part that `Integrity.DIFFERS`, whose rows are being replaced.

        For `WHOLE`, this takes the row counts of ``totals`` from the sums, and resets the number of
        lost batches.
        """
        statements: list[tuple[str, Sequence[object]]] = []
        with self._lock:
            if part == WHOLE:
                counted = "SELECT coalesce(sum(rows), 0) FROM sums WHERE sums.space = totals.space"
                statements += [
                    (f"UPDATE totals SET rows = ({counted}) WHERE space > 0", ()),
                    (f"UPDATE sums SET rows = 0 {_OF_PART}", WHOLE),
                ]
            elif surplus := self._surplus.pop(part, None):
                statements += [
                    (adding(1), (*part, *surplus)),
                    ("UPDATE totals SET rows = rows + ? WHERE space = ?", (surplus[0], part.space)),
                ]
            self._tables.execute(statements)


def _has_lost_writes(reader: sqlite3.Connection) -> bool:
    # Compare each space's row count in ``totals`` with ``sums``. Earlier releases maintain only
    # ``totals``, so this also reveals their losses. The second test finds lost batches of the
    # commit log, which the row of `WHOLE` counts.
    (differs,) = reader.execute(
        "SELECT EXISTS (SELECT * FROM totals WHERE space > 0 AND rows IS NOT"
        " (SELECT coalesce(sum(rows), 0) FROM sums WHERE sums.space = totals.space))"
        f" OR EXISTS (SELECT * FROM sums {_OF_PART} AND rows)",
        WHOLE,
    ).fetchone()
    return bool(differs)
