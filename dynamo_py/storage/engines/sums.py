"""The table ``sums``, with the number of rows in each partition and the sum of their checksums.

A row's checksum cannot show that the row is missing, or that it is an old version. The sums can,
because they are changed in the same transaction as the rows, but are stored on other pages.

Earlier releases ignore the table, and so make it wrong. Every release changes the `BATCHES` row of
``totals`` when it opens the file. A trigger counts those changes, and only this release resets the
count. If the count is not 0 when the file is opened, the sums are computed again.

The `BATCHES` row has no checksum. If damage raised its number, recovery would discard batches of
the commit log that are not in the tables. If damage lowered it, recovery would report a loss. So
``sums`` has that number too, together with its negation as a check. It also repeats the number of
the last batch at a run or a shutdown. That number is a lower bound, so the lower copy holds.
"""

from __future__ import annotations

import sqlite3

from dynamo_py.storage.engines.sqlite_file import BATCHES, TABLES, stored_schema

STORED_CHECKSUM = "(checksum & 0xFFFFFFFF)"
"""A row's checksum in SQL. A damaged column must not make a sum overflow."""

NO_SPACE = 0
"""The ``space`` of the two rows that do not describe a partition."""
FOREIGN_WRITES, LOST_BATCHES = 0, 1
"""The ``partition`` of those rows. Their ``rows`` column is a count. The ``checksums`` column of
the first is the number of the first batch that is not in the tables, and ``scrubbed_ms`` is its
negation. The ``checksums`` column of the second is the last batch at a run or a shutdown."""

_INSERT = "INSERT INTO sums (space, partition, rows, checksums)"
_OR_ADD = (
    "ON CONFLICT (space, partition) DO UPDATE"
    " SET rows = rows + excluded.rows, checksums = checksums + excluded.checksums"
)
_FOREIGN = f"space = {NO_SPACE} AND partition = {FOREIGN_WRITES}"
_LOST = f"space = {NO_SPACE} AND partition = {LOST_BATCHES}"

SUMS_SCHEMA = {
    "sums": "CREATE TABLE sums (space INTEGER, partition INTEGER, rows INTEGER,"
    " checksums INTEGER, scrubbed_ms INTEGER DEFAULT 0, verdict INTEGER DEFAULT 0,"
    " PRIMARY KEY (space, partition)) WITHOUT ROWID",
    "count_foreign_writes": "CREATE TRIGGER count_foreign_writes AFTER UPDATE OF rows ON totals"
    f" WHEN NEW.space = {BATCHES} BEGIN UPDATE sums SET rows = rows + 1 WHERE {_FOREIGN}; END",
}
"""The definitions of the table and its trigger. The exact text is part of the disk format."""

MARK_CLOSED = (
    f"UPDATE totals SET bytes = ? WHERE space = {BATCHES}",
    f"UPDATE sums SET checksums = ? WHERE {_LOST}",
)
"""The statements that store the number of the last batch at a run or a shutdown."""

CLAIM_WRITES = (
    "UPDATE sums SET (rows, checksums, scrubbed_ms) ="
    f" (SELECT 0, rows / 2 + 1, -(rows / 2 + 1) FROM totals WHERE space = {BATCHES})"
    f" WHERE {_FOREIGN}"
)
"""The statement that must follow each change of the `BATCHES` row, in the same transaction."""

COUNT_CHANGE = f"""
    {_INSERT} SELECT {{space}}, NEW.partition, added, difference FROM (
        SELECT {{rows}} - count(*) AS added,
            NEW.checksum - coalesce(sum({STORED_CHECKSUM}), 0) AS difference
        FROM {{table}} WHERE partition = NEW.partition AND key = NEW.key
    ) WHERE added OR difference {_OR_ADD};
"""
"""The statement with which a trigger counts a change, before it applies that change."""


def adding(partitions: int) -> str:
    """Return a statement that adds to sums. Its parameters are rows of the first four columns."""
    return f"{_INSERT} VALUES {','.join(['(?,?,?,?)'] * partitions)} {_OR_ADD}"


def prepare_sums(writer: sqlite3.Connection) -> None:
    """Create the table, and compute the sums unless they are up to date. That reads all rows."""
    writer.execute("BEGIN IMMEDIATE")
    for name, definition in SUMS_SCHEMA.items():
        if name not in stored_schema(writer):
            writer.execute(definition)
    # This row counts the writes of earlier releases, which do not update the sums.
    are_current = writer.execute(f"SELECT rows = 0 FROM sums WHERE {_FOREIGN}").fetchone() == (1,)
    if are_current:
        _correct_batch_number(writer)
    else:
        _compute_sums(writer)
    # Both tables store the number of the last batch at a run or a shutdown, ``totals`` in its
    # column ``bytes``. Keep the lower copy, because damage that raised one would report a loss.
    closed = f"(SELECT checksums | 0 FROM sums WHERE {_LOST})"
    writer.execute(
        f"UPDATE totals SET bytes = {closed} WHERE space = {BATCHES} AND bytes > {closed}"
    )
    # Reset the count of earlier releases' writes, because the sums are now up to date.
    writer.execute(CLAIM_WRITES)
    writer.execute("COMMIT")


def _compute_sums(writer: sqlite3.Connection) -> None:
    """Recompute the sums of all partitions from their rows."""
    writer.execute(f"DELETE FROM sums WHERE space != {NO_SPACE}")
    for space, table in TABLES.items():
        writer.execute(
            f"{_INSERT} SELECT {space.value}, partition, count(*), sum({STORED_CHECKSUM})"
            f" FROM {table} WHERE partition NOT NULL GROUP BY partition {_OR_ADD}"
        )
    # Adding zeros creates the two rows that describe no partition, unless they exist.
    writer.execute(adding(2), (NO_SPACE, FOREIGN_WRITES, 0, 0, NO_SPACE, LOST_BATCHES, 0, 0))


def _correct_batch_number(writer: sqlite3.Connection) -> None:
    """Make the `BATCHES` row agree with its copy in ``sums``, if that copy passes its check."""
    # The copy is the batch number plus 1, and ``scrubbed_ms`` holds its negation. The `BATCHES` row
    # holds twice the batch number.
    is_checked = "checksums > 0 AND checksums = -scrubbed_ms"
    stored = f"(SELECT checksums - 1 FROM sums WHERE {_FOREIGN} AND {is_checked})"
    writer.execute(
        f"UPDATE totals SET rows = coalesce(2 * {stored}, rows)"
        f" WHERE space = {BATCHES} AND rows >> 1 IS NOT {stored}"
    )
