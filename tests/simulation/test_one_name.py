"""All nodes have one name as their seed, which leads to each of them sooner or later."""

from __future__ import annotations

import random
from collections.abc import Sequence

import msgspec
import pytest
import trio

from dynamo_py.testing import Simulation

NAME = "store:7701"
COMPLETE_S = 20.0
"""When the name leads to all nodes."""


def found_by_one_name(seed: int, nodes: int, expect: int) -> list[str]:
    """The members of the cluster that they found."""
    sim = Simulation(seed, nodes, expect=nodes)
    generator = random.Random(seed)

    async def start(sim: Simulation) -> None:
        addresses = [host.config.peer_listen or "" for host in sim.hosts]

        def answer(address: str) -> Sequence[str]:
            """Some of them, in any order; at first perhaps only the node that asks, or none."""
            if address != NAME:
                return (address,)
            is_complete = trio.current_time() >= COMPLETE_S
            count = nodes if is_complete else generator.randrange(nodes + 1)
            return generator.sample(addresses, count)

        sim.network.addresses_of = answer
        for host in sim.hosts:
            host.config = msgspec.structs.replace(host.config, seeds=(NAME,), expect=expect)
            await trio.sleep(generator.random())
            host.start()

    async def main(sim: Simulation) -> list[str]:
        return sorted(node.name for node in (await sim.store.admin.status()).nodes)

    sim.start_hosts = start
    return sim.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize(("nodes", "expect"), [(3, 3), (3, 2), (5, 3)])
def test_nodes_that_share_one_name_found_one_cluster(seed, nodes, expect):
    assert found_by_one_name(seed, nodes, expect) == [f"n{k}" for k in range(1, nodes + 1)]
