"""Changing the number of replicas and the members of one region, in simulated clusters."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.cluster.changes.replica_count import with_replicas
from dynamo_py.errors import InvalidRequest, QuorumNotMet, WrongState
from dynamo_py.wire.region_entries import VersionedCount
from tests.helpers.simulated_regions import contents, eventually, in_regions, records_in

pytestmark = pytest.mark.slow

KEYS = {f"k{i}": [b"v"] for i in range(20)}


async def fill(store):
    for key in KEYS:
        await store.bucket("b").put(key, b"v")


async def waits(store):
    return [line for line in (await store.admin.status()).waiting_for if "of replicas" in line]


async def settled(store):
    async def is_settled():
        await trio.sleep(0.5)
        return not await waits(store)

    await eventually(is_settled)


@pytest.mark.parametrize(("first", "last"), [(1, 3), (3, 5), (5, 3), (3, 1)])
def test_requests_and_feeds_miss_nothing_while_n_changes(first, last):
    @in_regions({"main": max(first, last)}, replicas=first)
    async def run(sim, store):
        bucket, counter = store.bucket("b"), store.bucket("strong/c").counter("c")
        await bucket.put("k0", b"v")
        [change] = [each async for each in bucket.changes(follow=False)]
        for key in list(KEYS)[1:]:
            await bucket.put(key, b"v")
        plan = await store.admin.set_replicas(last, force=True)
        assert (
            sum(n.bytes for n in plan.nodes) * last
            == sum(n.bytes_after for n in plan.nodes) * first
        )
        added = 0
        with trio.fail_after(60):
            while await waits(store):
                await counter.add(1)
                added += 1
                assert (await bucket.get(f"k{added % 20}")).one() == b"v"
                await trio.sleep(0.3)
        assert await counter.value() == added
        assert records_in(sim, "main") == 21 * last
        changed = {each.key async for each in bucket.changes(cursor=change.cursor, follow=False)}
        assert changed | {"k0"} == set(KEYS)

    run()


@in_regions({"main": 5}, replicas=5)
async def test_replicas_stay_in_sync_if_a_node_dies_during_a_step_down(sim, store):
    await fill(store)
    await store.admin.set_replicas(3)
    while sim.nodes[5].view.ring.replicas == 5:
        await sim.nodes[5].membership.changed.wait()
    sim.crash(5)
    await trio.sleep(15)
    assert any("n5 is down" in line for line in await waits(store))
    for key in KEYS:
        assert not (await store.bucket("b").get(key)).degraded
        await store.bucket("strong/s").put(key, b"v")
    sim.restart(5)
    await settled(store)
    assert records_in(sim, "main") == 40 * 3


@in_regions({"eu": 4, "us": 3})
async def test_an_isolated_region_changes_n_and_one_of_two_targets_wins(sim, eu, us):
    await fill(eu)
    sim.cut("us")
    await trio.sleep(15)
    await eu.admin.set_replicas(2, region="eu")
    assert "n1 is down" in (await us.admin.set_replicas(4, region="eu")).waiting_for
    await settled(eu)
    assert records_in(sim, "eu") == 40
    sim.heal()
    await eventually(lambda: sim.nodes[1].view.ring.replicas == 4)
    await settled(eu)
    assert records_in(sim, "eu") == 80
    assert await contents(eu.bucket("b")) == KEYS


@in_regions()
async def test_wrong_input_changes_nothing(sim, eu, us):
    with pytest.raises(WrongState, match="--force"):
        await eu.admin.set_replicas(1, region="us")
    await eu.admin.set_bucket("b", w=3)
    for replicas, region, text in [
        (2, None, "eu, us.*--region"),
        (2, "uk", "no region"),
        (0, "us", "1 to"),
        (4, "us", "us has 3"),
        (2, "us", "b has w=3"),
    ]:
        with pytest.raises((InvalidRequest, WrongState), match=text):
            await eu.admin.set_replicas(replicas, region=region)
    assert not await waits(eu)


@in_regions()
async def test_bucket_quorums_must_suit_every_region(sim, eu, us):
    await eu.admin.set_replicas(2, region="us")
    with pytest.raises(InvalidRequest, match="1 to 2"):
        await eu.admin.set_bucket("b", w=3)
    with pytest.raises(InvalidRequest):
        await eu.admin.set_bucket("b", r="everywhere")
    await eu.admin.set_bucket("b", w="everywhere")
    sim.cut("us")
    await trio.sleep(15)
    with pytest.raises(QuorumNotMet, match="us"):
        await eu.bucket("b").put("k", b"v")


@in_regions({"eu": 4, "us": 3})
async def test_membership_checks_apply_to_the_region_of_the_named_node(sim, eu, us):
    with pytest.raises(WrongState, match="2 members would be left"):
        await eu.admin.leave("n5")
    with pytest.raises(WrongState, match="not in region us"):
        await eu.admin.replace("n5", "n1", force=True)
    await us.admin.leave("n4", staged=True)
    assert [node.name for node in (await us.admin.plan()).nodes] == ["n1", "n2", "n3", "n4"]
    await us.admin.clear()
    sim.cut("us")
    sim.crash(4)
    await trio.sleep(20)
    with pytest.raises(WrongState, match="us is unreachable"):
        await eu.admin.remove("n5", force=True)
    await eu.admin.remove("n4")


@in_regions({"main": 4})
async def test_n_changes_while_one_node_joins_and_another_leaves(sim, store):
    await fill(store)
    await store.admin.set_replicas(2)
    await eventually(lambda: sim.nodes[1].view.ring.replicas == 2)
    sim.add()
    await store.admin.leave("n4")
    await store.admin.set_replicas(3)
    await settled(store)
    await eventually(lambda: 4 not in sim.nodes and records_in(sim, "main") == 60)
    assert await contents(store.bucket("b")) == KEYS


@in_regions({"main": 3})
async def test_a_node_that_skips_steps_bootstraps_even_if_n_is_the_same(sim, store):
    node = sim.nodes[1]
    entry = node.view.regions[""]._replace(current=VersionedCount(4, 3))
    node.membership.state.merge((), (), regions=[entry])
    assert node.stats().incomplete == 8
    await eventually(lambda: not node.stats().incomplete)


async def at_step(node, replicas):
    while node.view.ring.replicas != replicas:
        await node.membership.changed.wait()


@in_regions({"main": 4})
async def test_requests_succeed_if_a_node_dies_during_a_step_up(sim, store):
    await fill(store)
    await store.admin.set_replicas(4)
    await at_step(sim.nodes[4], 4)
    sim.crash(4)
    await trio.sleep(15)
    for key in KEYS:
        await store.bucket("strong/s").put(key, b"v")
        assert not (await store.bucket("b").get(key)).degraded


@in_regions({"main": 4})
async def test_a_wiped_primary_cannot_stand_in_for_a_dead_one_after_a_step_up(sim, store):
    await fill(store)
    await store.admin.set_replicas(4)
    await at_step(sim.nodes[1], 4)
    added = sim.nodes[1].stats().incomplete
    sim.crash(4)
    sim.crash(3)
    sim.host(3).disk.wipe()
    sim.restart(3)
    await trio.sleep(15)
    assert sim.nodes[1].stats().incomplete == added > 0


@in_regions({"main": 6}, replicas=2, zones=("a", "a", "b"))
async def test_a_step_beyond_the_number_of_zones_only_adds_primaries(sim, store):
    node = sim.nodes[1]
    await store.admin.set_replicas(3)
    await at_step(node, 3)
    after = node.view.placement
    assert not after.unspread_partitions
    assert not any(change.gainers for change in after.changes_to(with_replicas(after, 2)))


@in_regions({"main": 5})
async def test_n_outgrows_the_quorums_of_a_bucket_only_with_force(sim, store):
    await store.admin.set_bucket("fast", r=1, w=1)
    await store.admin.set_bucket("safe", r=1, w="all")
    await store.admin.set_bucket("b", r=2, w=2)
    with pytest.raises(WrongState, match="N=4, reads in bucket b could miss"):
        await store.admin.set_replicas(5)
    assert not await waits(store)
    await store.admin.set_replicas(5, force=True)


@pytest.mark.parametrize("quorums", [{"w": 2}, {"r": 2}, {"r": 1, "w": "all"}], ids=str)
@in_regions({"main": 4}, replicas=4)
async def test_quorums_must_overlap_across_a_step_down(sim, store, quorums):
    await store.admin.set_bucket("fast", r=1, w=1)
    await store.admin.set_bucket("safe", w=3)
    await store.admin.set_bucket("b", **quorums)
    with pytest.raises(WrongState, match="lowered to 3, reads in bucket b could miss"):
        await store.admin.set_replicas(3)
    await store.admin.set_replicas(3, force=True)


@in_regions({"main": 2})
async def test_a_cluster_with_fewer_nodes_than_n_can_cancel_a_change(sim, store):
    sim.crash(2)
    await store.admin.set_replicas(2)
    await store.admin.set_replicas(3)
    assert sim.nodes[1].view.regions[""].target.replicas == 3
