"""Asks SQLite for the size of its page caches, which Python's `sqlite3` module cannot do."""

from __future__ import annotations

import _sqlite3
import ctypes
from collections.abc import Callable
from functools import cache

from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.engines import sqlite_file

_STATUS_PAGECACHE_OVERFLOW = 2
"""From sqlite3.h: the bytes of all cached pages, except the first 20 or so of each connection."""


@cache
def _status_function() -> Callable[..., int] | None:
    # Look it up through Python's own module, because the system may have another copy of SQLite.
    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    return getattr(library, "sqlite3_status64", None)


def page_cache_usage() -> list[TableUsage]:
    """Return the size of the page caches of all connections in this process.

    The limit is that of a store's reader and writer. The list is empty if this build of Python
    hides SQLite's functions.
    """
    status = _status_function()
    used, highest = ctypes.c_int64(), ctypes.c_int64()
    if not status or status(_STATUS_PAGECACHE_OVERFLOW, *map(ctypes.byref, (used, highest)), 0):
        return []
    return [TableUsage("sqlite_pages", "bytes", used.value, 2 * sqlite_file.CACHE_BYTES)]
