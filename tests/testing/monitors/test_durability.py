"""Expected values that are on too few disks, or that a read could miss, are found at once."""

from __future__ import annotations

import random

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.monitors.durability import (
    DurabilityMonitor,
    check_every_quorum_finds,
    check_on_enough_disks,
)
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.wire.keys import routing_key
from single_steps import merge_one

PARTITIONS = 32
KEY = "k"
PRIMARIES = 3


def held(**writes: str) -> dict[str, frozenset[str]]:
    """By disk the writes that it holds, each of them one letter."""
    return {name: frozenset(letters) for name, letters in writes.items()}


def test_each_value_must_be_on_the_required_number_of_disks():
    assert check_on_enough_disks("ab", held(n1="ab", n2="a", n3="b"), required=2) == []
    assert check_on_enough_disks("ab", held(n1="ab", n2="a", n3=""), required=2) == [
        ("b", "is only on n1, and was promised to be on 2")
    ]
    assert check_on_enough_disks("a", held(n1="", n2=""), required=1) == [
        ("a", "is on no disk, and was promised to be on 1")
    ]
    assert check_on_enough_disks("a", {}, required=0) == []


def test_fewer_primaries_than_a_read_quorum_may_lack_a_value():
    assert check_every_quorum_finds("a", held(n1="a", n2="a", n3=""), answers=2) == []
    assert check_every_quorum_finds("ab", held(n3="", n1="ab", n2="b"), answers=2) == [
        ("a", "would be missed by a read of n2 n3")
    ]


class Scene:
    """A cluster with one client and one key."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.puts = HistoryWorkload("b", (KEY,))
        self.held = DurabilityMonitor(sim, [self.puts], partitions=PARTITIONS)
        self.client = Client("c", sim.store, random.Random(1), trio.current_time)
        self.routed = routing_key("b", KEY)
        view = sim.nodes[1].view
        self.partition = view.partition_of(self.routed)
        primaries = view.preference_list(self.partition).primaries
        self.primaries = [k for k, node in sim.nodes.items() if node.view.me in primaries]

    async def put(self) -> None:
        """One put, on all primaries' disks."""
        assert await self.puts.put(self.client, KEY, context=None)
        await trio.sleep(1.0)

    async def store(self, k: int, change: RowChange) -> None:
        """Changes a row of node ``k`` directly."""
        node = self.sim.nodes[k]
        node.committer.submit((change,), lambda error: None)
        await node.committer.drain(durable=True)

    async def drop(self, k: int) -> None:
        await self.store(k, RowChange(Space.RECORDS, self.partition, self.routed, None))


def simulate(main, *, nodes=PRIMARIES, seed=1):
    async def on_scene(sim):
        return await main(Scene(sim))

    return Simulation(seed=seed, nodes=nodes, partitions=PARTITIONS).run(on_scene)


@pytest.mark.slow
def test_crashes_and_joins_that_lose_nothing_are_no_violation():
    async def main(scene):
        for k in scene.primaries:
            await scene.put()
            scene.sim.crash(k)
            await scene.put()
            scene.sim.restart(k)
            await scene.sim.wait_converged()
        scene.sim.add()
        await trio.sleep(5)
        await scene.sim.wait_converged()
        return scene.held.check()

    assert simulate(main, nodes=5) == []


def test_a_value_on_fewer_disks_than_promised_is_reported_once():
    async def main(scene):
        await scene.put()
        names = [f"n{k}" for k in scene.primaries]
        await scene.drop(scene.primaries[0])
        assert scene.held.check() == [], "two disks still have it"
        await scene.drop(scene.primaries[1])
        found = scene.held.check()
        assert [line.split(" s ", 1)[1] for line in found] == [
            f"c-0 is only on {names[2]}, and was promised to be on 2"
        ]
        assert scene.held.check() == [], "each value is reported once"

    simulate(main)


