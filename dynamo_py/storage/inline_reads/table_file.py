"""Reads records from SQLite's main file, without SQLite's locks and write-ahead log.

An ordinary connection would let a suspended reader block the node's checkpoints, and would not
survive a fork. These connections instead treat the file as immutable, which it is between two steps
of a checkpoint. The caller names the file's current version, and discards the result if that
version has changed during the read.
"""

from __future__ import annotations

import os
import sqlite3
from _thread import RLock, get_ident
from pathlib import Path

from dynamo_py.runtime.process_id import process_id
from dynamo_py.storage.engine import ALL_KEYS, Space
from dynamo_py.storage.engines.sqlite_file import uri_of
from dynamo_py.storage.engines.sqlite_rows import (
    LARGE_VALUE,
    NEIGHBOUR_BYTES_MAX,
    NEIGHBOURS,
    SELECT,
    is_harmless_neighbour,
    is_intact,
)
from dynamo_py.storage.inline_reads.index_file import UNKNOWN, Unknown

CONNECTIONS_MAX = 7
"""Maximum number of connections per store. It is prime, because a thread's id selects one."""
CACHE_BYTES = 4 * 1024 * 1024
"""Maximum size of each connection's page cache."""

_SPACE = Space.RECORDS
_SELECT, _NEIGHBOURS = SELECT[_SPACE], NEIGHBOURS[_SPACE]


class _Locks:
    """The locks that are held during each call into SQLite, and during a fork.

    A child that was forked during such a call could wait for one of SQLite's own locks forever.
    """

    def __init__(self) -> None:
        self.locks = [RLock() for _ in range(CONNECTIONS_MAX)]
        self._process = process_id()
        for lock in self.locks:  # Ctrl-C could interrupt a hook that is written in Python.
            os.register_at_fork(before=lock.acquire, after_in_parent=lock.release)
        os.register_at_fork(after_in_child=self.adopt)

    def adopt(self) -> None:
        """Release the locks if this is the first call after a fork. C code runs no hooks."""
        parent, self._process = self._process, process_id()
        if parent != self._process:
            for lock in self.locks:
                lock._at_fork_reinit()  # type: ignore[attr-defined]


_of_process = _Locks()


class TableFile:
    """The connections to one file. They are closed with the last reference to this object."""

    def __init__(self, path: Path, inode: int) -> None:
        """``inode`` identifies the node's file, because the directory may have been replaced."""
        self._open: dict[int, _Connection] = {}
        """The connections, by the number of their lock."""
        self._path = path
        self._inode = inode
        _of_process.adopt()
        self._locks = _of_process.locks

    def read(self, partition: int, key: bytes, version: int) -> bytes | Unknown | None:
        """Return an intact record, or None if no damage can be hiding one. Raises `OSError`."""
        number = get_ident() % CONNECTIONS_MAX
        with self._locks[number]:
            try:
                connection = self._open.get(number)
                if connection is None or connection.version != version:
                    connection = self._reopen(number, version)
                return connection.look_up(partition, key)
            # SQLite's message may quote damaged text, and a damaged length can exhaust the memory.
            except sqlite3.Error, UnicodeDecodeError, MemoryError:
                return UNKNOWN

    def _reopen(self, number: int, version: int) -> _Connection:
        if outdated := self._open.pop(number, None):
            outdated.close()
        connection = self._open[number] = _Connection(self._path)
        if self._path.stat().st_ino != self._inode:
            raise FileNotFoundError(self._path)
        connection.begin(version)
        return connection

    def __del__(self) -> None:
        # Any lock keeps forks out. This thread may hold its own already, and must take no second.
        with self._locks[get_ident() % CONNECTIONS_MAX]:
            for connection in self._open.values():
                connection.close()


class _Connection:
    """A connection whose caches belong to one version of the file."""

    def __init__(self, path: Path) -> None:
        uri = f"{uri_of(path)}?mode=ro&immutable=1"
        self._sqlite = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        self.close = self._sqlite.close
        self.version = 0
        self._gaps: dict[int, tuple[bytes, bytes]] = {}
        """For each partition, the two intact keys between which its latest miss has ended. New keys
        often fall into one gap, for example if they count up, or if their bucket is new."""

    def begin(self, version: int) -> None:
        """Prepare the connection. If this fails, `version` stays 0."""
        self._sqlite.text_factory = bytes
        self._sqlite.create_function("stray", 0, _fail)
        cache_kib = CACHE_BYTES // 1024
        # A mapped file would cause SIGBUS when the node shrinks it.
        self._sqlite.executescript(f"PRAGMA mmap_size = 0; PRAGMA cache_size = -{cache_kib}; BEGIN")
        self.version = version

    def look_up(self, partition: int, key: bytes) -> bytes | Unknown | None:
        """Make the checks of `SqliteTables.get`, but leave it to the node to judge a failure."""
        gap = self._gaps.get(partition)
        if gap is not None and gap[0] < key < gap[1]:
            return None
        # The sqlite3 module binds a bytearray much faster than bytes.
        row = self._sqlite.execute(_SELECT, (partition, bytearray(key))).fetchone()
        if row is None:
            return None if self._verify_miss(partition, key) else UNKNOWN
        value, stored_checksum = row
        if type(value) is int:
            (value,) = self._sqlite.execute(LARGE_VALUE, (value,)).fetchone() or (None,)
        return value if is_intact(value, _SPACE, partition, key, stored_checksum) else UNKNOWN

    def _verify_miss(self, partition: int, key: bytes) -> bool:
        """Return whether the rows on both sides of a missing key are sound."""
        asked = (NEIGHBOUR_BYTES_MAX, partition, bytearray(key)) * 2
        rows = self._sqlite.execute(_NEIGHBOURS, asked).fetchall()
        low, high, higher_count = ALL_KEYS.low, ALL_KEYS.high, 0
        for row in rows:
            if not is_harmless_neighbour(_SPACE, row):
                return False
            is_higher = row[:2] > (partition, key)
            higher_count += is_higher
            if row[0] == partition:
                low, high = (low, row[1]) if is_higher else (row[1], high)
        # An outdated page can put both rows on one side.
        if len(rows) < 2 or higher_count == 1:
            self._gaps[partition] = low, high
        return True


def _fail() -> None:
    raise ValueError("a row has no key")
