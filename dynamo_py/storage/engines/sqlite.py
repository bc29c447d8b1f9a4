"""The tables that store rows permanently: one SQLite file, with its own write-ahead log.

Exactly one connection writes and checkpoints, and the others only read, because older
versions of SQLite can corrupt the file if two connections reset the log concurrently. Commits are
not synced, but checkpoints are (``synchronous = NORMAL``). With ``OFF``, a power failure could
corrupt the whole file, including rows that `SqliteTables.sync` had reported as safe.

A batch is written with a single call into the sqlite3 module. It is one statement, whose triggers
do all the work, including the update of the totals. The reason is that the writer thread shares the
global interpreter lock (GIL) with the event loop. Each call releases the GIL, and may wait for a
whole switch interval to get it back if the loop is busy. Six calls per batch take four times as
long as one. Only a large batch of small rows uses several calls, because the triggers would cost
too much CPU time.

To compare a row's key, SQLite reads the entire row, unless the row fits in one page. So a value of
more than `INLINE_BYTES_MAX` bytes is stored in a separate table, and its row refers to it.
`SqliteTables.move_large` gradually moves the large values that an earlier release stored inline.

Each row has a CRC-32 of its space, partition, key and value. This misses one damaged row in four
billion, and costs a third of a microsecond. The 64-bit digests in the standard library cost three
times as much, while holding the GIL.

A *miss* is a lookup that finds no row. A damaged key can cause a false miss, so a miss is
*verified* by checking the rows on both sides of the key. The table ``totals`` has the number and
size of the rows in each space, and ``sums`` has each partition's row count and sum of checksums.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial, reduce
from itertools import chain, groupby, pairwise
from operator import attrgetter, itemgetter, lt, xor
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.durable_files import sync_directory
from dynamo_py.storage.engine import (
    ALL_KEYS,
    SCAN_BYTES_MAX,
    Address,
    DamagedStore,
    EngineStats,
    Erasure,
    FoundRecords,
    KeyAddress,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
)
from dynamo_py.storage.engines.sqlite_across import read_across
from dynamo_py.storage.engines.sqlite_blobs import open_large_value
from dynamo_py.storage.engines.sqlite_file import (
    BATCHES,
    FORMAT_WITH_LARGE_TABLE,
    LARGE_TABLE,
    MOVED_TABLE,
    TABLES,
    begin_large_table,
    check_schema,
    marked_damage,
    open_writer,
    opening,
    translated_in_use,
    version_of,
)
from dynamo_py.storage.engines.sqlite_memory import page_cache_usage
from dynamo_py.storage.engines.sqlite_prefetch import ReaderPool
from dynamo_py.storage.engines.sqlite_reader import Row, SnapshotReader
from dynamo_py.storage.engines.sqlite_rows import (
    CHECKSUM_HEADER,
    INLINE_BYTES_MAX,
    NEIGHBOUR_BYTES_MAX,
    NEIGHBOURS,
    ROW,
    SELECT,
    VALUE,
    VALUE_BYTES,
    checksum,
    for_each_space,
    is_harmless_neighbour,
    is_intact,
)
from dynamo_py.storage.engines.sqlite_runs import (
    ANY_BETWEEN,
    apply_range,
    checksums_of,
    erase_range,
    last_erased,
)
from dynamo_py.storage.engines.sums import (
    CLAIM_WRITES,
    COUNT_CHANGE,
    LOST_BATCHES,
    MARK_CLOSED,
    NO_SPACE,
    STORED_CHECKSUM,
    SUMS_SCHEMA,
    adding,
    prepare_sums,
)
from dynamo_py.storage.engines.tables import estimated_stats
from dynamo_py.wire.keys import short_key

CHANGES_PER_STATEMENT_MAX = 4096
"""Maximum number of changes per statement. Each needs 5 of the 32,766 variables SQLite allows."""
BULK_MIN = 64
"""Minimum number of changes that are applied in bulk, which does not use the triggers."""
RANGES_MAX = 64
"""Maximum number of partitions for which a bulk insert checks if its key ranges are empty."""
LARGE_BYTES = 16 * 1024
"""Size above which a value is written with its own SQL statement, and not in a batch. Each batch
size has a cached statement that holds on to its last parameters, so large values in batches would
stay in memory many times over."""

PREWRITTEN_OFFSET = 100
"""Offset added to a change's space number if `SqliteTables._write_large` has written its value."""
WRITTEN_BYTES = 1024 * 1024
"""Number of bytes of a large value that are written at a time."""

ROW_BYTES = 1024
"""Number of value bytes that take about as long to write as one additional row."""

IDLE_PAGES = 1024
"""Minimum number of pages that one step of shrinking the file moves while there are no commits."""
FREE_PAGES = 128
"""Number of free pages that the file keeps for reuse, in addition to an eighth of all its pages."""

READ_ROWS_MAX = 64
"""Maximum number of records that one statement looks up. Each number has its own statement."""
READ_VALUE_BYTES_MAX = SCAN_BYTES_MAX // READ_ROWS_MAX
"""Maximum size of a record that is read together with other records."""
SMALL_PAGE_ROWS_MIN = 600
"""Limit from which a scan first tries a cheaper query that works only for small, intact rows."""
RANGE_CHECKED_MIN = 8
"""Minimum number of keys per partition for which a query first checks if their range is empty."""

VERIFIED_MISSES_MAX = 256
"""Maximum number of missing keys that are remembered as verified."""
PARTITION_BITS = 16
"""Number of bits in which SQLite stores the highest partition number."""

_KEYS_PER_PAGE = 256
_TOTAL = "SELECT rows, bytes FROM totals WHERE space = ?"

