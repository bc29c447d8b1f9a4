"""Where a backup is kept: a folder, or a URL of an object store."""

from __future__ import annotations

import fcntl
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import IO, Any, Protocol, TypeVar

import msgspec

from dynamo_py.backup.format import BackupError

MADE = ".made-"
"""Begins the names of files that are not complete yet."""
T = TypeVar("T")


class BackupPlace(Protocol):
    """Files that are stored whole or not at all, each under a name of its own."""

    def names(self) -> list[str]:
        """The names of all files."""
        ...

    def open(self, name: str) -> IO[bytes]:
        """Read a file; raises `FileNotFoundError`."""
        ...

    def new_file(self) -> IO[bytes]:
        """A file to write to, which `store` takes."""
        ...

    def store(self, made: IO[bytes], name: str) -> None:
        """Keep what was written to ``made`` under this name. On disk when it returns."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file, if it is there."""
        ...

    def writing(self) -> Any:
        """A context in which nobody else writes here; raises `BackupError`."""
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


def place_of(where: str) -> BackupPlace:
    """The place that a user has named."""
    if "://" in where:
        from dynamo_py.backup.object_store import ObjectStore

        return ObjectStore(where)
    if scheme := re.match(r"([a-z][a-z0-9]+):/", where):
        raise BackupError(f"{where} is no URL: write it as {scheme[1]}://BUCKET/NAME")
    path = Path(where)
    if path.exists() and not path.is_dir():
        raise BackupError(f"{where} is a file: a backup is a folder")
    return Folder(path)


class Folder:
    """A folder, for its owner alone."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self) -> list[str]:
        """The names of all files; none if there is no such folder."""
        try:
            return sorted(each for each in os.listdir(self._path) if not each.startswith(MADE))
        except FileNotFoundError:
            return []

    def open(self, name: str) -> IO[bytes]:
        """As `BackupPlace.open`."""
        return (self._path / name).open("rb")

    def new_file(self) -> IO[bytes]:
        """As `BackupPlace.new_file`."""
        return tempfile.NamedTemporaryFile(dir=self._path, prefix=MADE, delete=False)

    def store(self, made: IO[bytes], name: str) -> None:
        """As `BackupPlace.store`."""
        made.flush()
        os.fsync(made.fileno())
        os.rename(made.name, self._path / name)
        self._sync()

    def remove(self, name: str) -> None:
        """As `BackupPlace.remove`."""
        (self._path / name).unlink(missing_ok=True)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """As `BackupPlace.writing`. Makes the folder."""
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder = os.open(self._path, os.O_RDONLY)
        try:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupError(f"another command is writing to {self._path}") from None
            self._remove_incomplete()  # As after a kill.
            try:
                yield
            finally:
                self._remove_incomplete()
        finally:
            os.close(folder)

    def _remove_incomplete(self) -> None:
        for left in self._path.glob(f"{MADE}*"):
            left.unlink(missing_ok=True)

    def _sync(self) -> None:
        folder = os.open(self._path, os.O_RDONLY)
        try:
            with suppress(OSError):  # Some file systems cannot sync folders.
                os.fsync(folder)
        finally:
            os.close(folder)
