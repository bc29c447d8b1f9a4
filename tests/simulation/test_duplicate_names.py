"""Two sides of a split each let in a node of one name."""

from __future__ import annotations

import msgspec
import pytest
import trio

from dynamo_py.errors import WrongState
from dynamo_py.testing import Simulation
from dynamo_py.testing.simulation import seed_of

SEEDS = range(2)


async def join_by(sim: Simulation, k: int, seed: int, **changes: str) -> bytes:
    """Start node ``k`` on an empty disk with one seed, and return the id that it gets."""
    host = sim.host(k)
    host.disk.wipe()
    host.config = msgspec.structs.replace(
        host.config, seeds=(seed_of(sim.host(seed).config),), **changes
    )
    host.start()
    with trio.fail_after(30):
        while k not in sim.nodes or not sim.nodes[k].has_cluster:  # noqa: ASYNC110
            await trio.sleep(0.01)
    return sim.nodes[k].view.me


def stopped_newcomer(sim: Simulation) -> int:
    k = sim.add()
    sim.crash(k)
    return k


def names(sim: Simulation) -> list[str]:
    return sorted(seen.name for seen in sim.nodes[1].view.nodes.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("lived_s", [0, 5])
def test_a_node_that_has_joined_twice_takes_its_own_place(seed, lived_s):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        for number in range(20):
            await bucket.put(f"k{number}", b"v", w="all")
        k = stopped_newcomer(sim)
        sim.split([1, k], [2, 3])
        first = await join_by(sim, k, 1)
        await trio.sleep(lived_s)
        sim.crash(k)
        sim.heal()
        sim.split([1], [2, 3, k])
        assert await join_by(sim, k, 2) != first
        sim.heal()
        await trio.sleep(10)
        await sim.wait_converged()
        assert names(sim) == ["n1", "n2", "n3", "n4"]
        assert first not in sim.nodes[1].view.ring.owners
        for number in range(20):
            assert (await bucket.get(f"k{number}", r="all")).values == (b"v",)

    Simulation(nodes=3, seed=seed, partitions=8).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_of_two_nodes_with_one_name_an_operator_names_one_by_its_id(seed):
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        one, other = stopped_newcomer(sim), stopped_newcomer(sim)
        sim.split([1, one], [2, 3, other])
        stays, leaves = await join_by(sim, one, 1), await join_by(sim, other, 2, name="n4")
        sim.heal()
        await sim.wait_converged()

        # One that is down is not taken for a former id of the other.
        sim.crash(other)
        await trio.sleep(30)
        assert names(sim) == ["n1", "n2", "n3", "n4", "n4"]
        (line,) = [each for each in (await admin.status()).waiting_for if "is the name of" in each]
        assert f"{stays.hex()} (up at n4:7701)" in line
        assert f"{leaves.hex()} (down at n5:7701)" in line
        with pytest.raises(WrongState, match=f"2 members are called n4: give .*{leaves.hex()}"):
            await admin.remove("n4")

        assert (await admin.remove(leaves.hex())).done == ["n4 is removed"]
        await sim.wait_converged()
        assert sim.nodes[1].view.named("n4").node == stays

    Simulation(nodes=3, seed=seed, partitions=8).run(main)
