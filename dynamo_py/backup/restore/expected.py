"""An on-disk table of the keys that a cluster should have, with fingerprints of their values.

The source (a backup or an imported file) lists keys in any order, and may not fit in memory. A scan
of the cluster returns keys sorted by partition and key. This table sorts the source's keys the same
way, so that both sides can be compared in one pass. Each key takes about 100 bytes of disk space
plus twice its length.
"""

from __future__ import annotations

import os
import sqlite3
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

import mmh3

from dynamo_py.backup.jobs import open_private
from dynamo_py.causality.siblings import NODE_FIELDS
from dynamo_py.wire.keys import SEPARATOR

ANY_EXPIRY = -1
"""The expiry time in the fingerprint of a value that will get its bucket's TTL. The real expiry
time is unknown, so any time matches."""
FINGERPRINT = struct.Struct("16sq")
"""The fingerprint of one value: a hash of its bytes and fields, and its expiry time."""
EXPIRE_TIMESTAMP = struct.Struct("Q")
"""The timestamp of a key's last `expire`, which follows the fingerprints of its values."""

_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = MEMORY;
PRAGMA synchronous = OFF;
PRAGMA cache_size = -16384;
BEGIN EXCLUSIVE;
CREATE TABLE IF NOT EXISTS expected (
    number INTEGER PRIMARY KEY, partition INTEGER, key BLOB, timestamp INTEGER, fingerprint BLOB
);
CREATE TEMP TABLE extra (key BLOB PRIMARY KEY, context BLOB);
COMMIT;
"""
_SORT = """
CREATE INDEX IF NOT EXISTS sorted ON expected (partition, key, timestamp, number, fingerprint)
"""
_COLUMNS = "number, partition, key, timestamp, fingerprint"


class ExpectedKey(NamedTuple):
    """A key from a backup or an imported file, with a fingerprint of its values."""

    number: int
    """The position of the key's row in the backup or file."""
    partition: int
    key: bytes
    timestamp: int
    fingerprint: bytes
    """One `FINGERPRINT` for each value, oldest first, and an optional `EXPIRE_TIMESTAMP`."""

    def unpacked(self) -> tuple[list[tuple[bytes, int]], int]:
        """Return each value's hash and expiry time, and the timestamp of the last `expire` or 0."""
        end = len(self.fingerprint) // FINGERPRINT.size * FINGERPRINT.size
        values, rest = self.fingerprint[:end], self.fingerprint[end:]
        timestamp = EXPIRE_TIMESTAMP.unpack(rest)[0] if rest else 0
        return list(FINGERPRINT.iter_unpack(values)), timestamp


def fingerprint_of(value: bytes, expires_ms: int, fields: Iterable[tuple[str, bytes]]) -> bytes:
    """Return the `FINGERPRINT` of one value. It does not depend on the `NODE_FIELDS`."""
    digest = mmh3.hash_bytes(value)
    for name, content in sorted(fields):
        if name not in NODE_FIELDS:
            digest = mmh3.hash_bytes(b"%b%b\0%b" % (digest, name.encode(), content))
    return FINGERPRINT.pack(digest, expires_ms)


