"""The engines report their caches, which stay within their limits."""

from __future__ import annotations

from contextlib import closing

import pytest

from dynamo_py.storage.engine import STORE_NAMES, RowChange, Space
from dynamo_py.storage.engines import sqlite_file
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_memory import page_cache_usage


def usage_after_writes(engine):
    """Write and read 5 MB, and return the usage of each table by name."""
    rows = [RowChange(Space.RECORDS, 0, b"%d" % n, bytes(1000)) for n in range(5000)]
    engine.apply(rows)
    while engine.checkpoint():
        pass
    for row in rows:
        engine.get(row.space, row.partition, row.key)
    return {each.table: each for each in engine.table_usage()}


@pytest.mark.slow
@pytest.mark.skipif(not page_cache_usage(), reason="this Python hides SQLite's functions")
def test_the_page_caches_of_a_new_sqlite_file_fill_up_to_their_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_file, "CACHE_BYTES", 2 * 1024 * 1024)
    with closing(LoggedEngine(tmp_path / STORE_NAMES["sqlite"])) as engine:
        pages = usage_after_writes(engine)["sqlite_pages"]
    (others,) = page_cache_usage()  # Earlier tests may have left connections open.
    assert pages.used - others.used == pytest.approx(pages.limit, rel=0.15)


@pytest.mark.slow
def test_rocksdb_reports_the_writes_in_its_memtables(tmp_path):
    pytest.importorskip("rocksdict")
    with closing(LoggedEngine(tmp_path / STORE_NAMES["rocksdb"])) as engine:
        usage = usage_after_writes(engine)
    # On a small disk, a memtable holds only 1 MiB, and RocksDB has flushed the rest.
    assert 0 < usage["rocksdb_memtables"].used <= 2 * usage["rocksdb_memtables"].limit
    assert usage["rocksdb_blocks"].used <= usage["rocksdb_blocks"].limit
