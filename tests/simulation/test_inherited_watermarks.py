"""Members that have joined after a purge still recognize a data directory from before it."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.causality.data_types import PARTS_MAX
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from tests.simulation.test_retries import embedded

pytestmark = pytest.mark.slow

KEYS = [f"k{i}" for i in range(40)]


async def until(condition, every_s=0.1):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(every_s)


def is_serving(node):
    return node.background.rollback_detection.confirmed.is_set()


async def snapshot_before_purge(sim, meanwhile=trio.lowlevel.checkpoint):
    """Write, delete and purge the keys. Return a snapshot of node 1 that has their values."""
    bucket = sim.store.bucket("b")
    await bucket.overwrite_many(dict.fromkeys(KEYS, b"v"))
    await trio.sleep(2)
    snapshot = sim.host(1).disk.snapshot()
    await meanwhile()
    for key in KEYS:
        await bucket.delete(key, context=(await bucket.get(key)).context)
    await until(lambda: all(n.copies.store.is_empty(Space.RECORDS) for n in sim.nodes.values()))
    return snapshot


async def grow(sim, size):
    while len(sim.hosts) < size:
        sim.add()
    await until(lambda: len(sim.nodes) == size and sim.is_converged() and sim.has_tokens_in_place())


async def restore(sim, snapshot):
    sim.crash(1)
    sim.host(1).disk.roll_back(snapshot)
    sim.restart(1)
    await trio.sleep(8)


async def returned_keys(sim):
    await sim.wait_converged()
    async with sim.client("reader") as store:
        return [key for key in KEYS if (await store.bucket("b").get(key, r="all")).values]


def test_deleted_values_stay_deleted_if_all_other_members_have_joined_after_the_purge():
    async def main(sim):
        snapshot = await snapshot_before_purge(sim)
        await grow(sim, 5)
        for name in ("n2", "n3"):
            await sim.store.admin.leave(name)
        await until(lambda: len(sim.nodes) == 3 and sim.is_converged())
        await restore(sim, snapshot)
        assert await returned_keys(sim) == []

    Simulation(nodes=3, partitions=16, forget_after_s=2.0).run(main)


def test_deleted_values_stay_deleted_if_the_last_member_has_purged_them_alone():
    async def main(sim):
        async def shrink():
            await sim.store.admin.leave("n2", force=True)
            await until(lambda: 2 not in sim.nodes)
            sim.crash(1)
            sim.restart(1)
            await trio.sleep(3)

        snapshot = await snapshot_before_purge(sim, shrink)
        sim.add(), sim.add()
        await until(lambda: len(sim.nodes) == 3 and sim.is_converged())
        await restore(sim, snapshot)
        assert await returned_keys(sim) == []

    Simulation(nodes=2, partitions=16, forget_after_s=2.0).run(main)


def test_a_replaced_value_stays_replaced_if_the_last_member_has_trimmed_its_record_alone():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.put("k0", b"replaced")
        await trio.sleep(2)
        snapshot = sim.host(1).disk.snapshot()
        await sim.store.admin.leave("n2", force=True)
        await until(lambda: 2 not in sim.nodes)
        while not sim.nodes[1].copies.watermarks.of(sim.nodes[1].view.me):
            assert sim.now < 60
            sim.crash(1)
            sim.restart(1)
            await until(lambda: 1 in sim.nodes and is_serving(sim.nodes[1]))
            await embedded(sim, 1).bucket("b").overwrite("k0", b"new")
        sim.add(), sim.add()
        await until(lambda: len(sim.nodes) == 3 and sim.is_converged())
        await restore(sim, snapshot)
        assert sim.nodes[1].background.rollback_detection.was_too_old
        await sim.wait_converged()
        assert (await embedded(sim, 1).bucket("b").get("k0", r="all")).values == (b"new",)

    Simulation(nodes=2, partitions=16).run(main)


def test_an_empty_node_waits_for_no_other_primary_even_if_its_first_start_was_interrupted():
    async def main(sim):
        await snapshot_before_purge(sim)
        view = sim.nodes[1].view
        primaries = view.preference_list(min(view.placement.partitions_of(view.me))).primaries
        for k in [k for k, node in sim.nodes.items() if node.view.me in primaries]:
            sim.crash(k)
        sim.host(1).disk.wipe()
        sim.host(1).config = replace(sim.host(1).config, seeds=sim.seeds_of(sim.host(1)))
        await trio.sleep(8)
        sim.restart(1)
        await until(lambda: 1 in sim.nodes, every_s=0.01)
        await trio.sleep(0.1)
        assert not is_serving(sim.nodes[1])
        sim.crash(1)
        sim.restart(1)
        await until(lambda: 1 in sim.nodes and is_serving(sim.nodes[1]))

    Simulation(nodes=5, replicas=2, partitions=16, forget_after_s=2.0).run(main)


@pytest.mark.parametrize("is_purged_alone", [False, True])
@pytest.mark.parametrize("has_seeds", [False, True])
def test_a_founder_stops_if_its_directory_predates_all_members_and_a_purge(
    is_purged_alone, has_seeds
):
    async def main(sim):
        snapshot = await snapshot_before_purge(sim, lambda: grow(sim, 1 if is_purged_alone else 3))
        await grow(sim, 3)
        if has_seeds:  # The members still know it under its first name.
            seeds = sim.seeds_of(sim.host(1))
            sim.host(1).config = replace(sim.host(1).config, seeds=seeds, name="renamed")
        await restore(sim, snapshot)
        assert "was the only member" in sim.host(1).exit_error.message
        assert 1 not in sim.nodes
        sim.crash(1)
        sim.host(1).disk.wipe()
        sim.host(1).config = replace(sim.host(1).config, seeds=sim.seeds_of(sim.host(1)), name="n1")
        sim.restart(1)
        await until(lambda: 1 in sim.nodes)
        assert await returned_keys(sim) == []

    Simulation(nodes=1, partitions=16, forget_after_s=2.0).run(main)


def test_a_founder_never_answers_for_the_cluster_even_if_nothing_was_purged_since_its_snapshot():
    async def main(sim):
        await trio.sleep(2)
        snapshot = sim.host(1).disk.snapshot()
        await grow(sim, 3)
        sim.crash(3)
        await sim.store.bucket("strong/b").overwrite_many(dict.fromkeys(KEYS, b"v"))
        await restore(sim, snapshot)
        assert "was the only member" in str(sim.host(1).exit_error)
        assert 1 not in sim.nodes
        sim.restart(3)
        await until(lambda: 3 in sim.nodes and is_serving(sim.nodes[3]))
        results = await embedded(sim, 3).bucket("strong/b").get_many(KEYS)
        assert all(results[key].values == (b"v",) for key in KEYS)

    Simulation(nodes=1, partitions=16).run(main)


def test_a_founder_stops_if_it_has_purged_alone_since_its_rollback():
    async def main(sim):
        await sim.store.bucket("b").put("k0", b"v")
        await trio.sleep(2)
        snapshot = sim.host(1).disk.snapshot()
        await grow(sim, 3)
        sim.split([1], [2, 3])
        await restore(sim, snapshot)
        await embedded(sim, 1).bucket("b").delete("k0")
        await until(lambda: sim.nodes[1].copies.store.is_empty(Space.RECORDS))
        sim.heal()
        await until(lambda: "was the only member" in str(sim.host(1).exit_error))

    Simulation(nodes=1, partitions=16, forget_after_s=2.0).run(main)


def test_a_single_node_stores_a_watermark_when_it_folds_a_counter():
    async def main(sim):
        is_raised = []
        for _ in range(PARTS_MAX + 2):
            sim.crash(1)
            sim.restart(1)
            await until(lambda: 1 in sim.nodes and is_serving(sim.nodes[1]))
            node = sim.nodes[1]
            node.replica.records._trimmed = lambda record: record  # A trim raises it too.
            before = node.copies.watermarks.of(node.view.me)
            await embedded(sim, 1).bucket("b").counter("c").add(1)
            is_raised.append(node.copies.watermarks.of(node.view.me) > before)
        assert is_raised == [False] * (PARTS_MAX + 1) + [True]

    Simulation(nodes=1, partitions=16).run(main)


def test_a_single_node_that_has_lost_its_count_continues_above_its_watermark():
    async def main(sim):
        await snapshot_before_purge(sim)
        me, host = sim.nodes[1].view.me, sim.host(1)
        # A salvaged store keeps this row, but counts its batches from zero.
        sim.nodes[1].copies.watermarks.raise_own(me, 10_000)
        await trio.sleep(1)
        sim.crash(1)
        sim.restart(1)
        await grow(sim, 3)
        assert sim.nodes[2].copies.watermarks.of(me) == 10_000
        host.crash()
        host.start()
        await until(lambda: 1 in sim.nodes and is_serving(sim.nodes[1]))
        assert not sim.nodes[1].background.rollback_detection.was_too_old

    Simulation(nodes=1, partitions=16, forget_after_s=2.0).run(main)


def test_members_that_join_shortly_before_the_switch_know_of_earlier_purges():
    async def main(sim):
        await snapshot_before_purge(sim)
        founder = sim.nodes[1].view.me
        watermark = sim.nodes[2].copies.watermarks.of(founder)
        await grow(sim, 14)
        assert sim.nodes[14].view.members.has_neighbourhoods
        old = [n for n in sim.nodes.values() if n.view.me in n.view.members.old_members]
        assert len(old) > 12
        assert min(node.copies.watermarks.of(founder) for node in old) >= watermark > 0

    Simulation(nodes=3, partitions=16, forget_after_s=2.0).run(main)
