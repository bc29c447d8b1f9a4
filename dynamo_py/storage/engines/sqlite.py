"""The tables in which rows stay: one SQLite file, with a write-ahead log of its own.

Exactly one connection writes and checkpoints, and one reads: older versions of SQLite can corrupt
the file when two connections reset the log at once. A commit is not synced, but checkpoints are
(``synchronous = NORMAL``). With ``OFF`` a power failure could corrupt the whole file, and with it
rows that `SqliteTables.sync` had reported as safe.

A batch is one call of the sqlite3 module: one statement, in which triggers do all the work, the
totals included. The writer thread shares the interpreter with the event loop. Each call releases
it, and then waits for up to the switch interval while the loop is busy: six calls took four times
as long.

SQLite reads all of a row to compare its key, unless the row lies in one page. So a value of more
than `APART_BYTES` goes into a table of its own, and its row refers to it. Rows that an earlier
release has stored whole are moved in steps, by `SqliteTables.move_large`.

Each row has a CRC-32 of its space, partition, key and value. It misses one damaged row in four
thousand million, and costs a third of a microsecond. The 64-bit digests of the standard library
cost three times that, under the interpreter's lock.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from operator import itemgetter, lt
from pathlib import Path
from struct import Struct
from typing import NamedTuple, TypeGuard
from zlib import crc32

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.durable_files import sync_directory
from dynamo_py.storage.engine import (
    ALL_KEYS,
    SCAN_BYTES_MAX,
    DamagedStore,
    EngineStats,
    KeyRange,
    RowChange,
    RowPage,
    Space,
)
from dynamo_py.storage.engines.sqlite_file import (
    BATCHES,
    FORMAT_WITH_LARGE_TABLE,
    LARGE_TABLE,
    MOVED_TABLE,
    TABLES,
    begin_large_table,
    open_writer,
    opening,
    translated_in_use,
    version_of,
)
from dynamo_py.storage.engines.sqlite_reader import Row, SnapshotReader

CHANGES_PER_STATEMENT_MAX = 4096
"""SQLite takes 32,766 variables in one statement, and a change has five."""
INSERTED_MIN = 64
"""So many new records are inserted without a look at each."""
RANGES_MAX = 64
"""The same, if they lie in no more partitions."""
LARGE_BYTES = 16 * 1024
"""A value of more bytes gets a statement of its own. There is a prepared one for each number of
changes, and each keeps a copy of the values that it was given last."""

PLACED = 100
"""Is added to the space of a change whose value was written by `SqliteTables._write_apart`."""
WRITTEN_BYTES = 1024 * 1024
"""So much of a large value is written at a time."""

APART_BYTES = 1900
"""A value of more bytes goes into the table of large values. With its key and 8 KiB pages, SQLite
stores a row of up to 2,030 bytes in one piece."""
ROW_BYTES = 1024
"""To write this much of a value takes about as long as one more row."""

FREE_PAGES = 128
"""The file keeps so many pages without content, and an eighth: they are soon needed again."""

_KEYS_AT_ONCE = 256
_TOTAL = "SELECT rows, bytes FROM totals WHERE space = ?"

# A row has its value, or the id of a large one. SQLite finds the length of a value without reading
# all of it.
_VALUE, _VALUE_BYTES = (
    f"""
    CASE typeof(value) WHEN 'integer' THEN
        (SELECT {column} FROM {LARGE_TABLE} AS large WHERE large.id = {{table}}.value)
    ELSE {own} END
    """
    for column, own in (("large.value", "value"), ("length(large.value)", "length(value)"))
)


def _for_each_space(statement: str) -> dict[Space, str]:
    return {space: statement.format(table=table) for space, table in TABLES.items()}


_ROW = " FROM {table} WHERE partition = ? AND key = ?"
_SELECT = _for_each_space("SELECT value, checksum" + _ROW)
_LENGTH = _for_each_space(f"SELECT {_VALUE_BYTES}" + _ROW)
_SCAN = {
    is_reversed: _for_each_space(
        f"SELECT key, {_VALUE}, checksum, coalesce({_VALUE_BYTES}, 0) FROM {{table}}"
        f" WHERE partition = ? AND key >= ? AND key < ? ORDER BY key {order} LIMIT ?"
    )
    for is_reversed, order in ((False, "ASC"), (True, "DESC"))
}
_COUNT = _for_each_space(
    f"SELECT count(*), coalesce(sum(length(key) + {_VALUE_BYTES}), 0) FROM {{table}}"
)

_ANY_BETWEEN = _for_each_space(
    "SELECT * FROM (SELECT 1 FROM {table} WHERE partition = ? AND key BETWEEN ? AND ? LIMIT 1)"
)

# The writer inserts into this view, whose triggers belong to the connection, not to the file.
_CHANGES = """
CREATE TEMP VIEW changes AS
    SELECT 0 AS space, 0 AS partition, 0 AS key, 0 AS value, 0 AS checksum