def test_a_primary_that_votes_without_what_its_disk_has_lost_is_reported():
    async def main(scene):
        await scene.put()
        lost = scene.primaries[0]
        scene.sim.host(lost).disk.losses += 1
        await scene.drop(lost)
        (line,) = scene.held.check()
        assert line.endswith(f"c-0 is lost on n{lost}, which votes all the same")

    simulate(main)


def test_a_value_that_was_missing_for_a_moment_is_reported():
    async def main(scene):
        await scene.put()
        first, second, _ = scene.primaries
        row = scene.sim.nodes[first].committer.get(Space.RECORDS, scene.partition, scene.routed)
        for k in (first, second):
            await scene.drop(k)
        for k in (first, second):
            await scene.store(k, RowChange(Space.RECORDS, scene.partition, scene.routed, row))
        return len(scene.held.check())

    assert simulate(main) == 1


@pytest.mark.slow
def test_a_value_that_two_voting_primaries_lack_is_reported():
    """A hint on a fallback counts as a copy on disk, but a read need not ask the fallback."""

    async def main(scene):
        lonely = scene.primaries[0]
        (fallback,) = scene.sim.nodes.keys() - set(scene.primaries)
        await scene.put()
        first = scene.sim.nodes[lonely]
        record = first.committer.get(Space.RECORDS, scene.partition, scene.routed)
        merge_one(
            scene.sim.nodes[fallback].replica,
            scene.partition,
            scene.routed,
            record,
            hinted_for=scene.sim.nodes[scene.primaries[1]].view.me,
        )
        await scene.sim.nodes[fallback].committer.drain(durable=True)
        for k in scene.primaries[1:]:
            await scene.drop(k)
        found = scene.held.check()
        names = " ".join(f"n{k}" for k in scene.primaries[1:])
        return [line.split(" s ", 1)[1] for line in found], names

    found, names = simulate(main, nodes=4)
    assert found == [f"c-0 would be missed by a read of {names}"]


def test_a_primary_that_may_not_vote_may_lack_a_value():
    async def main(scene):
        await scene.put()
        for k in scene.primaries[1:]:
            scene.sim.host(k).is_declared_dead = True  # Then its disk need not have the value.
            scene.sim.nodes[k].in_sync_replicas.suspend()
            await scene.drop(k)
        return scene.held.check()

    assert simulate(main) == []


def test_a_destroyed_disk_lowers_the_number_of_disks_required():
    async def main(scene):
        await scene.put()
        first, second, _ = scene.primaries
        scene.sim.crash(first)
        scene.sim.host(first).disk.wipe()
        scene.sim.nodes[second].in_sync_replicas.suspend()
        await scene.drop(second)
        return scene.held.check()

    assert simulate(main) == []


def test_a_value_may_be_gone_once_a_delete_has_begun():
    async def main(scene):
        await scene.put()
        found = await scene.puts.get(scene.client, KEY)
        scene.sim.split([1], [2], [3])
        assert await scene.puts.delete(scene.client, KEY, context=found) is None
        for k in scene.primaries:
            await scene.drop(k)
        return scene.held.check()

    assert simulate(main) == []


@pytest.mark.slow
def test_copies_and_losses_on_one_machine_count_once():
    async def main(sim):
        scene = Scene(sim)
        before, after = (
            DurabilityMonitor(sim, [scene.puts], partitions=PARTITIONS, shares_disks=True)
            for _ in range(2)
        )
        await scene.put()
        # Without running primaries, the monitor checks only the number of copies.
        for k in scene.primaries:
            sim.crash(k)
        for k in scene.primaries:
            sim.host(k).config = replace(sim.host(k).config, machine="a")
        (outsider,) = sim.nodes
        sim.host(outsider).disk.losses += 1  # It never had the value, so it excuses nothing.
        assert before.check()[0].endswith("c-0 is only on a, and was promised to be on 2")
        for k in scene.primaries:
            sim.host(k).is_declared_dead = True
            sim.host(k).retire()
        assert after.check()[0].endswith("c-0 is on no disk, and was promised to be on 1")

    Simulation(nodes=PRIMARIES + 1, partitions=PARTITIONS).run(main)
