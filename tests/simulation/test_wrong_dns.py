"""A DNS record that leads to another member does no harm once it has been corrected."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow


def assert_all_links_are_right(sim):
    addresses = {node.view.me: node.view.address_of(node.view.me) for node in sim.nodes.values()}
    for node in sim.nodes.values():
        for member, address in addresses.items():
            assert node.view.address_of(member) == address
            if member != node.view.me:
                assert node.connections.links.link_to(address).node == member


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("restarted", [1, 3])
def test_the_links_heal_after_the_record_is_corrected(seed, restarted):
    async def main(sim):
        await trio.sleep(5)
        second, third = (sim.nodes[1].view.address_of(sim.nodes[k].view.me) for k in (2, 3))
        sim.network.addresses_of = lambda address: (second if address == third else address,)
        sim.crash(restarted)
        await trio.sleep(5)
        sim.restart(restarted)
        await trio.sleep(20)
        sim.network.addresses_of = lambda address: (address,)
        await trio.sleep(10)
        assert_all_links_are_right(sim)

    Simulation(seed, nodes=3, partitions=8).run(main)
