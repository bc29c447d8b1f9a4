"""`Store.snapshot` in each client. tests/cuts covers the nodes' side."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import dataclass

import pytest
import trio

import dynamo_py
from clients import Awaited
from dynamo_py import aio, sync
from dynamo_py.client.snapshots.reader import CutReader
from dynamo_py.errors import (
    InvalidRequest,
    Overloaded,
    QuorumNotMet,
    SnapshotLost,
    WrongState,
)
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import GetBuckets
from dynamo_py.wire.client.cuts import LEASE_S, OpenSnapshot, ReleaseCut, TakenCut
from dynamo_py.wire.client.values import Scan, ScanPage
from dynamo_py.wire.messages import DECLARED, Done

PLENTY_S = 60.0


@dataclass
class Order:
    total: int


@pytest.fixture(scope="module")
def store():
    with sync.open_store("memory:", codec="json") as store:
        yield store


async def check_old_state(store, name="orders"):
    buckets = [store.bucket(kind + name, model=Order) for kind in ("", "strong/")]
    before = {"a": Order(1), "ab": Order(2), "cd": Order(3)}
    for bucket in buckets:
        await bucket.overwrite_many(before, timeout=PLENTY_S)
    async with store.snapshot(*buckets, timeout=PLENTY_S) as snap:
        for bucket in buckets:
            await bucket.overwrite_many(dict.fromkeys("ace", Order(9)), timeout=PLENTY_S)
            await bucket.delete("ab", timeout=PLENTY_S)
            for view in (snap.bucket(bucket), snap.bucket(bucket.name)):
                assert {each.key: each.one() async for each in view.scan(values=True)} == before
                assert (await view.get("a")).one() == Order(1)
                assert not (await view.get("c")).exists
                found = await view.get_many(view.scan())
                assert {key: each.one() for key, each in found.items()} == before
                assert (await view.count(), await view.count("a")) == (3, 2)
                assert await view.get_many([]) == {}


def test_each_client_reads_the_old_state_repeatedly(run, address, name):
    run(lambda store: check_old_state(store, name), address)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["memory:", "file:{}"])
@pytest.mark.parametrize("client", [dynamo_py, aio, sync], ids=["trio", "aio", "sync"])
def test_an_embedded_store_reads_the_old_state(client, url, tmp_path):
    async def main():
        async with opening as store:
            await check_old_state(store)

    opening = client.open_store(url.format(tmp_path / "data"))
    if client is sync:
        with opening as store, pytest.raises(StopIteration):
            check_old_state(Awaited(store)).send(None)
    elif client is aio:
        asyncio.run(main())
    else:
        trio.run(main)


@pytest.mark.slow
def test_a_second_process_reads_the_old_state(tmp_path):
    program = """
import sys
from dynamo_py.sync import open_store
with open_store(sys.argv[1]) as store, store.snapshot("b", timeout=60) as snap:
    store.bucket("b").overwrite("k", b"new", timeout=60)
    assert snap.bucket("b").get("k").one() == b"old"
