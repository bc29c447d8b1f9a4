"""Merges the links of a chain into one state, with a bounded amount of memory.

The links are read from the newest to the oldest, and the first row of each key wins. The keys of
the increments are kept in a temporary table on disk. The keys of the full backup are only looked
up, so the table grows with the changes and not with the backup.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.format import BackupFile, BackupRow
from dynamo_py.backup.reading import rows_of
from dynamo_py.ring import partition_of, position_of

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -16384;
CREATE TABLE keys (key BLOB PRIMARY KEY, link INTEGER) WITHOUT ROWID;
BEGIN;
"""


class KeyTable:
    """A temporary map from routing keys to link numbers. Raises `OSError` if the disk fails."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)

    def add(self, key: bytes, link: int = 0) -> bool:
        """Add a key unless it is present, and return whether it was added."""
        return self._execute("INSERT OR IGNORE INTO keys VALUES (?, ?)", key, link).rowcount > 0

    def __contains__(self, key: bytes) -> bool:
        return self.is_after(key, -1)

    def is_after(self, key: bytes, link: int) -> bool:
        """Return whether the key was added with a higher number than ``link``."""
        query = "SELECT 1 FROM keys WHERE key = ? AND link > ?"
        return self._execute(query, key, link).fetchone() is not None

    def close(self) -> None:
        """Delete the table."""
        self._db.close()

    def _execute(self, query: str, key: bytes, link: int) -> sqlite3.Cursor:
        try:
            return self._db.execute(query, (key, link))
        except sqlite3.DatabaseError as error:
            raise OSError(None, f"{error} (TMPDIR sets its folder)", "the table of keys") from error


class MergedChain:
    """The rows that make up the last state of a chain. Close it after use."""

    def __init__(self, chain: Chain) -> None:
        self.chain = chain
        # The links before the last one that has every key contribute nothing to the state.
        self._oldest = max(link.number for link in chain.links if link.manifest.has_every_key)
        needed = chain.links[self._oldest :]
        self.files = [(link, file) for link in reversed(needed) for file in link.manifest.records]
        """The records files that the state needs, in the order in which to read them first."""
        self._keys = KeyTable()
        self._scope = chain.last.manifest.scope
        self._partitions = 0
        self._copied_by: dict[tuple[str, int], int] = {}
        """The last link that copied a whole partition, by bucket ("" for all) and partition."""
        # Every link after the first is an increment.
        for link in needed[1:]:
            assert link.manifest.increment is not None
            self._partitions = link.manifest.increment.partitions
            for bucket, partitions in link.manifest.increment.copied.items():
                self._copied_by |= {(bucket, each): link.number for each in partitions}

    def rows(
        self, link: ChainLink, file: BackupFile, *, is_checked: bool = False
    ) -> Iterator[BackupRow]:
        """Yield the rows of a file that have values and that no later link replaces.

        The files of all later links must have been read before. See `rows_of` for the errors.
        """
        rows = rows_of(link.place, file, self._scope, is_checked=is_checked)
        if link.number == self._oldest == self.chain.last.number:  # This link is the whole state.
            return (row for row in rows if row.values)
        return (row for row in rows if self._is_newest(row, link.number) and row.values)

    def _is_newest(self, row: BackupRow, number: int) -> bool:
        """Return whether no link after ``number`` replaces the row, and record the row's key."""
        # `_oldest` is the last link that has every key, so it replaces all earlier links.
        if number < self._oldest:
            return False
        key = row.routing_key
        # A link that has copied a whole partition replaces all earlier rows of that partition.
        if self._copied_by:
            bucket = row.bucket if self._scope.buckets else ""
            partition = partition_of(position_of(key), self._partitions)
            if self._copied_by.get((bucket, partition), 0) > number:
                return False
        # Only the keys of increments are recorded. A key is already present if a later link has it,
        # or if this file is being read again.
        if number > self._oldest and self._keys.add(key, number):
            return True
        return not self._keys.is_after(key, number)

    def close(self) -> None:
        """Delete the temporary table."""
        self._keys.close()
