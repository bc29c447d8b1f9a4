"""A region that has lost its replicas of a partition refills them from the other regions."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py import DynamoError
from dynamo_py.background.recovery.refill import refilling
from dynamo_py.cluster.changes.replica_count import is_changing
from dynamo_py.storage.engine import Space
from simulated_regions import caught_up, eventually, in_regions, records_in

pytestmark = pytest.mark.slow

KEYS = [f"k{at}" for at in range(16)]
NO_CHECKS = {"exchange_interval_s": 3600}
"""Regular comparisons would soon hide a replica that is in sync too early."""


async def fill(sim, store):
    for key in KEYS:
        await store.bucket("b").put(key, b"v", w="everywhere")
    await caught_up(sim)


async def read_all(store):
    """Return whether no read is degraded. Assert that only degraded reads miss a value."""
    count = 0
    for key in KEYS:
        with suppress(DynamoError):
            found = await store.bucket("b").get(key)
            assert found.values or found.degraded, key
            count += not found.degraded
    return count == len(KEYS)


def wipe(host):
    host.crash()
    host.disk.wipe()
    host.start()


async def damage(host):
    """Corrupt a record, and read it, so that the node finds the damage."""
    host.crash()
    address = next(at for at in host.rows.current() if at[0] == Space.RECORDS)
    host.rows.corrupt(address)
    host.start()
    await eventually(lambda: host.node and host.node.is_ready)
    assert host.node.replica.record_or_none(*address[1:]) is None


async def until_refilling(host):
    await eventually(lambda: host.node and host.node.in_sync_replicas.incomplete())
    await trio.sleep(3)


@pytest.mark.parametrize("is_removed", [False, True])
@in_regions({"eu": 1, "us": 2, "ap": 1}, replicas=1, **NO_CHECKS)
async def test_a_third_region_stands_in_for_a_lost_source(sim, eu, us, ap, is_removed):
    await fill(sim, us)
    sim.cut("us")
    wipe(sim.host(2))
    await until_refilling(sim.host(2))
    sim.host(1).retire()
    if is_removed:
        await us.admin.remove_region("eu", force=True)
        await trio.sleep(2)
        assert not await read_all(us)
    sim.heal()
    await eventually(lambda: read_all(us))


@in_regions({"eu": 1, "us": 2}, replicas=1, **NO_CHECKS)
async def test_a_refill_follows_the_ring_of_the_other_region(sim, eu, us):
    await fill(sim, us)
    sim.cut("us")
    wipe(sim.host(2))
    await until_refilling(sim.host(2))
    sim.add(region="eu")
    await trio.sleep(20)
    sim.heal()
    await eventually(lambda: read_all(us))


@in_regions({"eu": 1, "us": 1, "ap": 1}, replicas=1, **NO_CHECKS)
async def test_two_empty_regions_refill_from_the_third(sim, eu, us, ap):
    await fill(sim, us)
    wipe(sim.host(1))
    wipe(sim.host(2))
    await eventually(lambda: read_all(us))
    await eventually(lambda: read_all(eu))


@pytest.mark.parametrize("is_replaced", [False, True])
@in_regions({"eu": 2, "us": 4}, replicas=2, **NO_CHECKS)
async def test_lost_primaries_can_be_removed_one_by_one(sim, eu, us, is_replaced):
    await fill(sim, us)
    view = sim.nodes[3].view
    lost = [view.name_of(node) for node in view.preference_list(0).primaries]
    for name in lost:
        sim.host(int(name[1:])).retire()
    await trio.sleep(10)
    for name in lost:
        if is_replaced:
            new = sim.add(region="us", is_staged=True)
            await trio.sleep(3)
            await us.admin.replace(name, f"n{new}", force=True)
        else:
            await us.admin.remove(name, force=True)
        await trio.sleep(3)
    await eventually(lambda: read_all(us))


@in_regions({"eu": 2, "us": 2}, replicas=2)
async def test_an_isolated_survivor_that_has_every_write_stays_in_sync(sim, eu, us):
    await fill(sim, us)
    sim.cut("us")
    sim.host(3).retire()
    await eventually(lambda: len(sim.nodes[4].view.up) == 1)
    await us.admin.remove("n3", force=True)
    await trio.sleep(3)
    assert await read_all(us)


@in_regions({"eu": 2, "us": 1}, replicas=1, forget_after_s=1)
async def test_a_refill_does_not_spread_the_records_of_an_old_snapshot(sim, eu, us):
    await fill(sim, us)
    for at in range(32):
        await eu.bucket("gone").put(f"k{at}", b"v", w="everywhere")
    await trio.sleep(2)
    old = sim.host(3)
    old.copy_disk()
    for at in range(32):
        await eu.bucket("gone").delete(f"k{at}")
    await eventually(lambda: records_in(sim, "eu") == records_in(sim, "us") == len(KEYS))
    sim.cut("us")
    old.crash()
    old.roll_back(old.copies[-1])
    old.start()
    await trio.sleep(1)
    await damage(sim.host(1))
    await until_refilling(sim.host(1))
    sim.crash(2)  # Without a majority of eu, the snapshot cannot be checked.
    sim.heal()
    await trio.sleep(15)
    sim.restart(2)
    await eventually(lambda: "is an old copy" in str(old.exit_error))
    assert not [at for at in range(32) if (await eu.bucket("gone").get(f"k{at}")).values]


@pytest.mark.parametrize("pause_s", [0, 10])
@in_regions(**NO_CHECKS)
async def test_a_survivor_that_is_behind_does_not_replace_two_lost_disks(sim, eu, us, pause_s):
    sim.host(1).crash()
    for key in KEYS:
        for bucket in ("b", "strong/b"):
            await eu.bucket(bucket).put(key, b"v", w="everywhere")
    await trio.sleep(15)
    sim.cut("us")
    for number in (2, 3):
        sim.host(number).crash()
    sim.host(1).start()
    for number in (2, 3):
        wipe(sim.host(number))
        await trio.sleep(pause_s)
    await trio.sleep(10)
    assert not await read_all(eu)
    with pytest.raises(DynamoError):
        await eu.bucket("strong/b").get(KEYS[0])
    sim.heal()
    await eventually(lambda: read_all(eu))
    for key in KEYS:
        assert (await eu.bucket("strong/b").get(key)).one() == b"v"


async def recover(sim, store, number, how):
    """Deal with a node whose disk is lost, in one of the ways that an operator has."""
    if how == "wipe":
        wipe(sim.host(number))
    else:
        sim.host(number).retire()
        await trio.sleep(10)
        if how == "remove":
            await store.admin.remove(f"n{number}", force=True)
        else:
            new = sim.add(region="eu", is_staged=True)
            await trio.sleep(5)
            await store.admin.replace(f"n{number}", f"n{new}", force=True)
    await trio.sleep(10)


async def isolate_a_stale_survivor(sim, eu):
    """Cut ``eu`` off, and leave only the node running that has missed all writes."""
    sim.crash(1)
    for key in KEYS:
        await eu.bucket("b").put(key, b"v", w="everywhere")
    await trio.sleep(15)
    sim.cut("us")
    sim.crash(2)
    sim.crash(3)
    sim.restart(1)


async def until_view(node, condition):
    """Return at the moment at which the node's view meets the condition."""
    with trio.fail_after(120):
        while not condition(node.view):
            await node.membership.changed.wait()