@contextmanager
def as_os_errors() -> Iterator[None]:
    """Convert SQLite errors, such as a full or failing disk, to `OSError`."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        raise OSError(None, f"{error} (TMPDIR sets its folder)", "the table of keys") from error


class ExpectedKeys:
    """A SQLite table of the keys that a cluster should have.

    Use it inside `as_os_errors`, and close it afterwards. If several rows have the same key, the
    row with the highest timestamp wins. If their timestamps are equal, the last row wins.
    """

    def __init__(self, path: Path | None = None) -> None:
        """Open the table at ``path``, or create a temporary table if ``path`` is None.

        Raises `sqlite3.DatabaseError` if another process has the table open.
        """
        if path is not None:
            os.close(open_private(path, os.O_CREAT | os.O_RDWR))
        self._db = sqlite3.connect(path or "", timeout=0)
        try:
            self._db.executescript(_SCHEMA)
        except sqlite3.DatabaseError:
            self._db.close()
            raise

    @classmethod
    def reopened(cls, path: Path) -> ExpectedKeys:
        """Open the table at ``path``. Start with an empty table if the file is missing or a crash
        has damaged it."""
        try:
            table = cls(path)
        except sqlite3.DatabaseError as error:
            # A table that another process has open is not damaged, and must not be deleted.
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise
        else:
            with suppress(sqlite3.DatabaseError):
                if table._db.execute("PRAGMA quick_check(1)").fetchone() == ("ok",):
                    return table
            table.close()
        path.unlink()
        return cls(path)

    def close(self) -> None:
        """Close the table, and delete it if it is temporary."""
        self._db.close()

    def add(self, keys: Iterable[ExpectedKey]) -> None:
        """Add rows. Their row numbers must be increasing."""
        with self._db:
            self._db.execute("DROP INDEX IF EXISTS sorted")  # Sorting once, later, is faster.
            self._db.executemany("INSERT INTO expected VALUES (?, ?, ?, ?, ?)", keys)

    def remove_from(self, number: int) -> None:
        """Remove the row with this number and all later rows."""
        with self._db:
            self._db.execute("DELETE FROM expected WHERE number >= ?", (number,))

    def rows(self) -> int:
        """Return the number of rows."""
        return self._count("expected")

    def distinct(self) -> int:
        """Return the number of distinct keys."""
        self._db.execute(_SORT)
        return self._count("(SELECT DISTINCT partition, key FROM expected)")

    def _count(self, rows: str) -> int:
        return int(self._db.execute(f"SELECT count(*) FROM {rows}").fetchone()[0])

    def bounds(self) -> dict[str, tuple[bytes, bytes]]:
        """Return the lowest and the highest routing key of each bucket."""
        found: dict[bytes, tuple[bytes, bytes]] = {}
        for (key,) in self._db.execute("SELECT key FROM expected"):
            bucket = key.partition(SEPARATOR)[0]
            low, high = found.setdefault(bucket, (key, key))
            if not low <= key <= high:
                found[bucket] = min(low, key), max(high, key)
        return {bucket.decode(): keys for bucket, keys in sorted(found.items())}

    def everything(self) -> Iterator[ExpectedKey]:
        """Yield each key once."""
        return self._select("1", ())

    def in_arc(
        self, partitions: range, prefix: bytes, after: bytes, until: bytes | None
    ) -> Iterator[ExpectedKey]:
        """Yield the keys of `between` for each of the ``partitions`` that has any keys."""
        self._db.execute(_SORT)
        # Jump to the next partition that has keys, instead of querying each partition.
        query = "SELECT min(partition) FROM expected WHERE partition >= ?"
        first = partitions.start
        while first < partitions.stop:
            [partition] = self._db.execute(query, (first,)).fetchone()
            if partition is None or partition >= partitions.stop:
                return
            yield from self.between(partition, prefix, after, until)
            first = partition + 1

    def between(
        self, partition: int, prefix: bytes, after: bytes, until: bytes | None
    ) -> Iterator[ExpectedKey]:
        """Yield, in order, a partition's keys that start with ``prefix`` and lie between two keys.

        ``after`` is exclusive and ``until`` is inclusive. If ``until`` is None, there is no upper
        bound.
        """
        # Appending a zero byte gives the smallest key that follows `after`.
        low = max(prefix, after + b"\0")
        for each in self._select("partition = ? AND key >= ?", (partition, low)):
            if not each.key.startswith(prefix) or (until is not None and each.key > until):
                return
            yield each

    def _select(self, condition: str, arguments: tuple[object, ...]) -> Iterator[ExpectedKey]:
        """Yield the winning row of each key that meets an SQL ``condition``, in scan order."""
        self._db.execute(_SORT)
        order = "partition, key, timestamp, number"
        query = f"SELECT {_COLUMNS} FROM expected WHERE {condition} ORDER BY {order}"
        # Column 2 is the key. In this order, the last row of each key is the winner.
        for _, rows in groupby(self._db.execute(query, arguments), itemgetter(2)):
            *_, last = rows
            yield ExpectedKey(*last)

    # --- keys that the source does not have -------------------------------------------------------

    def add_extra(self, key: bytes, context: bytes) -> None:
        """Record a key to delete later, together with the causal context that the scan found."""
        self._db.execute("INSERT OR REPLACE INTO extra VALUES (?, ?)", (key, context))

    def extra(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and contexts that were recorded with `add_extra`."""
        return self._db.execute("SELECT key, context FROM extra")
