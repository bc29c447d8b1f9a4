"""Keeps a SQLite file marked as in use, whatever else its process does with the file.

SQLite uses POSIX locks, and a process loses those as soon as it closes *any* descriptor of the
file, for example after copying it. Another program would then take itself for the only user. It
would truncate the ``-shm`` file when it opens the database, and delete the ``-wal`` file when it
closes it. So the writer duplicates the two locks that prevent this as open file description locks,
which last as long as their own descriptor. This is implemented only for Linux.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import sys
from contextlib import suppress
from pathlib import Path
from struct import Struct

_IN_USE = {"": (0x4000_0002, 510), "-shm": (128, 1)}
"""The offset and length on which every connection holds a shared lock, by the file's suffix."""
_FLOCK = Struct("hhqqi4x")


class LockKeepingConnection(sqlite3.Connection):
    """A connection that can hold its locks a second time."""

    _descriptors: tuple[int, ...] = ()

    def keep_locks(self, path: Path) -> None:
        """Duplicate the locks until `close`. The database must be in WAL mode. Raises `OSError`."""
        if sys.platform == "linux":
            for suffix, (offset, length) in _IN_USE.items():
                # SQLite puts its other files next to the target of a symbolic link.
                descriptor = os.open(f"{path.resolve()}{suffix}", os.O_RDONLY)
                self._descriptors += (descriptor,)
                _set_lock(descriptor, fcntl.F_RDLCK, offset, length)

    def close(self) -> None:
        """Close the connection."""
        descriptors, self._descriptors = self._descriptors, ()
        # SQLite removes its log only under an exclusive lock. The duplicates would deny it that
        # lock, and closing them now would end SQLite's own locks.
        for descriptor in descriptors:
            _set_lock(descriptor, fcntl.F_UNLCK, 0, 0)
        try:
            super().close()
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


def _set_lock(descriptor: int, kind: int, offset: int, length: int) -> None:
    # Some kernels, file systems and builds of Python lack these locks. SQLite's own still apply.
    with suppress(OSError, AttributeError):
        request = _FLOCK.pack(kind, os.SEEK_SET, offset, length, 0)
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, request)
