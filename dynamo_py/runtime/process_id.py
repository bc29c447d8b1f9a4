"""The id of this process, for whatever must be a process's own: connections, ids, random numbers.

Who holds such a thing compares this with the id that it began with. `os.register_at_fork` would not
do: C code that forks, as uWSGI does, tells Python nothing.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress

_WIPE_ON_FORK = 18
"""``MADV_WIPEONFORK`` of Linux, which `mmap` does not name."""

_page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
_known = memoryview(_page).cast("q")
"""The id, or 0 in a process that was just forked. To read it takes no system call."""


def process_id() -> int:
    """As `os.getpid`, in much less time."""
    return _known[0] or _ask()


def host_and_pid() -> str:
    """Return a name by which an operator can find this process, such as ``web1:4711``."""
    return f"{os.uname().nodename}:{process_id()}"


def _ask() -> int:
    found = os.getpid()
    with suppress(OSError):  # The kernel would not forget it at a fork: it is asked each time.
        _page.madvise(_WIPE_ON_FORK)
        _known[0] = found
    return found
