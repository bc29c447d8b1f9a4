"""One slow node neither starves read-only transactions, nor delays other clients through cuts."""

from __future__ import annotations

from itertools import count

import pytest
import trio

from dynamo_py.testing.simulation import USER, Simulation

pytestmark = pytest.mark.slow

KEYS = list("abcdefgh")


def slow_down(sim, place, delay_s):
    """Slow the primary at this place of the list in which snapshots meet. Return the others."""
    view = sim.nodes[1].view
    slow = view.name_of(view.route(0).primaries[place])
    others = [name for name in (USER, *(host.name for host in sim.hosts)) if name != slow]
    sim.network.slow({pair: delay_s for each in others for pair in ((each, slow), (slow, each))})
    return [node for k, node in sim.nodes.items() if sim.host(k).name != slow]


def paused_s(nodes):
    return max(node.metrics()["cut_pause_seconds_total"] for node in nodes)


@pytest.mark.parametrize(("place", "delay_s"), [(0, 0.1), (1, 0.2)])
def test_readers_of_busy_keys_finish_and_pause_the_healthy_nodes_briefly(place, delay_s):
    async def main(sim):
        async def write(key):
            for value in count():
                await stock.overwrite(key, value)
                await trio.sleep(0.1)

        stock = sim.store.bucket("strong/stock", codec="json")
        await stock.overwrite_many(dict.fromkeys(KEYS, 0))
        healthy = slow_down(sim, place, delay_s)
        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(write, key)
            await sim.store.transaction(lambda tx: tx.read_many(stock, KEYS))
            nursery.cancel_scope.cancel()
        assert 0 < paused_s(healthy) < delay_s

    Simulation(nodes=3, partitions=8).run(main)


def test_a_client_that_only_takes_snapshots_learns_to_avoid_a_slow_coordinator():
    async def main(sim):
        async def take_snapshots(number):
            for _ in range(number):
                async with sim.store.snapshot("strong/stock"):
                    await trio.sleep(1)

        healthy = slow_down(sim, 0, 0.1)
        await take_snapshots(2)
        before_s = paused_s(healthy)
        await take_snapshots(12)
        assert paused_s(healthy) - before_s < 0.1

    Simulation(nodes=3, partitions=8).run(main)


def test_a_slow_node_takes_part_if_the_majority_needs_it():
    async def main(sim):
        healthy = slow_down(sim, 2, 0.1)
        sim.crash(next(k for k, node in sim.nodes.items() if node is healthy[0]))
        async with sim.store.snapshot("strong/stock"):
            assert paused_s(healthy[1:]) > 0.1

    Simulation(nodes=3, partitions=8).run(main)
