"""A sorted table of the keys that a cluster should have, with a fingerprint of their values.

A backup or an imported file lists keys in any order, and may not fit into memory. A scan returns
them by partition and key. This table sorts them on disk, so that both sides can be compared in one
pass. It takes about 100 bytes plus twice the length of each key.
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
from dynamo_py.wire.keys import SEPARATOR

ANY_EXPIRY = -1
"""In a fingerprint: the value gets its bucket's ttl, so its expiry time is not known."""
FINGERPRINT = struct.Struct("16sq")
"""The fingerprint of one value: a hash of its bytes and fields, and its expiry time."""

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
    """A key as the source has it."""

    number: int
    """The position of its row in the source."""
    partition: int
    key: bytes
    timestamp: int
    fingerprint: bytes
    """One `FINGERPRINT` for each value, oldest first."""


def fingerprint_of(value: bytes, expires_ms: int, fields: Iterable[tuple[str, bytes]]) -> bytes:
    """Return the `FINGERPRINT` of one value."""
    digest = mmh3.hash_bytes(value)
    for name, content in sorted(fields):
        digest = mmh3.hash_bytes(b"%b%b\0%b" % (digest, name.encode(), content))
    return FINGERPRINT.pack(digest, expires_ms)


@contextmanager
def as_os_errors() -> Iterator[None]:
    """Report a full or failing disk under the table as `OSError`."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        raise OSError(None, f"{error} (TMPDIR sets its folder)", "the table of keys") from error


class ExpectedKeys:
    """The table. Use it within `as_os_errors`, and close it.

    If several rows have the same key, the row with the highest timestamp counts, and of those the
    last.
    """

    def __init__(self, path: Path | None = None) -> None:
        """Without a ``path`` the table is temporary. Raises if another process has it open."""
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
        """Return the table at ``path``; an empty one if it is missing or a crash has damaged it."""
        try:
            table = cls(path)
        except sqlite3.DatabaseError as error:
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
        """Close the table. A temporary one is removed."""
        self._db.close()

    def add(self, keys: Iterable[ExpectedKey]) -> None:
        """Add rows, whose numbers rise."""
        with self._db:
            self._db.execute("DROP INDEX IF EXISTS sorted")  # Sorting once is much faster.
            self._db.executemany("INSERT INTO expected VALUES (?, ?, ?, ?, ?)", keys)

    def remove_from(self, number: int) -> None:
        """Remove the rows from this number on."""
        with self._db:
            self._db.execute("DELETE FROM expected WHERE number >= ?", (number,))

    def rows(self) -> int:
        """Return the number of rows."""
        return self._count("expected")

    def distinct(self) -> int:
        """Return the number of different keys."""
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

    def between(
        self, partition: int, prefix: bytes, after: bytes, until: bytes | None
    ) -> Iterator[ExpectedKey]:
        """Yield a partition's keys that have ``prefix``, from ``after`` up to ``until`` in order.

        ``after`` is excluded, and ``until`` is included. None stands for no end.
        """
        low = max(prefix, after + b"\0")
        for each in self._select("partition = ? AND key >= ?", (partition, low)):
            if not each.key.startswith(prefix) or (until is not None and each.key > until):
                return
            yield each

    def _select(self, condition: str, arguments: tuple[object, ...]) -> Iterator[ExpectedKey]:
        self._db.execute(_SORT)
        order = "partition, key, timestamp, number"
        query = f"SELECT {_COLUMNS} FROM expected WHERE {condition} ORDER BY {order}"
        for _, rows in groupby(self._db.execute(query, arguments), itemgetter(2)):
            *_, last = rows
            yield ExpectedKey(*last)

    # --- keys that the source does not have -------------------------------------------------------

    def add_extra(self, key: bytes, context: bytes) -> None:
        """Remember a key that is to be deleted, with the context that was found."""
        self._db.execute("INSERT OR REPLACE INTO extra VALUES (?, ?)", (key, context))

    def extra(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and contexts that `add_extra` was given."""
        return self._db.execute("SELECT key, context FROM extra")
