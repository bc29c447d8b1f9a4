"""A cluster without a full mesh still serves requests, and detects failures and copied nodes."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.net.links.on_demand import IDLE_CHECK_S
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import USER, seed_of
from dynamo_py.testing.small_bounds import small_bounds

NODES = 16
FEW_LINKS = {
    "cluster.membership": {"GOSSIP_PARTNERS": 4},
    "net.links.on_demand": {"IDLE_S": 4, "IDLE_S_MAX": 4},
}


def total(sim: Simulation, metric: str) -> float:
    return sum(node.metrics()[metric] for node in sim.nodes.values())


async def check_that_a_copy_is_rejected(sim: Simulation) -> None:
    original = sim.host(1)
    config = replace(original.config, listen="elsewhere:7700", peer_listen="elsewhere:7701")
    copy = Host(config, sim._world, machine="elsewhere")
    copy.disk.roll_back(original.disk.snapshot())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy.run)
        copy.start()
        await trio.sleep(3)
        for node in sim.nodes.values():
            assert "elsewhere:7701" not in node.view.peer_addresses.values()
        copy.crash()
        nursery.cancel_scope.cancel()


async def check_that_a_slow_dial_is_used(sim: Simulation) -> None:
    machines = [host.machine for host in sim.hosts]
    sim.network.slow({pair: 0.4 for each in machines for pair in ((USER, each), (each, USER))})
    await sim.store.bucket("b").get("key", timeout=3.5)
    sim.heal()


async def check_that_a_named_seed_is_contacted_only_while_it_is_down(sim: Simulation) -> None:
    sim.crash(NODES)
    sim.restart(NODES)
    await trio.sleep(5 * IDLE_CHECK_S)
    links = sim.nodes[NODES].links
    assert not any(map(links.is_connected, sim.host(NODES).config.seeds))
    sim.crash(1)
    await trio.sleep(3 * IDLE_CHECK_S)
    assert links.has_failed(seed_of(sim.host(1).config))


@pytest.mark.slow
def test_a_missing_link_is_not_taken_for_a_failure():
    async def main(sim: Simulation) -> None:
        await trio.sleep(4 * IDLE_CHECK_S)
        assert total(sim, "peer_connections") <= 4 * NODES
        assert total(sim, "client_connections") == total(sim, "peers_unreachable") == 0
        await check_that_a_slow_dial_is_used(sim)
        await check_that_a_copy_is_rejected(sim)
        for key in map(str, range(20)):
            assert not (await sim.store.bucket("b").put(key, b"v", w=3)).degraded
        sim.crash(2)
        await trio.sleep(5)
        assert {len(node.view.up) for node in sim.nodes.values()} == {NODES - 1}
        await check_that_a_named_seed_is_contacted_only_while_it_is_down(sim)

    with small_bounds(FEW_LINKS):
        Simulation(nodes=NODES, partitions=16, is_formed=True, exchange_interval_s=600).run(main)
