"""The fixtures `dynamo_store` and `dynamo_aio_store`."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from dynamo_py import aio, sync
from dynamo_py.errors import InvalidRequest, Locked, LockLost, WrongState

YEAR_S = 365 * 86_400


@pytest.mark.parametrize("run", range(2))
def test_each_test_gets_an_empty_store(dynamo_store, run):
    assert isinstance(dynamo_store, sync.Store)
    assert dynamo_store.bucket("visits").counter("home").add(1) == 1


@pytest.mark.parametrize("name", ["b", "strong/b", "sorted/b", "strong/sorted/b"])
def test_values_expire_when_the_clock_is_advanced_and_later_writes_succeed(dynamo_store, name):
    bucket = dynamo_store.bucket(name, codec="json")
    for ttl_s in (60, 86_400, YEAR_S):
        bucket.put("g/k", 1, ttl=ttl_s)
        bucket.overwrite("g/deleted", 1)
        bucket.delete("g/deleted")
        dynamo_store.advance_clock(ttl_s - 30)
        assert list(bucket.scan("g/")) == ["g/k"]
        dynamo_store.advance_clock(30)
        assert bucket.get("g/k").one() is None
        assert list(bucket.scan("g/")) == []
        bucket.update("other/n", lambda n: (n or 0) + 1)
    assert bucket.get("other/n").one() == 3


def test_the_clock_cannot_go_back(dynamo_store):
    with pytest.raises(InvalidRequest):
        dynamo_store.advance_clock(-1)


def test_a_lease_expires_exactly_after_its_ttl(dynamo_store):
    first = dynamo_store.lock("job", ttl=3600).__enter__()
    dynamo_store.advance_clock(3570)
    assert 0 < first.left <= 30
    with pytest.raises(Locked):
        dynamo_store.lock("job", wait=0).__enter__()
    dynamo_store.advance_clock(30.01)
    assert first.left == 0
    with sync.connect(dynamo_store.address) as other, other.lock("job", wait=0) as second:
        assert second.token > first.token
        with pytest.raises(LockLost):
            first.renew()


def test_both_stores_of_a_test_share_data_and_clock_in_any_number_of_loops(
    dynamo_store, dynamo_aio_store
):
    assert isinstance(dynamo_aio_store, aio.Store)
    bucket = dynamo_aio_store.bucket("strong/b")
    dynamo_store.bucket("strong/b").put("k", b"v", ttl=60)
    assert asyncio.run(bucket.get("k")).one() == b"v"
    dynamo_store.advance_clock(YEAR_S)
    assert asyncio.run(bucket.get("k")).one() is None
    asyncio.run(bucket.put("k", b"new"))
    assert dynamo_store.bucket("strong/b").get("k").one() == b"new"


def test_loops_in_several_threads_update_one_key(dynamo_aio_store):
    bucket = dynamo_aio_store.bucket("b", codec="json")

    async def add_ten():
        await asyncio.gather(*(bucket.update("n", lambda n: (n or 0) + 1) for _ in range(10)))

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda _: asyncio.run(add_ten()), range(6)))
    assert asyncio.run(bucket.get("n")).one() == 60


def test_a_cancelled_holder_releases_its_lock(dynamo_aio_store):
    async def hold(held):
        async with dynamo_aio_store.lock("job", renew=True):
            held.set()
            await asyncio.Event().wait()

    async def main():
        held = asyncio.Event()
        holder = asyncio.create_task(hold(held))
        await held.wait()
        holder.cancel()
        await asyncio.wait([holder])
        async with dynamo_aio_store.lock("job", wait=0) as lease:
            return lease.left

    assert asyncio.run(main()) > 0


@pytest.mark.parametrize("has_lifespan", [False, True])
def test_an_application_uses_the_stores_under_a_test_client(
    dynamo_store, dynamo_aio_store, has_lifespan
):
    app = FastAPI()

    @app.post("/async")
    async def add_async():
        return await dynamo_aio_store.bucket("b").counter("n").add(1)

    @app.post("/sync")
    def add_sync():
        return dynamo_store.bucket("b").counter("n").add(1)

    client = TestClient(app)
    with client if has_lifespan else nullcontext():
        assert [client.post(path).json() for path in ("/async", "/sync", "/async")] == [1, 2, 3]


def test_an_application_may_close_the_stores(dynamo_store, dynamo_aio_store):
    dynamo_store.close()
    asyncio.run(dynamo_aio_store.aclose())
    with pytest.raises(WrongState, match="closed"):
        asyncio.run(dynamo_aio_store.bucket("b").get("k"))


async def test_in_trio_the_error_says_what_to_use(dynamo_aio_store):
    with pytest.raises(WrongState, match=r"open_node\(None\)"):
        await dynamo_aio_store.bucket("b").get("k")


@pytest.fixture
def _without_network(monkeypatch):
    class LocalSocket(socket.socket):
        def __init__(self, family=socket.AF_INET, *arguments, **options):
            if family != socket.AF_UNIX:
                raise PermissionError("no network")
            super().__init__(family, *arguments, **options)

    monkeypatch.setattr(socket, "socket", LocalSocket)
    monkeypatch.delattr(socket, "getaddrinfo")


@pytest.mark.usefixtures("_without_network")
def test_the_stores_work_without_network_sockets(dynamo_store, dynamo_aio_store):
    dynamo_store.bucket("b").put("k", b"v")
    assert asyncio.run(dynamo_aio_store.bucket("b").get("k")).one() == b"v"
    with pytest.raises(WrongState, match="no address"):
        sync.connect(dynamo_store.address)


@pytest.fixture
def _leaves_no_thread():
    before = set(threading.enumerate())
    yield
    assert not [t for t in set(threading.enumerate()) - before if t.name.startswith("dynamo")]


@pytest.mark.usefixtures("_leaves_no_thread")
def test_a_lock_that_is_still_held_does_not_disturb_the_teardown(dynamo_aio_store):
    assert asyncio.run(dynamo_aio_store.lock("job", renew=True).__aenter__()).token
