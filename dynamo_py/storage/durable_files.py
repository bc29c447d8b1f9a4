"""Crash-safe replacement of small files: write a new file, sync it, rename it, sync the directory.

`Files` is a file system interface with one method for each step, so that the simulator's disk sees
the same steps in the same order as a real disk. Its implementations raise `OSError`. The functions
that take a `Files` raise `StorageError` or a subclass instead.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from io import BufferedWriter
from pathlib import Path
from typing import Protocol

from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.storage import process_lock

TEMPORARY_SUFFIX = ".new"

_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""On macOS, fsync leaves the data in the drive's cache. This fcntl command flushes that too."""


def sync_file(file: int) -> None:
    """Wait until a file's content and length are on disk. Raises `OSError`."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(file, _FULL_SYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
                raise  # A second sync could report success without writing the data.
    os.fsync(file)


def sync_data(file: int) -> None:
    """Like `sync_file`, but skip metadata such as the modification time if the system can."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(file)
    else:
        sync_file(file)


def rewrite(path: Path, size_bytes: int | None = None) -> None:
    """Write a file's content (or its first ``size_bytes``) again, and sync it. Raises `OSError`.

    After a failed sync, Linux keeps returning the unwritten data from its cache, and the next sync
    succeeds without writing it (Rebello et al. 2020). Data that an earlier process left behind is
    therefore not certain to be on disk until it has been written again.
    """
    with path.open("r+b", buffering=0) as file:
        content = memoryview(file.read()[:size_bytes])
        file.seek(0)
        while content:
            content = content[file.write(content) :]
        sync_file(file.fileno())


class WritableFile(Protocol):
    """A file that is open for writing."""

    def write(self, content: bytes) -> None:
        """Append ``content``. A power failure may lose it until `sync` has returned."""
        ...

    def sync(self) -> None:
        """Wait until the content is on disk. The file's directory entry may still be lost."""
        ...


class Files(Protocol):
    """A file system. Each method raises `OSError` if it fails."""

    def is_directory(self, path: Path) -> bool:
        """Return whether ``path`` is an existing directory."""
        ...

    def make_directory(self, path: Path) -> None:
        """Create a directory and its missing parents, accessible only to the owner. No sync."""
        ...

    def make_private(self, path: Path, prefixes: tuple[str, ...]) -> None:
        """Remove group and other permissions from a directory's files with these name prefixes.

        Does nothing if that is not possible, for example on a file system without permissions.
        """
        ...

    def names(self, path: Path) -> list[str]:
        """Return the names of the directory's entries, in any order."""
        ...

    def read(self, path: Path) -> bytes:
        """Return the file's content."""
        ...

    def writing(self, path: Path) -> AbstractContextManager[WritableFile]:
        """Return a context manager that opens a file for writing from the start, and closes it.

        A missing file is created with permissions for its owner only.
        """
        ...

    def rename(self, path: Path, new_path: Path) -> None:
        """Rename a file atomically, replacing any existing file with the new name."""
        ...

    def sync_directory(self, path: Path) -> None:
        """Wait until the directory's entries are on disk."""
        ...

    def lock(self, path: Path) -> Callable[[], None]:
        """Lock a file, creating it if needed, and write the process id into it.

        Returns a function that releases the lock. The lock is also released when the process exits,
        even if forked children are still running. Raises `BlockingIOError` if the file is already
        locked.
        """
        ...


class SystemFiles:
    """The operating system's file system."""

    def is_directory(self, path: Path) -> bool:
        return path.is_dir()

    def make_directory(self, path: Path) -> None:
        for missing in reversed([each for each in (path, *path.parents) if not each.is_dir()]):
            missing.mkdir(mode=0o700, exist_ok=True)  # Another process may have just created it.

    def make_private(self, path: Path, prefixes: tuple[str, ...]) -> None:
        with suppress(OSError), os.scandir(path) as entries:
            for entry in entries:
                if entry.name.startswith(prefixes) and entry.is_file():
                    restrict_to_owner(entry.path)

    def names(self, path: Path) -> list[str]:
        return os.listdir(path)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    @contextmanager
    def writing(self, path: Path) -> Iterator[WritableFile]:
        descriptor = _open_private(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        with os.fdopen(descriptor, "wb") as file:
            yield _SystemFile(file)

    def rename(self, path: Path, new_path: Path) -> None:
        path.replace(new_path)

    def sync_directory(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> Callable[[], None]:
        return process_lock.lock(path)


def create_private(path: Path) -> None:
    """Create an empty file that only its owner can access, unless it exists. Raises `OSError`."""
    os.close(_open_private(path, os.O_RDWR | os.O_CREAT))


def restrict_to_owner(file: str | int) -> None:
    """Remove group and other permissions from a file path or descriptor. Raises `OSError`."""
    mode = stat.S_IMODE(os.stat(file).st_mode)
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        os.chmod(file, mode & stat.S_IRWXU)


def _open_private(path: str | Path, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, 0o600)


class _SystemFile:
    def __init__(self, file: BufferedWriter) -> None:
        self._file = file

    def write(self, content: bytes) -> None:
        self._file.write(content)

    def sync(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())


SYSTEM_FILES: Files = SystemFiles()


def sync_directory(path: Path, *, files: Files = SYSTEM_FILES) -> None:
    """Wait until a directory's entries are on disk. Raises `SyncFailed`."""
    try:
        files.sync_directory(path)
    except OSError as error:
        raise SyncFailed(f"the directory {path} could not be synced ({error.strerror})") from error


def replace_file(path: Path, content: bytes, *, files: Files = SYSTEM_FILES) -> None:
    """Replace a file's content atomically. The new content is on disk when this returns."""
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    try:
        with files.writing(temporary) as file:
            file.write(content)
            file.sync()
        files.rename(temporary, path)
    except OSError as error:
        kind = DiskFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else StorageError
        raise kind(f"{path} could not be written ({error.strerror})") from error
    sync_directory(path.parent, files=files)
