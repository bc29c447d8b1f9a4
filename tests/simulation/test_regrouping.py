"""Keys of sorted buckets that an earlier release placed by their own hash move to their groups."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from dynamo_py.storage.replica.compat import GroupMarker
from dynamo_py.testing.final_state import replicas_of
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_SORTED

AWAY = 4
KEYS = [f"{user}/{number:03}" for user in ("ann", "bob", "cem", "dee") for number in range(30)]
MOVED_S = 60.0


def act_without_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ring.hashing.SORTED", ())
    monkeypatch.setattr(GroupMarker, "set", lambda marker: None)


def misplaced(sim: Simulation) -> int:
    """How many copies lie elsewhere than their group."""
    return sum(
        sim.nodes[1].view.partition_of(key) != replicas.partition
        for replicas in replicas_of(sim)
        for rows in replicas.held.values()
        for key in rows
    )


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(MOVED_S):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


async def wait_moved(sim: Simulation) -> None:
    """Wait until every copy lies with its group, and no hint is left."""

    def is_moved() -> bool:
        hints = sum(node.committer.stats().hints for node in sim.nodes.values())
        return not hints and not misplaced(sim)

    await wait_until(is_moved)


async def restart_all(sim: Simulation, level: int) -> None:
    for k, host in enumerate(sim.hosts, 1):
        sim.crash(k)
        host.level = level
        sim.restart(k)
        await sim.wait_converged()


@pytest.mark.slow
def test_keys_from_before_are_moved_once_every_node_is_upgraded(monkeypatch, caplog):
    async def main(sim: Simulation) -> None:
        await restart_all(sim, LEVEL_WITH_SORTED - 1)
        orders = sim.store.bucket("sorted/orders")
        for key in KEYS:
            await orders.put(key, key.encode(), w="all")
        monkeypatch.undo()
        before = misplaced(sim)
        assert before > len(KEYS)
        for k, host in list(enumerate(sim.hosts, 1))[1:]:
            sim.crash(k)
            host.level = LEVEL
            sim.restart(k)
            await sim.wait_converged()
        assert misplaced(sim) == before, "node 1 is not upgraded yet"
        sim.crash(1)
        sim.host(1).level = LEVEL
        sim.restart(1)
        await sim.wait_converged()
        await wait_moved(sim)
        assert [(await orders.get(key)).one() for key in KEYS] == [key.encode() for key in KEYS]

    act_without_groups(monkeypatch)
    with caplog.at_level("INFO"):
        Simulation(nodes=4).run(main)
    assert "keys moved to the partition of their group" in caplog.text
    assert "sorted/orders" in caplog.text


@pytest.mark.slow
def test_a_node_that_was_down_brings_no_deleted_key_back(monkeypatch):
    async def main(sim: Simulation) -> None:
        orders = sim.store.bucket("sorted/orders")
        for key in KEYS:
            await orders.put(key, key.encode(), w="all")
        sim.crash(AWAY, lose="some")
        await sim.wait_converged()
        monkeypatch.undo()
        for node in sim.nodes.values():
            node.background.regrouping._partitions.update(range(sim.nodes[1].view.ring.partitions))
            node.background.regrouping.notify()
        await wait_until(lambda: not misplaced(sim))
        await wait_until(lambda: all(is_held(sim, key) for key in KEYS))
        deleted, left = KEYS[::2], KEYS[1::2]
        for key in deleted:
            await orders.delete(key)
        sim.restart(AWAY)
        await sim.wait_converged()
        await wait_moved(sim)
        await wait_until(lambda: rows_of(sim) == 3 * len(left))  # The tombstones go, too.
        assert sorted([key async for key in orders.scan()]) == left

    def is_held(sim: Simulation, key: str) -> bool:
        """Whether all primaries that run have the key."""
        routing, view = routing_key("sorted/orders", key), sim.nodes[1].view
        partition = view.partition_of(routing)
        primaries = view.route(partition).primaries
        holders = [node for node in sim.nodes.values() if node.view.me in primaries]
        return all(node.replica.get(partition, routing) is not None for node in holders)

    def rows_of(sim: Simulation) -> int:
        return sum(node.committer.stats().records for node in sim.nodes.values())

    act_without_groups(monkeypatch)
    Simulation(nodes=4, forget_after_s=2.0).run(main)
