"""Deletes in whole clusters: tombstones are collected once no member has anything older."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.runtime.loop.real_clock import RealClock

pytestmark = pytest.mark.slow

BUCKET = "bucket"
KEYS = [f"key{number}" for number in range(6)]
SOON = {"forget_after_s": 0.05, "exchange_interval_s": 0.2}


def held(node, key: str):
    """The node's own copy, pending changes included."""
    routing_key = f"{BUCKET}\0{key}".encode()
    return node.replica.get(node.view.partition_of(routing_key), routing_key)


def holders(cluster, keys=KEYS) -> list[str]:
    """The nodes, once for each of the keys of which they hold a copy."""
    return [node.config.name for node in cluster.nodes for key in keys if held(node, key)]


async def wait_collected(cluster, keys=KEYS) -> None:
    await cluster.wait_for(lambda: not holders(cluster, keys))


async def put_all(store, keys=KEYS, *, ttl: float | None = None) -> None:
    for key in keys:
        await store.bucket(BUCKET).put(key, b"value", w="all", ttl=ttl)


async def delete_all(store, keys=KEYS) -> None:
    for key in keys:
        await store.bucket(BUCKET).delete(key)


def collected(cluster) -> int:
    return sum(node.background.tombstone_collector.dropped for node in cluster.nodes)


async def values(store, keys=KEYS) -> list[tuple[bytes, ...]]:
    return [(await store.bucket(BUCKET).get(key, r="all")).values for key in keys]


async def test_deleted_keys_leave_nothing_behind(make_cluster):
    cluster = make_cluster(**SOON)
    await cluster.start_many(4)
    async with cluster.store_at("n1", "n2") as store:
        await put_all(store)
        await delete_all(store)
        await wait_collected(cluster)
        await cluster.wait_for(lambda: collected(cluster) >= len(KEYS))
        assert await values(store) == [()] * len(KEYS)
        for node in cluster.nodes:
            node.trees._check()
        collectors = [node.background.tombstone_collector for node in cluster.nodes]
        await cluster.wait_for(lambda: not any(each.blocked() for each in collectors))
        await cluster.wait_for(lambda: all(not n.copies.due.pending() for n in cluster.nodes))


async def test_expired_values_leave_nothing_behind(make_cluster, monkeypatch):
    ahead_ms, wall_ms = 0, RealClock.wall_ms
    monkeypatch.setattr(RealClock, "wall_ms", lambda clock: wall_ms(clock) + ahead_ms)
    cluster = make_cluster(**SOON)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await put_all(store, ttl=600)
        assert await values(store) == [(b"value",)] * len(KEYS)
        ahead_ms = 600_000
        await wait_collected(cluster)


async def test_actors_of_former_processes_are_trimmed_from_a_key_that_keeps_its_value(make_cluster):
    cluster = make_cluster(**SOON)
    await cluster.start_many(3)
    done = None
    for name in ("n1", "n2", "n3"):
        async with cluster.store_at(name) as store:
            bucket = store.bucket(BUCKET)
            done = await bucket.put("key", name.encode(), context=done, w="all")
    for name in ("n1", "n2"):
        await cluster.stop(name)
        await cluster.start(name)
        await cluster.wait_settled()
        async with cluster.store_at(name) as store:
            found = await store.bucket(BUCKET).get("key")
            await store.bucket(BUCKET).put("key", b"again", context=found, w="all")

    def vector_lengths() -> set[int]:
        records = [decode_record(held(node, "key")) for node in cluster.nodes]
        assert all(record.values(0)[0].value == b"again" for record in records)
        return {len(record.vector.entries) for record in records}

    await cluster.wait_for(lambda: vector_lengths() == {1})
    async with cluster.store_at("n1") as store:
        assert await values(store, ["key"]) == [(b"again",)]
        assert len((await store.bucket(BUCKET).get("key")).siblings) == 1


async def test_the_status_names_the_member_that_tombstones_wait_for(make_cluster):
    cluster = make_cluster(**SOON)
    await cluster.start_many(4)
    key = cluster.key_of(primaries={"n1", "n2", "n3"})
    async with cluster.store_at("n1") as store:
        await put_all(store, [key])
        await cluster.stop("n4")
        await cluster.wait_down("n4")
        await delete_all(store, [key])
        await cluster.wait_for(
            lambda: any(n.background.tombstone_collector.blocked() for n in cluster.nodes)
        )
        waiting_for = (await store.admin.status()).waiting_for
        assert [line for line in waiting_for if "1 key" in line and "n4, which is down" in line]
        assert len(holders(cluster, [key])) == 3
        await cluster.start("n4")
        await wait_collected(cluster, [key])


async def test_keys_that_are_deleted_and_put_again_have_the_last_value(make_cluster):
    cluster = make_cluster(forget_after_s=0.0, exchange_interval_s=0.2)
    await cluster.start_many(3)

    async def churn(store, key: str) -> None:
        bucket = store.bucket(BUCKET)
        for number in range(9):
            done = await bucket.put(key, str(number).encode(), context=await bucket.get(key))
            await bucket.delete(key, context=done)
            if number % 4 == 0:
                await wait_collected(cluster, [key])
                assert (await bucket.get(key)).values == ()
        if key in KEYS[::2]:
            await bucket.put(key, b"last")

    async with cluster.store_at("n1", "n2", "n3") as store:
        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(churn, store, key)
        await wait_collected(cluster, KEYS[1::2])
        assert await values(store, KEYS[::2]) == [(b"last",)] * len(KEYS[::2])
        await cluster.wait_for(lambda: collected(cluster) >= 3 * len(KEYS))


async def test_tombstones_of_an_earlier_process_are_collected(make_cluster):
    cluster = make_cluster(forget_after_s=3600.0)
    await cluster.start_many(3)
    async with cluster.store_at("n1") as store:
        await put_all(store)
        await delete_all(store)
    assert len(holders(cluster)) == 3 * len(KEYS)
    for name in ("n1", "n2", "n3"):
        await cluster.stop(name)
    for name in ("n1", "n2", "n3"):
        await cluster.start(name, **SOON)
    await wait_collected(cluster)