_KEY = "coalesce(CAST(key AS BLOB), x'00')"  # Damage can give a key any type.
_LENGTH = for_each_space(f"SELECT coalesce({VALUE_BYTES}, 0)" + ROW)
_CHECKSUM = for_each_space(f"SELECT coalesce({STORED_CHECKSUM}, 0)" + ROW)
# One flipped bit turns a key into text. Its bytes are unchanged, but it sorts before all other
# keys, so lookups miss it, and it does not end a range. Without a value, its row counts as damaged.
_KEYED_VALUE = f"CASE typeof(key) WHEN 'blob' THEN {VALUE} END"
_WHOLE_ROWS = (
    f"SELECT partition, key, {_KEYED_VALUE}, checksum,"
    f" coalesce({STORED_CHECKSUM}, 0) FROM {{table}}"
)
ROWS_AFTER = for_each_space(f"{_WHOLE_ROWS} WHERE partition = ? AND key > ? ORDER BY key")
"""The queries for a partition's rows after a key, in the form that `is_intact_row` accepts. The
last column is the row's share of the sum of checksums."""
_SCAN = {
    is_reversed: for_each_space(
        f"SELECT {_KEY}, {_KEYED_VALUE}, checksum, coalesce({VALUE_BYTES}, 0) FROM {{table}}"
        f" WHERE partition = ? AND key >= ? AND key < ? ORDER BY key {order} LIMIT ?"
    )
    for is_reversed, order in ((False, "ASC"), (True, "DESC"))
}
_SCAN_SMALL = for_each_space(
    "SELECT key, CASE WHEN typeof(key) = 'blob'"
    f" AND length(value) <= {INLINE_BYTES_MAX} THEN value END, checksum"
    " FROM {table} WHERE partition = ? AND key >= ? AND key < ? ORDER BY key LIMIT ?"
)
# This query has no upper bound, so that its reader also sees the keys that follow the range. The
# unary plus makes SQLite test each row's own partition number.
_SCAN_REGULAR = for_each_space(
    "SELECT CASE typeof(key) WHEN 'blob' THEN key END, CASE WHEN +partition = ?"
    f" AND length(value) <= {INLINE_BYTES_MAX} THEN value END, checksum"
    " FROM {table} WHERE partition = ? AND key >= ? ORDER BY key"
)
_TWO_KEYS = {
    is_reversed: for_each_space(
        f"SELECT {_KEY} FROM {{table}} WHERE partition = ? AND key >= ? AND key < ?"
        f" ORDER BY key {order} LIMIT 2"
    )
    for is_reversed, order in ((False, "ASC"), (True, "DESC"))
}
_COUNT = for_each_space(
    f"SELECT count(*), coalesce(sum(length(key) + {VALUE_BYTES}), 0) FROM {{table}}"
)

_ANY_BETWEEN = for_each_space(ANY_BETWEEN)


@cache
def _select_records(count: int) -> str:
    """Return the query for ``count`` records, whose parameters are pairs of partition and key.

    Each result row has the index of its pair, the value (NULL if it is too large) and the checksum.
    """
    pairs = ",".join(f"({index},?,?)" for index in range(count))
    return f"""
        SELECT column1, CASE
            WHEN typeof(value) = 'integer' THEN (
                SELECT large.value FROM {LARGE_TABLE} AS large
                WHERE large.id = stored.value AND length(large.value) <= {READ_VALUE_BYTES_MAX}
            )
            WHEN length(value) <= {READ_VALUE_BYTES_MAX} THEN value
        END, checksum
        FROM (VALUES {pairs})
        CROSS JOIN {TABLES[Space.RECORDS]} AS stored ON partition = column2 AND key = column3
    """


# The writer inserts into this view, whose triggers belong to the connection, not to the file.
_CHANGES = """
CREATE TEMP VIEW changes AS
    SELECT 0 AS space, 0 AS partition, 0 AS key, 0 AS value, 0 AS checksum
"""
_TOTALS = f"""
    UPDATE totals SET (rows, bytes) = (
        SELECT totals.rows + {{rows}} - count(*),
            totals.bytes + {{bytes}} - coalesce(sum(length(key) + {VALUE_BYTES}), 0)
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
    """Yield the statements that create the triggers which apply changes to one table.

    A change's ``space`` column selects the trigger. The plain space number stores or removes a row.
    The negated number stores a large value. The number plus `PREWRITTEN_OFFSET` means that the
    change holds the id of a value that is already in the table of large values.
    """
    new_bytes = "length(NEW.key) + length(NEW.value)"
    placed_bytes = f"(SELECT length(value) FROM {LARGE_TABLE} WHERE id = NEW.value)"
    placed_row_bytes = f"length(NEW.key) + {placed_bytes}"
    # Each trigger has a name, a condition, the rows and bytes that it adds, and its statements.
    for name, condition, rows, bytes_, steps in (
        ("store", f"{space} AND NEW.value IS NOT NULL", 1, new_bytes, _STORE),
        ("store_large", f"-{space}", 1, new_bytes, _STORE_LARGE + _STORE),
        ("store_placed", f"{PREWRITTEN_OFFSET + space}", 1, placed_row_bytes, _STORE),
        ("remove", f"{space} AND NEW.value IS NULL", 0, 0, _REMOVE),
    ):
        # After `_STORE_LARGE`, the row gets the id of the large value that was just inserted.
        value = "NEW.value" if steps is _STORE else "last_insert_rowid()"
        # Update the sums and the totals first, while the old row is still there to subtract.
        body = (COUNT_CHANGE + _TOTALS + steps).format(
            table=table, space=space, rows=rows, bytes=bytes_, value=value
        )
        yield (
            f"CREATE TEMP TRIGGER {name}_{table} INSTEAD OF INSERT ON changes"
            f" WHEN NEW.space = {condition} BEGIN {body} END"
        )
    # Bulk removals need a view too. For ``(partition, key) IN``, SQLite scans whole partitions.
    yield f"CREATE TEMP VIEW removed_{table} AS SELECT 0 AS partition, 0 AS key"
    yield (
        f"CREATE TEMP TRIGGER bulk_remove_{table} INSTEAD OF INSERT ON removed_{table}"
        f" BEGIN {_REMOVE.format(table=table)} END"
    )


_address_of = attrgetter("space", "partition", "key")
_partition_of = attrgetter("partition")


class _Replaced(NamedTuple):
    """The stored rows of one partition that a batch replaces or removes."""

    partition: int
    rows: int
    checksums: int
    size_bytes: int
    """The size of the keys and values, which is incomplete if any value is large."""
    has_large: int


class _Totals(NamedTuple):
    """The tables' row counts and sizes, and the number of the last batch that they contain."""

    sequence: int
    closed_at: int
    rows: dict[Space, int]
    bytes: dict[Space, int]


