"""Tests whether a data directory could be opened, without changing or locking it."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dynamo_py.errors import StorageError
from dynamo_py.storage import process_lock
from dynamo_py.storage.directory import is_set_aside
from dynamo_py.storage.durable_files import SystemFiles, WritableFile


class DryRunFiles(SystemFiles):
    """Reads the real file system. Each change is skipped, but raises `OSError` if it would fail."""

    def __init__(self) -> None:
        self._made: set[Path] = set()
        self.has_found_lock = False
        """Whether `lock` has found its file locked, which is no error here."""

    def make_directory(self, path: Path) -> None:
        existing = next(each for each in (path, *path.parents) if os.path.lexists(each))
        if not existing.is_dir():
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        _require_write_access(existing)
        self._made.add(path)

    def make_private(self, path: Path, prefixes: tuple[str, ...]) -> None:
        pass

    def names(self, path: Path) -> list[str]:
        return [] if path in self._made else super().names(path)

    @contextmanager
    def writing(self, path: Path) -> Iterator[WritableFile]:
        self._require_creatable(path)
        yield _DiscardedFile()

    def rename(self, path: Path, new_path: Path) -> None:
        pass

    def sync_directory(self, path: Path) -> None:
        pass

    def lock(self, path: Path) -> Callable[[], None]:
        self._require_creatable(path)
        self.has_found_lock = process_lock.is_locked(path)
        return lambda: None

    def _require_creatable(self, path: Path) -> None:
        if path.parent not in self._made:
            _require_write_access(path.parent)
            if path.exists():
                _require_write_access(path)


class _DiscardedFile:
    def write(self, content: bytes) -> None:
        pass

    def sync(self) -> None:
        pass


def check_store_files(store: Path) -> None:
    """Raise `StorageError` if this process could not write the store's main file or its logs."""
    for path in sorted(store.parent.glob(f"{store.name}*")):
        if is_set_aside(path.name):
            continue
        try:
            _require_write_access(path)
        except FileNotFoundError:
            continue  # A running node has just deleted it.
        except OSError as error:
            raise StorageError(f"{path} cannot be written ({error.strerror})") from error


def _require_write_access(path: Path) -> None:
    if not os.access(path, os.W_OK | (os.X_OK if path.is_dir() else os.R_OK), effective_ids=True):
        code = errno.EROFS if os.statvfs(path).f_flag & os.ST_RDONLY else errno.EACCES
        raise OSError(code, os.strerror(code))
