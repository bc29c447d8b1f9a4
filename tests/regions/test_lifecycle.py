"""Adding and removing regions."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import NodeUnavailable, WrongState
from dynamo_py.background.regions.pulls import Pulls
from dynamo_py.cluster.joining import founding
from simulated_regions import caught_up, contents, eventually, in_regions, lag_s, states

VALUES = {f"k{at}": [b"%d" % at] for at in range(40)}


async def fill(store):
    for key, (value,) in VALUES.items():
        await store.bucket("b").put(key, value)


async def start_nodes(sim, region, count=3):
    names = {f"n{sim.add(region=region)}" for _ in range(count)}

    async def are_waiting():
        return any(names <= set(each.nodes) for each in await sim.store.admin.regions())

    await eventually(are_waiting)


@pytest.mark.slow
@in_regions({"main": 3})
async def test_a_new_region_rejects_clients_until_it_has_the_data(sim, main):
    await fill(main)
    await start_nodes(sim, "us")
    assert await states(main) == {"main": "active", "us": "waiting"}
    await main.admin.add_region("us")
    await eventually(lambda: len(sim.nodes) == 6)
    sim.cut("us")
    await trio.sleep(20)
    async with sim.client("phone", region="us") as us:
        with pytest.raises(NodeUnavailable, match="region us is still copying"):
            await us.bucket("b").get("k1")
        sim.heal()
        await eventually(lambda: all(sim.nodes[k].is_ready for k in (4, 5, 6)))
        sim.cut("us")
        assert await contents(us.bucket("b")) == VALUES


@in_regions({"eu": 3})
async def test_too_few_nodes_are_named_together_with_a_misspelt_region(sim, eu):
    await start_nodes(sim, "us", 2)
    await start_nodes(sim, "su", 1)
    with pytest.raises(WrongState, match="but has n4, n5; n6 asked for 'su'"):
        await eu.admin.add_region("us")
    assert len(sim.nodes[1].view.nodes) == 3


@pytest.mark.slow
@in_regions()
async def test_a_region_leaves_only_after_the_others_have_its_writes(sim, eu, us):
    sim.cut("us")
    await fill(us)
    await us.admin.remove_region("us")
    await trio.sleep(30)
    assert len(sim.nodes) == 6
    sim.heal()
    await eventually(lambda: sorted(sim.nodes) == [1, 2, 3])
    assert await contents(eu.bucket("b")) == VALUES
    assert await states(eu) == {"eu": "active"}


@pytest.mark.slow
@in_regions(forget_after_s=1)
async def test_a_lost_region_is_removed_in_one_step_and_its_name_can_be_reused(sim, eu, us):
    await fill(eu)
    await eu.bucket("b").put("gone", b"v", w="everywhere")
    sim.cut("us")
    await eu.admin.remove_region("us", force=True)
    await eu.bucket("b").delete("gone")
    await eventually(lambda: sim.nodes[1].stats().keys == len(VALUES))
    sim.heal()
    await eventually(lambda: sorted(sim.nodes) == [1, 2, 3])
    await start_nodes(sim, "us")
    await eu.admin.add_region("us")
    await caught_up(sim)
    async with sim.client("phone", region="us") as again:
        assert await contents(again.bucket("b")) == VALUES


@pytest.mark.slow
@in_regions()
async def test_neither_the_home_nor_the_last_region_can_be_removed(sim, eu, us):
    with pytest.raises(WrongState, match="eu is the home"):
        await us.admin.remove_region("eu")
    with pytest.raises(WrongState, match="no region 'ap': its regions are eu, us"):
        await us.admin.remove_region("ap")
    await us.admin.remove_region("eu", force=True)
    with pytest.raises(WrongState, match="us is the last region"):
        await us.admin.remove_region("us", force=True)


@pytest.mark.parametrize(("replicas", "problem"), [(1, "cannot meet"), (5, "could miss")])
@in_regions({"eu": 3})
async def test_a_new_region_must_suit_the_quorums_of_the_buckets(sim, eu, replicas, problem):
    await eu.admin.set_bucket("b", r=2, w=2)
    await sim.wait_converged()
    with pytest.raises(WrongState, match=problem):
        await eu.admin.add_region("us", replicas=replicas)


@pytest.mark.slow
@in_regions()
async def test_a_region_cannot_start_to_leave_while_its_heir_is_down(sim, eu, us):
    sim.cut("us")
    await trio.sleep(30)
    with pytest.raises(WrongState, match="region eu has no majority"):
        await us.admin.remove_region("us")
    assert not (await us.bucket("b").put("k", b"v")).degraded


@pytest.mark.slow
@in_regions()
async def test_a_leaving_region_stays_if_the_other_region_is_lost(sim, eu, us):
    await fill(eu)
    await eu.bucket("strong/b").put("k", b"v")
    await caught_up(sim)
    await us.admin.remove_region("us")
    for number in sim.numbers_in("eu"):
        sim.host(number).retire()
    await trio.sleep(30)
    assert await states(us) == {"eu": "active", "us": "leaving"}
    await us.admin.remove_region("eu", force=True)
    assert await states(us) == {"us": "active"}
    assert await contents(us.bucket("b")) == VALUES
    assert (await us.bucket("strong/b").get("k")).one() == b"v"


@pytest.mark.slow
@in_regions({"eu": 3})
async def test_a_region_that_was_never_filled_cannot_stay_as_the_last(sim, eu):
    await fill(eu)
    await start_nodes(sim, "us")
    await eu.admin.add_region("us")
    await eventually(lambda: [len(node.view.up) for node in sim.nodes.values()] == [6] * 6)
    await eu.admin.remove_region("us")
    sim.cut("us")
    async with sim.client("phone", region="us") as us:
        with pytest.raises(WrongState, match="last region that has all data"):
            await us.admin.remove_region("eu", force=True)


@pytest.mark.slow
@in_regions({"eu": 3})
async def test_a_filling_region_causes_neither_scans_nor_lag_in_its_source(sim, eu, monkeypatch):
    await fill(eu)
    await start_nodes(sim, "us")
    pullers = set()

    async def never_finish(pulls, asked):
        pullers.add(pulls._view().region)
        await trio.sleep_forever()

    monkeypatch.setattr(Pulls, "_pull", never_finish)
    await eu.admin.add_region("us")
    await trio.sleep(20)
    source, new = await eu.admin.regions()
    assert pullers == {"us#1"}
    assert source.lag_seconds < 1 < 15 < new.lag_seconds
    assert max(map(lag_s, sim.nodes.values())) < 1


@in_regions({"eu": 1}, replicas=1)
async def test_a_region_with_an_unreachable_node_is_not_added(sim, eu, monkeypatch):
    async def with_wrong_address(config, *others, real=founding._join_request):
        join = await real(config, *others)
        return replace(join, peer_address="n3:1") if config.name == "n3" else join

    monkeypatch.setattr(founding, "_join_request", with_wrong_address)
    await start_nodes(sim, "us")
    with pytest.raises(WrongState, match=r"n1 cannot connect to n3 \(n3:1"):
        await eu.admin.add_region("us")
    assert await states(eu) == {"eu": "active", "us": "waiting"}
