"""Checks and writes files that only their owner may read, such as keys and access tokens."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

from dynamo_py.errors import InvalidRequest


def check_is_private(path: Path, user_id: int | None = None) -> None:
    """Raise `InvalidRequest` if ``path`` is missing, or if other local users can access it.

    If root owns the file, its group may read it, because that is how Kubernetes provides secrets to
    non-root users. ``user_id`` is the user that needs the file, by default this process's user.
    """
    user_id = os.geteuid() if user_id is None else user_id
    try:
        found = path.stat()
    except OSError as error:
        raise InvalidRequest(f"{path}: {(error.strerror or str(error)).lower()}") from error
    is_provided_by_root = found.st_uid == 0 and user_id != 0
    forbidden_group_bits = stat.S_IWGRP | stat.S_IXGRP if is_provided_by_root else stat.S_IRWXG
    if found.st_mode & (forbidden_group_bits | stat.S_IRWXO):
        mode = stat.S_IMODE(found.st_mode)
        # Mode 600 would lock out a user that does not own the file.
        fix = f"chmod 640 {path}, and give it a group of the user that needs it"
        fix = fix if is_provided_by_root else f"chmod 600 {path}"
        raise InvalidRequest(f"others may read {path} (its mode is {mode:04o}): {fix}")


def check_replaceable(path: Path) -> None:
    """Raise the `OSError` that `write_private` would raise in a writable directory."""
    if any(each.is_dir() and not each.is_symlink() for each in (path, _temporary(path))):
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))


def _temporary(path: Path) -> Path:
    return path.with_name(f"{path.name}.new")


def write_private(path: Path, content: bytes) -> None:
    """Atomically replace ``path`` with a file that only its owner can read. Raises `OSError`."""
    temporary = _temporary(path)
    temporary.unlink(missing_ok=True)
    file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(file, "wb") as opened:
        opened.write(content)
    temporary.replace(path)
