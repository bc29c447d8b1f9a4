"""Opens large values for incremental I/O, without the leak of `sqlite3.Connection.blobopen`.

CPython appends a weak reference to a private list of the connection for each blob, and never
removes it. A connection lives as long as its node, so each large value would cost 88 bytes forever.
"""

from __future__ import annotations

import gc
import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

from dynamo_py.storage.engines.sqlite_file import LARGE_TABLE


@contextmanager
def open_large_value(
    connection: sqlite3.Connection, value_id: int, *, readonly: bool
) -> Iterator[sqlite3.Blob]:
    """Open a row of the table of large values. No other thread may use ``connection`` meanwhile."""
    blob = connection.blobopen(LARGE_TABLE, "value", value_id, readonly=readonly)
    try:
        with blob:
            yield blob
    finally:
        # The connection needs the reference only to close a blob that is still open.
        reference = weakref.ref(blob)
        for held in gc.get_referents(connection):
            if isinstance(held, list) and held and held[-1] is reference:
                held.pop()