def is_in_sync(sim):
    return not any(node.in_sync_replicas.non_voting() for node in sim.nodes.values())


@pytest.mark.parametrize("how", ["wipe", "remove", "replace"])
@in_regions(**NO_CHECKS)
async def test_an_isolated_region_recovers_if_a_second_node_was_only_down(sim, eu, us, how):
    await fill(sim, eu)
    sim.cut("us")
    sim.crash(3)
    await recover(sim, eu, 2, how)
    sim.restart(3)
    await eventually(lambda: 3 in sim.nodes and is_in_sync(sim))
    await eventually(lambda: read_all(eu))


@pytest.mark.parametrize(
    ("first", "second"),
    [("wipe", "remove"), ("remove", "wipe"), ("remove", "remove"), ("wipe", "replace")],
)
@in_regions(**NO_CHECKS)
async def test_a_new_replica_does_not_rely_on_a_refilling_neighbour(sim, eu, us, first, second):
    await isolate_a_stale_survivor(sim, eu)
    await recover(sim, eu, 2, first)
    await recover(sim, eu, 3, second)
    assert not await read_all(eu)
    sim.add(region="eu")
    await trio.sleep(15)
    assert not await read_all(eu)
    sim.heal()
    await eventually(lambda: read_all(eu))


@in_regions(**NO_CHECKS)
async def test_an_isolated_region_recovers_from_a_power_cut_and_then_a_lost_disk(sim, eu, us):
    await fill(sim, eu)
    sim.cut("us")
    for number in sim.numbers_in("eu"):
        sim.crash(number, lose="all")
    for number in sim.numbers_in("eu"):
        sim.restart(number)
    await trio.sleep(12)
    await recover(sim, eu, 2, "wipe")
    await eventually(lambda: is_in_sync(sim))
    assert await read_all(eu)


