"""Deleted values stay deleted although records cross the link between regions late."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.wire.keys import routing_key
from simulated_regions import eventually, in_regions


def holders(sim, key):
    """Return the names of the nodes that have a value or a tombstone for the key."""
    routed = routing_key("b", key)
    nodes = sim.nodes.values()
    return {n.config.name for n in nodes if n.replica.get(n.view.partition_of(routed), routed)}


def roles(sim):
    """Return a key, and the names of its collector, its gateway and its third primary."""
    sender = sim.nodes[4].view
    ((region, placement),) = sender.remote.items()
    for key in map(str, range(100)):
        partition = sender.partition_of(routing_key("b", key))
        primaries = placement.preference_list(partition).primaries
        nodes = primaries[0], sender.gateways(region, partition)[0]
        others = set(primaries) - set(nodes)
        if len(others) == 1:
            return key, *map(sender.name_of, (*nodes, *others))
    raise AssertionError("the gateway collects every key")


@pytest.mark.slow
@in_regions({"eu": 3, "us": 1}, forget_after_s=1)
async def test_a_value_that_is_deleted_during_a_long_cut_stays_deleted(sim, eu, us):
    await eu.bucket("b").put("k", b"v", w="everywhere")
    sim.cut("us")
    await eu.bucket("b").delete("k")
    await trio.sleep(20)
    sim.heal()
    await sim.wait_converged()
    for store in (eu, us):
        assert not (await store.bucket("b").get("k")).exists
    await eventually(lambda: not holders(sim, "k"))


@pytest.mark.slow
@in_regions({"eu": 3, "us": 1}, forget_after_s=0.2)
async def test_a_gateway_does_not_pass_on_a_value_that_its_tombstone_covers(sim, eu, us):
    key, _, gateway, third = roles(sim)
    # The first collection flushes all links, so that later barriers need not.
    await eu.bucket("b").put(key, b"first")
    await eu.bucket("b").delete(key)
    await eventually(lambda: not holders(sim, key))

    # The value reaches the gateway after the gateway has passed the collector's barrier.
    sim.network.slow({("n4", gateway): 0.9})
    stored = await us.bucket("b").put(key, b"deleted")
    await trio.sleep(0.05)
    sim.heal()
    await eu.bucket("b").delete(key, context=stored.context)
    await trio.sleep(0.8)

    # The gateway stops waiting for the third node, which gets the record after the purge.
    sim.network.slow({(gateway, third): 6.5})
    await eventually(lambda: not holders(sim, key), timeout_s=6.4)
    await trio.sleep(3)
    sim.heal()
    await sim.wait_converged()
    assert not (await eu.bucket("b").get(key, r=3)).exists
