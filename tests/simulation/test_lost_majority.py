"""Most nodes are lost for good: the others remove them by force, and go on."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import NodeRemoved, NodeUnavailable
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.members import ChangeMember

SERVES_S = 60.0


async def remove(sim: Simulation, k: int, name: str) -> None:
    """Have node ``k`` remove another one by force, as soon as it accepts that."""
    with trio.fail_after(SERVES_S):
        while True:
            try:
                message = ChangeMember("remove", name, force=True)
                await sim.nodes[k].requests.ask(message, timeout_s=20)
                return
            except KeyError, NodeUnavailable:  # It has not started, or waits for the others.
                await trio.sleep(0.1)


async def rescue(sim: Simulation, survivors: set[int]) -> None:
    """Restart the survivors, have all of them remove the others at once, and crash them again."""
    lost = set(range(1, len(sim.hosts) + 1)) - survivors
    for k in survivors | lost:
        sim.crash(k, lose="all")
    for k in survivors:
        sim.restart(k)
    async with trio.open_nursery() as nursery:
        for k in survivors:
            for other in lost:
                nursery.start_soon(remove, sim, k, sim.host(other).name)
    for k in survivors:
        sim.crash(k, lose="all")
        sim.restart(k)
    await sim.wait_converged()


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "survivors"), [(2, {1}), (3, {2}), (5, {2, 4})])
def test_survivors_keep_what_they_hold_and_refuse_the_lost_nodes(nodes, survivors):
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        keys = [f"k{number}" for number in range(30)]
        for key in keys:
            await bucket.put(key, b"v", w="all")
        names = {sim.host(k).name for k in survivors}
        held = {
            key
            for key in keys
            for holding in (await sim.store.admin.explain("b", key)).holdings
            if holding.node in names and holding.answer == "record"
        }
        assert held
        await rescue(sim, survivors)
        for key in keys:
            found = await bucket.get(key)
            assert found.values == ((b"v",) if key in held else ()), key
            assert not found.degraded
            await bucket.put(key, b"w", context=found)
        status = await sim.store.admin.status()
        assert (status.converged, status.waiting_for) == (True, [])
        lost = [k for k in range(1, nodes + 1) if k not in survivors]
        for k in lost:
            sim.restart(k)
        with trio.fail_after(SERVES_S):
            while not all(sim.host(k).is_retired for k in lost):  # noqa: ASYNC110
                await trio.sleep(0.1)
        assert all(isinstance(sim.host(k).exit_error, NodeRemoved) for k in lost)
        assert {seen.name for seen in sim.nodes[min(survivors)].view.nodes.values()} == names

    Simulation(seed=1, nodes=nodes).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("sides", [([2, 3], [1]), ([1, 2], [3]), ([1, 4], [2, 3])])
def test_of_two_parts_that_have_removed_each_other_the_larger_goes_on(sides):
    async def main(sim: Simulation) -> None:
        sim.split(*sides)
        await trio.sleep(20)
        for here, there in (sides, sides[::-1]):
            for k in there:
                await remove(sim, here[0], sim.host(k).name)
        sim.heal()
        winners = sides if len(sides[0]) == len(sides[1]) else sides[:1]
        with trio.fail_after(SERVES_S):
            while sorted(sim.nodes) not in winners:  # noqa: ASYNC110
                await trio.sleep(0.1)
        await trio.sleep(5)
        await sim.wait_converged()
        assert sorted(sim.nodes) in winners

    Simulation(seed=1, nodes=len(sides[0] + sides[1])).run(main)
