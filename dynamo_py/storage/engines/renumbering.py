"""Corrects the table ``sums`` if damage has changed the space or partition of one of its rows.

Such a row would report a loss in a partition that may not even exist, and its real partition would
no longer be scrubbed. The sums are replaced only if the rows prove that nothing is lost: the grand
totals are unchanged, and every row of each corrected partition passes its checksum.

A row of ``sums`` has a space and a partition (together its *key*), the number of rows in that
partition, the sum of their checksums, and the time and result of the last scrub.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import suppress

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.sqlite import ROWS_AFTER, SqliteTables, is_intact_row
from dynamo_py.storage.engines.sqlite_file import TABLES
from dynamo_py.storage.engines.sqlite_reader import Row
from dynamo_py.storage.engines.sums import FOREIGN_WRITES, LOST_BATCHES, NO_SPACE, STORED_CHECKSUM

_FIRST_KEYS = [(NO_SPACE, FOREIGN_WRITES), (NO_SPACE, LOST_BATCHES)]
_SUMS = (
    "SELECT space, partition, coalesce(rows | 0, 0), coalesce(checksums | 0, 0), scrubbed_ms,"
    " verdict FROM sums"
)

log = get_logger("dynamo_py.storage.engines.renumbering")


class SumRenumbering:
    """Checks the keys of the sums whenever they have changed."""

    def __init__(self, tables: SqliteTables) -> None:
        self._tables = tables
        self._checked_keys: list[Row] = []
        self.unlisted: set[tuple[int, int]] = set()
        """The partitions with rows but no sums, if further damage has prevented a correction."""

    def run(self, reader: sqlite3.Connection) -> None:
        """Correct wrong keys, which reads all rows. The caller must hold the checkpoint lock."""
        stored = reader.execute(_SUMS).fetchall()
        keys = [row[:2] for row in stored]
        # The table starts with two rows that describe no partition, and that are kept as is.
        if keys != self._checked_keys and keys[:2] == _FIRST_KEYS:
            with suppress(sqlite3.DatabaseError):  # A scrub attributes a bad page to its partition.
                self._correct(reader, first_rows=stored[:2], sums=stored[2:])
        self._checked_keys = keys

    def _correct(self, reader: sqlite3.Connection, first_rows: list[Row], sums: list[Row]) -> None:
        """Replace the table ``sums`` if its keys are implausible and can safely be corrected."""
        if _are_plausible(reader, sums):
            return
        counted = _counted(reader)
        if corrected := _corrected(reader, sums, counted):
            insert = "INSERT INTO sums VALUES (?,?,?,?,?,?)"
            inserts = [(insert, row) for row in first_rows + corrected]
            self._tables.execute([("DELETE FROM sums", ()), *inserts])
            log.warning("damaged partition numbers were corrected: check the disk")
        else:
            found = {(space, each) for space, each, *_ in counted if type(each) is int}
            self.unlisted = found - {row[:2] for row in sums}


def _are_plausible(reader: sqlite3.Connection, sums: Sequence[Row]) -> bool:
    """Return whether the keys are in order, and each partition that should have rows has some."""
    keys = [row[:2] for row in sums]
    if any(space not in TABLES or type(partition) is not int for space, partition in keys):
        return False
    query = "SELECT 1 FROM {} WHERE partition = ? LIMIT 1"
    return keys == sorted(set(keys)) and all(
        reader.execute(query.format(TABLES[space]), (partition,)).fetchone()
        for space, partition, rows, *_ in sums
        if rows
    )


def _counted(reader: sqlite3.Connection) -> list[Row]:
    """Return the first four columns of the sums, as computed from the stored rows."""
    return [
        row
        for space, table in TABLES.items()
        for row in reader.execute(
            f"SELECT {space.value}, partition, count(*), coalesce(sum({STORED_CHECKSUM}), 0)"
            f" FROM {table} GROUP BY partition"
        )
    ]


def _corrected(reader: sqlite3.Connection, sums: Sequence[Row], counted: list[Row]) -> list[Row]:
    """Return the sums of the stored rows, or nothing if the damage may be in those rows."""
    if _grand_totals(counted) != _grand_totals(sums):
        return []
    # A partition whose first four columns are unchanged keeps the result of its last scrub.
    unchanged = {row[:4]: row for row in sums}
    # Every row of a corrected partition must pass its checksum, which covers the partition number.
    for number, partition, rows, _ in set(counted) - unchanged.keys():
        space = Space(number)
        found = reader.execute(ROWS_AFTER[space], (partition, b""))
        if sum(is_intact_row(space, row) for row in found) != rows:
            return []
    # A corrected partition gets zeros for its last scrub, as if it had never had one.
    return [unchanged.get(row, (*row, 0, 0)) for row in counted]


def _grand_totals(sums: Sequence[Row]) -> tuple[int, int]:
    """Return the number of rows and the sum of their checksums, over all partitions."""
    return sum(rows for _, _, rows, *_ in sums), sum(checksums for _, _, _, checksums, *_ in sums)
