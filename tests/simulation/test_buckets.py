"""Properties of buckets reach all nodes and clients; expired values are deleted for all readers."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import pytest
import trio

from backups import back_up, restore
from dynamo_py import BucketProperties
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.causality import decode_record
from dynamo_py.client.bucket import Store
from dynamo_py.cluster.maps.versioned_map import DELETED_MAX
from dynamo_py.errors import SiblingsFound
from dynamo_py.server.admin.all_members import ANSWER_S
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.keys import routing_key

BUCKET = "bucket"
CARTS = BucketProperties(r="all", w=2, resolver="cart", codec="json", ttl=60)
TTL_S = 1.0


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


async def set_properties(sim: Simulation, bucket: str, **properties: object) -> BucketProperties:
    """Set properties of a bucket, and wait until all nodes that run have them."""
    done = await sim.store.admin.set_bucket(bucket, **properties)  # type: ignore[arg-type]
    await wait_until(lambda: len({node.view.buckets.digest for node in sim.nodes.values()}) == 1)
    return done


def copies(sim: Simulation, key: str) -> set[bytes | None]:
    """The different records that the nodes hold of a key."""
    routing = routing_key(BUCKET, key)
    return {n.replica.get(n.view.partition_of(routing), routing) for n in sim.nodes.values()}


# --- properties ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_properties_survive_restarts_and_reach_nodes_that_were_down_or_join_later():
    async def main(sim: Simulation) -> None:
        sim.crash(2)
        await sim.wait_converged()
        assert await set_properties(sim, "carts", **dataclasses.asdict(CARTS)) == CARTS
        sim.crash(1)
        sim.restart(1)
        sim.restart(2)
        await sim.wait_converged()
        new = sim.add()
        await wait_until(lambda: new in sim.nodes)
        for node in sim.nodes.values():
            assert node.view.buckets.get("carts") is not None
        assert await sim.store.admin.buckets() == {"carts": CARTS}

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_buckets_without_properties_are_forgotten_once_all_members_know_of_them():
    def kept(sim: Simulation) -> list[int]:
        return [len(node.view.buckets.entries) for node in sim.nodes.values()]

    async def main(sim: Simulation) -> None:
        names = [f"test-{number}" for number in range(2 * DELETED_MAX)]
        for name in names:
            await set_properties(sim, name, r=1)
        sim.crash(3)
        for name in names[1:]:
            await sim.store.admin.set_bucket(name, r=None)
        await sim.wait_converged()
        await trio.sleep(5)
        assert kept(sim) == [len(names)] * 2, "the third has them still"
        sim.restart(3)
        await wait_until(lambda: kept(sim) == [1] * 3)
        assert await sim.store.admin.buckets() == {names[0]: BucketProperties(r=1)}
        await set_properties(sim, names[1], r=2)
        assert {node.view.buckets.properties_of(names[1]).r for node in sim.nodes.values()} == {2}

    Simulation(seed=1, nodes=3).run(main)


def test_concurrent_changes_of_a_buckets_properties_converge():
    async def main(sim: Simulation) -> None:
        async def change(k: int, message: SetBucket) -> None:
            await sim.nodes[k].requests.ask(message, timeout_s=5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change, 1, SetBucket("carts", r=1))
            nursery.start_soon(change, 2, SetBucket("carts", r=3))
        await sim.wait_converged()
        values = {n.view.buckets.properties_of_key(b"carts\0k").r for n in sim.nodes.values()}
        assert values in ({1}, {3})

    Simulation(seed=1, nodes=3).run(main)


def test_every_node_has_changed_properties_when_the_call_returns():
    async def main(sim: Simulation) -> None:
        for k in sim.nodes:
            sim.slow(k)
        for change in ({"r": 1}, {"w": 1}, {"ttl": 60}):  # Each goes through another node.
            done = await sim.store.admin.set_bucket("carts", **change)
            assert len({node.view.buckets.digest for node in sim.nodes.values()}) == 1
        assert done == BucketProperties(r=1, w=1, ttl=60)

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_silent_node_does_not_prevent_a_change_and_a_repeated_change_waits_for_it():
    async def main(sim: Simulation) -> None:
        change = SetBucket("carts", r=1)
        sim.slow(3, delay_s=1.5 * ANSWER_S)
        await sim.nodes[1].requests.ask(change, timeout_s=5)
        assert [k for k, node in sim.nodes.items() if node.view.buckets.get("carts")] == [1, 2]
        await sim.nodes[1].requests.ask(change, timeout_s=5)
        assert sim.nodes[3].view.buckets.get("carts")

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_a_slow_node_does_not_make_a_change_with_a_short_timeout_fail():
    async def main(sim: Simulation) -> None:
        sim.slow(3, delay_s=0.6 * ANSWER_S)
        done = await sim.store.admin.set_bucket("carts", r=1, timeout=2 * ANSWER_S)
        assert done == BucketProperties(r=1)

    Simulation(seed=1, nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_a_restore_deletes_the_values_that_it_reveals_although_the_nodes_are_far_apart(tmp_path):
    async def main(sim: Simulation) -> None:
        bucket, place = sim.store.bucket(BUCKET), Folder(tmp_path / "backup")
        await bucket.put("saved", b"value")
        await back_up(place, sim.store)
        for key in "abcdefgh":
            seen = await bucket.put(key, b"first")
            await bucket.put(key, b"sibling")
            await bucket.delete(key, context=seen)
        await set_properties(sim, BUCKET, resolver="last_write_wins")
        for k in sim.nodes:
            sim.slow(k)
        await restore(place, sim.store, Scope((BUCKET,)), replaces=True)
        assert [key async for key in bucket.scan()] == ["saved"]

    Simulation(seed=1, nodes=3, partitions=4).run(main)


def test_connected_clients_learn_of_changed_properties_by_their_next_request():
    async def main(sim: Simulation) -> None:
        carts = sim.store.bucket("carts")
        await carts.put("alice", b"[1]")
        await carts.put("alice", b"[2]")
        with pytest.raises(SiblingsFound):
            await carts.update("alice", lambda value: value)
        async with sim.client("other") as other:
            await other.admin.set_bucket("carts", resolver="union", codec="json")
        await carts.get("alice")
        await wait_until(lambda: sim.store._requests.properties_of("carts").codec == "json")
        await carts.update("alice", lambda value: [*value, 3])
        assert (await carts.get("alice")).one() == [1, 2, 3]

    Simulation(seed=1, nodes=1).run(main)


def test_requests_take_quorums_and_expiry_from_the_bucket():
    async def main(sim: Simulation) -> None:
        await set_properties(sim, BUCKET, w="all", r="all", ttl=3600)
        bucket = sim.store.bucket(BUCKET)
        assert len((await bucket.put("k", b"v")).acked) == 3
        assert len((await bucket.get("k")).replied) == 3
        assert len((await bucket.get("k", r=1)).replied) == 1
        (record,) = copies(sim, "k")
        assert record is not None
        (sibling,) = decode_record(record).siblings
        left_ms = sibling.expires_ms - sim.nodes[1].environment.clock.wall_ms()
        assert 3_590_000 < left_ms <= 3_600_000

    Simulation(seed=1, nodes=3).run(main)


# --- expiry --------------------------------------------------------------------------------------


async def put_expired(sim: Simulation, key: str) -> None:
    """Put a value on all nodes, and wait until it has expired."""
    await sim.store.bucket(BUCKET).put(key, b"short", ttl=TTL_S, w="all")
    await trio.sleep(2 * TTL_S)


async def check_deleted(store: Store, key: str) -> None:
    """No node has a value of the key for readers."""
    for name in ("n1", "n2", "n3"):
        assert not (await store.bucket(BUCKET).get(key, node=name)).exists


@pytest.mark.slow
def test_an_expired_value_is_deleted_for_every_reader_without_a_write():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket(BUCKET)
        await bucket.put("k", b"short", ttl=TTL_S, w="all")
        before = copies(sim, "k")
        assert (await bucket.get("k")).one() == b"short"
        await trio.sleep(2 * TTL_S)
        found = await bucket.get("k", r="all")
        assert (found.exists, found.values) == (False, ())
        await check_deleted(sim.store, "k")
        assert [key async for key in bucket.scan()] == []
        explained = await sim.store.admin.explain(BUCKET, "k")
        assert [h.tombstone for h in explained.holdings] == [True] * 3
        assert [len(h.dots) for h in explained.holdings] == [1] * 3
        assert copies(sim, "k") == before
        assert len(before) == 1
        assert (await bucket.delete("k")).acked == (), "there is nothing to delete"

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_a_put_replaces_an_expired_value():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket(BUCKET)
        for key in ("a", "b", "c", "d"):
            await put_expired(sim, key)
        done = await bucket.put("a", b"new", context=await bucket.get("a"))
        assert done.siblings_count == 1
        await bucket.put("b", b"new", if_absent=True)
        assert (await bucket.get("b")).one() == b"new"
        assert (await bucket.overwrite("c", b"new")).siblings_count == 1
        seen: list[object] = []

        def change(value: object) -> bytes:
            seen.append(value)
            return b"new"

        done = await bucket.update("d", change)
        assert (seen, done.siblings_count) == ([None], 1)

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_a_replica_that_was_down_does_not_bring_back_what_an_expired_value_replaced():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket(BUCKET)
        done = await bucket.put("k", b"long", w="all")
        sim.crash(3)
        await sim.wait_converged()
        await bucket.put("k", b"short", context=done, ttl=TTL_S, w=2)
        (record,) = copies(sim, "k")
        await trio.sleep(2 * TTL_S)
        sim.restart(3)
        await sim.wait_converged()
        await bucket.get("k", r="all")
        await wait_until(lambda: copies(sim, "k") == {record})
        await check_deleted(sim.store, "k")

    Simulation(seed=1, nodes=3).run(main)


@pytest.mark.slow
def test_a_later_delete_hides_a_concurrent_put_if_the_last_write_wins():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket(BUCKET)
        first = await bucket.put("k", b"one")
        await bucket.put("k", b"two", context=first)
        await trio.sleep(0.1)
        await bucket.delete("k", context=first, w="all")
        assert (await bucket.get("k")).values == (b"two",)
        await set_properties(sim, BUCKET, resolver="last_write_wins")
        await bucket.get("k")
        await wait_until(lambda: sim.store._requests.properties_of(BUCKET).resolver != "")
        found = await bucket.get("k")
        assert (found.exists, [s.value for s in found.siblings]) == (False, [b"two"])
        assert [key async for key in bucket.scan()] == []
        await bucket.put("k", b"three", if_absent=True)
        assert (await bucket.get("k")).one() == b"three"

    Simulation(seed=1, nodes=3).run(main)