"""
    with sync.open_store(url := f"file:{tmp_path}/data") as store:
        store.bucket("b").overwrite("k", b"old")
        subprocess.run([sys.executable, "-c", program, url], check=True)


def test_a_view_resolves_siblings_and_shows_data_types(store, name):
    bucket = store.bucket(name, resolver=max)
    bucket.put("k", 2)
    bucket.put("k", 1)
    bucket.counter("visits").add(3)
    store.bucket(name, codec="raw").put("bad", b"{")
    with store.snapshot(name) as snap:
        bucket.counter("visits").add(1)
        assert snap.bucket(name).get("k").values == (2, 1)
        found = snap.bucket(bucket).get_many(["k", "visits", "bad", ""])
    assert (found["k"].one(), found["visits"].one()) == (2, 3)
    assert type(found["bad"]) is type(found[""]) is InvalidRequest


def test_a_dropped_bucket_keeps_its_values_and_its_codec(store, name):
    store.admin.set_bucket(name, codec="cbor")
    store.bucket(name).overwrite("k", [1])
    with store.snapshot(name) as snap:
        store.admin.drop_bucket(name)
        assert snap.bucket(name).get("k").one() == [1]


def test_a_cursor_resumes_a_sorted_range_only_in_its_snapshot(store):
    bucket = store.bucket("sorted/log")
    bucket.overwrite_many({f"g/{n}": n for n in range(6)})
    asked = {"start": "g/1", "stop": "g/5", "reverse": True, "limit": 2}
    with store.snapshot(bucket) as snap:
        bucket.delete("g/2")
        view = snap.bucket(bucket)
        first = view.scan(**asked)
        assert list(first) == ["g/4", "g/3"]
        assert list(view.scan(**asked, cursor=first.cursor)) == ["g/2", "g/1"]
    with store.snapshot(bucket) as later:
        for other in (bucket, later.bucket(bucket)):
            with pytest.raises(InvalidRequest, match="same snapshot"):
                other.scan(**asked, cursor=first.cursor)


def test_a_snapshot_can_be_read_only_inside_its_block(store):
    snap = store.snapshot("a", "b")
    with pytest.raises(WrongState, match=r"with store\.snapshot"):
        snap.bucket("a")
    with snap:
        view = snap.bucket(store.bucket("a", model=Order))
        scan = view.scan()
        assert repr(view) == "<SnapshotBucket 'a' model=Order, open>"
    assert repr(snap) == "<Snapshot of 'a', 'b', ended>"
    for read in (view.count, view.scan, lambda: view.get("k"), lambda: list(scan)):
        with pytest.raises(SnapshotLost, match="has ended"):
            read()
    with pytest.raises(WrongState, match="again"), snap:
        pass


def test_every_other_call_of_a_bucket_is_rejected_with_advice(store, address):
    bucket = store.bucket("a")
    with store.snapshot(bucket) as snap, sync.connect(address) as other:
        view = snap.bucket(bucket)
        # Copying or pickling any bucket adds `__slotnames__` to the class.
        calls = {name for name in dir(bucket) if not name.startswith("_")} - {*dir(view)}
        assert {"find", "put"} <= calls
        for call in calls:
            with pytest.raises(InvalidRequest, match=f"{call}: .*snapshot.* (use|call) "):
                getattr(view, call)("k")
        with pytest.raises(TypeError, match="chooses its own replicas"):
            view.get("k", r=1)
        with pytest.raises(InvalidRequest, match="not in this snapshot"):
            snap.bucket("ab")
        for buckets in ([], [[bucket]], [view], [other.bucket("a")]):
            with pytest.raises(InvalidRequest, match=r"store.snapshot\(orders, seats\)"):
                store.snapshot(*buckets)


def script(cluster, replies):
    """Let the nodes serve an empty snapshot, except for the types of request in ``replies``."""
    usual = {GetBuckets: DECLARED[GetBuckets].answer([]), OpenSnapshot: TakenCut(b"id", 1)}
    cluster.answer_all(lambda message: (usual | replies).get(type(message), Done()))


@pytest.mark.parametrize("flags", [{}, {"is_cut": True, "degraded": True}])
def test_a_page_that_may_show_another_state_is_never_returned(run, cluster_elsewhere, flags):
    async def main(store):
        async with store.snapshot("b") as snap:
            view = snap.bucket("b")
            for read in (view.count, lambda: view.get("k"), lambda: view.get_many(["k", "l"])):
                with pytest.raises(SnapshotLost):
                    await read()

    script(cluster_elsewhere, {Scan: ScanPage([], None, **flags)})
    run(main, *cluster_elsewhere.addresses)


@pytest.mark.parametrize("client", [dynamo_py, aio], ids=["trio", "aio"])
def test_a_cancelled_block_releases_its_snapshot(client, cluster_elsewhere):
    async def in_asyncio():
        async with client.connect(*cluster_elsewhere.addresses) as store, store.snapshot("b"):
            asyncio.current_task().cancel()
            await asyncio.sleep(PLENTY_S)

    async def in_trio():
        async with client.connect(*cluster_elsewhere.addresses) as store:
            with trio.CancelScope() as scope:
                async with store.snapshot("b"):
                    scope.cancel()

    script(cluster_elsewhere, {})
    if client is aio:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(in_asyncio())
    else:
        trio.run(in_trio)
    assert ReleaseCut(b"id") in cluster_elsewhere.asked


def test_a_refused_snapshot_is_not_tried_at_other_nodes(cluster_elsewhere):
    async def main():
        async with dynamo_py.connect(*cluster_elsewhere.addresses) as store:
            with pytest.raises(Overloaded, match="quota"):
                await CutReader(store.low_level.requests, [b"b"]).open(5, may_retry=False)

    script(cluster_elsewhere, {OpenSnapshot: Overloaded("quota")})
    trio.run(main)
    assert len(cluster_elsewhere.asked) == 1


def test_a_caller_that_is_cancelled_while_it_opens_a_snapshot_releases_it(running_cluster):
    def answer(message):
        scope.cancel()
        return TakenCut(b"id", 1) if isinstance(message, OpenSnapshot) else Done()

    async def main():
        async with running_cluster(1) as cluster, dynamo_py.connect(*cluster.addresses) as store:
            cluster.answer_all(answer)
            with scope:
                await CutReader(store.low_level.requests, [b"b"]).open(5, may_retry=True)
            assert cluster.asked[-1] == ReleaseCut(b"id")

    scope = trio.CancelScope()
    trio.run(main)


@pytest.mark.slow
def test_a_snapshot_waits_for_a_majority_and_outlasts_its_lease():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.overwrite("k", b"old")
        sim.crash(2)
        sim.crash(3)
        with pytest.raises(QuorumNotMet, match="majority") as failure:
            async with sim.store.snapshot(bucket):
                pass
        assert failure.value.outcome == "not_applied"
        sim.restart(2)
        sim.restart(3)
        async with sim.store.snapshot(bucket, timeout=PLENTY_S) as snap:
            await bucket.overwrite("k", b"new")
            await trio.sleep(1.5 * LEASE_S)
            assert (await snap.bucket(bucket).get("k")).one() == b"old"

    Simulation(1, 3, partitions=4).run(main)
