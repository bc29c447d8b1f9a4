"""The client for asyncio: opened in two ways, in any loop, and cancelled at any point."""

from __future__ import annotations

import asyncio
import gc
import pickle

import pytest

from dynamo_py import aio, sync
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import Fetched

FOUND = Fetched(None, 0, ["n1"], False, 1)
PLENTY_S = 60.0


@pytest.fixture
def cluster(cluster_elsewhere):
    cluster_elsewhere.answer_all(lambda message: FOUND)
    return cluster_elsewhere


def test_several_loops_use_the_store_one_after_the_other_each_with_its_own(cluster):
    async def main(earlier: aio.Store | None) -> aio.Store:
        if earlier is not None:
            with pytest.raises(WrongState, match="belongs to another event loop: connect again"):
                await earlier.bucket("users").get("alice")
        store = await aio.connect(*cluster.addresses)
        assert not (await store.bucket("users").get("alice", timeout=PLENTY_S)).exists
        return store

    store = None
    for _ in range(3):
        store = asyncio.run(main(store))


def test_a_store_is_closed_by_hand_as_often_as_one_likes(cluster):
    async def main() -> None:
        store = await aio.connect(*cluster.addresses)
        waiting = asyncio.create_task(store.bucket("users").get("alice", timeout=PLENTY_S))
        cluster.answer_all(lambda message: None)
        await asyncio.sleep(0)
        await store.aclose()
        await store.aclose()
        with pytest.raises(WrongState, match="closed"):
            await waiting
        assert len(asyncio.all_tasks()) == 1, "nothing is left behind"

    asyncio.run(main())


def test_a_cancelled_connect_leaves_nothing_behind(cluster):
    async def main() -> None:
        for moment_s in (0.0, 0.0005, 0.001, 0.002, 0.004):
            opening = asyncio.ensure_future(connect())
            await asyncio.sleep(moment_s)
            opening.cancel()
            await asyncio.wait([opening])
            if not opening.cancelled():
                await opening.result().aclose()
            assert len(asyncio.all_tasks()) == 1

    async def connect() -> aio.Store:
        return await aio.connect(*cluster.addresses)

    asyncio.run(main())


def test_a_connect_that_is_cancelled_at_its_start_reports_no_lost_exception(cluster):
    async def main() -> None:
        loop, reports, begun = asyncio.get_running_loop(), [], asyncio.Event()
        loop.set_exception_handler(lambda _, report: reports.append(report))
        create_connection = loop.create_connection

        async def slow(*arguments, **options):
            transport, _ = await create_connection(*arguments, **options)
            transport.close()  # As asyncio does where this is cancelled.
            begun.set()
            await loop.create_future()

        loop.create_connection = slow
        opening = asyncio.ensure_future(open_store())
        await begun.wait()
        opening.cancel()
        await asyncio.wait([opening])
        del opening
        gc.collect()
        assert reports == []

    async def open_store() -> aio.Store:
        return await aio.connect(*cluster.addresses)

    asyncio.run(main())


def test_the_client_for_threads_works_while_a_loop_runs_as_in_a_notebook(cluster):
    async def cell() -> None:
        with sync.connect(*cluster.addresses) as store:
            assert not store.bucket("users").get("alice", timeout=PLENTY_S).exists

    asyncio.run(cell())


def test_a_store_cannot_be_sent_to_another_process(cluster):
    with sync.connect(*cluster.addresses) as store, pytest.raises(TypeError, match="connect there"):
        pickle.dumps(store.bucket("users"))


def test_a_new_ring_is_fetched_when_a_node_says_that_it_has_one(cluster):
    async def main() -> None:
        async with aio.connect(*cluster.addresses) as store:
            cluster.tell_ring(digest=2)
            fetches = sum(node.ring_fetches for node in cluster.nodes)
            while sum(node.ring_fetches for node in cluster.nodes) == fetches:
                await store.bucket("users").get("alice", timeout=PLENTY_S)

    asyncio.run(main())
    assert GetRing not in map(type, cluster.asked)
