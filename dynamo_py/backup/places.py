"""The interface to the location of a backup, and its implementation for local folders."""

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
from typing import IO, Protocol

import msgspec

from dynamo_py.backup.format import BackupError, BackupFile
from dynamo_py.backup.urls import without_secrets
from dynamo_py.storage.durable_files import sync_file

TEMP_PREFIX = ".made-"
"""The name prefix of temporary files that are still being written."""


class BackupPlace(Protocol):
    """A local or remote folder whose files are stored atomically.

    ``str()`` returns the path, or the URL with its secrets hidden. Error messages contain no
    secrets either.
    """

    def sizes(self) -> dict[str, int]:
        """Return the size in bytes of each entry, by name. A missing folder has no entries."""
        ...

    def names(self) -> list[str]:
        """Return the sorted names of all entries."""
        return sorted(self.sizes())

    def folders(self) -> list[str]:
        """Return the names of the subfolders, excluding symbolic links."""
        ...

    def linked_folders(self) -> list[str]:
        """Return the names of the symbolic links whose target is a folder or is missing."""
        return []

    def child(self, name: str) -> BackupPlace:
        """Return the subfolder with this name, which need not exist."""
        ...

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading. Raises `FileNotFoundError` if it does not exist."""
        ...

    def new_file(self) -> IO[bytes]:
        """Return a temporary file to write to and then pass to `store`."""
        ...

    def store(self, temp_file: IO[bytes], name: str) -> None:
        """Durably store the content of ``temp_file`` under a new name.

        Raises `FileExistsError` if the name is taken. Some object stores overwrite the file
        instead, so callers must not depend on the error.
        """
        ...

    def overwrite(self, name: str, content: bytes) -> None:
        """Replace a small file atomically and durably."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file if it exists."""
        ...

    def remove_if_empty(self) -> None:
        """Remove the folder itself if it is empty and the user may remove it."""
        ...

    def writing(self) -> AbstractContextManager[None]:
        """Return a context manager that prepares the folder for writing.

        It creates the folder if necessary, but never creates a bucket in an object store. It raises
        `BackupError` if it detects that another command is writing to the folder. Most kinds of
        storage cannot detect this, so concurrent commands rely on `dynamo_py.backup.claims` for
        safety.
        """
        ...


def read(place: BackupPlace, name: str) -> bytes:
    """Return the content of a small file."""
    with place.open(name) as file:
        return file.read()


def read_document[T](place: BackupPlace, name: str, kind: type[T]) -> T:
    """Read a JSON file that `document` encoded, and decode it as ``kind``.

    Raises `BackupError` if the file's checksum does not match.
    """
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
    """Return whether the file exists and its content matches its recorded checksum."""
    try:
        with place.open(file.name) as opened:
            digest: str = file_digest(opened, "sha256").hexdigest()  # type: ignore[call-overload]
            return digest == file.sha256
    except FileNotFoundError:
        return False


def place_of(where: str) -> BackupPlace:
    """Return the backup location for a path or URL that the user has entered."""
    if not where:  # Probably an unset variable in a script.
        raise BackupError("the name of the backup is empty: write . for the current folder")
    # A file:// or local:// URL names a local folder, even behind fsspec's "name::" prefixes.
    if local := re.fullmatch(r"(?:\w+::)*(?:file|local)://(?:localhost(?=/))?(.+)", where, re.I):
        path = Path(os.path.expanduser(local[1]))
        # In file://NAME/PATH, a NAME that is not a local folder must be meant as a host.
        if len(path.parts) > 1 and not os.path.isdir(path.parts[0]):
            raise BackupError("a file:// URL cannot name a host or a user: write file:///PATH")
    elif "://" in where:
        from dynamo_py.backup.object_store import ObjectStore

        return ObjectStore.at(where)
    # For example "s3:/bucket", which lacks a slash.
    elif scheme := re.match(r"([a-z][a-z0-9]+):/", where):
        shown = without_secrets(where, where)
        raise BackupError(f"{shown} is no URL: write it as {scheme[1]}://BUCKET/NAME")
    else:
        # A folder that an earlier release has created under a literal "~" stays in use.
        path = Path(where if os.path.exists(where) else os.path.expanduser(where))
    if path.exists() and not path.is_dir():
        raise BackupError(f"{path} is a file: a backup is a folder")
    return Folder(path)