class SqliteTables:
    """Tables of rows in a SQLite file, which is created if it does not exist.

    The constructor raises `DamagedStore` if the file is damaged, and `StorageError` if it belongs
    to another program or has an unsupported format. In both cases, the file is left unchanged.
    """

    spare_bytes = 0
    """SQLite changes its file in place, so it needs no space to reorganize it."""

    def __init__(self, path: Path | str, *, opens_malformed: bool = False) -> None:
        self._path = Path(path)
        self._pool = ReaderPool(self._path)
        self.suspect_partitions = frozenset[int]()
        """The partitions with damaged records, in which every miss is verified in full."""
        self.is_only_replica = True
        """Whether reads verify their misses in all partitions, because no quorum would."""
        self._occupied: dict[Space, frozenset[int]] = {}
        """The latest verified results of `occupied`."""
        self._verified: set[KeyAddress] = set()
        """Recently verified misses, by `short_key`. A strong put looks its key up several times."""
        self.is_replaced: Callable[[Address], bool] = lambda address: False
        """Returns whether a commit log has a newer version of a row."""
        self.on_main_file: Callable[[bool], None] = ignore
        """Called with False before rows or pages change, and with True once the main file has all
        rows again, without SQLite's own log."""
        with opening(self._path), ExitStack() as opened:
            self._writer = open_writer(self._path, opens_malformed=opens_malformed)
            opened.callback(self._writer.close)
            check_schema(self._writer, self._path, SUMS_SCHEMA)
            prepare_sums(self._writer)
            self._writer.execute(_CHANGES)
            for space, table in TABLES.items():
                for trigger in _triggers(space, table):
                    self._writer.execute(trigger)
            # Commits are still synced here, so this one puts all of the above on disk.
            self._write_mark(None)
            # The file and its log may be new, so their directory entries must be synced too.
            sync_directory(self._path.parent)
            self._writer.execute("PRAGMA synchronous = NORMAL")
            self._reader = SnapshotReader(self._path)
            opened.callback(self._reader.close)
            self._known = self._read_totals()
            self._is_known = True
            self._has_large_table = version_of(self._writer) == FORMAT_WITH_LARGE_TABLE
            self.allows_large_table = self._has_large_table
            """Whether a large value may upgrade the file to format 4, unreadable by release 0.1."""
            (moving,) = self._writer.execute(
                "SELECT count(*) FROM sqlite_master WHERE name = ?", (MOVED_TABLE,)
            ).fetchone()
            self.has_large_to_move = bool(moving)
            """Whether older records may still have large values stored inline in their rows."""
            opened.pop_all()

    def table_usage(self) -> list[TableUsage]:
        """Return how full the page caches are."""
        return page_cache_usage()

    @property
    def sequence(self) -> int:
        """The batch number last passed to `sync`. All batches up to it are in the tables."""
        return self._totals().sequence

    @property
    def closed_at(self) -> int:
        """The batch number last passed to `mark_closed`, or 0."""
        return self._totals().closed_at

    def total(self, space: Space) -> tuple[int, int]:
        """Return the recorded number of rows in a space, and the size of their keys and values."""
        totals = self._totals()
        return totals.rows[space], totals.bytes[space]

    # --- reading: the event loop's thread -------------------------------------------------

    def get(
        self, space: Space, partition: int, key: bytes, is_for_write: bool = False
    ) -> bytes | None:
        """Return a row's value, or None. See `Engine.get` and `Engine.get_records`."""
        row = self._reader.row(SELECT[space], (partition, key), has_value=True)
        if row is not None:
            return _checked_value(space, partition, key, row)
        # Only misses of records are verified, and not for a write, because every put of a new key
        # would pay for it.
        if is_for_write or space is not Space.RECORDS:
            return None
        # Verify the miss if no other replica would correct it, or if damage is known here.
        if self.is_only_replica or partition in self.suspect_partitions:
            verified = self._verified  # A concurrent checkpoint replaces this set.
            # Skip the check for a recently verified miss, unless any damage is known.
            miss = partition, short_key(key)
            is_known = miss in verified and not self.suspect_partitions
            if not is_known and self._damaged_at(space, partition, key):
                raise Damaged(f"a damaged row of records may have had this key: {excerpt(key)}")
            if len(verified) >= VERIFIED_MISSES_MAX:
                verified.clear()
            verified.add(miss)
        return None

    def _damaged_at(
        self, space: Space, partition: int, key: bytes, end: bytes | None = None
    ) -> list[bytes]:
        """Return the keys of the partition's damaged rows between which a search for ``key`` ends.

        A search that a damaged row has misled always ends next to that row. Raises `DamagedStore`
        if the row has lost its partition or has no key, because no write can replace such a row.

        With ``end``, examine the two rows around the range from ``key`` to ``end`` instead.
        """
        is_suspect = space is Space.RECORDS and partition in self.suspect_partitions
        # Reading a large neighbour is slow, so do that only in a partition with known damage.
        size_max = math.inf if is_suspect else NEIGHBOUR_BYTES_MAX
        # The sqlite3 module binds a bytearray much faster than bytes.
        sides = size_max, partition, bytearray(end or key), size_max, partition, bytearray(key)
        rows = self._reader.rows(NEIGHBOURS[space], sides)
        # The query sets this flag if it visits a row whose partition or key has the wrong type.
        if self._reader.met_stray.is_set():
            self._reader.met_stray.clear()
            raise marked_damage(self._path, "a row has no key")
        damaged = []
        for row in rows:
            if is_harmless_neighbour(space, row):
                continue
            its_partition, its_key, value, stored_sum = row
            # The checksum covers the partition number. If the row is intact under the searched
            # number, or under its own with one bit flipped, only that number is damaged.
            origins = (partition, *(its_partition ^ (1 << bit) for bit in range(PARTITION_BITS)))
            if any(is_intact(value, space, each, its_key, stored_sum) for each in origins):
                raise marked_damage(self._path, "a row is in the wrong partition")
            if its_partition == partition and not self.is_replaced((space, partition, its_key)):
                damaged.append(its_key)
        return damaged

    def stored_checksum(self, space: Space, partition: int, key: bytes) -> int | None:
        """Return the checksum that is stored with a row, or None if there is no row."""
        row = self._reader.row(_CHECKSUM[space], (partition, key))
        return None if row is None else row[0]

    def get_records(
        self, addresses: Sequence[KeyAddress], *, is_for_write: bool = False
    ) -> FoundRecords:
        """Return several records, with one query per `READ_ROWS_MAX`. See `Engine.get_records`."""
        # Omit the partitions with known damage. The caller then uses `get`, which verifies misses.
        if suspects := self.suspect_partitions:
            addresses = [each for each in addresses if each[0] not in suspects]
        # A miss needs no check if another replica would correct it, or if the read is for a write.
        trusts_misses = is_for_write or not self.is_only_replica
        if len(addresses) == 1:  # The query for a single row is cheaper.
            try:
                return {addresses[0]: self.get(Space.RECORDS, *addresses[0], is_for_write)}
            except Damaged:
                return {}
        may_check_ranges = trusts_misses and len(addresses) >= RANGE_CHECKED_MIN
        if may_check_ranges and self._are_ranges_empty(addresses):
            return dict.fromkeys(addresses)
        found: FoundRecords = {}
        space, size_bytes = Space.RECORDS, 0
        while addresses and size_bytes < SCAN_BYTES_MAX:
            wanted, addresses = addresses[:READ_ROWS_MAX], addresses[READ_ROWS_MAX:]
            rows = self._reader.rows(_select_records(len(wanted)), [*chain(*wanted)])
            # Start with None for "no record". A damaged or very large record is then omitted.
            found.update(dict.fromkeys(wanted))
            for index, value, stored_checksum in rows:
                partition, key = address = wanted[index]
                if is_intact(value, space, partition, key, stored_checksum):
                    found[address] = value
                    size_bytes += len(value)
                else:
                    found.pop(address, None)
        # Omit each miss that is next to a damaged row, so that the caller's `get` reports it.
        if not trusts_misses and None in found.values():
            for address in [each for each, value in found.items() if value is None]:
                if self._damaged_at(space, *address):
                    del found[address]
        return found

    def _are_ranges_empty(self, addresses: Sequence[KeyAddress]) -> bool:
        """Return True if the keys are in few partitions, and no record is among or between them."""
        if len(addresses) < RANGE_CHECKED_MIN * len({partition for partition, _ in addresses}):
            return False
        return all(
            self._is_range_empty(Space.RECORDS, partition, [key for _, key in its_addresses])
            for partition, its_addresses in groupby(sorted(addresses), itemgetter(0))
        )

    def _is_range_empty(self, space: Space, partition: int, keys: Sequence[bytes]) -> bool:
        # During a bulk load in key order, no row is between the new keys. One query shows that.
        return self._reader.row(_ANY_BETWEEN[space], (partition, min(keys), max(keys))) is None

    def fetch_records(self, addresses: Sequence[KeyAddress]) -> dict[KeyAddress, bytes]:
        """Return the small, intact records. See `Engine.fetch_records`."""
        return {
            address: value
            for address, value, stored_checksum in self._pool.records(addresses)
            if checksum(Space.RECORDS, *address, value) == stored_checksum
        }

    def warm(self, space: Space, partition: int, keys: KeyRange, limit: int) -> None:
        """Load the pages of a scan. See `Engine.warm`."""
        self._pool.warm(space, partition, keys, limit)

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """Return the subset of ``keys`` that have a row. See `Engine.stored_among`."""
        if self._is_range_empty(space, partition, keys):
            return set()
        # Pad to a power of two, so that only a few distinct statements have to stay prepared.
        padded_count = 1 << (len(keys) - 1).bit_length()
        padding = [keys[-1]] * (padded_count - len(keys))
        marks = ",".join("?" * padded_count)
        query = f"SELECT key, 0 FROM {TABLES[space]} WHERE partition = ? AND key IN ({marks})"
        # The last column is always 0, so the total never ends the query early.
        found = self._reader.rows_up_to(query, (partition, *keys, *padding), total_max=1)
        return {key for key, _ in found}

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """Return a page of a partition's rows. See `Engine.scan`."""
        assert limit >= 1
        remaining = within.after(start)
        page = self._scan_regular(space, partition, remaining, limit)
        return page or self._scan_any(space, partition, remaining, limit)

    def _scan_regular(
        self, space: Space, partition: int, remaining: KeyRange, limit: int
    ) -> RowPage | None:
        """Like `_scan_any`, but cheaper. Return None at a large value or any damage."""
        # The query does not add up the sizes, so the limit alone must bound the page.
        is_short = limit < SMALL_PAGE_ROWS_MIN and limit * INLINE_BYTES_MAX < SCAN_BYTES_MAX
        if remaining.is_reversed or not is_short:
            return None
        low = remaining.low
        take = partial(_regular_page, space, partition, remaining, limit)
        try:
            asked = partition, partition, bytearray(low)
            page = self._reader.consume(_SCAN_REGULAR[space], asked, take)
        except DamagedStore:  # The malformed row may lie beyond the page.
            return None
        if page is None:
            return None
        is_last = page.next_start is None
        end = page.rows[-1][0] + b"\0" if page.rows and is_last else low
        # A damaged pointer can end the query without an error, so search for the next row again.
        if self.is_only_replica:
            # The page's own first and last rows are verified, so only their neighbours remain.
            return None if self._damaged_at(space, partition, low, end) else page
        if is_last and remaining.high != ALL_KEYS.high:
            return page if self._misplaced_key(space, partition, KeyRange(end)) is None else None
        return page

    def _scan_any(self, space: Space, partition: int, remaining: KeyRange, limit: int) -> RowPage:
        """Return the first page of a range, with the damaged keys that may have affected it."""
        page = self._read_page(space, partition, remaining, limit)
        # Damaged keys that the page may not list, although they can have misled the search.
        stray_keys = [key for key in page.damaged_keys if key not in remaining]
        if page.damaged_keys:
            # Read the page again, with a slower query that a damaged key cannot mislead.
            page = self._scan_with_damage(space, partition, remaining, remaining, limit)
        elif _starts_before(page, remaining):
            # SQLite trusts its search for the start of a range. An intact row before that start
            # therefore means that the B-tree is damaged, for example by an outdated page.
            raise DamagedStore(f"{self._path} is damaged: its rows are out of order")
        # The scan seems to have ended, but a damaged key may have stopped it early.
        if page.next_start is None:
            page, misplaced_keys = self._past_false_end(space, partition, remaining, limit, page)
            stray_keys += misplaced_keys
        # No other replica would supply skipped rows, so also verify the rows around the page.
        if self.is_only_replica and not (stray_keys or page.damaged_keys):
            stray_keys = self._damaged_at_ends(space, partition, remaining, page)
        if not stray_keys:
            return page
        return RowPage(page.rows, (*stray_keys, *page.damaged_keys), page.next_start)

    def _past_false_end(
        self, space: Space, partition: int, remaining: KeyRange, limit: int, page: RowPage
    ) -> tuple[RowPage, list[bytes]]:
        """Return a scan's last page, or a longer page and the damaged key that had cut it short.

        SQLite stops at the first key beyond the range, even if damage has put it there.
        """
        # Look beyond the end of the range. If the range has no end, no key can have stopped the
        # scan.
        searched = _without_end(remaining)
        if searched == remaining:
            return page, []
        rest = searched.after(page.rows[-1][0]) if page.rows else searched
        misplaced = self._misplaced_key(space, partition, rest)
        if misplaced is None:
            return page, []
        # The key that stopped the scan is out of order, so search past it for more rows in range.
        longer = self._scan_with_damage(space, partition, searched, remaining, limit)
        if len(longer.rows) > len(page.rows):
            return longer, [misplaced]
        return page, []

    def _read_page(self, space: Space, partition: int, remaining: KeyRange, limit: int) -> RowPage:
        """Read up to ``limit`` rows of a range, and verify their checksums."""
        asked = partition, remaining.low, remaining.high, limit
        # The cheaper query does not add up the sizes, so the limit alone must bound the page.
        suits_small_scan = SMALL_PAGE_ROWS_MIN <= limit < SCAN_BYTES_MAX // INLINE_BYTES_MAX
        if suits_small_scan and not remaining.is_reversed:
            small = self._reader.rows(_SCAN_SMALL[space], asked)
            keys = [key for key, _, _ in small]
            values = [value for _, value, _ in small]
            stored_checksums = [stored_checksum for _, _, stored_checksum in small]
            with suppress(TypeError):  # A value is large, or damage has changed a type.
                if checksums_of(space, partition, keys, values) == stored_checksums:
                    next_start = keys[-1] if len(keys) == limit else None
                    return RowPage(tuple(zip(keys, values, strict=True)), (), next_start)
        query = _SCAN[remaining.is_reversed][space]
        stored = self._reader.rows_up_to(query, asked, total_max=SCAN_BYTES_MAX)
        return _checked_page(space, partition, stored, is_cut=_is_full(stored, limit))

    def _damaged_at_ends(
        self, space: Space, partition: int, remaining: KeyRange, page: RowPage
    ) -> list[bytes]:
        """Return the damaged keys that may have made a page start too late or end too early."""
        # Check where the scan has started and, on its last page, just after the last row.
        ends = [remaining.high if remaining.is_reversed else remaining.low]
        if page.rows and page.next_start is None:
            last_key, _ = page.rows[-1]
            ends.append(last_key if remaining.is_reversed else last_key + b"\0")
        return [key for end in ends for key in self._damaged_at(space, partition, end)]

    def _misplaced_key(self, space: Space, partition: int, within: KeyRange) -> bytes | None:
        """Return the first key of a range, if it should have come after the next row's key."""
        query = _TWO_KEYS[within.is_reversed][space]
        rows = self._reader.rows(query, (partition, bytearray(within.low), bytearray(within.high)))
        return None if rows == sorted(rows, reverse=within.is_reversed) else rows[0][0]

    def _scan_with_damage(
        self, space: Space, partition: int, searched: KeyRange, remaining: KeyRange, limit: int
    ) -> RowPage:
        """Return a page of the ``remaining`` rows, among which a damaged key may be out of order.

        SQLite looks for them in ``searched``, which may be a wider range.
        """
        # Such a key can make SQLite start before the range, so test every row's key again.
        query = _SCAN[remaining.is_reversed][space].replace(
            " ORDER", f" AND {_KEY} >= ? AND {_KEY} < ? ORDER"
        )
        bounds = partition, searched.low, searched.high, remaining.low, remaining.high
        stored = self._reader.rows_up_to(query, (*bounds, limit), total_max=SCAN_BYTES_MAX)
        page = _checked_page(space, partition, stored, is_cut=_is_full(stored, limit))
        # Resuming from such a key would skip or repeat rows, so the page grows past it.
        while page.next_start in page.damaged_keys:
            # Read one more row. The last column of a row is the size of its value.
            total_max = sum(row[-1] for row in stored) + 1
            longer = self._reader.rows_up_to(query, (*bounds, len(stored) + 1), total_max=total_max)
            # The damaged key is a safe place to resume if it sorts between its two neighbours.
            keys = [row[0] for row in longer[-3:]]
            if keys == sorted(keys, reverse=remaining.is_reversed):
                break
            page = _checked_page(space, partition, longer, is_cut=len(longer) > len(stored))
            stored = longer
        return page

    def end_of_erasure(
        self, space: Space, partition: int, keys: KeyRange, limit: int
    ) -> bytes | None:
        """Return the last key of a scan's first page, or None if no page follows."""
        return last_erased(self._reader, Erasure(space, partition, keys), limit, INLINE_BYTES_MAX)

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        """See `Engine.scan_across`."""
        is_only = self.is_only_replica
        found = read_across(self._reader, partitions, keys, limit, is_only_replica=is_only)
        if suspects := self.suspect_partitions:  # Their scans also verify large neighbours.
            found.rows.update({at: None for at in partitions[: found.covered] if at in suspects})
        return found

    def occupied(self, space: Space) -> set[int]:
        """See `Engine.occupied`. The sums have no checksums, so the gaps in them are verified."""
        query = "SELECT partition FROM sums WHERE space = ? AND rows"
        found = {each for (each,) in self._reader.rows(query, (int(space),)) if type(each) is int}
        if frozenset(found) != self._occupied.get(space):
            # The list has changed. Check that no row lies between two of the listed partitions.
            query = f"SELECT 1 FROM {TABLES[space]} WHERE partition > ? AND partition < ? LIMIT 1"
            # The two outer numbers are below and above all partitions.
            neighbours = pairwise([-(2**32), *sorted(found), 2**32])
            gaps = [(low, high) for low, high in neighbours if high > low + 1]
            if any(self._reader.each_row((query, gap) for gap in gaps)):
                raise DamagedStore(f"the sums in {self._path} do not list all partitions")
            self._occupied[space] = frozenset(found)
        return found

    def value_bytes(self, space: Space, partition: int, key: bytes) -> int | None:
        """Return the length of a row's value, even if it is damaged, or None if there is no row."""
        row = self._reader.row(_LENGTH[space], (partition, key))
        return None if row is None else row[0]

    def keys(self, space: Space) -> Iterator[tuple[int, bytes]]:
        """Yield the partition and key of each row, last first. Each page uses a new snapshot."""
        # Start above all partitions. The query's last column is 1, so its total counts rows.
        last: tuple[int, bytes] = (2**32, b"")
        while True:
            page = self._reader.rows_up_to(
                f"SELECT partition, key, 1 FROM {TABLES[space]}"
                " WHERE (partition, key) < (?, ?) ORDER BY partition DESC, key DESC",
                last,
                total_max=_KEYS_PER_PAGE,
            )
            for partition, key, _ in page:
                last = partition, key
                yield last
            if len(page) < _KEYS_PER_PAGE:
                return

    def stats(self) -> EngineStats:
        """Return the row counts and the total size of the tables."""
        return self.stats_after((), {})

    def stats_after(
        self, changes: Sequence[RowChange], weights: Mapping[Space, float]
    ) -> EngineStats:
        """Estimate the result of `stats` after a set of changes. See `estimated_stats`."""
        lengths = [(_LENGTH[change.space], (change.partition, change.key)) for change in changes]
        # Use one snapshot, because a checkpoint may be writing these changes concurrently.
        total_queries = [(_TOTAL, (space.value,)) for space in Space]
        found = self._reader.each_row([*total_queries, *lengths])
        totals = {}
        for space, total in zip(Space, found, strict=False):
            if total is None or not (type(total[0]) is type(total[1]) is int):
                raise marked_damage(self._path, "one of its totals is lost")
            totals[space] = total
        # The remaining results are the sizes of the values that the changes replace.
        held_bytes = [row[0] if row else None for row in found[len(Space) :]]
        return estimated_stats(totals, changes, held_bytes, weights)

    def _totals(self) -> _Totals:
        """Return the cached totals, after rereading them if a batch has changed them."""
        if not self._is_known:
            self._is_known = True  # Set before the read, so a concurrent batch can reset it.
            with suppress(StorageError):  # Stale stats are fine. Row reads report the error.
                self._known = self._read_totals()
        return self._known

    def _read_totals(self) -> _Totals:
        """Read the table ``totals``. Raises `DamagedStore` if its content is impossible."""
        found = self._reader.rows_up_to("SELECT space, rows, bytes, 0 FROM totals", (), total_max=1)
        rows = {space: count for space, count, _, _ in found}
        if set(rows) != {BATCHES, *Space}:
            raise DamagedStore(f"{self._path} is damaged: rows of its table of totals are missing")
        if any(type(column) is not int for row in found for column in row):
            raise DamagedStore(f"{self._path} is damaged: one of its totals is not a number")
        if rows[BATCHES] < 0:
            raise DamagedStore(f"{self._path} is damaged: its number of batches is negative")
        sizes = {space: size for space, _, size, _ in found}
        # The `BATCHES` row holds twice the batch number (see `_write_mark`), and ``closed_at``.
        sequence = rows.pop(BATCHES) // 2
        closed_at = sizes.pop(BATCHES)
        return _Totals(sequence, closed_at, rows, sizes)

    # --- writing: the writer thread -------------------------------------------------------

    def apply(self, changes: Sequence[RowChange]) -> None:
        """Apply changes atomically. If a row changes twice, the later change wins.

        Accepts 1 to `CHANGES_PER_STATEMENT_MAX` changes. They are on disk once `sync` returns.
        """
        assert 1 <= len(changes) <= CHANGES_PER_STATEMENT_MAX
        self.on_main_file(False)
        longest = max([len(change.value) for change in changes if change.value], default=0)
        # The first large value upgrades the file to the format that stores such values separately.
        if self.allows_large_table and not self._has_large_table and longest > INLINE_BYTES_MAX:
            with self._transaction():
                begin_large_table(self._writer)
            self._has_large_table = self.has_large_to_move = True
        # Use the cheapest method that suits the changes. `_apply_as_range` writes if it succeeds.
        if longest > LARGE_BYTES:
            with self._transaction():
                for change in changes:
                    self._store((change,))
        elif longest <= INLINE_BYTES_MAX and self._apply_as_range(changes):
            pass
        elif self._suits_bulk(changes, longest):
            with self._transaction():
                self._apply_in_bulk(changes)
        else:
            with self._translating():
                self._store(changes)
        self._invalidate()

    def erase(self, erasure: Erasure) -> None:
        """Remove a range of rows atomically. The change is on disk once `sync` returns."""
        self.on_main_file(False)
        with self._transaction():
            if not erase_range(self._writer, erasure):
                raise marked_damage(self._path, "a range of rows is out of order")
        self._invalidate()

    def _apply_as_range(self, changes: Sequence[RowChange]) -> bool:
        """Try the fast path for changes that fill or empty a key range. Return whether it fit."""
        if len(changes) < BULK_MIN or changes[0].partition != changes[-1].partition:
            return False
        with self._transaction():
            return apply_range(self._writer, changes)

    def _suits_bulk(self, changes: Sequence[RowChange], longest: int) -> bool:
        """Return whether there are many changes to inline rows of one space, in table order."""
        if len(changes) < BULK_MIN or (longest > INLINE_BYTES_MAX and self._has_large_table):
            return False
        addresses = list(map(_address_of, changes))
        return changes[0].space is changes[-1].space and all(map(lt, addresses, addresses[1:]))

    def _apply_in_bulk(self, changes: Sequence[RowChange]) -> None:
        """Apply changes that `_suits_bulk` accepts. Needs a transaction.

        This updates the totals once, whereas the triggers do that for each row.
        """
        replaced = self._replaced_by(changes)
        if any(each.has_large for each in replaced):  # Only the triggers remove large values.
            self._store(changes)
            return
        # The parameters of two statements: four for each stored row, and two for each removed row.
        stored: list[object] = []
        removed: list[object] = []
        space = changes[0].space
        size_bytes = 0
        # The change of each partition's row count and checksums, starting with the rows that go.
        # Old and new rows share one entry, because two could exceed SQLite's limit on variables.
        sums = {each.partition: (-each.rows, -each.checksums) for each in replaced}
        for partition, its_changes in groupby(changes, _partition_of):
            first, checksums = len(stored), 0
            for change in its_changes:
                key, value = change.key, change.value
                if value is None:
                    removed += (partition, key)
                else:
                    sum_ = checksum(space, partition, key, value)
                    stored += (partition, key, value, sum_)
                    checksums += sum_
                    size_bytes += len(key) + len(value)
            # Add this partition's new rows to its change of the sums.
            if len(stored) > first:
                count, total = sums.get(partition, (0, 0))
                sums[partition] = count + (len(stored) - first) // 4, total + checksums
        if sums:
            added = [(space, partition, *its_sums) for partition, its_sums in sums.items()]
            self._writer.execute(adding(len(sums)), [*chain(*added)])
        old_rows = sum(each.rows for each in replaced)
        old_bytes = sum(each.size_bytes for each in replaced)
        if stored:
            self._writer.execute(
                f"INSERT INTO {TABLES[space]} (partition, key, value, checksum)"
                f" VALUES {_marks(len(stored) // 4, 4)} ON CONFLICT (partition, key)"
                " DO UPDATE SET value = excluded.value, checksum = excluded.checksum",
                stored,
            )
        # Inserting into this view deletes the rows (see `_triggers`), if there are any to delete.
        if removed and old_rows:
            rows = _marks(len(removed) // 2, 2)
            self._writer.execute(f"INSERT INTO removed_{TABLES[space]} VALUES {rows}", removed)
        self._writer.execute(
            "UPDATE totals SET rows = rows + ?, bytes = bytes + ? WHERE space = ?",
            (len(stored) // 4 - old_rows, size_bytes - old_bytes, space),
        )

    def _replaced_by(self, changes: Sequence[RowChange]) -> list[_Replaced]:
        """Return, for each partition, the rows that sorted ``changes`` will replace or remove."""
        space = changes[0].space
        addresses = [(change.partition, change.key) for change in changes]
        ranges: list[object] = []  # Three parameters for each partition.
        for partition, its_addresses in groupby(addresses, itemgetter(0)):
            keys = [key for _, key in its_addresses]
            ranges += [partition, keys[0], keys[-1]]
        # First check cheaply whether all key ranges are empty. That is common in a bulk load, and
        # for new entries of the due index, which lists keys by the time of their next cleanup.
        if len(ranges) <= 3 * RANGES_MAX:
            query = " UNION ALL ".join([_ANY_BETWEEN[space]] * (len(ranges) // 3))
            if self._writer.execute(query + " LIMIT 1", ranges).fetchone() is None:
                return []
        # The columns are the fields of `_Replaced`. An integer value is the id of a large value.
        found = self._writer.execute(
            f"SELECT column1, count(*), total({STORED_CHECKSUM}),"
            " total(length(key) + length(value)), max(typeof(value) = 'integer')"
            f" FROM (VALUES {_marks(len(addresses), 2)}) CROSS JOIN {TABLES[space]}"
            " ON partition = column1 AND key = column2 GROUP BY column1",
            [*chain(*addresses)],
        )
        return [_Replaced(*map(int, row)) for row in found.fetchall()]

    def _store(self, changes: Sequence[RowChange]) -> None:
        """Apply changes with one insert into the view ``changes``, whose triggers do the work.

        The first column of each change selects its trigger (see `_triggers`).
        """
        parameters: list[object] = []
        inline_bytes_max = INLINE_BYTES_MAX if self._has_large_table else math.inf
        for change in changes:
            space, partition, key, value = change.space, change.partition, change.key, change.value
            assert key, "keys are not empty"
            if value is None:
                parameters += (space, partition, key, None, 0)
                continue
            sum_ = checksum(space, partition, key, value)
            if len(value) >= LARGE_VALUE_BYTES and self._has_large_table:
                selector = PREWRITTEN_OFFSET + space
                parameters += (selector, partition, key, self._write_large(value), sum_)
            else:
                selector = space if len(value) <= inline_bytes_max else -space
                parameters += (selector, partition, key, value, sum_)
        rows = ",".join(["(?,?,?,?,?)"] * len(changes))
        self._writer.execute(f"INSERT INTO changes VALUES {rows}", parameters)

    def _write_large(self, value: bytes) -> int:
        """Write a value to the table of large values, and return its id. Needs a transaction.

        The value is written in chunks instead of being passed as a parameter, because the sqlite3
        module blocks all other threads while it copies a parameter (20 ms for 16 MiB).
        """
        # Insert zeros of the right length, and then overwrite them.
        into = f"INSERT INTO {LARGE_TABLE} (value) VALUES (zeroblob(?))"
        value_id = self._writer.execute(into, (len(value),)).lastrowid
        assert value_id is not None, "a row was inserted"
        rest = memoryview(value)
        with open_large_value(self._writer, value_id, readonly=False) as blob:
            while rest:
                blob.write(rest[:WRITTEN_BYTES])
                rest = rest[WRITTEN_BYTES:]
        return value_id

    def move_large(self, rows: int) -> None:
        """Move the next few inline large values into the table of large values.

        This takes about as long as storing ``rows`` small records. The progress is stored in the
        same transaction, so the move resumes from there after a restart.
        """
        self.on_main_file(False)
        with self._transaction():
            cursor = self._writer.execute(f"SELECT partition, key FROM {MOVED_TABLE}").fetchone()
            large: list[tuple[int, bytes]] = []
            # The unit is the cost of examining a row, which is a tenth of the cost of storing it.
            budget = 10 * rows
            for partition, key, is_large, size_bytes in self._writer.execute(
                "SELECT partition, key, typeof(value) = 'blob' AND length(value) > ?, length(value)"
                " FROM records WHERE (partition, key) > (?, ?) ORDER BY partition, key",
                (INLINE_BYTES_MAX, *cursor),
            ):
                cursor = partition, key
                budget -= 1
                if is_large:
                    large.append(cursor)
                    budget -= 10 * (1 + size_bytes // ROW_BYTES)
                if budget <= 0:
                    break
            # The negated space number selects the trigger that stores a value as a large value.
            for row in large:
                self._writer.execute(
                    f"INSERT INTO changes SELECT -{Space.RECORDS.value}, partition, key, value,"
                    " checksum FROM records WHERE partition = ? AND key = ?",
                    row,
                )
            # If some budget is left, the scan has reached the last record.
            if budget > 0:
                self._writer.execute(f"DROP TABLE {MOVED_TABLE}")
            else:
                self._writer.execute(f"UPDATE {MOVED_TABLE} SET partition = ?, key = ?", cursor)
        self.has_large_to_move = budget <= 0
        self._invalidate()

    def sync(self, sequence: int | None = None) -> None:
        """Wait until all applied changes are on disk, and store ``sequence`` too if it is given."""
        # One synced commit syncs SQLite's log, which includes all earlier commits.
        with self._translating():
            self._writer.execute("PRAGMA synchronous = FULL")
            try:
                self._write_mark(sequence)
            finally:
                self._writer.execute("PRAGMA synchronous = NORMAL")
        self._invalidate()

    def mark_closed(self, sequence: int) -> None:
        """Store the number of a batch that is on disk, in the tables or in the commit log."""
        if sequence != self.closed_at:
            self.execute([(statement, (sequence,)) for statement in MARK_CLOSED])

    def note_lost_batches(self, count: int) -> None:
        """Record that the commit log has lost batches, for the scrub to report."""
        self.execute([(adding(1), (NO_SPACE, LOST_BATCHES, count, 0))])

    def execute(self, statements: Sequence[tuple[str, Sequence[object]]]) -> None:
        """Run statements that change only the totals and the sums, in one transaction."""
        with self._transaction():
            for statement, parameters in statements:
                self._writer.execute(statement, parameters)
        self._invalidate()

    def sums(self) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the number of rows and the sum of checksums, by space and non-empty partition."""
        query = "SELECT space, partition, rows, checksums FROM sums WHERE space > 0 AND rows"
        return {row[:2]: row[2:] for row in self._reader.rows(query, ())}

    def _invalidate(self) -> None:
        self._reader.invalidate()
        self._verified = set()
        self._is_known = False

    def _write_mark(self, sequence: int | None) -> None:
        """Store the batch number ``sequence``, or rewrite the stored number if it is None.

        The `BATCHES` row of ``totals`` holds twice that number, so its lowest bit is free.
        """
        number = "rows / 2" if sequence is None else str(sequence)
        with self._transaction():
            # Flip the lowest bit each time, because SQLite syncs nothing if nothing has changed.
            self._writer.execute(
                f"UPDATE totals SET rows = {number} * 2 + 1 - rows % 2 WHERE space = {BATCHES}"
            )
            self._writer.execute(CLAIM_WRITES)

    def checkpoint(self) -> None:
        """Checkpoint SQLite's own log so that it can be reused, unless another program reads it."""
        self.on_main_file(False)
        with self._translating(), self._reader.without_snapshot():
            self._pool.wait_for_reads()  # An older snapshot would end the checkpoint early.
            # Any other mode would wait for that program, which could be an hour-long backup.
            result = self._writer.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        is_busy, logged_pages, moved_pages = result
        self.on_main_file(not is_busy and moved_pages == logged_pages)
        self._pool.wait_for_reads()  # Later reads ignore the log, so the next write can reset it.

    def needs_compacting(self, *, has_room: bool) -> bool:
        """Return whether `compact` has work."""
        return (self.has_large_to_move and has_room) or self.should_shrink

    def compact(self, rows: int, *, has_room: bool, is_idle: bool) -> None:
        """Run one step of `move_large`, or of `shrink` if no value can be moved."""
        # A moved value takes twice its size on disk until its old pages are freed.
        if self.has_large_to_move and has_room:
            self.move_large(rows)
        else:  # Moving a page takes about as long as writing a row.
            self.shrink(max(rows, IDLE_PAGES) if is_idle else rows)

    @property
    def should_shrink(self) -> bool:
        """Whether the file has enough free pages to make `shrink` worthwhile."""
        with self._translating():
            (free,) = self._writer.execute("PRAGMA freelist_count").fetchone()
            (pages,) = self._writer.execute("PRAGMA page_count").fetchone()
            (auto_vacuum,) = self._writer.execute("PRAGMA auto_vacuum").fetchone()
        return bool(auto_vacuum) and free > FREE_PAGES + pages // 8

    def shrink(self, pages: int) -> None:
        """Return up to ``pages`` free pages to the file system, effective after `checkpoint`."""
        self.on_main_file(False)
        with self._translating():
            # `execute` would stop after the first page, because the pragma returns no rows.
            self._writer.executescript(f"PRAGMA incremental_vacuum({pages})")
        self._invalidate()

    def close(self) -> None:
        """Release files and memory."""
        with self._translating():
            self._pool.close()
            self._reader.close()
            self._writer.close()  # Closing the last connection checkpoints and removes the log.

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
        # If the rollback fails too, the original error is the one to raise. The next BEGIN reports
        # a transaction that has stayed open.
        with suppress(sqlite3.Error):
            if self._writer.in_transaction:
                self._writer.execute("ROLLBACK")

    def _check(self) -> None:
        """Check that the totals match the tables, for tests. O(rows)."""
        totals = self._totals()
        for space in TABLES:
            counted = self._reader.row(_COUNT[space], ())
            assert counted == (totals.rows[space], totals.bytes[space]), (space, counted, totals)
        counted_sums = {
            (space, row[0]): row[1:]
            for space, table in TABLES.items()
            for row in self._reader.rows(
                f"SELECT partition, count(*), sum(checksum) FROM {table} GROUP BY partition", ()
            )
        }
        assert counted_sums == self.sums()
        references = " UNION ALL ".join(f"SELECT value FROM {table}" for table in TABLES.values())
        unused = self._reader.row(
            f"SELECT count(*) FROM {LARGE_TABLE} WHERE id NOT IN ({references})", ()
        )
        assert unused == (0,), "a large value that no row refers to"


def _marks(rows: int, columns: int) -> str:
    """Return the placeholders for a VALUES clause."""
    return ",".join([f"({','.join('?' * columns)})"] * rows)


def _without_end(within: KeyRange) -> KeyRange:
    """Return the range that starts like ``within``, and continues to the end of the partition."""
    return KeyRange(b"", within.high, True) if within.is_reversed else KeyRange(within.low)


def _starts_before(page: RowPage, within: KeyRange) -> bool:
    """Return whether the row that is first in scan order lies outside the range."""
    if not page.rows:
        return False
    first_key, _ = max(page.rows) if within.is_reversed else min(page.rows)
    return first_key not in within


def _is_full(stored: Sequence[Sequence[Any]], limit: int) -> bool:
    return len(stored) == limit or sum(row[-1] for row in stored) >= SCAN_BYTES_MAX


def _regular_page(
    space: Space, partition: int, within: KeyRange, limit: int, stored: Iterator[Row]
) -> RowPage | None:
    """Return a page from `_SCAN_REGULAR`, or None unless its rows are small, intact and sorted."""
    rows: list[tuple[bytes, bytes]] = []
    last, high, header = within.low, within.high, CHECKSUM_HEADER.pack
    try:
        for key, value, stored_checksum in stored:
            if not last <= key < high:
                # This key ends the range, unless damage has put it out of order.
                following = next(stored, None)
                if key < last or (following and following[0] < key):
                    return None
                break
            # This inlines `checksum`.
            if crc32(value, crc32(header(space, partition, len(key)) + key)) != stored_checksum:
                return None
            rows.append((key, value))
            if len(rows) == limit:
                return RowPage(tuple(rows), (), key)
            last = key
    except TypeError:  # A value is large, or damage has changed a type.
        return None
    return RowPage(tuple(rows))


def _checked_page(
    space: Space, partition: int, stored: Sequence[Sequence[Any]], *, is_cut: bool
) -> RowPage:
    """Return the rows of a scan as a page, after verifying their checksums."""
    rows: list[tuple[bytes, bytes]] = []
    damaged: list[bytes] = []
    for key, value, stored_checksum, _ in stored:
        if is_intact(value, space, partition, key, stored_checksum):
            rows.append((key, value))
        else:
            damaged.append(key)
    return RowPage(tuple(rows), tuple(damaged), stored[-1][0] if is_cut else None)


def is_intact_row(space: Space, row: Row) -> bool:
    """Return whether a partition, key, value and checksum fit together. They may have any types."""
    partition, key, value, stored_checksum, _ = row
    is_typed = type(partition) is int and type(key) is bytes
    return is_typed and is_intact(value, space, partition, key, stored_checksum)


def has_flipped_key(space: Space, row: Row) -> bool:
    """Return whether a row would pass its checksum if one bit of its key were flipped."""
    partition, key, value, stored_checksum, _ = row
    # The checksum is the CRC of the value, started from the CRC of the key. Each bit of that start
    # flips a fixed set of result bits (its *effect*). So 33 passes over the value serve all
    # candidate keys, instead of one pass for each.
    base = crc32(value)
    effects = [crc32(value, 1 << bit) ^ base for bit in range(32)]
    number = int.from_bytes(key)
    for flipped in range(8 * len(key)):
        candidate_key = (number ^ (1 << flipped)).to_bytes(len(key))
        start = checksum(space, partition, candidate_key, b"")
        applied = (effect for bit, effect in enumerate(effects) if start & (1 << bit))
        if reduce(xor, applied, base) == stored_checksum:
            return True
    return False


def _checked_value(space: Space, partition: int, key: bytes, row: Row) -> bytes:
    value, stored_checksum = row
    if not is_intact(value, space, partition, key, stored_checksum):
        raise Damaged(f"a row of {space.name.lower()} fails its checksum: {excerpt(key)}")
    return value
