"""Files with keys and tokens: for their owner alone."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from dynamo_py.errors import InvalidRequest


def check_is_private(path: Path) -> None:
    """Raise `InvalidRequest` if other users of this machine may read ``path``, or it is missing.

    Its group may read it where root owns it: so Kubernetes hands secrets to other users.
    """
    try:
        found = path.stat()
    except OSError as error:
        raise InvalidRequest(f"{path}: {(error.strerror or str(error)).lower()}") from error
    is_handed_out = found.st_uid == 0 and os.geteuid() != 0
    of_group = stat.S_IWGRP | stat.S_IXGRP if is_handed_out else stat.S_IRWXG
    if found.st_mode & (of_group | stat.S_IRWXO):
        mode = stat.S_IMODE(found.st_mode)
        raise InvalidRequest(f"others may read {path} (its mode is {mode:04o}): chmod 600 {path}")


def write_private(path: Path, content: bytes) -> None:
    """Replace ``path`` as a whole by a file that only its owner may read. Raises `OSError`."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(file, "wb") as opened:
        opened.write(content)
    temporary.replace(path)
