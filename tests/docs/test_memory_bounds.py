"""The manual's memory bounds are those of the code, and the sizing page has their sums."""

from __future__ import annotations

import re
from contextlib import closing
from importlib import import_module
from pathlib import Path

import pytest

import dynamo_py
from dynamo_py.storage.engine import STORE_NAMES
from dynamo_py.storage.engines.logged import LoggedEngine

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/memory.md").read_text(encoding="utf-8")
FACTORS = {"": 1, "KiB": 1024, "MiB": 1024**2}
CONSTANTS = {
    "row_cache": "storage.row_cache.CACHE_BYTES_MAX",
    "actors": "causality.minter.REMEMBERED_MIN",
    "lock_leases": "storage.replica.lease_ages.TIMED_LOCKS_MAX",
    "bucket_bitmaps": "storage.replica.occupancy.TRACKED_BUCKETS_MAX",
    "recent changes": "background.regions.home.recent_changes.KEYS_MAX",
    "failed logins": "server.access.authentication.FAILURES_KEPT_MAX",
    "sqlite_pages": "storage.engines.sqlite_file.CACHE_BYTES",
    "statements": "storage.engines.sqlite_file.WRITER_STATEMENTS_CACHED",
    "rocksdb_blocks": "storage.engines.rocksdb.database.BLOCK_CACHE_BYTES",
    "rocksdb_memtables": "storage.engines.rocksdb.space.WRITE_BUFFER_BYTES_MAX",
    "pending_writes": "storage.committer.PENDING_BYTES_MAX",
    "commit_log": "storage.checkpoints.LOG_BYTES_MAX",
    "deferred requests": "server.peers.deferred_requests.WAITING_BYTES_MAX",
    "backup_versions": "storage.replica.snapshots.BYTES_MAX",
    "snapshot_versions": "storage.replica.snapshots.BYTES_MAX",
    "embedded records": "storage.inline_reads.reader.CACHE_BYTES_MAX",
    "embedded pages": "storage.inline_reads.table_file.CACHE_BYTES",
    "strong keys": "client.routing.lanes.CLOCKED_KEYS_MAX",
    "unknown outcomes": "client.routing.writes.UNSETTLED_KEYS_MAX",
    "awaited locks": "client.locks.TRACKED_LOCKS_MAX",
    "delivered keys": "client.changes.reader.REMEMBERED_KEYS_MAX",
}
"""The constant behind each row of the page, by the row's first cell."""


def full_mb(heading: str) -> int:
    """Return the sum of the last column, between this heading and the next one."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return sum(map(int, re.findall(r"\| (\d+) \|$", section, re.M)))


@pytest.mark.slow
def test_each_documented_bound_is_the_value_of_its_constant():
    pytest.importorskip("rocksdict")
    rows = re.findall(r"^\| `?([\w ]+)`? \| [^|]+ \| ([\d,]+) ?(\w*) \|", PAGE, re.M)
    assert len(rows) == PAGE.count("\n| ") - PAGE.count("\n|---")
    assert [row[0] for row in rows] == list(CONSTANTS)
    for table, number, unit in rows:
        module, _, name = CONSTANTS[table].rpartition(".")
        documented = int(number.replace(",", "")) * FACTORS[unit]
        assert getattr(import_module(f"dynamo_py.{module}"), name) == documented, (module, name)


def test_the_sizing_page_has_the_sums_of_the_tables():
    sizing = (DOCS / "operate/sizing.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| [\w ]+ \| (\d+) MB \| (\d+) MB \|", sizing, re.M)
    for engine, column in zip(("SQLite", "RocksDB"), zip(*rows, strict=True), strict=True):
        process, caches, queues, maximum = map(int, column)
        assert caches == full_mb("Caches") + full_mb(f"With {engine}")
        assert queues == full_mb("Queues and old versions")
        assert maximum == process + caches + queues


@pytest.mark.slow
async def test_the_page_explains_exactly_the_tables_that_nodes_report(tmp_path):
    pytest.importorskip("rocksdict")
    async with dynamo_py.open_node(data_dir=tmp_path / "node", partitions=4) as node:
        reported = {each.table for each in node.node.table_usage()}
    with closing(LoggedEngine(tmp_path / STORE_NAMES["rocksdb"])) as engine:
        reported |= {each.table for each in engine.table_usage()}
    # Some builds of Python cannot measure SQLite's pages.
    assert reported | {"sqlite_pages"} == set(re.findall(r"^\| `(\w+)` \|", PAGE, re.M))
