"""Change feeds and finds on a store in which one bit of a derived row's key is flipped."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import AsyncMock, patch

import pytest
import trio

import dynamo_py
from damaged_stores import move_log_into_tables, replace_bytes
from dynamo_py import CursorExpired, Damaged
from dynamo_py.background.scrub.scrubber import Scrubber
from dynamo_py.background.upkeep.index_builder import IndexBuilder
from dynamo_py.client.scrubbing import scrub
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.replica.change_log import entries
from dynamo_py.storage.replica.change_log.clock import LogClock
from dynamo_py.storage.replica.change_log.rows import CHANGES, last_in, packed_key
from dynamo_py.storage.replica.index.index import ENTRIES, key_of_row
from dynamo_py.storage.replica.index.index_parts import IndexParts
from dynamo_py.sync import open_node

KEYS = [f"k{number:02}" for number in range(30)]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    """A directory with an index and packed log rows, and a cursor from before its writes."""
    directory = tmp_path_factory.mktemp("healthy") / "data"
    with (
        patch.object(entries, "JOURNAL_BYTES_MAX", 600),
        open_node(directory, partitions=4) as node,
    ):
        node.store.admin.set_bucket("b", index="n", codec="json")
        bucket = node.store.bucket("b")
        feed = bucket.changes(follow=False)
        assert not list(feed)
        for key in KEYS:
            bucket.put(key, {"n": 1})
        assert len(list(bucket.find("n", 1))) == len(KEYS)
    move_log_into_tables(directory)
    return directory, feed.cursor


@pytest.fixture
def data(healthy, tmp_path):
    return shutil.copytree(healthy[0], tmp_path / "data")


def flip(directory, partition, row, byte, mask):
    with closing(sqlite3.connect(directory / "store.sqlite3")) as connection:
        query = "SELECT key FROM meta WHERE partition = ? ORDER BY key"
        (key,) = connection.execute(query, [partition]).fetchall()[row]
    wrong = bytearray(key)
    wrong[byte] ^= mask
    replace_bytes(directory, key, wrong)


@pytest.mark.parametrize("row", range(3))
@pytest.mark.parametrize("bit", [8, 9, 10, 11, 40, 64, 65, 80, 84])
def test_a_reader_gets_every_entry_or_learns_of_the_loss(tmp_path, row, bit):
    times, now = [0x500, 0x600, 0x700], 0x800

    def log_in(engine):
        clock = LogClock(lambda: now, lambda start, end: None)
        clock.observe(now)
        log = entries.EntryStore(engine, clock, lambda: 0)
        log.load(sequence=None)
        return log

    with closing(LoggedEngine(store := tmp_path / "store.sqlite3", "none")) as engine:
        log = log_in(engine)
        for time in times:
            log.pack(1, [(time, b"k")])
        engine.apply(log.rows_for_batch(1))
    key = packed_key(1, times[row])
    wrong = (int.from_bytes(key) ^ 1 << bit).to_bytes(len(key))
    replace_bytes(tmp_path, key, wrong)
    with closing(LoggedEngine(store, "none")) as engine:
        for since in (0, *times):
            page = log_in(engine).read(1, since, now, 1)
            assert page.lost <= now, "new cursors would expire too"
            wanted = {(time, b"k") for time in times if max(since, page.lost) < time <= page.until}
            assert wanted <= set(page.entries)
        first = log_in(engine).first_row(1)
        assert first is None or first.last <= now, "trimming would expire new cursors"
        if first and first.key == wrong and row == 0:
            assert first.last >= last_in(key), "trimming would hide the loss"


async def test_a_log_that_stays_damaged_advises_no_retry(healthy, data):
    flip(data, CHANGES, row=-2, byte=3, mask=0x10)
    async with dynamo_py.open_node(data) as node:
        await scrub(node.store.low_level.requests, [], wait_s=30, on_progress=bool)
        with pytest.raises((Damaged, CursorExpired)):
            await anext(aiter(node.store.bucket("b").changes(healthy[1], follow=False)))


@pytest.mark.parametrize("byte", [1, 3, -1])
async def test_a_sweep_restores_the_entry_of_a_damaged_row(data, monkeypatch, byte):
    flip(data, ENTRIES, row=-1, byte=byte, mask=0x40)
    swept, run, mark_swept = trio.Event(), IndexBuilder.run, IndexParts.mark_swept

    async def sweep_first(builder):
        builder._parts.mark_stale()
        await run(builder)

    monkeypatch.setattr(IndexBuilder, "run", sweep_first)
    monkeypatch.setattr(IndexParts, "mark_swept", lambda parts: (mark_swept(parts), swept.set()))
    monkeypatch.setattr(Scrubber, "start", AsyncMock())
    monkeypatch.setattr(Scrubber, "run", AsyncMock(side_effect=trio.sleep_forever))
    async with dynamo_py.open_node(data) as node:
        await swept.wait()
        assert [each.key async for each in node.store.bucket("b").find("n", 1)] == KEYS


def test_an_entry_without_its_separators_has_a_key():
    assert key_of_row(b"b\1n\0tx\1\1k") != b"b\0k"