@pytest.mark.parametrize("change", ["join", "leave"])
@in_regions(**NO_CHECKS)
async def test_an_isolated_region_changes_members_before_removing_a_dead_node(sim, eu, us, change):
    await fill(sim, eu)
    sim.cut("us")
    sim.crash(2)
    await trio.sleep(15)
    if change == "join":
        sim.add(region="eu")
    else:
        await eu.admin.leave("n3", force=True)
    await recover(sim, eu, 2, "remove")
    await eventually(lambda: is_in_sync(sim))
    await eventually(lambda: read_all(eu))


@in_regions(**NO_CHECKS)
async def test_a_refill_outlives_the_node_that_has_started_it(sim, eu, us):
    await isolate_a_stale_survivor(sim, eu)
    for number, how in ((2, "remove"), (3, "wipe"), (3, "remove")):
        await recover(sim, eu, number, how)
    assert not await read_all(eu)
    sim.heal()
    await eventually(lambda: read_all(eu))


@in_regions(**NO_CHECKS)
async def test_a_leave_in_an_isolated_region_waits_for_an_emptied_node(sim, eu, us):
    await fill(sim, eu)
    sim.cut("us")
    sim.crash(2)
    await recover(sim, eu, 1, "wipe")
    sim.restart(2)
    await eu.admin.leave("n3", force=True)
    await eventually(lambda: 3 not in sim.nodes and is_in_sync(sim))
    assert await read_all(eu)


@pytest.mark.parametrize("change", ["join", "leave", "remove"])
@in_regions({"eu": 5, "us": 1}, replicas=4)
async def test_an_isolated_region_changes_members_while_n_is_lowered(sim, eu, us, change):
    await fill(sim, eu)
    sim.cut("us")
    await eu.admin.set_replicas(3, region="eu")
    await until_view(sim.nodes[2], lambda view: view.ring.replicas == 3)
    if change == "join":
        sim.add(region="eu")
    else:
        await (eu.admin.leave("n4") if change == "leave" else recover(sim, eu, 2, "remove"))
    await until_view(sim.nodes[1], lambda view: not is_changing(view.regions[view.region]))
    await eventually(lambda: read_all(eu))


@in_regions({"eu": 4, "us": 1}, replicas=4)
async def test_a_restart_while_an_isolated_region_shrinks_is_not_taken_for_a_loss(sim, eu, us):
    await fill(sim, eu)
    sim.cut("us")
    await eventually(lambda: all(len(node.view.up) < 5 for node in sim.nodes.values()))
    await eu.admin.leave("n4", force=True)
    await until_view(sim.nodes[2], lambda view: view.ring.replicas_in_force == 3)
    sim.split([2], [1, 3, 4])
    await trio.sleep(1)
    assert sim.nodes[2].in_sync_replicas.incomplete()
    sim.crash(2)
    sim.heal()
    sim.cut("us")
    sim.restart(2)
    await eventually(lambda: 2 in sim.nodes and is_in_sync(sim))
    await eventually(lambda: read_all(eu))


@in_regions({"eu": 3, "us": 1}, replicas=2)
async def test_one_of_two_replicas_is_enough_for_an_isolated_region_to_recover(sim, eu, us):
    await fill(sim, eu)
    sim.cut("us")
    sim.crash(3)
    await recover(sim, eu, 2, "wipe")
    sim.restart(3)
    await eventually(lambda: 3 in sim.nodes and is_in_sync(sim))
    await eventually(lambda: read_all(eu))


