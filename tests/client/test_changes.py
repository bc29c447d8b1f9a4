"""`Bucket.changes` in each client and each kind of store, with real nodes."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import trio

import dynamo_py
from dynamo_py import DeadlineExceeded, InvalidRequest, WrongState, aio, sync
from dynamo_py.client.backends.on_threads import ThreadRuntime
from dynamo_py.requests.feed.watches import PrefixWatch

PLENTY_S = 20


@dataclass
class User:
    age: int


@pytest.fixture
def waiting(monkeypatch):
    """An event that is set when a reader waits at a node of this process."""
    event, arm = threading.Event(), PrefixWatch.arm

    def arm_and_tell(*arguments):
        arm(*arguments)
        event.set()

    monkeypatch.setattr(PrefixWatch, "arm", arm_and_tell)
    return event


@pytest.fixture(params=["connected", "embedded", "in memory", "shared"])
def open_with(request, address, tmp_path):
    """Opens a store or a node with the functions of a client's module."""
    if request.param == "connected":
        return lambda module: module.connect(address)
    directory = None if request.param == "in memory" else tmp_path / "n"
    return lambda module: module.open_node(
        data_dir=directory, shared=request.param == "shared", partitions=4
    )


def test_a_typed_feed_continues_after_a_value_that_does_not_fit(run, address, name):
    async def main(store):
        users = store.bucket(name, model=User)
        await users.overwrite("old", User(1))
        feed = users.changes("now")
        await feed.start()
        await store.bucket(name, codec="json").overwrite("odd", {"age": "unknown"})
        with pytest.raises(InvalidRequest, match="odd"):
            await feed.poll(PLENTY_S)
        await users.overwrite("ann", User(31))
        change = await feed.poll(PLENTY_S)
        assert (change.key, change.one()) == ("ann", User(31))
        await users.delete("ann")
        rest = users.changes(change.cursor, follow=False)
        assert [(each.key, each.values) async for each in rest] == [("ann", ())]

    run(main, address)


def test_a_waiting_thread_leaves_the_store_to_others_until_it_is_closed(open_with, name, waiting):
    with ThreadPoolExecutor(5) as threads, open_with(sync) as opened:
        bucket = getattr(opened, "store", opened).bucket(name)
        feed = bucket.changes(prefix="a")
        change = threads.submit(next, feed)
        assert waiting.wait(PLENTY_S)
        list(threads.map(lambda n: bucket.overwrite(str(n), b"1"), range(40)))
        assert not change.done()
        bucket.overwrite("a", b"1")
        assert change.result(PLENTY_S).key == "a"
        waiting.clear()
        change = threads.submit(next, feed)
        assert waiting.wait(PLENTY_S)
    assert isinstance(change.exception(), WrongState)


def test_an_asyncio_feed_survives_cancellation_and_ends_with_its_store(open_with, name, waiting):
    async def wait_in(feed):
        waiting.clear()
        task = asyncio.ensure_future(anext(feed))
        assert await asyncio.to_thread(waiting.wait, PLENTY_S)
        return task

    async def main():
        async with open_with(aio) as opened:
            bucket = getattr(opened, "store", opened).bucket(name)
            feed = bucket.changes()
            (await wait_in(feed)).cancel()
            await bucket.overwrite("a", b"1")
            assert (await anext(feed)).key == "a"
            task = await wait_in(feed)
        with pytest.raises(WrongState):
            await asyncio.wait_for(task, PLENTY_S)

    asyncio.run(main())


async def test_a_trio_feed_survives_cancellation_and_ends_with_its_store(open_with, name, waiting):
    async def wait_until_closed():
        with pytest.raises(WrongState), trio.fail_after(PLENTY_S):
            await anext(feed)

    async with trio.open_nursery() as outer, open_with(dynamo_py) as opened:
        bucket = getattr(opened, "store", opened).bucket(name)
        feed = bucket.changes()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_until_closed)
            assert await trio.to_thread.run_sync(waiting.wait, PLENTY_S)
            nursery.cancel_scope.cancel()
        await bucket.overwrite("a", b"1")
        assert (await anext(feed)).key == "a"
        waiting.clear()
        outer.start_soon(wait_until_closed)
        assert await trio.to_thread.run_sync(waiting.wait, PLENTY_S)


def test_a_waiting_thread_refreshes_a_stale_ring(address, name, waiting, monkeypatch):
    monkeypatch.setattr("dynamo_py.client.changes.reader.WAIT_MS_MAX", 200)
    refreshed = threading.Event()
    monkeypatch.setattr(ThreadRuntime, "_refresh", lambda self: refreshed.set())
    with ThreadPoolExecutor(1) as thread, sync.connect(address) as store:
        thread.submit(next, store.bucket(name).changes())
        assert waiting.wait(PLENTY_S)
        store._calls._requests.runtime._refresh_at = 0.0
        assert refreshed.wait(PLENTY_S)


def test_a_feed_of_a_shared_store_outlasts_the_first_opener(tmp_path):
    with (
        sync.open_node(tmp_path / "n", shared=True, partitions=4) as first,
        sync.open_node(tmp_path / "n", shared=True, partitions=4) as second,
    ):
        feed = second.store.bucket("b").changes("now")
        first.store.bucket("b").overwrite("a", b"1")
        first.close()
        assert feed.poll(PLENTY_S).key == "a"


def test_an_expiry_appears_when_the_value_is_purged(dynamo_store):
    bucket = dynamo_store.bucket("b")
    bucket.overwrite("a", b"1", ttl=30)
    feed = bucket.changes()
    assert next(feed).exists
    dynamo_store.advance_clock(180)
    assert feed.poll(PLENTY_S).values == ()


def test_a_feed_of_the_asyncio_fixture_works_in_any_loop(dynamo_aio_store):
    bucket = dynamo_aio_store.bucket("b")
    feed = bucket.changes("now")
    asyncio.run(feed.start())
    assert asyncio.run(feed.poll(0.2)) is None
    asyncio.run(bucket.overwrite("a", b"1"))
    assert asyncio.run(feed.poll(PLENTY_S)).key == "a"


@pytest.mark.long
def test_a_feed_continues_while_each_node_is_killed_in_turn(dynamo_cluster):
    bucket = dynamo_cluster.store.bucket("b")
    feed = bucket.changes("now")
    for number in (1, 2, 3):
        dynamo_cluster.kill(number)
        bucket.overwrite(str(number), b"1", timeout=PLENTY_S)
        assert feed.poll(PLENTY_S).key == str(number)
        dynamo_cluster.restart(number)


def test_hung_nodes_are_noticed_within_the_timeout(dynamo_store, monkeypatch):
    async def hang(requests, message, *, timeout_s):
        assert timeout_s <= 3
        raise DeadlineExceeded("no answer", outcome="not_applied")

    feed = dynamo_store.bucket("b").changes(timeout=3)
    assert (feed.poll(), feed.caught_up) == (None, True)
    with monkeypatch.context() as outage:
        outage.setattr("dynamo_py.client.changes.reader.ask_for", hang)
        assert (feed.poll(1.2), feed.caught_up) == (None, False)
    assert (feed.poll(), feed.caught_up) == (None, True)
