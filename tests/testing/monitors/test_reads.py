"""A read must show what the nodes that answered it hold, and say if too few of them may vote."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.requests.coordinator.replicas.quorum import GetTally
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.testing import Simulation
from dynamo_py.testing.history import RecordedRead
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.monitors.reads import (
    ReadMonitor,
    Replied,
    check_degraded_is_reported,
    check_read_shows_what_is_held,
)
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import HistoryWorkload

PARTITIONS = 32
KEYS = tuple(f"k{number}" for number in range(40))


def read(*found: str, degraded: bool = False) -> RecordedRead:
    return RecordedRead("k", "c9", frozenset(found), 1.0, 1.5, degraded)


def node(held: str = "", *, is_in_sync: bool = True) -> Replied:
    """A node that holds some writes, each of them one letter."""
    return Replied(frozenset(held), is_in_sync)


@pytest.mark.parametrize("degraded", [False, True])
def test_a_read_must_show_the_expected_values_that_the_nodes_held(degraded):
    nodes = {"n2": node("ab"), "n1": node("a"), "n3": node("b")}
    assert check_read_shows_what_is_held(read("b", degraded=degraded), "abc", nodes) == [
        "k: the read of c9 from 1.000 to 1.500 s misses a, which n1 n2 held"
    ]
    assert check_read_shows_what_is_held(read(), "c", nodes) == []


def test_a_read_with_too_few_votes_must_be_degraded():
    nodes = {"n1": node(), "n3": node(is_in_sync=False)}
    assert check_degraded_is_reported(read(), ["n3", "n1"], nodes, answers=2) == [
        "k: the read of c9 from 1.000 to 1.500 s is not called degraded,"
        " and n3 of n1 n3 might not vote"
    ]
    (line,) = check_degraded_is_reported(read(), ["n1"], nodes, answers=2)
    assert line.endswith(" is not called degraded, and only n1 answered")
    assert check_degraded_is_reported(read(degraded=True), ["n3", "n1"], nodes, answers=2) == []
    # n2 was not idle, so it is taken to have voted.
    assert check_degraded_is_reported(read(), ["n1", "n2", "n3"], nodes, answers=2) == []


class Scene:
    """A cluster of five with one client."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.puts = HistoryWorkload("b", KEYS)
        held = DurabilityMonitor(sim, [self.puts], partitions=PARTITIONS)
        self.answers = ReadMonitor(sim, [self.puts], held)
        self.client = Client("c", sim.store, random.Random(1), trio.current_time)

    async def put_all(self) -> None:
        for key in KEYS:
            await self.puts.put(self.client, key, context=None)
        await trio.sleep(1.0)

    async def get_all(self) -> int:
        """Gets all keys, and returns how many gets were answered."""
        return sum([await self.puts.get(self.client, key) is not None for key in KEYS])


def simulate(main, *, seed=1):
    async def on_scene(sim):
        return await main(Scene(sim))

    return Simulation(seed=seed, nodes=5, partitions=PARTITIONS).run(on_scene)


def simulate_twice(main):
    """The violations of two seeds: the nodes that a get asks are partly a matter of chance."""
    return [line for seed in (2, 4) for line in simulate(main, seed=seed)]


async def crash_three_nodes(scene: Scene) -> list[str]:
    """Puts and gets all keys with five nodes, with two, and with five again."""
    await scene.put_all()
    assert await scene.get_all() == len(KEYS)
    for k in (1, 2, 3):
        scene.sim.crash(k)
    await trio.sleep(10)
    await scene.put_all()
    assert await scene.get_all() > 0
    for k in (1, 2, 3):
        scene.sim.restart(k)
    await scene.sim.wait_converged()
    assert await scene.get_all() == len(KEYS)
    return scene.answers.check()


@pytest.mark.slow
def test_correct_reads_are_no_violation():
    assert simulate(crash_three_nodes) == []


@pytest.mark.slow
def test_a_node_that_hides_its_hints_is_found(monkeypatch):
    def read_without(replica, partition, key):
        return replica.get(partition, key), ()

    monkeypatch.setattr(Replica, "read", read_without)
    found = simulate_twice(crash_three_nodes)
    assert found
    assert all(" misses c-" in line for line in found)


@pytest.mark.slow
def test_counting_the_votes_of_non_voting_copies_is_found(monkeypatch):
    answered = GetTally.answered

    def count_all(tally, node, *, is_voting):
        answered(tally, node, is_voting=True)

    monkeypatch.setattr(GetTally, "answered", count_all)
    monkeypatch.setattr(InSyncReplicas, "is_voting", lambda in_sync_replicas, partition: False)
    found = simulate(crash_three_nodes)
    assert found
    assert all(" is not called degraded, and " in line for line in found)


async def replace_a_node_by_its_copy(scene: Scene) -> list[str]:
    """Gets all keys while a copy of a directory answers, and the original waits beside it."""
    await scene.put_all()
    scene.sim.start_copy(scene.sim.host(3))
    scene.sim.crash(3)
    await trio.sleep(10)
    scene.sim.restart(3)
    await trio.sleep(2)
    assert await scene.get_all() == len(KEYS)
    return scene.answers.check()


@pytest.mark.slow
def test_the_answers_of_a_copied_directory_are_not_taken_for_those_of_the_original():
    assert simulate(replace_a_node_by_its_copy) == []


async def put_once_more(node) -> None:
    node.committer.submit((), lambda error: None, durable=True)
    node.committer.submit(
        (RowChange(Space.META, 0, b"nothing to do with it", b""),), lambda error: None
    )


async def answered_blindly(scene: Scene, meanwhile) -> list[str]:
    """The violations of a read that shows nothing, although the nodes hold the value."""
    key = KEYS[0]
    await scene.puts.put(scene.client, key, context=None)
    await trio.sleep(1.0)
    on_answer = scene.puts.on_get(key)
    replied = (await scene.sim.store.bucket("b").get(key)).replied
    await meanwhile(scene)
    now_s = trio.current_time()
    on_answer(RecordedRead(key, "c", frozenset(), now_s, now_s, False), replied)
    return scene.answers.check()


async def nothing_happens(scene: Scene) -> None:
    await trio.lowlevel.checkpoint()


async def all_commit(scene: Scene) -> None:
    for node in scene.sim.nodes.values():
        await put_once_more(node)
    await trio.sleep(1.0)


async def all_are_about_to_commit(scene: Scene) -> None:
    for node in scene.sim.nodes.values():
        await put_once_more(node)


async def all_fail(scene: Scene) -> None:
    for host in scene.sim.hosts:
        host.disk.full = True
    await all_commit(scene)


async def all_restart(scene: Scene) -> None:
    for k in range(1, 6):
        scene.sim.crash(k)
        scene.sim.restart(k)
    await scene.sim.wait_converged()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("meanwhile", "is_known"),
    [
        (nothing_happens, True),
        (all_commit, False),
        (all_are_about_to_commit, False),
        (all_fail, False),
        (all_restart, False),
    ],
)
def test_a_node_whose_store_was_not_idle_is_ignored(meanwhile, is_known):
    """What it held when it answered is not known."""
    found = simulate(lambda scene: answered_blindly(scene, meanwhile))
    assert bool(found) is is_known