"""
_TOTALS = f"""
    UPDATE totals SET (rows, bytes) = (
        SELECT totals.rows + {{rows}} - count(*),
            totals.bytes + {{bytes}} - coalesce(sum(length(key) + {_VALUE_BYTES}), 0)
        FROM {{table}} WHERE partition = NEW.partition AND key = NEW.key
    ) WHERE space = {{space}};
    DELETE FROM {LARGE_TABLE} WHERE id = (
        SELECT value FROM {{table}}
        WHERE partition = NEW.partition AND key = NEW.key AND typeof(value) = 'integer'
    );
"""
_STORE = """
    INSERT INTO {table} (partition, key, value, checksum)
        VALUES (NEW.partition, NEW.key, {value}, NEW.checksum)
        ON CONFLICT (partition, key)
        DO UPDATE SET value = excluded.value, checksum = excluded.checksum;
"""
_STORE_LARGE = f"INSERT INTO {LARGE_TABLE} (value) VALUES (NEW.value);"
_REMOVE = "DELETE FROM {table} WHERE partition = NEW.partition AND key = NEW.key;"


def _triggers(space: Space, table: str) -> Iterator[str]:
    """What a change does.

    One with the negative number of its space has a large value; one with `PLACED` more has the id
    of a value that is in its table already.
    """
    new_bytes = "length(NEW.key) + length(NEW.value)"
    placed_bytes = f"(SELECT length(value) FROM {LARGE_TABLE} WHERE id = NEW.value)"
    for name, condition, rows, bytes_, steps in (
        ("store", f"{space} AND NEW.value IS NOT NULL", 1, new_bytes, _STORE),
        ("store_large", f"-{space}", 1, new_bytes, _STORE_LARGE + _STORE),
        ("store_placed", f"{PLACED + space}", 1, f"length(NEW.key) + {placed_bytes}", _STORE),
        ("remove", f"{space} AND NEW.value IS NULL", 0, 0, _REMOVE),
    ):
        value = "NEW.value" if steps is _STORE else "last_insert_rowid()"
        body = (_TOTALS + steps).format(
            table=table, space=space, rows=rows, bytes=bytes_, value=value
        )
        yield (
            f"CREATE TEMP TRIGGER {name}_{table} INSTEAD OF INSERT ON changes"
            f" WHEN NEW.space = {condition} BEGIN {body} END"
        )


_CHECKSUM_HEADER = Struct(">BqI")


class _Totals(NamedTuple):
    """What the tables hold, as of a batch."""

    sequence: int
    rows: dict[Space, int]
    bytes: dict[Space, int]


class SqliteTables:
    """Rows in a SQLite file, which is made if there is none.

    Raises `DamagedStore` if the file is damaged, and `StorageError` if it is of another program, or
    of another format; it is left as it is then.
    """

    def __init__(self, path: Path | str) -> None:
        self._path = Path(path)
        with opening(self._path), ExitStack() as opened:
            self._writer = open_writer(self._path)
            opened.callback(self._writer.close)
            self._writer.execute(_CHANGES)
            for space, table in TABLES.items():
                for trigger in _triggers(space, table):
                    self._writer.execute(trigger)
            self._write_mark(None)
            # The file and its log may be new: their names must survive a power failure too.
            sync_directory(self._path.parent)
            self._writer.execute("PRAGMA synchronous = NORMAL")
            self._reader = SnapshotReader(self._path)
            opened.callback(self._reader.close)
            self._known = self._read_totals()
            self._is_known = True
            self._has_large_table = version_of(self._writer) == FORMAT_WITH_LARGE_TABLE
            self.allows_large_table = self._has_large_table
            """Whether a large value may give the file format 4, which release 0.1 cannot read."""
            (moving,) = self._writer.execute(
                "SELECT count(*) FROM sqlite_master WHERE name = ?", (MOVED_TABLE,)
            ).fetchone()
            self.has_large_to_move = bool(moving)
            """Whether records from before may still have large values in their own rows."""
            opened.pop_all()

    @property
    def sequence(self) -> int:
        """The number that `sync` was given last: all batches up to it are in the tables."""
        return self._totals().sequence

    @property
    def hint_bytes(self) -> int:
        """As `Engine.hint_bytes`."""
        return self._totals().bytes[Space.HINTS]

    # --- reading: the event loop's thread -------------------------------------------------

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """As `Engine.get`."""
        row = self._reader.row(_SELECT[space], (partition, key), has_value=True)
        return None if row is None else _sound_value(space, partition, key, row)

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """As `Engine.stored_among`."""
        # After a load in order there is nothing between new keys, which is found at once.
        ends = (partition, min(keys), max(keys))
        if self._reader.row(_ANY_BETWEEN[space], ends) is None:
            return set()
        # So that there are few different statements, which are kept prepared.
        places = 1 << (len(keys) - 1).bit_length()
        asked = [*keys, *[keys[-1]] * (places - len(keys))]
        marks = ",".join("?" * places)
        query = f"SELECT key, 0 FROM {TABLES[space]} WHERE partition = ? AND key IN ({marks})"
        found = self._reader.rows_up_to(query, (partition, *asked), total_max=1)
        return {key for key, _ in found}

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """As `Engine.scan`."""
        assert limit >= 1
        left = within.after(start)
        stored = self._reader.rows_up_to(
            _SCAN[within.is_reversed][space],
            (partition, left.low, left.high, limit),
            total_max=SCAN_BYTES_MAX,
        )
        rows: list[tuple[bytes, bytes]] = []
        damaged: list[bytes] = []
        for key, value, stored_checksum, _ in stored:
            if _is_sound(value, space, partition, key, stored_checksum):
                rows.append((key, value))
            else:
                damaged.append(key)
        is_cut = len(stored) == limit or sum(row[-1] for row in stored) >= SCAN_BYTES_MAX
        return RowPage(tuple(rows), tuple(damaged), stored[-1][0] if is_cut else None)

    def value_bytes(self, space: Space, partition: int, key: bytes) -> int | None:
        """The length of a row's value, damaged or not; None if there is no such row."""
        row = self._reader.row(_LENGTH[space], (partition, key))
        return None if row is None else row[0]

    def keys(self, space: Space) -> Iterator[tuple[int, bytes]]:
        """Partition and key of each row, from the last to the first; a new snapshot per page."""
        last: tuple[int, bytes] = (2**32, b"")
        while True:
            page = self._reader.rows_up_to(
                f"SELECT partition, key, 1 FROM {TABLES[space]}"
                " WHERE (partition, key) < (?, ?) ORDER BY partition DESC, key DESC",
                last,
                total_max=_KEYS_AT_ONCE,
            )
            for partition, key, _ in page:
                last = partition, key
                yield last
            if len(page) < _KEYS_AT_ONCE:
                return

    def stats(self) -> EngineStats:
        """How much is stored."""
        return self.stats_after((), {})

    def stats_after(
        self, changes: Sequence[RowChange], weights: Mapping[Space, float]
    ) -> EngineStats:
        """What `stats` would be after these changes, each of which stands for several of its space.

        ``weights`` says for how many.
        """
        lengths = [(_LENGTH[change.space], (change.partition, change.key)) for change in changes]
        # From one snapshot: the changes may be on their way into the tables.
        found = self._reader.each_row([*((_TOTAL, (space.value,)) for space in Space), *lengths])
        rows, sizes = {}, {}
        for space, total in zip(Space, found, strict=False):
            assert total is not None, "checked when the file was opened"
            rows[space], sizes[space] = total
        for change, held in zip(changes, found[len(Space) :], strict=True):
            weight = weights[change.space]
            if held is not None:
                rows[change.space] -= weight
                sizes[change.space] -= weight * (len(change.key) + held[0])
            if change.value is not None:
                rows[change.space] += weight
                sizes[change.space] += weight * (len(change.key) + len(change.value))
        # A sample of many deletes may stand for more rows than there are.
        return EngineStats(
            records=max(0, round(rows[Space.RECORDS])),
            hints=max(0, round(rows[Space.HINTS])),
            bytes=max(0, round(sum(sizes.values()))),
        )

    def _totals(self) -> _Totals:
        """The totals, read again if a batch has changed them since the last call."""
        if not self._is_known:
            self._is_known = True  # Before the read: a batch that comes now outdates it again.
            with suppress(StorageError):  # Figures may be old; reads of rows report the error.
                self._known = self._read_totals()
        return self._known

    def _read_totals(self) -> _Totals:
        found = self._reader.rows_up_to("SELECT space, rows, bytes, 0 FROM totals", (), total_max=1)
        rows = {space: count for space, count, _, _ in found}
        if set(rows) != {BATCHES, *Space}:
            raise DamagedStore(f"{self._path} is damaged: rows of its table of totals are missing")
        return _Totals(rows.pop(BATCHES) // 2, rows, {space: size for space, _, size, _ in found})

    # --- writing: the writer thread -------------------------------------------------------

    def apply(self, changes: Sequence[RowChange]) -> None:
        """Store and remove, all or nothing; of two changes of one row the later one counts.

        Takes 1 to `CHANGES_PER_STATEMENT_MAX` changes. They are on disk once `sync` returns.
        """
        assert 1 <= len(changes) <= CHANGES_PER_STATEMENT_MAX
        longest = max(len(change.value or b"") for change in changes)
        if self.allows_large_table and not self._has_large_table and longest > APART_BYTES:
            with self._transaction():
                begin_large_table(self._writer)
            self._has_large_table = self.has_large_to_move = True
        if longest > LARGE_BYTES:
            with self._transaction():
                for change in changes:
                    self._store((change,))
        elif self._are_new(changes, longest):
            with self._transaction():
                self._insert(changes)
        else:
            with self._translating():
                self._store(changes)
        self._outdate()

    def _are_new(self, changes: Sequence[RowChange], longest: int) -> bool:
        """Whether all are records for keys among which the table has none, as after a load.

        Such rows take half the time: there is nothing to be looked up or replaced. Only many of
        them are worth the further calls.
        """
        if len(changes) < INSERTED_MIN or (longest > APART_BYTES and self._has_large_table):
            return False
        rows = [(change.partition, change.key) for change in changes]
        if not all(map(lt, rows, rows[1:])):
            return False
        if any(change.value is None or change.space is not Space.RECORDS for change in changes):
            return False
        ranges = []
        for partition, its_rows in groupby(rows, itemgetter(0)):
            keys = [key for _, key in its_rows]
            ranges += [partition, keys[0], keys[-1]]
        if len(ranges) > 3 * RANGES_MAX:
            return False
        query = " UNION ALL ".join([_ANY_BETWEEN[Space.RECORDS]] * (len(ranges) // 3)) + " LIMIT 1"
        with self._translating():
            return self._writer.execute(query, ranges).fetchone() is None

    def _insert(self, changes: Sequence[RowChange]) -> None:
        """Store new records, in the order of the table."""
        parameters: list[object] = []
        size_bytes = 0
        for change in changes:
            partition, key, value = change.partition, change.key, change.value
            assert value is not None, "asked before"
            parameters += (partition, key, value, checksum(Space.RECORDS, partition, key, value))
            size_bytes += len(key) + len(value)
        rows = ",".join(["(?,?,?,?)"] * len(changes))
        into = f"{TABLES[Space.RECORDS]} (partition, key, value, checksum)"
        self._writer.execute(f"INSERT INTO {into} VALUES {rows}", parameters)
        self._writer.execute(
            "UPDATE totals SET rows = rows + ?, bytes = bytes + ? WHERE space = ?",
            (len(changes), size_bytes, Space.RECORDS),
        )

    def _store(self, changes: Sequence[RowChange]) -> None:
        parameters: list[object] = []
        apart_bytes = APART_BYTES if self._has_large_table else math.inf
        for change in changes:
            space, partition, key, value = change.space, change.partition, change.key, change.value
            assert key, "keys are not empty"
            if value is None:
                parameters += (space, partition, key, None, 0)
                continue
            sum_ = checksum(space, partition, key, value)
            if len(value) >= LARGE_VALUE_BYTES and self._has_large_table:
                place = PLACED + space
                parameters += (place, partition, key, self._write_apart(value), sum_)
            else:
                place = space if len(value) <= apart_bytes else -space
                parameters += (place, partition, key, value, sum_)
        rows = ",".join(["(?,?,?,?,?)"] * len(changes))
        self._writer.execute(f"INSERT INTO changes VALUES {rows}", parameters)

    def _write_apart(self, value: bytes) -> int:
        """Write a value into the table of large ones, within a transaction; returns its id.

        The sqlite3 module copies a parameter while no other thread can run: 20 ms for 16 MiB.
        """
        into = f"INSERT INTO {LARGE_TABLE} (value) VALUES (zeroblob(?))"
        place = self._writer.execute(into, (len(value),)).lastrowid
        assert place is not None, "a row was inserted"
        rest = memoryview(value)
        with self._writer.blobopen(LARGE_TABLE, "value", place) as blob:
            while rest:
                blob.write(rest[:WRITTEN_BYTES])
                rest = rest[WRITTEN_BYTES:]
        return place

    def move_large(self, rows: int) -> None:
        """Move large values of the next records from their own rows into the table for them.

        Takes about as long as storing ``rows`` small records. How far it has come is stored in the
        same transaction, so a restart goes on from there.
        """
        with self._transaction():
            place = self._writer.execute(f"SELECT partition, key FROM {MOVED_TABLE}").fetchone()
            large: list[tuple[int, bytes]] = []
            # To look at a row costs a tenth of storing it.
            left = 10 * rows
            for partition, key, is_large, size_bytes in self._writer.execute(
                "SELECT partition, key, typeof(value) = 'blob' AND length(value) > ?, length(value)"
                " FROM records WHERE (partition, key) > (?, ?) ORDER BY partition, key",
                (APART_BYTES, *place),
            ):
                place = partition, key
                left -= 1
                if is_large:
                    large.append(place)
                    left -= 10 * (1 + size_bytes // ROW_BYTES)
                if left <= 0:
                    break
            for row in large:
                self._writer.execute(
                    f"INSERT INTO changes SELECT -{Space.RECORDS.value}, partition, key, value,"
                    " checksum FROM records WHERE partition = ? AND key = ?",
                    row,
                )
            if left > 0:
                self._writer.execute(f"DROP TABLE {MOVED_TABLE}")
            else:
                self._writer.execute(f"UPDATE {MOVED_TABLE} SET partition = ?, key = ?", place)
        self.has_large_to_move = left <= 0
        self._outdate()

    def sync(self, sequence: int | None = None) -> None:
        """Wait until all that was applied is on disk, and store ``sequence`` with it, if given."""
        # One synced commit syncs the log, and with it all earlier commits.
        with self._translating():
            self._writer.execute("PRAGMA synchronous = FULL")
            try:
                self._write_mark(sequence)
            finally:
                self._writer.execute("PRAGMA synchronous = NORMAL")
        self._outdate()

    def _outdate(self) -> None:
        self._reader.outdate()
        self._is_known = False

    def _write_mark(self, sequence: int | None) -> None:
        number = "rows / 2" if sequence is None else str(sequence)
        with self._transaction():
            # The lowest bit changes each time: without a change SQLite would sync nothing.
            self._writer.execute(
                f"UPDATE totals SET rows = {number} * 2 + 1 - rows % 2 WHERE space = {BATCHES}"
            )

    def checkpoint(self) -> None:
        """Let SQLite's log start over from its front, unless another program reads from it."""
        with self._translating(), self._reader.let_go():
            # Any other kind waits for such a program, which may be a backup of an hour.
            self._writer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()

    @property
    def is_too_long(self) -> bool:
        """Whether the file has so many pages without content that `shorten` is worth its while."""
        with self._translating():
            (free,) = self._writer.execute("PRAGMA freelist_count").fetchone()
            (pages,) = self._writer.execute("PRAGMA page_count").fetchone()
            (setting,) = self._writer.execute("PRAGMA auto_vacuum").fetchone()
        return bool(setting) and free > FREE_PAGES + pages // 8

    def shorten(self, pages: int) -> None:
        """Give pages without content back to the file system, which takes `checkpoint` as well."""
        with self._translating():
            # `execute` would end after the first page, as there is no row to be fetched.
            self._writer.executescript(f"PRAGMA incremental_vacuum({pages})")
        self._outdate()

    def close(self) -> None:
        """Release files and memory."""
        with self._translating():
            self._reader.close()
            self._writer.close()  # The last connection checkpoints, and removes the log.

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, MemoryError) as error:
            raise translated_in_use(error, self._path) from error

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            self._writer.execute("BEGIN IMMEDIATE")
            yield
            self._writer.execute("COMMIT")
        except (sqlite3.Error, MemoryError) as error:
            self._roll_back()
            raise translated_in_use(error, self._path) from error
        except BaseException:
            self._roll_back()
            raise

    def _roll_back(self) -> None:
        # If this fails too, the first error is the one to raise; a transaction that stays open is
        # reported by the next BEGIN.
        with suppress(sqlite3.Error):
            if self._writer.in_transaction:
                self._writer.execute("ROLLBACK")

    def _check(self) -> None:
        """Check that the totals are those of the tables. O(rows): for tests."""
        totals = self._totals()
        for space in TABLES:
            counted = self._reader.row(_COUNT[space], ())
            assert counted == (totals.rows[space], totals.bytes[space]), (space, counted, totals)
        references = " UNION ALL ".join(f"SELECT value FROM {table}" for table in TABLES.values())
        unused = self._reader.row(
            f"SELECT count(*) FROM {LARGE_TABLE} WHERE id NOT IN ({references})", ()
        )
        assert unused == (0,), "a large value that no row refers to"


def checksum(space: Space, partition: int, key: bytes, value: bytes) -> int:
    """The CRC-32 that is stored with a row."""
    header = crc32(_CHECKSUM_HEADER.pack(space, partition, len(key)))
    return crc32(value, crc32(key, header))


def _is_sound(
    value: object, space: Space, partition: int, key: bytes, stored_checksum: object
) -> TypeGuard[bytes]:
    return isinstance(value, bytes) and checksum(space, partition, key, value) == stored_checksum


def _sound_value(space: Space, partition: int, key: bytes, row: Row) -> bytes:
    value, stored_checksum = row
    if not _is_sound(value, space, partition, key, stored_checksum):
        raise Damaged(f"a row of {space.name.lower()} fails its checksum: {key!r:.80}")
    return value
