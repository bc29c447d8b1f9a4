"""`ensure_index` and `drop_index` through several nodes, regions and releases."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.cluster.membership import Membership
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import DeadlineExceeded, InvalidRequest, ProtocolError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.testing import Simulation
from simulated_regions import caught_up, in_regions, run_at_level


def through(sim: Simulation, number: int) -> Store:
    return Store(EmbeddedRequests(sim.nodes[number]))


async def found(bucket, *asked, **options) -> list:
    return [each.one() async for each in bucket.find(*asked, **options)]


def test_concurrent_additions_survive_and_work_through_every_node_and_client() -> None:
    async def main(sim: Simulation) -> None:
        value = {"f1": 1, "f2": 1, "f3": 1}
        await sim.store.bucket("b", codec="json").put("k", value)
        async with trio.open_nursery() as nursery:
            for n in (1, 2, 3):
                nursery.start_soon(through(sim, n).bucket("b", codec="json").ensure_index, f"f{n}")
        for store in (sim.store, *(through(sim, n) for n in (1, 2, 3))):
            for field in value:
                assert await found(store.bucket("b"), field, 1) == [value]
        assert (await sim.store.admin.set_bucket("b", index="old")).index == "old,f1,f2,f3"
        await sim.store.bucket("b").drop_index("f2")
        with pytest.raises(InvalidRequest, match="ensure_index"):
            await found(sim.store.bucket("b"), "f2")
        await sim.store.admin.drop_bucket("b")
        await sim.wait_converged()
        assert not any(node.view.buckets.indexed() for node in sim.nodes.values())

    Simulation(nodes=3, partitions=4).run(main)


def test_a_node_that_was_down_blocks_nothing_and_fetches_the_index_for_a_find(monkeypatch) -> None:
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b", codec="json")
        await bucket.put("k", {"a": {"b": 1}})
        sim.crash(3)
        for number in (1, 2):
            sim.crash(number)
            sim.restart(number)
        await trio.sleep(15)
        await bucket.ensure_index("a.b")
        monkeypatch.setattr(Membership, "_nodes_with_other_state", lambda *_, **__: [])
        sim.restart(3)
        await trio.sleep(5)
        assert await found(through(sim, 3).bucket("b"), "a.b", 1) == [{"a": {"b": 1}}]

    Simulation(nodes=3, partitions=4).run(main)


def test_a_stale_replica_does_not_decide_a_filter() -> None:
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b", codec="json")
        await bucket.ensure_index("a")
        await bucket.put("k", {"a": 1, "state": "open"}, w="all")
        node = sim.nodes[3]
        row = Space.RECORDS, node.view.partition_of(b"b\0k"), b"b\0k"
        outdated = RowChange(*row, node.copies.store.get(*row))
        await bucket.overwrite("k", {"a": 1, "state": "done"})
        await sim.wait_converged()
        await commit(node.copies.store, [outdated], durable=True)
        stale = through(sim, 3).bucket("b")
        assert not await found(stale, "a", 1, where={"state": "open"})
        assert await found(stale, "a", 1, where={"state": "done"})

    Simulation(nodes=3, partitions=4).run(main)


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_changes_on_both_sides_of_a_cut_all_survive(sim, eu, us):
    await us.admin.set_bucket("strong/s", codec="json", index="a")
    assert await found(eu.bucket("strong/s"), "a") == await found(us.bucket("strong/s"), "a") == []
    await eu.bucket("b", codec="json").ensure_index("old")
    assert (await us.admin.bucket("b")).index == "old"
    sim.cut("us")
    await eu.bucket("b").drop_index("old")
    await us.admin.set_bucket("b", ttl=60)
    await us.bucket("b").ensure_index("us")
    await eu.bucket("b").ensure_index("eu")
    sim.heal()
    await caught_up(sim)
    for store in (eu, us):
        properties = await store.admin.bucket("b")
        assert (set(properties.index.split(",")), properties.ttl) == ({"eu", "us"}, 60)


def test_release_0_4_serves_existing_indexes_and_rejects_the_new_requests() -> None:
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b", codec="json")
        await bucket.ensure_index("a")
        await run_at_level(sim, 3)
        await bucket.ensure_index("a")
        with pytest.raises(ProtocolError, match="upgrade it first"):
            await bucket.ensure_index("b")
        with pytest.raises(ProtocolError, match="no queries with where"):
            await found(bucket, "a", where={"b": 1})

    Simulation(nodes=1, partitions=4).run(main)


@pytest.mark.slow
def test_a_find_outlasts_pauses_of_the_build_but_not_a_stuck_build() -> None:
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b", codec="json")
        await bucket.put("k", {"a": 1})
        sim.crash(3)
        sim.slow((1, 2), delay_s=0.2)  # Reading all records takes longer than the timeout.
        builder = sim.nodes[2].background.index_builder
        builder._permit_to_build = partial(trio.sleep, 2.5)
        await bucket.ensure_index("a")
        assert await found(bucket, "a", 1) == [{"a": 1}]
        builder._permit_to_build = trio.sleep_forever
        await bucket.ensure_index("b")
        with pytest.raises(DeadlineExceeded, match="still being built"):
            await found(bucket, "b", 1)

    Simulation(nodes=3, partitions=16).run(main)


def test_the_client_finds_the_only_upgraded_node() -> None:
    async def main(sim: Simulation) -> None:
        for number in (1, 2):
            sim.crash(number)
            sim.host(number).level = 3
            sim.restart(number)
        await sim.wait_converged()
        async with sim.client("app") as store:
            bucket = store.bucket("b", codec="json")
            for field in "abcd":
                await bucket.ensure_index(field)
                assert await found(bucket, field, where={"x": 1}) == []
                await bucket.drop_index(field)

    Simulation(nodes=3, partitions=4).run(main)
