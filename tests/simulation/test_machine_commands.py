"""An operator checks, drains, retires and replaces all nodes of a machine together."""

from __future__ import annotations

import pytest
import trio

from dyn_cli.cluster.repair import _check
from dynamo_py.errors import ProtocolError, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import RELEASES

pytestmark = pytest.mark.slow

VALUES = {f"k{number}": b"v" for number in range(30)}


def cluster(**machines: int) -> Simulation:
    return Simulation(seed=1, machines=machines, partitions=16, is_formed=True)


async def nodes_that_are(sim: Simulation, state: str) -> list[int]:
    status = await sim.store.admin.status()
    return sorted(int(node.name[1:]) for node in status.nodes if node.state == state)


async def until_down(sim: Simulation, numbers: list[int]) -> None:
    """Wait until every running node sees exactly these members as down."""
    names = {f"n{k}" for k in numbers}
    with trio.fail_after(60):
        while True:
            await trio.sleep(1)
            views = [node.membership.view for node in sim.nodes.values()]
            if all(set(map(v.name_of, v.nodes.keys() - v.up)) == names for v in views):
                return


async def assert_ends_on(sim: Simulation, *machines: str) -> None:
    """Wait for the end of a change, after which only these machines remain, with all values."""
    with trio.fail_after(120):
        while (status := await sim.store.admin.status()).waiting_for:  # noqa: ASYNC110
            await trio.sleep(1)
    assert {node.name for node in status.nodes} == {f"n{k}" for k in sim.numbers_on(*machines)}
    found = await sim.store.bucket("b").get_many(VALUES, r=3)
    assert {key: each.one() for key, each in found.items()} == VALUES


@pytest.mark.parametrize("processes", [2, 4])
def test_a_dead_machine_is_replaced_by_one_of_another_size_without_force(processes):
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        await sim.store.bucket("b").overwrite_many(VALUES)
        sim.power_off("c")
        sim.add_machine("d", processes, is_staged=True)
        await until_down(sim, sim.numbers_on("c"))
        with pytest.raises(WrongState, match="2 machines would be left"):
            await admin.remove_machine("c")
        with pytest.raises(WrongState, match="is up: let it leave"):
            await admin.replace_machine("b", "d")
        changed = await admin.replace_machine("c", "d")
        assert (len(changed.done), changed.staged) == (3 + processes, [])
        assert (await admin.replace_machine("c", "d")).done == []
        await assert_ends_on(sim, "a", "b", "d")

    cluster(a=2, b=2, c=3).run(main)


def test_a_machine_leaves_as_a_whole_but_not_while_one_of_its_nodes_is_down():
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        await sim.store.bucket("b").overwrite_many(VALUES)
        sim.crash(2)
        await until_down(sim, [2])
        with pytest.raises(WrongState, match="n2 is down"):
            await admin.leave_machine("a")
        sim.restart(2)
        await until_down(sim, [])
        assert (await admin.leave_machine("a")).done == ["n1 leaves", "n2 leaves"]
        await assert_ends_on(sim, "b", "c", "d")
        assert (await admin.leave_machine("a")).done == []

    cluster(a=2, b=1, c=1, d=1).run(main)


@pytest.mark.parametrize("older", ["", "ab", "abc"])
def test_a_machine_is_drained_entirely_or_not_at_all_even_with_members_of_release_0_5(older):
    async def main(sim: Simulation) -> None:
        admin = sim.store.admin
        for k in sim.numbers_on(*older):
            sim.crash(k)
            sim.host(k).level = RELEASES.index("0.5")
            sim.restart(k)
        await sim.wait_converged()
        with pytest.raises(ProtocolError if older == "abc" else WrongState):
            await admin.leave_machine("a")
        sim.crash(4)
        await until_down(sim, [4])
        assert "n4 is already down" in (await _check(sim.store, "a", 1, is_machine=True)).reasons
        with pytest.raises(WrongState, match=r"machine a is not drained: .*n4"):
            await admin.drain_machine("a")
        assert await nodes_that_are(sim, "drained") == []

        checked = await _check(sim.store, "b", 10, is_machine=True)
        assert (checked.in_sync, checked.reasons, checked.ignored) == (True, [], ["n4"])
        for already in (False, True):
            results = await admin.drain_machine("b")
            assert results.pop("n4") is None
            assert [done and done.already for done in results.values()] == [already] * 2
        assert await nodes_that_are(sim, "drained") == [3, 5]
        await sim.store.bucket("b").overwrite_many(VALUES)

    cluster(a=2, b=3, c=2).run(main)


def test_sister_nodes_cannot_cover_for_a_drained_machine_in_the_quorum_of_a_bucket():
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("b", w="all")
        await sim.wait_converged()
        with pytest.raises(WrongState, match="bucket b would fail, which has w=all"):
            await sim.store.admin.drain_machine("a")

    cluster(a=2, b=2, c=1).run(main)


def test_the_only_machine_is_not_safe_to_stop_although_each_of_its_nodes_is():
    async def main(sim: Simulation) -> None:
        assert not (await _check(sim.store, "n1", 10)).reasons
        assert (await _check(sim.store, "a", 10, is_machine=True)).reasons
        with pytest.raises(WrongState, match="it is the only machine"):
            await sim.store.admin.drain_machine("a")
        await sim.store.admin.drain_machine("a", force=True)
        assert await nodes_that_are(sim, "drained") == [1, 2, 3]

    cluster(a=3).run(main)


def test_a_machine_of_another_region_is_judged_by_the_quorums_of_that_region():
    async def main(sim: Simulation) -> None:
        await sim.wait_converged()
        assert list(await sim.store.admin.drain_machine("west/b")) == ["n2", "n3"]
        with pytest.raises(WrongState, match=r"machine c is not drained: .*n2 is drained"):
            await sim.store.admin.drain_machine("c")

    machines = {"a": 1, "b": 2, "c": 1, "d": 1}
    Simulation(seed=1, machines=machines, regions={"east": 1, "west": 4}, partitions=8).run(main)
