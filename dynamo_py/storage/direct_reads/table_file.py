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
from dynamo_py.storage.direct_reads.index_file import UNKNOWN, Unknown
from dynamo_py.storage.engine import Space
from dynamo_py.storage.engines.sqlite_rows import (
    LARGE_VALUE,
    NEIGHBOUR_BYTES_MAX,
    NEIGHBOURS,
    SELECT,
    is_harmless_neighbour,
    is_intact,
)

CONNECTIONS_MAX = 7
"""Maximum number of connections per store. It is prime, because a thread's id selects one."""
CACHE_KIB = 4096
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
        self._open: dict[int, tuple[sqlite3.Connection, int]] = {}
        """Each connection and the version that it has cached, by the number of its lock."""
        self._path = path
        self._inode = inode
        _of_process.adopt()
        self._locks = _of_process.locks

    def read(self, partition: int, key: bytes, version: int) -> bytes | Unknown | None:
        """Return an intact record, or None if no damage can be hiding a record."""
        number = get_ident() % CONNECTIONS_MAX
        with self._locks[number]:
            try:
                opened = self._open.get(number)
                if opened is None or opened[1] != version:
                    opened = self._reopen(number, version)
                return _look_up(opened[0], partition, key)
            # SQLite's message may quote damaged text, and a damaged length can exhaust the memory.
            except (sqlite3.Error, UnicodeDecodeError, MemoryError):
                return UNKNOWN

    def _reopen(self, number: int, version: int) -> tuple[sqlite3.Connection, int]:
        if outdated := self._open.pop(number, None):
            outdated[0].close()
        uri = f"{self._path.as_uri()}?mode=ro&immutable=1"
        connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        self._open[number] = connection, 0  # If a later step fails, the next read starts again.
        if self._path.stat().st_ino != self._inode:
            raise FileNotFoundError(self._path)
        connection.text_factory = bytes
        connection.create_function("stray", 0, _fail)
        # A mapped file would cause SIGBUS when the node shrinks it.
        connection.executescript(f"PRAGMA mmap_size = 0; PRAGMA cache_size = -{CACHE_KIB}; BEGIN")
        opened = self._open[number] = connection, version
        return opened

    def __del__(self) -> None:
        for number, (connection, _) in self._open.items():
            with self._locks[number]:
                connection.close()


def _look_up(connection: sqlite3.Connection, partition: int, key: bytes) -> bytes | Unknown | None:
    """Make the checks of `SqliteTables.get`, but leave it to the node to judge any failure."""
    row = connection.execute(_SELECT, (partition, key)).fetchone()
    if row is None:
        around = connection.execute(_NEIGHBOURS, (NEIGHBOUR_BYTES_MAX, partition, key) * 2)
        for neighbour in around.fetchall():
            if not is_harmless_neighbour(_SPACE, neighbour):
                return UNKNOWN
        return None
    value, stored_checksum = row
    if type(value) is int:
        (value,) = connection.execute(LARGE_VALUE, (value,)).fetchone() or (None,)
    return value if is_intact(value, _SPACE, partition, key, stored_checksum) else UNKNOWN


def _fail() -> None:
    raise ValueError("a row has no key")
