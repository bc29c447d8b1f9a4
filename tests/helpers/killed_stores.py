"""Copies the files of an open store, to show what a killed process would leave."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path


def copy_as_killed(running: Path, killed: Path) -> Path:
    """Copy the directory ``running`` to ``killed``, and return the latter."""

    def copy(source: str, target: str) -> None:
        with suppress(FileNotFoundError):  # RocksDB removes obsolete files in the background.
            shutil.copyfile(source, target)

    return shutil.copytree(running, killed, copy_function=copy)
