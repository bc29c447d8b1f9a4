"""Stores backups at a URL, in an object store such as S3 or on a file server.

Requires fsspec and its driver for the store.
"""

from __future__ import annotations

import errno
import filecmp
import inspect
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

from dynamo_py.backup.format import BackupError
from dynamo_py.backup.places import TEMP_PREFIX, BackupPlace
from dynamo_py.backup.urls import without_secrets

SSH_SCHEMES = ("sftp", "ssh")
FILE_SERVER_SCHEMES = (*SSH_SCHEMES, "ftp", "smb", "webdav", "dav", "hdfs", "webhdfs", "arrow_hdfs")
"""URL schemes of servers that have real directories and expose partly uploaded files.

Directories are created only for these schemes, because in an object store fsspec would create a
bucket instead.
"""
CONFLICT_ATTEMPTS_MAX = 3
"""Maximum number of attempts at a conditional write if S3 reports a race with another request."""


class ObjectStore(BackupPlace):
    """The files below a URL, such as ``s3://backups/monday``.

    Only one thread at a time may use it, because SFTP and FTP connections are not thread-safe.
    """

    def __init__(self, files: Any, path: str, url: str, shown: str) -> None:
        """Wrap the folder ``path`` of ``files``, the fsspec file system for ``url``.

        ``shown`` is the name to use for the folder in messages.
        """
        self._files = files
        self._path = path.rstrip("/")
        self._url = url
        self._shown = shown
        schemes = _schemes_in(url)
        self._scheme = schemes[-1] if schemes else ""
        # A driver can write conditionally if its upload takes a `mode`. An asynchronous driver has
        # the real signature on `_put_file`.
        put_file = getattr(files, "_put_file", files.put_file)
        self._is_conditional = "mode" in inspect.signature(put_file).parameters
        self._can_rename = True

    @classmethod
    def at(cls, url: str) -> ObjectStore:
        """Connect to the store at ``url``.

        Raises `BackupError` if the URL is invalid or a required package is missing, and `OSError`
        for any other failure.
        """
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise BackupError("backups to a URL need fsspec: pip install fsspec") from None
        shown = without_secrets(url, url)
        with _as_os_errors(shown, url):
            try:
                files, path = url_to_fs(url.rstrip("/"))
            except (ImportError, ValueError) as error:
                raise BackupError(f"{shown}: {without_secrets(str(error), url)}") from None
        if not path.strip("/"):
            raise BackupError(f"{shown} names no place: write it as s3://BUCKET/NAME")
        if "memory" in _schemes_in(url):
            raise BackupError(f"{shown} would not outlast this command: name a folder or a store")
        return cls(files, path, url, shown.partition("?")[0].rstrip("/"))

    def __str__(self) -> str:
        return self._shown

    def sizes(self) -> dict[str, int]:
        """See `BackupPlace.sizes`."""
        return {name: entry.get("size") or 0 for name, entry in self._entries().items()}

    def folders(self) -> list[str]:
        """See `BackupPlace.folders`."""
        return [name for name, entry in self._entries().items() if entry["type"] == "directory"]

    def _entries(self) -> dict[str, dict[str, Any]]:
        """Return fsspec's description of each entry by name. A missing folder has no entries."""
        with _as_os_errors(self._shown, self._url):
            self._files.invalidate_cache()
            try:
                found = self._files.ls(self._path, detail=True)
            except FileNotFoundError as error:
                # Some servers create a missing bucket on the first write, so fail before writing.
                if _s3_code(error) == "NoSuchBucket":
                    raise BackupError(
                        f"the bucket of {self} does not exist: check its name, or create it"
                    ) from None
                return {}
        entries = {}
        for entry in found:
            # A listing may include the listed path itself.
            path = entry["name"].strip("/")
            if path != self._path.strip("/"):
                entries[path.rpartition("/")[2]] = entry
            # An empty object is only a folder marker.
            elif entry["type"] == "file" and entry.get("size"):
                raise BackupError(f"{self} is a file: a backup is a folder")
        return entries

    def child(self, name: str) -> ObjectStore:
        """See `BackupPlace.child`."""
        return ObjectStore(self._files, f"{self._path}/{name}", self._url, f"{self}/{name}")

    def open(self, name: str) -> IO[bytes]:
        """Download the whole file and open the local copy, so that a slow reader never keeps a
        connection waiting."""
        file = self.new_file()
        try:
            with self._accessing(name) as path:
                self._files.get_file(path, file.name)
        except BaseException as error:
            file.close()
            # FTP reports a missing file as "access denied". So does S3 if the user may not list the
            # whole bucket.
            if isinstance(error, OSError) and self._is_missing(name):
                raise FileNotFoundError(errno.ENOENT, "No such file", error.filename) from None
            raise
        return file

    def _is_missing(self, name: str) -> bool:
        try:
            return name not in self._entries()
        except OSError:
            return False

    def new_file(self) -> IO[bytes]:
        """Return a local temporary file, which `store` uploads once it is complete."""
        return tempfile.NamedTemporaryFile()

    def store(self, temp_file: IO[bytes], name: str) -> None:
        """See `BackupPlace.store`."""
        temp_file.flush()
        try:
            with self._accessing(name) as path:
                if self._scheme in FILE_SERVER_SCHEMES:
                    self._upload_and_rename(temp_file.name, path)
                else:
                    self._put(temp_file.name, path)
        except FileExistsError:
            # If a response is lost, the library retries the write, and the retry conflicts with the
            # first attempt. This is a success if the stored content is ours.
            with self.open(name) as stored:
                if not filecmp.cmp(stored.name, temp_file.name, shallow=False):
                    raise

    def _upload_and_rename(self, source: str, path: str) -> None:
        """Upload a new file under a temporary name, so that readers never see a part of it.

        If the server forbids renaming, upload directly to ``path``. Raises `FileExistsError`.
        """
        self._files.invalidate_cache()
        if self._files.exists(path):
            raise FileExistsError
        if self._can_rename:
            temporary = f"{self._path}/{TEMP_PREFIX}{os.path.basename(source)}"  # A random name.
            self._files.put_file(source, temporary)
            try:
                self._files.mv(temporary, path)
            except FileNotFoundError:
                raise
            except Exception:  # A server that forbids deleting often forbids renaming too.
                self._can_rename = False
            else:
                return
        self._files.put_file(source, path)

    def _put(self, source: str, path: str) -> None:
        """Upload a file with ``If-None-Match: *``, so that an existing object is not overwritten.

        Falls back to a plain upload if the store or its library does not support that header.
        """
        attempts = 0
        while self._is_conditional:
            attempts += 1
            try:
                self._files.put_file(source, path, mode="create")
            except Exception as error:
                code = _s3_code(error)
                if code in ("PreconditionFailed", "412"):
                    raise FileExistsError from None
                # The store rejects the header, or an old botocore rejects its parameter.
                if code in ("NotImplemented", "501") or '"IfNoneMatch"' in str(error):
                    self._is_conditional = False
                # A conflict is a race with another request, and is the only error to retry.
                elif code != "ConditionalRequestConflict" or attempts == CONFLICT_ATTEMPTS_MAX:
                    raise
            else:
                return
        self._files.put_file(source, path)

    def overwrite(self, name: str, content: bytes) -> None:
        """See `BackupPlace.overwrite`. A file server must allow renaming onto an existing file."""
        with self.new_file() as file, self._accessing(name) as path:
            file.write(content)
            file.flush()
            if self._scheme in FILE_SERVER_SCHEMES:
                temporary = f"{self._path}/{TEMP_PREFIX}{os.path.basename(file.name)}"
                self._files.put_file(file.name, temporary)
                self._files.mv(temporary, path)
            else:
                self._files.put_file(file.name, path)

    def remove(self, name: str) -> None:
        """See `BackupPlace.remove`."""
        with suppress(FileNotFoundError), self._accessing(name) as path:
            self._files.rm_file(path)

    def remove_if_empty(self) -> None:
        """Remove the directory on a file server, if it is empty.

        An object store needs no such step, because a folder disappears with its last object.
        """
        if self._scheme in FILE_SERVER_SCHEMES:
            with suppress(OSError), _as_os_errors(self._shown, self._url):
                if not self._entries():
                    self._files.rmdir(self._path)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """See `BackupPlace.writing`."""
        if re.search(r"\?|^[^/:]+//", self._path):  # Listings would not find the files again.
            raise BackupError(f"{self}: a backup's path cannot contain ?, or // after the bucket")
        if self._scheme in FILE_SERVER_SCHEMES:
            private = {"mode": 0o700} if self._scheme in SSH_SCHEMES else {}
            with _as_os_errors(self._shown, self._url):
                self._files.makedirs(self._path, exist_ok=True, **private)
        yield

    @contextmanager
    def _accessing(self, name: str) -> Iterator[str]:
        with _as_os_errors(f"{self}/{name}", self._url):
            yield f"{self._path}/{name}"


