"""Writes reach the other regions, and no ordinary request waits for them."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import QuorumNotMet
from simulated_regions import caught_up, contents, eventually, in_regions, lag_s, records_in


@in_regions()
async def test_a_put_is_answered_locally_and_reaches_the_other_region(sim, eu, us):
    started_s = sim.now
    await eu.bucket("b").put("k", b"v")
    assert sim.now - started_s < 0.04
    await trio.sleep(0.1)
    assert (await us.bucket("b").get("k")).one() == b"v"


@in_regions()
async def test_concurrent_writes_in_two_regions_become_siblings(sim, eu, us):
    sim.cut("us")
    await trio.sleep(30)
    assert not (await eu.bucket("b").put("k", b"eu")).degraded
    assert not (await us.bucket("b").put("k", b"us")).degraded
    assert min(map(lag_s, sim.nodes.values())) > 5
    assert not any(node.stats().hints for node in sim.nodes.values())
    sim.heal()
    await caught_up(sim)
    for store in (eu, us):
        assert await contents(store.bucket("b")) == {"k": [b"eu", b"us"]}


@in_regions(forget_after_s=1)
async def test_tombstones_wait_for_an_absent_region_and_are_then_collected_in_all(sim, eu, us):
    for key in "abcdefgh":
        await eu.bucket("b").put(key, b"v", w="everywhere")
    await eventually(lambda: records_in(sim, "us") == 24)
    sim.cut("us")
    for key, store in zip("abcdefgh", [eu, us] * 4, strict=True):
        await store.bucket("b").delete(key)
    await trio.sleep(60)
    assert records_in(sim, "eu") == records_in(sim, "us") == 24
    sim.heal()
    await eventually(lambda: records_in(sim, "eu") == records_in(sim, "us") == 0)


@pytest.mark.parametrize("away_s", [0, 30])
@in_regions()
async def test_a_write_for_everywhere_names_the_region_that_is_away(sim, eu, us, away_s):
    sim.cut("us")
    await trio.sleep(away_s)
    with pytest.raises(QuorumNotMet, match="region us"):
        await eu.bucket("b").put("k", b"v", w="everywhere")
    sim.heal()
    await caught_up(sim)
    assert await contents(us.bucket("b")) == {"k": [b"v"]}


@pytest.mark.parametrize("fault", ["crash", "pause"])
@in_regions()
async def test_a_write_for_everywhere_needs_only_a_majority_there(sim, eu, us, fault):
    getattr(sim, fault)(5)
    for key in "abcdefgh":
        await eu.bucket("b").put(key, b"v", w="everywhere")
    sim.cut("us")
    assert records_in(sim, "us") == 16
