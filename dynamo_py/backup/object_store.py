"""A backup in an object store such as S3, by its URL. Needs fsspec, and a package for the store."""

from __future__ import annotations

import os
import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

from dynamo_py.backup.format import BackupError

MARKER = "writing.json"
"""Changes every `BEAT_S` while somebody writes: object stores have no locks."""
BEAT_S = 2.0
DEAD_S = 10.0
"""A marker that stays the same for so long is that of a command that was killed."""


@contextmanager
def _as_os_errors(what: str) -> Iterator[None]:
    """Each package for a store has errors of its own: no credentials, nobody who answers."""
    try:
        yield
    except (OSError, BackupError):
        raise
    except Exception as error:
        raise OSError(None, str(error), what) from error


class ObjectStore:
    """A place (`dynamo_py.backup.places.BackupPlace`) below a URL, such as ``s3://backups/monday``."""

    def __init__(self, url: str) -> None:
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise BackupError(
                "backups to a URL need fsspec: pip install 'dynamo-py[object-store]'"
            ) from None
        self._url = url.rstrip("/")
        try:
            self._files, self._path = url_to_fs(self._url)
        except (ImportError, ValueError) as error:
            raise BackupError(f"{url}: {error}") from None
        if not self._path.strip("/"):
            raise BackupError(f"{url} names no place: write it as s3://BUCKET/NAME")

    def names(self) -> list[str]:
        """As `BackupPlace.names`."""
        self._files.invalidate_cache()
        try:
            with _as_os_errors(self._url):
                found = self._files.ls(self._path, detail=False)
        except FileNotFoundError:
            return []
        names = (each.rstrip("/").rpartition("/")[2] for each in found)
        return sorted(name for name in names if name != MARKER)

    def open(self, name: str) -> IO[bytes]:
        """As `BackupPlace.open`. Loads all of it first: no connection waits for its reader."""
        file = self.new_file()
        try:
            with _as_os_errors(f"{self._url}/{name}"):
                self._files.get_file(f"{self._path}/{name}", file.name)
        except BaseException:
            file.close()
            raise
        return file

    def new_file(self) -> IO[bytes]:
        """A file on this machine, until it is complete."""
        return tempfile.NamedTemporaryFile()

    def store(self, made: IO[bytes], name: str) -> None:
        """As `BackupPlace.store`."""
        made.flush()
        with _as_os_errors(f"{self._url}/{name}"):
            self._files.put_file(made.name, f"{self._path}/{name}")

    def remove(self, name: str) -> None:
        """As `BackupPlace.remove`."""
        with suppress(FileNotFoundError), _as_os_errors(f"{self._url}/{name}"):
            self._files.rm_file(f"{self._path}/{name}")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """As `BackupPlace.writing`, by a marker that its owner renews."""
        with _as_os_errors(self._url):
            self._files.makedirs(self._path, exist_ok=True)
        marker = f"{self._path}/{MARKER}"
        mine = f"{socket.gethostname()} {os.getpid()}"
        ended = threading.Event()
        found, waited_s = self._marker(marker), 0.0
        while found is not None and waited_s < DEAD_S:
            ended.wait(BEAT_S)
            waited_s += BEAT_S
            if self._marker(marker) != found:
                raise BackupError(f"another command is writing to {self._url}")

        def renew(beat: int = 0) -> None:
            with _as_os_errors(marker):
                self._files.pipe_file(marker, f"{mine} {beat}".encode())

        def renew_again() -> None:
            beat = 0
            while not ended.wait(BEAT_S):
                beat += 1
                with suppress(OSError):
                    renew(beat)

        renew()  # Before anything else: others look for it.
        renewing = threading.Thread(target=renew_again, daemon=True)
        renewing.start()
        try:
            yield
        finally:
            ended.set()
            renewing.join()
            self.remove(MARKER)

    def _marker(self, path: str) -> Any:
        try:
            with _as_os_errors(path):
                return self._files.cat_file(path)
        except FileNotFoundError:
            return None
