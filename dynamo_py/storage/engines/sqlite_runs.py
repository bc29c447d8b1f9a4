"""Inserts or deletes a whole range of small rows in the SQLite tables, without a lookup per row.

This is the fastest path of `SqliteTables.apply`. It fits the runs of a partition that is moving.

A *run* is a sorted series of many records. Each function also updates the table ``sums``, with each
partition's row count and sum of checksums, and the table ``totals``.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import cache
from operator import lt
from zlib import crc32

from dynamo_py.storage.engine import SCAN_BYTES_MAX, Erasure, RowChange, Space
from dynamo_py.storage.engines.sqlite_file import LARGE_TABLE, TABLES
from dynamo_py.storage.engines.sqlite_reader import SnapshotReader
from dynamo_py.storage.engines.sqlite_rows import CHECKSUM_HEADER
from dynamo_py.storage.engines.sums import STORED_CHECKSUM, adding

INSERTED_ROWS = (1000, 100, 10, 1)
"""The numbers of rows per statement. They are few, because preparing a statement for another number
costs more than running it."""
_IN_RANGE = "SELECT key FROM {table} WHERE partition = part AND key BETWEEN low AND high"
ANY_BETWEEN = (
    "SELECT 1 FROM (SELECT ? AS part, ? AS low, ? AS high)"
    f" WHERE coalesce(({_IN_RANGE} ORDER BY key), ({_IN_RANGE} ORDER BY key DESC)) IS NOT NULL"
)
"""Selects a row unless a range of keys is empty. It searches from both ends, because SQLite stops
at the first key beyond the range, even if damage has put it there."""
_ERASED = "FROM {table} AS erased WHERE partition = ? AND key >= ? AND key < ?"
_SIZE = (
    "CASE typeof(erased.value) WHEN 'integer' THEN"
    f" (SELECT length(value) FROM {LARGE_TABLE} WHERE id = erased.value)"
    " ELSE length(erased.value) END"
)


def checksums_of(
    space: Space, partition: int, keys: Sequence[bytes], values: Sequence[bytes]
) -> list[int]:
    """Return the checksums of many rows. Raises `TypeError` unless they consist of bytes."""
    lengths = list(map(len, keys))
    starts = {each: crc32(CHECKSUM_HEADER.pack(space, partition, each)) for each in set(lengths)}
    return list(map(crc32, values, map(crc32, keys, map(starts.__getitem__, lengths))))


def apply_range(writer: sqlite3.Connection, changes: Sequence[RowChange]) -> bool:
    """Apply sorted changes that fill an empty range, or remove all rows of a range.

    Return False, and change nothing, for any other changes. Needs its own transaction, and values
    that fit into their rows.
    """
    space, partition = changes[0].space, changes[0].partition
    # All changes must be in one partition, with strictly ascending keys.
    keys = [each.key for each in changes if each.partition == partition and each.space is space]
    if len(keys) < len(changes) or not all(map(lt, keys, keys[1:])):
        return False
    # They must be only removals (None), or only new values.
    values = [each.value for each in changes if each.value is not None]
    if not values:
        return _remove_all(writer, space, partition, keys)
    if len(values) < len(keys):
        return False
    return _fill_empty(writer, space, partition, keys, values)


def _fill_empty(
    writer: sqlite3.Connection, space: Space, partition: int, keys: list[bytes], values: list[bytes]
) -> bool:
    """Insert sorted rows, or return False if their range already has a row."""
    bounds = partition, keys[0], keys[-1]
    if writer.execute(ANY_BETWEEN.format(table=TABLES[space]), bounds).fetchone():
        return False
    checksums = checksums_of(space, partition, keys, values)
    try:
        _insert(writer, space, partition, (keys, values, checksums))
    except sqlite3.IntegrityError:  # A damaged key has hidden a row from both searches.
        # Undo the rows inserted so far, and leave the caller an open transaction.
        writer.execute("ROLLBACK")
        writer.execute("BEGIN")
        return False
    _count(writer, (space, partition), len(keys), sum(checksums), sum(map(len, keys + values)))
    return True


def _remove_all(
    writer: sqlite3.Connection, space: Space, partition: int, keys: list[bytes]
) -> bool:
    """Delete the range of sorted ``keys``. Return False unless it has exactly those small rows."""
    within = f"FROM {TABLES[space]} WHERE partition = ? AND key BETWEEN ? AND ?"
    bounds = partition, keys[0], keys[-1]
    # The stored keys come back as one value: their lengths with commas, followed by their bytes.
    listed, has_large, checksums_change, bytes_change = writer.execute(
        "SELECT CAST(group_concat(length(key), ',') || group_concat(key, '') AS BLOB),"
        f" max(typeof(value) != 'blob'), -sum({STORED_CHECKSUM}),"
        f" -sum(length(key) + length(value)) FROM (SELECT * {within} LIMIT ?)",
        # One more row than expected is enough to show that the range has other keys.
        (*bounds, len(keys) + 1),
    ).fetchone()
    # Build the same value from ``keys``, so that one comparison checks all of them.
    lengths = (b",%d" * len(keys) % tuple(map(len, keys)))[1:]
    if has_large or listed != lengths + b"".join(keys):
        return False
    removed = writer.execute(f"DELETE {within}", bounds).rowcount
    _count(writer, (space, partition), -removed, checksums_change, bytes_change)
    return True


def last_erased(
    reader: SnapshotReader, rest: Erasure, limit: int, inline_bytes_max: int
) -> bytes | None:
    """Return the last key that one step of the erasure ``rest`` removes, or None for all keys.

    A step ends after ``limit`` rows, or earlier if its large values reach `SCAN_BYTES_MAX`.
    """
    within = _ERASED.format(table=TABLES[rest.space])
    keys = rest.keys
    # Read the key at the limit and the key after it, in case one of the two is damaged.
    found = reader.rows(
        f"SELECT CAST(key AS BLOB) {within} ORDER BY key LIMIT 2 OFFSET ?",
        (rest.partition, keys.low, keys.high, limit - 1),
    )
    # A damaged key may be out of order, and must neither stall the erasure nor make it huge.
    last: bytes | None = min((key for (key,) in found if key and key in keys), default=None)
    # Add up the large values up to that key. A row's value is an integer if it refers to one.
    large = reader.rows_up_to(
        f"SELECT CAST(key AS BLOB), coalesce({_SIZE}, 0) {within}"
        " AND (typeof(value) = 'integer' OR length(value) > ?) ORDER BY key",
        (rest.partition, keys.low, keys.until(last).high, inline_bytes_max),
        total_max=SCAN_BYTES_MAX,
    )
    if sum(size for _, size in large) >= SCAN_BYTES_MAX:
        last_large, _ = large[-1]
        if last_large and last_large in keys:
            last = last_large
    return last


def erase_range(writer: sqlite3.Connection, erasure: Erasure) -> bool:
    """Remove a range of rows. Needs a transaction, which must be rolled back after a False.

    The sums lose only the rows that were found, so they still reveal a lost or outdated page.
    """
    space, partition, keys = erasure.space, erasure.partition, erasure.keys
    # Damage can make SQLite start in the previous partition. A unary plus makes it test every row.
    # A key that damage has turned into text does not end the range, although it may lie beyond it.
    within = _ERASED.format(table=TABLES[space]) + (
        " AND +partition = ? AND (typeof(key) != 'text' OR CAST(key AS BLOB) < ?)"
    )
    bounds = partition, keys.low, keys.high, partition, keys.high
    rows, checksums, size_bytes, large_rows = writer.execute(
        f"SELECT count(*), total({STORED_CHECKSUM}), total(length(key) + length(value)),"
        f" count(*) FILTER (WHERE typeof(value) = 'integer') {within}",
        bounds,
    ).fetchone()
    # These rows hold only ids, so measure and delete their values in the other table.
    if large_rows:
        sizes = f"SELECT total(length(key)) + total({_SIZE}) {within}"
        (size_bytes,) = writer.execute(sizes, bounds).fetchone()
        ids = f"SELECT value {within} AND typeof(value) = 'integer'"
        writer.execute(f"DELETE FROM {LARGE_TABLE} WHERE id IN ({ids})", bounds)
    if rows:
        _count(writer, (space, partition), -rows, -int(checksums), -int(size_bytes))
    # Only damage can make the deletion find a different number of rows than the count did.
    return bool(writer.execute(f"DELETE {within}", bounds).rowcount == rows)


def _count(
    writer: sqlite3.Connection, part: tuple[Space, int], rows: int, checksums: int, size_bytes: int
) -> None:
    """Add to the sums of a (space, partition), and to the totals of its space."""
    writer.execute(adding(1), (*part, rows, checksums))
    writer.execute(
        "UPDATE totals SET rows = rows + ?, bytes = bytes + ? WHERE space = ?",
        (rows, size_bytes, part[0]),
    )


def _insert(
    writer: sqlite3.Connection,
    space: Space,
    partition: int,
    columns: tuple[list[bytes], list[bytes], list[int]],
) -> None:
    """Insert rows, given as columns of keys, values and checksums, in few statements."""
    keys, values, checksums = columns
    cells: list[object] = [None] * (3 * len(keys))
    # The sqlite3 module searches for an adapter for each `bytes`, but not for a `bytearray`.
    cells[0::3] = map(bytearray, keys)
    cells[1::3] = map(bytearray, values)
    cells[2::3] = checksums
    # Each row has three parameters. Use the largest statement that the remaining rows fill.
    for rows in INSERTED_ROWS:
        while len(cells) >= 3 * rows:
            writer.execute(_inserting(space, rows), [partition, *cells[: 3 * rows]])
            del cells[: 3 * rows]


@cache
def _inserting(space: Space, rows: int) -> str:
    # Without ``OR FAIL``, SQLite would copy the changed pages in order to undo the statement.
    values = ",".join(["(?,?,?)"] * rows)
    return f"INSERT OR FAIL INTO {TABLES[space]} SELECT ?, * FROM (VALUES {values})"
