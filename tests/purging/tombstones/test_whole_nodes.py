"""The conditions of a purge that need strong buckets or neighbourhoods, on simulated nodes."""

from __future__ import annotations

import pytest

from dynamo_py.testing import Simulation
from dynamo_py.testing.convergence import have_settled_rosters
from planted_bugs import with_planted_bugs
from simulated_feeds import until

pytestmark = pytest.mark.slow


def run(main, nodes):
    Simulation(nodes=nodes, partitions=4, is_formed=nodes > 1, forget_after_s=0.5).run(main)


async def purge(sim, bucket_name):
    bucket = sim.store.bucket(bucket_name)
    await bucket.put("k", b"v")
    await bucket.delete("k")
    await until(lambda: all(node.copies.is_empty() for node in sim.nodes.values()))


async def purge_a_strong_key(sim):
    assert not any(node.proposals.floor.value for node in sim.nodes.values())
    await purge(sim, "strong/b")
    assert all(node.proposals.floor.value for node in sim.nodes.values())


@with_planted_bugs
def test_every_node_has_the_retry_floor_after_a_strong_key_is_purged():
    run(purge_a_strong_key, nodes=3)


@with_planted_bugs
def test_a_single_node_has_the_retry_floor_after_a_strong_key_is_purged():
    run(purge_a_strong_key, nodes=1)


@with_planted_bugs
def test_a_cluster_with_neighbourhoods_purges_a_key():
    async def main(sim):
        await sim.nodes[1].membership.state.decide(has_neighbourhoods=True)
        await until(lambda: all(node.replica.gate.is_active for node in sim.nodes.values()))
        await until(lambda: have_settled_rosters(sim.nodes.values()))
        await purge(sim, "b")
        assert sum(node.background.tombstone_collector.dropped for node in sim.nodes.values()) == 1

    run(main, nodes=3)
