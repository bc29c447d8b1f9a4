"""Outside the home region, a write of the first transaction can arrive before the news of it."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from backups import add_increment, back_up
from dynamo_py.cluster.state import ClusterState
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.cuts import TakeCut
from simulated_regions import caught_up, eventually, in_regions, records_in
from stalled_commits import write_all

BANK = "strong/bank"
SMALL = {"eu": 1, "us": 1}
THREE = {"eu": 1, "us": 1, "ap": 1}


@pytest.fixture
def no_gossip(monkeypatch):
    """Let a node learn of transactions only by storing an intent or a mark."""
    merge = ClusterState.merge_table
    monkeypatch.setattr(
        ClusterState,
        "merge_table",
        lambda state, news: merge(state, replace(news, has_transactions=False)),
    )


async def commit_while_cut_off(sim, home, region):
    """Commit while ``region`` is cut off, so that it later gets only the finished writes."""
    await caught_up(sim)
    # The first transaction needs each member's release, which a new member reports by gossip.
    others = len(sim.nodes) - 1
    await eventually(lambda: all(len(at.view.last_levels) == others for at in sim.nodes.values()))
    sim.cut(region)
    await trio.sleep(3)
    await write_all(home, home.bucket(BANK, codec="json"), dict.fromkeys("abcdefgh", 1))
    await trio.sleep(3)
    sim.heal()


async def move_home(sim, store, region):
    await store.admin.set_home(region)
    there = sim.nodes[sim.numbers_in(region)[0]].view.region
    await eventually(lambda: all(at.view.regions.deciding == there for at in sim.nodes.values()))


def knows_of_transactions(sim, region):
    return any(sim.nodes[k].copies.has_transactions for k in sim.numbers_in(region))


@pytest.mark.slow
@in_regions()
async def test_half_of_the_first_transaction_is_not_a_cut(sim, eu, us, place, no_gossip):
    await commit_while_cut_off(sim, eu, "us")
    await eventually(lambda: records_in(sim, "us"), poll_s=0.001)
    sim.cut("us")
    manifest = await back_up(place, us)
    assert 0 < manifest.keys[BANK] < 8
    assert not knows_of_transactions(sim, "us")
    assert not manifest.cut
    assert "could not reach the home" in manifest.cut_problem
    assert not (await add_increment(place, us)).cut
    with pytest.raises(WrongState, match="half of a transaction"):  # As release 0.4 asks.
        await us.low_level.requests.ask(TakeCut((b"",)), timeout_s=5)


@pytest.mark.parametrize("has_moved", [False, True])
@in_regions({"eu": 3, "us": 1, "ap": 1})
async def test_a_present_or_former_home_reports_it(sim, eu, us, ap, place, no_gossip, has_moved):
    await commit_while_cut_off(sim, eu, "us")
    await caught_up(sim)
    if has_moved:
        await move_home(sim, eu, "ap")
    assert not knows_of_transactions(sim, "us")
    assert not (await back_up(place, us)).cut


@pytest.mark.parametrize(("failed", "is_cut"), [((), True), ((1,), True), ((1, 2), False)])
@in_regions({"eu": 3, "us": 1})
async def test_a_majority_of_the_home_rules_transactions_out(sim, eu, us, place, failed, is_cut):
    await eu.bucket(BANK).put("k", b"v", w="everywhere")
    await caught_up(sim)
    for number in failed:
        sim.pause(number)
    assert bool((await back_up(place, us)).cut) == is_cut
    for number in failed:
        sim.resume(number)


@in_regions(THREE, replicas=1)
async def test_a_third_region_must_answer_only_after_a_move(sim, eu, us, ap, place):
    await eu.bucket(BANK).put("k", b"v", w="everywhere")
    sim.cut("ap")
    assert (await back_up(place.child("unmoved"), us)).cut
    sim.heal()
    await caught_up(sim)
    await move_home(sim, eu, "ap")
    assert (await back_up(place.child("moved"), us)).cut
    sim.cut("eu")
    assert not (await back_up(place.child("cut off"), us)).cut


@in_regions(SMALL, replicas=1)
async def test_a_region_without_strong_keys_needs_no_home(sim, eu, us, place):
    await us.bucket("b").put("k", b"v", w="everywhere")
    sim.restart(2)  # The node then has to read its replicas to know that.
    await caught_up(sim)
    sim.cut("us")
    assert (await back_up(place, us)).cut


@in_regions(SMALL, replicas=1)
async def test_a_tombstone_counts_as_a_strong_key(sim, eu, us, place):
    bank = eu.bucket(BANK)
    await bank.put("k", b"v")
    await bank.delete("k", w="everywhere")
    sim.cut("us")
    assert not (await back_up(place, us)).cut
