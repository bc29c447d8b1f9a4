"""A fast process id, for detecting forks.

Connections, ids and random generators must not be shared with a forked process. Their owners
therefore compare the current process id with the id at their creation. `os.register_at_fork` is not
enough, because Python is not notified when C code forks, as uWSGI does.
"""

from __future__ import annotations

import mmap
import os
import sys
from contextlib import suppress

_WIPE_ON_FORK = 18
"""Linux's ``MADV_WIPEONFORK``, for which `mmap` has no constant."""

_page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
_cached = memoryview(_page).cast("q")
"""The cached process id, or 0 after a fork. Reading it needs no system call."""


def process_id() -> int:
    """Return the same value as `os.getpid`, but much faster."""
    return _cached[0] or _fetch_and_cache()


def host_and_pid() -> str:
    """Return a name by which an operator can find this process, such as ``web1:4711``."""
    return f"{os.uname().nodename}:{process_id()}"


def _fetch_and_cache() -> int:
    found = os.getpid()
    if sys.platform == "linux":  # On other systems, the number may have another meaning.
        with suppress(OSError):  # If the kernel cannot wipe the page at a fork, cache nothing.
            _page.madvise(_WIPE_ON_FORK)
            _cached[0] = found
    return found
