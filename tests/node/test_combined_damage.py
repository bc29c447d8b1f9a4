"""Outdated rows degrade the reads of the only replica, whatever else is damaged."""

from __future__ import annotations

from contextlib import asynccontextmanager, closing
from importlib.util import find_spec
from random import Random

import pytest

from dynamo_py import Damaged
from dynamo_py.client.scrubbing import scrub
from dynamo_py.node.salvage import salvage
from dynamo_py.storage.engine import STORE_NAMES, DamagedStore, Space
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.scrub import Integrity, StorePart
from dynamo_py.storage.engines.sqlite_file import marked_damage
from dynamo_py.wire.client.scrub import NodeScrub, ScrubReport

BUCKETS = ("plain", "strong/accounts")
PART = StorePart(Space.RECORDS, 0)
ROCKSDB_PART = b"\x01\x80" + bytes(7)
"""The start of the keys of `PART` in RocksDB."""
NEEDS_ROCKSDB = pytest.mark.skipif(not find_spec("rocksdict"), reason="RocksDB is not installed")
both_engines = pytest.mark.parametrize(
    "single", ["sqlite", pytest.param("rocksdb", marks=NEEDS_ROCKSDB)], indirect=True
)


class SingleNode:
    """A node whose files can be changed while it is stopped."""

    def __init__(self, cluster, directory, engine):
        self.cluster, self.directory = cluster, directory
        self.path = directory / STORE_NAMES[engine]
        self.is_rocksdb = engine == "rocksdb"

    @asynccontextmanager
    async def running(self):
        node = await self.cluster.start("n1")
        async with self.cluster.store_at("n1") as store:
            yield node, store
        await self.cluster.stop("n1")

    async def write(self, value):
        async with self.running() as (_, store):
            for name in BUCKETS:
                await store.bucket(name).overwrite("balance", value)
                await store.bucket(name).overwrite("other", value)

    def rows(self):
        """Move the log into the tables, and return the stored form of each record by its key."""
        with closing(LoggedEngine(self.path)) as engine:
            while engine.checkpoint():
                pass
            if self.is_rocksdb:
                keys = [key for key, _ in engine.scan(Space.RECORDS, 0, b"", 99).rows]
                return {key: engine._tables.database.get(ROCKSDB_PART + key) for key in keys}
            found = engine._tables._writer.execute("SELECT key, value, checksum FROM records")
            return {key: (value, checksum) for key, value, checksum in found}

    def replace(self, key, row):
        """Store a row without updating the sums."""
        with closing(LoggedEngine(self.path)) as engine:
            if self.is_rocksdb:
                engine._tables.database._db.put(ROCKSDB_PART + key, row)
            else:
                update = "UPDATE records SET value = ?, checksum = ? WHERE key = ?"
                engine._tables.execute([(update, (*row, key))])


async def outdate_rows(single):
    old_rows = single.rows()
    await single.write(b"new")
    single.rows()
    for name in BUCKETS:
        single.replace(key := f"{name}\0balance".encode(), old_rows[key])


async def lose_log(single):
    single.rows()
    await single.write(b"new")
    for segment in single.directory.glob("store.*.log.*"):
        segment.write_bytes(b"")


def spoil_value(single):
    row = single.rows()[key := b"plain\0other"]
    single.replace(key, row[:-3] + b"bad" if single.is_rocksdb else (b"bad", row[1]))


def spoil_checksum(single):
    row = single.rows()[key := b"plain\0other"]
    single.replace(key, bytes(4) + row[4:] if single.is_rocksdb else (row[0], 0))


@pytest.fixture
async def single(request, make_cluster, tmp_path):
    engine = getattr(request, "param", "sqlite")
    node = SingleNode(make_cluster(partitions=1, engine=engine), tmp_path / "n1", engine)
    await node.write(b"old")
    return node


async def scrubbed(store):
    report = await scrub(store.low_level.requests, [], wait_s=30, on_progress=bool)
    return "; ".join(report.nodes[0].damage)


async def assert_reads_are_not_trusted(store):
    assert "missing or outdated" in await scrubbed(store)
    assert (await store.bucket("plain").get("balance")).degraded
    with pytest.raises(Damaged):
        await store.bucket("strong/accounts").get("balance")


@pytest.mark.slow
@both_engines
@pytest.mark.parametrize(
    ("mild", "worse"),
    [(spoil_value, outdate_rows), (spoil_checksum, outdate_rows), (spoil_value, lose_log)],
)
async def test_a_bad_row_does_not_hide_lost_writes(single, mild, worse, tmp_path):
    await worse(single)
    mild(single)
    assert not salvage(single.directory, tmp_path / "new", Random(0), bool).is_complete
    async with single.running() as (_, store):
        await assert_reads_are_not_trusted(store)


@pytest.mark.slow
@both_engines
@pytest.mark.parametrize("is_known_first", [True, False])
async def test_a_malformed_page_does_not_hide_a_lost_log(single, is_known_first, monkeypatch):
    await lose_log(single)
    if not is_known_first:  # The scrub at the start finds both.
        open_engine = LoggedEngine.__init__

        def open_and_mark(*arguments, **options):
            open_engine(*arguments, **options)
            marked_damage(single.path, "a read has met a malformed page")

        monkeypatch.setattr(LoggedEngine, "__init__", open_and_mark)
    async with single.running() as (_, store):
        marked_damage(single.path, "a read has met a malformed page")
        assert "a page is malformed" in await scrubbed(store)
        await assert_reads_are_not_trusted(store)


@pytest.mark.slow
async def test_a_scrub_does_not_clear_the_damage_that_a_checkpoint_has_met(single):
    async with single.running() as (node, store):
        node.committer.disk.refuse(DamagedStore("the disk has not stored the marker either"))
        assert "a page is malformed" in await scrubbed(store)


@pytest.mark.slow
async def test_a_bad_page_beside_known_bad_rows_is_scrubbed_once(single):
    spoil_value(single)
    async with single.running() as (node, store):
        scrubber = node.background.scrubber
        assert await scrubbed(store) == "rows fail their checksums in the records of partition 0"
        for expected in ({PART}, set()):
            node.committer.on_damaged_page(*PART)
            assert scrubber._suspects == expected
            await scrubber.scrub_again()


@pytest.mark.slow
async def test_a_loss_under_repair_stays_in_the_report_beside_bad_rows(single):
    async with single.running() as (node, _):
        damage = node.background.scrubber.damage
        for verdict in (Integrity.DIFFERS, Integrity.BAD_ROWS):
            damage.set(PART, verdict, run=1)
        ((_, repaired),) = damage.repaired
        assert repaired == "rows are missing or outdated in the records of partition 0"


async def test_a_node_that_falls_silent_keeps_the_damage_that_it_has_reported():
    found = NodeScrub("n1", 1, False, 5, 9, ["a page is malformed in the store"], [], "")

    class Requests:
        now_s = 0
        replies = iter([ScrubReport([found], [], [])])

        def monotonic(self):
            return self.now_s

        async def pause(self, seconds):
            self.now_s += seconds

        async def ask(self, message, *, timeout_s):
            return next(self.replies, ScrubReport([], [], ["n1"]))

    report = await scrub(Requests(), [], wait_s=1, on_progress=bool)
    assert report == ScrubReport([found], [], ["n1"])
