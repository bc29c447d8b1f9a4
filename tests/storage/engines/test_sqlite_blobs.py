"""Incremental I/O on large values leaves nothing behind in a connection."""

from __future__ import annotations

import gc
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from dynamo_py.storage.engines import sqlite_blobs
from dynamo_py.storage.engines.sqlite_blobs import open_large_value
from dynamo_py.storage.engines.sqlite_file import LARGE_TABLE


def test_a_connection_does_not_remember_closed_blobs():
    def remembered():
        return sum(len(each) for each in gc.get_referents(connection) if isinstance(each, list))

    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"CREATE TABLE {LARGE_TABLE} AS SELECT zeroblob(1) AS value")
        before = remembered()
        for number in range(100):
            with open_large_value(connection, 1, readonly=False) as blob:
                blob.write(bytes([number]))
            with suppress(ValueError), open_large_value(connection, 1, readonly=True) as blob:
                assert blob.read() == bytes([number])
                blob.seek(2)
        assert remembered() == before


def test_no_other_module_opens_a_blob_directly():
    sources = Path(sqlite_blobs.__file__).parents[1].rglob("*.py")
    assert [each.name for each in sources if ".blobopen(" in each.read_text()] == [
        "sqlite_blobs.py"
    ]