class Folder(BackupPlace):
    """A backup location in the local file system. A new folder is accessible only to its owner."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._incomplete: set[str] = set()
        """The paths of this object's temporary files. Other commands may have their own."""

    def __str__(self) -> str:
        return str(self._path)

    def sizes(self) -> dict[str, int]:
        """See `BackupPlace.sizes`."""
        found = {}
        for entry in self._entries():
            with suppress(FileNotFoundError):  # Another command has just removed it.
                found[entry.name] = entry.stat(follow_symlinks=False).st_size
        return found

    def folders(self) -> list[str]:
        """See `BackupPlace.folders`."""
        return [entry.name for entry in self._entries() if entry.is_dir(follow_symlinks=False)]

    def linked_folders(self) -> list[str]:
        """See `BackupPlace.linked_folders`."""
        links = [entry for entry in self._entries() if entry.is_symlink()]
        return [entry.name for entry in links if not os.path.isfile(entry)]

    def _entries(self) -> list[os.DirEntry[str]]:
        try:
            return list(os.scandir(self._path))
        except FileNotFoundError:
            return []

    def child(self, name: str) -> Folder:
        """See `BackupPlace.child`."""
        return Folder(self._path / name)

    def open(self, name: str) -> IO[bytes]:
        """See `BackupPlace.open`."""
        return (self._path / name).open("rb")

    def new_file(self) -> IO[bytes]:
        """See `BackupPlace.new_file`."""
        temp_file = tempfile.NamedTemporaryFile(dir=self._path, prefix=TEMP_PREFIX, delete=False)  # noqa: SIM115
        self._incomplete.add(temp_file.name)
        return temp_file

    def store(self, temp_file: IO[bytes], name: str) -> None:
        """See `BackupPlace.store`."""
        temp_file.flush()
        sync_file(temp_file.fileno())
        target = self._path / name
        try:
            os.link(temp_file.name, target)  # Unlike a rename, this fails if the target exists.
        except OSError:
            # NFS can report an error even though it has created the link.
            if target.exists() and not target.samefile(temp_file.name):
                raise FileExistsError(errno.EEXIST, "File exists", str(target)) from None
            os.rename(temp_file.name, target)  # FAT and many FUSE file systems have no hard links.
        else:
            with suppress(OSError):
                os.unlink(temp_file.name)
        self._incomplete.discard(temp_file.name)
        _sync(self._path)

    def overwrite(self, name: str, content: bytes) -> None:
        """See `BackupPlace.overwrite`."""
        with self.new_file() as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
        os.replace(file.name, self._path / name)
        self._incomplete.discard(file.name)
        _sync(self._path)

    def remove(self, name: str) -> None:
        """See `BackupPlace.remove`."""
        (self._path / name).unlink(missing_ok=True)

    def remove_if_empty(self) -> None:
        """See `BackupPlace.remove_if_empty`."""
        with suppress(OSError):
            self._path.rmdir()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """See `BackupPlace.writing`. A file lock detects other commands on this machine."""
        missing = [path for path in (self._path, *self._path.parents) if not path.exists()]
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Sync the parent of each new folder, so that the folder survives a power failure.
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
                pass  # Network and FUSE file systems may not support flock.
            yield
        finally:
            os.close(folder)
            while self._incomplete:
                with suppress(OSError):
                    os.unlink(self._incomplete.pop())


def _sync(path: Path) -> None:
    """Make the entries of the folder ``path`` durable, if its file system supports that."""
    folder = os.open(path, os.O_RDONLY)
    try:
        sync_file(folder)
    except OSError as error:
        # Other errors mean that this file system cannot sync folders.
        if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
            raise
    finally:
        os.close(folder)