@in_regions({"eu": 1}, replicas=1)
async def test_a_region_refills_before_it_has_learned_that_it_is_open(sim, eu):
    await fill(sim, eu)
    for _ in range(3):
        sim.add(region="us")
    await trio.sleep(5)
    await eu.admin.add_region("us")
    await until_view(sim.nodes[1], lambda view: view.regions.is_open("us#1"))
    sim.cut("us")
    await trio.sleep(10)
    await recover(sim, eu, 3, "wipe")
    assert not sim.nodes[3].view.regions.is_open("us#1")
    assert not sim.nodes[3].in_sync_replicas.voting()
    sim.heal()
    await eventually(lambda: is_in_sync(sim))
    assert records_in(sim, "us") == len(KEYS)


@pytest.mark.parametrize("then", ["wipe", "restart", "remove"])
@in_regions(seed=4, **NO_CHECKS)
async def test_a_refill_survives_a_join_that_displaces_its_replica(sim, eu, us, then):
    await isolate_a_stale_survivor(sim, eu)
    await recover(sim, eu, 2, "wipe")
    sim.add(region="eu")
    await trio.sleep(1)
    if then == "restart":
        sim.crash(2)
        sim.restart(2)
    await recover(sim, eu, 3, "remove" if then == "remove" else "wipe")
    assert not await read_all(eu)
    sim.heal()
    await eventually(lambda: read_all(eu))


@in_regions({"eu": 3, "us": 1}, replicas=2, seed=6, **NO_CHECKS)
async def test_a_node_without_a_replica_does_not_vouch_for_a_partition(sim, eu, us):
    await fill(sim, eu)
    sim.cut("us")
    await eventually(lambda: all(len(node.view.up) < 4 for node in sim.nodes.values()))
    await eu.admin.set_replicas(1, region="eu", force=True)
    await until_view(sim.nodes[1], lambda view: view.ring.replicas == 1)
    sim.crash(1)
    await recover(sim, eu, 2, "remove")
    await recover(sim, eu, 1, "wipe")
    assert not await read_all(eu)
    sim.heal()
    await eventually(lambda: read_all(eu))


@in_regions({"eu": 4, "us": 1})
async def test_a_former_primary_remembers_its_damage_and_its_successor_refills(sim, eu, us):
    await fill(sim, eu)
    view = sim.nodes[1].view
    partition = min(set(range(8)) - view.placement.partitions_of(view.me))
    successors = [sim.nodes[2], sim.nodes[3]]
    sim.cut("us")
    sim.split([1], [2, 3])
    for node in successors:
        node.in_sync_replicas.hold(partition, [view.me])
    sim.nodes[1].background.bootstrap.on_damage(partition)
    await trio.sleep(1)
    sim.crash(1)
    sim.heal()
    sim.cut("us")
    sim.restart(1)
    await eventually(lambda: all(refilling(n.view, n.in_sync_replicas) for n in successors))
    sim.heal()
    await eventually(lambda: is_in_sync(sim) and not sim.nodes[1].in_sync_replicas.lost)


@pytest.mark.parametrize("obstacle", ["no route", "starting"])
@in_regions(**NO_CHECKS)
async def test_local_replicas_replace_a_source_that_is_up_but_unusable(sim, eu, us, obstacle):
    await fill(sim, eu)
    if obstacle == "no route":
        sim.split([1], [4, 5, 6])
    else:
        for k in (4, 5, 6):
            sim.crash(k)
        sim.restart(4)
    await trio.sleep(10)
    node = sim.nodes[1]
    node.replica.report_damage(0)
    assert refilling(node.view, node.in_sync_replicas) == [0]
    await eventually(lambda: node.in_sync_replicas.is_voting(0))


@in_regions({"eu": 1, "us": 1}, replicas=1, **NO_CHECKS)
async def test_the_error_of_a_damaged_key_names_the_other_regions(sim, eu, us):
    await fill(sim, us)
    sim.cut("us")
    await damage(sim.host(2))
    with pytest.raises(DynamoError, match="another region"):
        [await us.bucket("b").get(key) for key in KEYS]
