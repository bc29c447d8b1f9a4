"""Rows are loaded outside the event loop, and a loaded value is never stale."""

from __future__ import annotations

import os
import threading
from contextlib import closing
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from builders import build_committer
from dynamo_py.runtime.environment import READS_MAX
from dynamo_py.runtime.loop.read_threads import ReadThreads
from dynamo_py.storage.engine import ALL_KEYS, RowChange, Space
from dynamo_py.storage.engines import sqlite_prefetch
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite import SqliteTables
from dynamo_py.storage.prefetch import WARM_RECORDS
from held_reads import cold_store, inline, store_record

A, B = (0, b"a"), (0, b"b")


@pytest.mark.parametrize("newer", [b"new", None])
async def test_a_value_that_was_replaced_during_its_read_is_not_cached(nursery, newer):
    store, reads = cold_store(nursery)
    await store_record(store, A, b"old")
    await store_record(store, B, b"kept")
    assert store.prefetch.defer(lambda: None, [A, B])
    read, on_end = reads.started.pop()
    read()
    await store_record(store, A, newer)
    on_end()
    assert store.uncached_among([A, B]) == [A]
    assert store.get_records([A, B]) == {A: newer, B: b"kept"}
    store._check()


async def test_calls_for_one_key_share_a_read_and_keep_their_order(nursery):
    store, reads = cold_store(nursery)
    called = []
    for number, keys in enumerate([[A], [A, B], [A]]):
        store.prefetch.defer(partial(called.append, number), keys, keeps_order=True)
    assert len(reads.started) == 2
    reads.finish()
    assert called == [0]
    reads.finish()
    assert called == [0, 1, 2]
    assert not store.prefetch.claims


async def test_prefetching_stops_when_reads_no_longer_reach_the_disk(nursery):
    store, reads = cold_store(nursery)
    reads.is_cold = False
    store.prefetch.defer(lambda: None, [(0, b"%d" % n) for n in range(WARM_RECORDS)])
    while reads.started:
        assert store.prefetch.is_active
        reads.finish()
    assert not store.prefetch.is_active
    assert store.prefetch.defer(lambda: None, [A]) is None


async def test_a_step_sees_the_writes_that_arrive_while_its_page_is_loaded(nursery):
    store, reads = cold_store(nursery)
    scan, pages = partial(store.scan, Space.RECORDS, 0, b"", 5), []
    scan()

    async def step():
        pages.append(await store.prefetch.run(scan))

    nursery.start_soon(step)
    await wait_all_tasks_blocked()
    await store_record(store, A, b"v")
    reads.finish()
    await wait_all_tasks_blocked()
    assert [page.rows for page in pages] == [((b"a", b"v"),)]


async def test_closing_the_store_releases_the_waiting_calls(nursery):
    store, _ = cold_store(nursery)
    await wait_all_tasks_blocked()
    is_called = trio.Event()
    store.prefetch.defer(is_called.set, [A])
    await store.aclose()
    assert is_called.is_set()


async def test_a_bounded_number_of_threads_read_concurrently_and_end_on_close():
    def threads():
        return sum(each.name == "disk reads" for each in threading.enumerate())

    before, together = threads(), threading.Barrier(READS_MAX, timeout=30)
    ended = trio.Semaphore(0)
    with closing(ReadThreads()) as reads:
        for _ in range(2 * READS_MAX):
            assert reads.start(together.wait, ended.release)
        for _ in range(2 * READS_MAX):
            await ended.acquire()
        assert threads() == before + READS_MAX
    assert threads() == before


def test_threads_fetch_only_small_intact_records(tmp_path):
    small = {A: b"\0, \xff", B: b"", (1, b"a"): bytes(5000)}
    rows = small | {(0, b"large"): bytes(300_000), (2, b"damaged"): b"v"}
    with closing(SqliteTables(tmp_path / "store")) as tables:
        tables.allows_large_table = True
        tables.apply([RowChange(Space.RECORDS, *at, value) for at, value in rows.items()])
        tables.execute([("UPDATE records SET value = x'00' WHERE partition = 2", ())])
        assert tables.fetch_records([*rows, (0, b"missing")]) == small


def test_a_checkpoint_waits_for_a_read_with_an_older_snapshot(tmp_path, monkeypatch):
    path, has_snapshot, may_end = tmp_path / "store", threading.Event(), threading.Event()
    wait_for_reads = sqlite_prefetch.ReaderPool.wait_for_reads

    def slow_query(connection, query, asked):
        rows = connection.execute("SELECT * FROM totals")
        has_snapshot.set()
        may_end.wait(30)
        rows.close()
        return []

    monkeypatch.setattr(sqlite_prefetch, "_listed", slow_query)
    with closing(SqliteTables(path)) as tables:
        tables._pool.wait_for_reads = lambda: (may_end.set(), wait_for_reads(tables._pool))
        reader = threading.Thread(target=tables.warm, args=(Space.RECORDS, 0, ALL_KEYS, 1))
        reader.start()
        has_snapshot.wait(30)
        tables.apply([RowChange(Space.RECORDS, *A, b"checkpointed")])
        tables.checkpoint()
        may_end.set()
        reader.join()
        assert b"checkpointed" in path.read_bytes()


@pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="cannot evict a file")
@pytest.mark.parametrize("size_bytes", [1500, 15_000, 100_000])
@pytest.mark.parametrize("is_scan", [False, True])
async def test_the_event_loop_reads_nothing_from_disk_after_a_prefetch(
    tmp_path, size_bytes, is_scan
):
    path, value = tmp_path / "store", bytes(size_bytes)
    addresses = [(1, b"%04d" % n) for n in range(2_000_000 // size_bytes)]
    with closing(SqliteTables(path)) as tables:
        tables.allows_large_table = True
        tables.apply([RowChange(Space.RECORDS, *at, value) for at in addresses])
    reads = ReadThreads()
    with path.open("rb") as file, closing(LoggedEngine(path)) as engine, closing(reads):
        store = build_committer(engine, inline, reads=reads)
        evict = partial(os.posix_fadvise, file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        evict()
        store.scan(Space.RECORDS, 1, b"", 1) if is_scan else store.get_records(addresses[:1])
        if not store.prefetch.is_active:
            pytest.skip("the temporary directory is in memory")
        evict()
        await store.prefetch.page(Space.RECORDS, 1, b"", len(addresses))
        await store.prefetch.records(addresses)
        before = reads.blocks_read()
        assert all(store.get(Space.RECORDS, *at) == value for at in addresses)
        assert reads.blocks_read() == before
