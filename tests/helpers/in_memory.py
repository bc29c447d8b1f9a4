"""A pytest plugin with the option ``--in-memory``, which keeps the tests' files in memory.

Most tests that write files do not depend on the disk, but would wait for it at every sync. The
option has no effect if the system has no suitable file system.
"""

from __future__ import annotations

import os
from tempfile import TemporaryDirectory

import pytest

MEMORY = "/dev/shm"
FREE_BYTES_MIN = 2 * 1024**3
"""Several times the space that the quick tests use. Containers often have only 64 MiB."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--in-memory", action="store_true", help=f"put tmp_path into {MEMORY}")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # A worker of xdist already has a base directory, inside the directory of the main process.
    if config.option.in_memory and config.option.basetemp is None and is_suitable(MEMORY):
        directory = TemporaryDirectory(prefix="pytest-", dir=MEMORY, ignore_cleanup_errors=True)
        config.add_cleanup(directory.cleanup)
        config.option.basetemp = directory.name


def is_suitable(directory: str) -> bool:
    """Return whether a directory has room for the tests' files, and lets them run scripts."""
    if not os.access(directory, os.W_OK):
        return False
    found = os.statvfs(directory)
    return found.f_bavail * found.f_frsize >= FREE_BYTES_MIN and not found.f_flag & os.ST_NOEXEC
