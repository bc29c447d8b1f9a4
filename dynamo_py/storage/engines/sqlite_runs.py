"""Inserts or deletes a whole range of small rows in the SQLite tables, without a lookup per row.

This is the fastest path of `SqliteTables.apply`. It fits the runs of a partition that is moving.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import cache
from operator import lt
from struct import Struct
from zlib import crc32

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.sqlite_file import TABLES
from dynamo_py.storage.engines.sums import STORED_CHECKSUM, adding

CHECKSUM_HEADER = Struct(">BqI")
"""The space, the partition and the length of the key, with which a row's checksum starts."""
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
    keys = [each.key for each in changes if each.partition == partition and each.space is space]
    if len(keys) < len(changes) or not all(map(lt, keys, keys[1:])):
        return False
    values = [each.value for each in changes if each.value is not None]
    within = f"FROM {TABLES[space]} WHERE partition = ? AND key BETWEEN ? AND ?"
    bounds = partition, keys[0], keys[-1]
    if values:
        if (
            len(values) < len(keys)
            or writer.execute(ANY_BETWEEN.format(table=TABLES[space]), bounds).fetchone()
        ):
            return False
        checksums = checksums_of(space, partition, keys, values)
        try:
            _insert(writer, space, partition, (keys, values, checksums))
        except sqlite3.IntegrityError:  # A damaged key has hidden a row from both searches.
            writer.execute("ROLLBACK")
            writer.execute("BEGIN")
            return False
        rows, total, size_bytes = len(keys), sum(checksums), sum(map(len, keys + values))
    else:
        listed, has_large, total, size_bytes = writer.execute(
            "SELECT CAST(group_concat(length(key), ',') || group_concat(key, '') AS BLOB),"
            f" max(typeof(value) != 'blob'), -sum({STORED_CHECKSUM}),"
            f" -sum(length(key) + length(value)) FROM (SELECT * {within} LIMIT ?)",
            (*bounds, len(keys) + 1),
        ).fetchone()
        lengths = (b",%d" * len(keys) % tuple(map(len, keys)))[1:]
        if has_large or listed != lengths + b"".join(keys):
            return False
        rows = -writer.execute(f"DELETE {within}", bounds).rowcount
    writer.execute(adding(1), (space, partition, rows, total))
    writer.execute(
        "UPDATE totals SET rows = rows + ?, bytes = bytes + ? WHERE space = ?",
        (rows, size_bytes, space),
    )
    return True


def _insert(
    writer: sqlite3.Connection,
    space: Space,
    partition: int,
    columns: tuple[list[bytes], list[bytes], list[int]],
) -> None:
    keys, values, checksums = columns
    cells: list[object] = [None] * (3 * len(keys))
    # The sqlite3 module searches for an adapter for each `bytes`, but not for a `bytearray`.
    cells[0::3], cells[1::3], cells[2::3] = map(bytearray, keys), map(bytearray, values), checksums
    for rows in INSERTED_ROWS:
        while len(cells) >= 3 * rows:
            writer.execute(_inserting(space, rows), [partition, *cells[: 3 * rows]])
            del cells[: 3 * rows]


@cache
def _inserting(space: Space, rows: int) -> str:
    return f"INSERT INTO {TABLES[space]} SELECT ?, * FROM (VALUES {','.join(['(?,?,?)'] * rows)})"