@contextmanager
def _as_os_errors(shown: str, url: str) -> Iterator[None]:
    """Convert any library's exception to an `OSError` whose file name is ``shown``.

    The secrets in ``url`` are removed from the message. The original exception is not chained,
    because a traceback would print its text, including the secrets.
    """
    try:
        yield
    except BackupError:
        raise
    except Exception as error:
        kinds = (FileNotFoundError, FileExistsError, PermissionError)
        kind = next((each for each in kinds if isinstance(error, each)), OSError)
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        # An archived or forbidden object stays unreadable, whereas other errors may be transient.
        is_refused = _s3_code(error) in ("InvalidObjectState", "AccessDenied")
        raise kind(
            errno.EACCES if is_refused else None, without_secrets(str(reason), url), shown
        ) from None


def _schemes_in(url: str) -> list[str]:
    """Return the scheme of each URL in ``url``, in which fsspec chains URLs with "::"."""
    return re.findall(r"(?:^|::)(\w+)://", url)


def _s3_code(error: BaseException) -> str | None:
    """Return the S3 error code behind ``error``, or None if there is none.

    The code is in botocore's exception, which s3fs attaches as the cause of its own exception.
    """
    response = getattr(error.__cause__ or error, "response", None)
    return response.get("Error", {}).get("Code") if isinstance(response, dict) else None
