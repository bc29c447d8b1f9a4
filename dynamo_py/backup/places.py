"""Where a backup is kept: a folder, or a URL of an object store."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from hashlib import file_digest, sha256
from pathlib import Path
from typing import IO, Protocol, TypeVar

import msgspec

from dynamo_py.backup.format import BackupError, BackupFile
from dynamo_py.backup.urls import without_secrets

MADE = ".made-"
"""Begins the names of files that are not complete yet."""
T = TypeVar("T")


class BackupPlace(Protocol):
    """Files that are stored whole or not at all, and never change.

    Its ``str`` is the path or the URL without secrets. Errors contain no secrets either.
    """

    def sizes(self) -> dict[str, int]:
        """The size in bytes of each entry, by name; empty if the folder does not exist."""
        ...

    def names(self) -> list[str]:
        """The sorted names of all entries."""
        return sorted(self.sizes())

    def folders(self) -> list[str]:
        """The names of the subfolders, without symbolic links."""
        ...

    def child(self, name: str) -> BackupPlace:
        """The subfolder with this name, which need not exist."""
        ...

    def open(self, name: str) -> IO[bytes]:
        """Read a file; raises `FileNotFoundError`."""
        ...

    def new_file(self) -> IO[bytes]:
        """A temporary file to pass to `store`."""
        ...

    def store(self, made: IO[bytes], name: str) -> None:
        """Durably store the content of ``made`` under a new name.

        Raises `FileExistsError` if the name is taken. Some object stores overwrite the file
        instead, so callers must not depend on the error.
        """
        ...

    def remove(self, name: str) -> None:
        """Remove a file, if it is there."""
        ...

    def remove_if_empty(self) -> None:
        """Remove the folder itself, if it is empty and that is permitted."""
        ...

    def writing(self) -> AbstractContextManager[None]:
        """Create the folder, but never a bucket.

        Raises `BackupError` if another command is known to be writing. Most places cannot tell,
        so the safety of concurrent commands rests on `dynamo_py.backup.claims` instead.
        """
        ...


def read(place: BackupPlace, name: str) -> bytes:
    """The content of a small file."""
    with place.open(name) as file:
        return file.read()


def read_document(place: BackupPlace, name: str, kind: type[T]) -> T:
    """What `document` was given for this file; raises `BackupError` if a byte has changed."""
    first, _, lines = read(place, name).partition(b"\n")
    if first != b'{"sha256": "%s",' % sha256(lines).hexdigest().encode():
        raise BackupError(f"{name} is damaged: its checksum does not match")
    return msgspec.json.decode(b"{" + lines, type=kind)


def write(place: BackupPlace, name: str, content: bytes) -> None:
    """Store a small file."""
    with place.new_file() as file:
        file.write(content)
        place.store(file, name)


def is_intact(place: BackupPlace, file: BackupFile) -> bool:
    """Whether the file exists and has its checksum."""
    try:
        with place.open(file.name) as opened:
            return file_digest(opened, "sha256").hexdigest() == file.sha256  # type: ignore[arg-type]
    except FileNotFoundError:
        return False


def place_of(where: str) -> BackupPlace:
    """The place that a user has named."""
    if not where:  # Probably an unset variable in a script.
        raise BackupError("the name of the backup is empty: write . for the current folder")
    if local := re.fullmatch(r"(?:\w+::)*(?:file|local)://(?:localhost(?=/))?(.+)", where, re.I):
        path = Path(os.path.expanduser(local[1]))
        if len(path.parts) > 1 and not os.path.isdir(path.parts[0]):
            raise BackupError("a file:// URL cannot name a host or a user: write file:///PATH")
    elif "://" in where:
        from dynamo_py.backup.object_store import ObjectStore

        return ObjectStore.at(where)
    elif scheme := re.match(r"([a-z][a-z0-9]+):/", where):
        shown = without_secrets(where, where)
        raise BackupError(f"{shown} is no URL: write it as {scheme[1]}://BUCKET/NAME")
    else:
        path = Path(where)
    if path.exists() and not path.is_dir():
        raise BackupError(f"{path} is a file: a backup is a folder")
    return Folder(path)


class Folder(BackupPlace):
    """A folder, for its owner alone."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._incomplete: set[str] = set()
        """The paths of this object's temporary files. Other commands may have their own."""

    def __str__(self) -> str:
        return str(self._path)

    def sizes(self) -> dict[str, int]:
        """As `BackupPlace.sizes`."""
        found = {}
        for entry in self._entries():
            with suppress(FileNotFoundError):  # Another command has just removed it.
                found[entry.name] = entry.stat(follow_symlinks=False).st_size
        return found

    def folders(self) -> list[str]:
        """As `BackupPlace.folders`."""
        return [entry.name for entry in self._entries() if entry.is_dir(follow_symlinks=False)]

    def _entries(self) -> list[os.DirEntry[str]]:
        try:
            return list(os.scandir(self._path))
        except FileNotFoundError:
            return []

    def child(self, name: str) -> Folder:
        """As `BackupPlace.child`."""
        return Folder(self._path / name)

    def open(self, name: str) -> IO[bytes]:
        """As `BackupPlace.open`."""
        return (self._path / name).open("rb")

    def new_file(self) -> IO[bytes]:
        """As `BackupPlace.new_file`."""
        made = tempfile.NamedTemporaryFile(dir=self._path, prefix=MADE, delete=False)  # noqa: SIM115
        self._incomplete.add(made.name)
        return made

    def store(self, made: IO[bytes], name: str) -> None:
        """As `BackupPlace.store`."""
        made.flush()
        os.fsync(made.fileno())
        target = self._path / name
        try:
            os.link(made.name, target)  # Unlike a rename, this fails if the target exists.
        except OSError:
            # NFS can report an error for a link that it has made.
            if target.exists() and not target.samefile(made.name):
                raise FileExistsError(errno.EEXIST, "File exists", str(target)) from None
            os.rename(made.name, target)  # FAT and many FUSE file systems have no hard links.
        else:
            with suppress(OSError):
                os.unlink(made.name)
        self._incomplete.discard(made.name)
        _sync(self._path)

    def remove(self, name: str) -> None:
        """As `BackupPlace.remove`."""
        (self._path / name).unlink(missing_ok=True)

    def remove_if_empty(self) -> None:
        """As `BackupPlace.remove_if_empty`."""
        with suppress(OSError):
            self._path.rmdir()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """As `BackupPlace.writing`. Detects other commands on this machine."""
        missing = [path for path in (self._path, *self._path.parents) if not path.exists()]
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in missing:
            with suppress(PermissionError):  # The parent need not be readable.
                _sync(path.parent)
        folder = os.open(self._path, os.O_RDONLY)
        try:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupError(f"another command is writing to {self}") from None
            except OSError:
                pass  # Network and FUSE file systems may not support it.
            yield
        finally:
            os.close(folder)
            while self._incomplete:
                with suppress(OSError):
                    os.unlink(self._incomplete.pop())


def _sync(path: Path) -> None:
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    except OSError as error:
        # Other errors mean that this file system cannot sync folders.
        if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
            raise
    finally:
        os.close(folder)
