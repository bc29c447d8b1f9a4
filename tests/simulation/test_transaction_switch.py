"""The first transaction locks release 0.4 out of the cluster."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
import trio
import trio.lowlevel

from dynamo_py.cluster.state import ClusterState
from dynamo_py.errors import WrongState
from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_TRANSACTIONS

OLDER = LEVEL_WITH_TRANSACTIONS - 1


async def commit(sim: Simulation) -> None:
    async def write(tx):
        for key in "ab":
            tx.write(sim.store.bucket("strong/b"), key, b"v")

    await sim.store.transaction(write)


def restart_at(sim: Simulation, k: int, level: int) -> None:
    sim.crash(k)
    sim.host(k).level = level
    sim.restart(k)


def switched(sim: Simulation) -> set[bool]:
    return {node._storage.has_transactions for node in sim.nodes.values()}


def test_commits_fail_until_the_last_member_is_upgraded():
    async def main(sim):
        restart_at(sim, 3, OLDER)
        await sim.wait_converged()
        with pytest.raises(WrongState, match="upgrade n3"):
            await commit(sim)
        assert switched(sim) == {False}
        restart_at(sim, 3, LEVEL)
        await sim.wait_converged()
        await commit(sim)
        await sim.wait_converged()
        assert switched(sim) == {True}

    Simulation(nodes=3, replicas=2, partitions=8).run(main)


@pytest.mark.parametrize("older", [[1], [2], [3], [1, 2, 3]])
def test_the_error_is_the_same_whichever_members_are_older(older):
    async def main(sim):
        for k in older:
            restart_at(sim, k, OLDER)
        await sim.wait_converged()
        await trio.sleep(10)  # The client connects to that member again.
        with pytest.raises(WrongState, match="need release") as caught:
            await commit(sim)
        assert caught.value.outcome == "not_applied"

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(("level", "is_first"), [(LEVEL, True), (LEVEL, False), (OLDER, True)])
def test_restarted_nodes_remember_the_release_of_a_member_that_is_down(level, is_first):
    async def main(sim):
        restart_at(sim, 3, level)
        await sim.wait_converged()
        if not is_first:
            await commit(sim)
        for k in 1, 2, 3:
            sim.crash(k)
        for k in 1, 2:
            sim.restart(k)
        await sim.wait_converged()
        if level == LEVEL:
            await commit(sim)
        else:
            with pytest.raises(WrongState, match="upgrade n3"):
                await commit(sim)
        assert switched(sim) == {level == LEVEL}

    Simulation(nodes=3, partitions=8).run(main)


def test_the_first_commit_waits_for_the_release_of_a_new_member():
    async def main(sim):
        sim.add()
        for node in sim.nodes[1], sim.nodes[2]:
            while len(node.view.nodes) < 3:
                await node.membership.changed.wait()
        assert any(sim.nodes[k].view.members_that_may_lack(LEVEL) for k in (1, 2))
        await commit(sim)

    Simulation(nodes=2, partitions=8).run(main)


def test_an_older_node_that_missed_the_switch_gets_no_link_and_no_entry():
    async def main(sim):
        address = sim.nodes[3].addresses["peer"]
        sim.crash(3)
        await commit(sim)
        sim.host(3).level = OLDER
        sim.restart(3)
        await trio.sleep(10)
        await commit(sim)
        assert not any(sim.nodes[k].links.is_connected(address) for k in (1, 2))
        assert not sim.nodes[3]._storage.has_transactions
        restart_at(sim, 3, LEVEL)
        await sim.wait_converged()
        assert switched(sim) == {True}

    Simulation(nodes=3, partitions=8).run(main)


def test_an_older_node_that_connected_just_before_the_switch_is_disconnected():
    async def main(sim):
        restart_at(sim, 3, OLDER)
        await sim.wait_converged()
        await sim.nodes[1].membership.state.decide(has_transactions=True)
        await trio.sleep(0.1)
        for source, target in (1, 3), (3, 1), (2, 3), (3, 2):
            assert not sim.nodes[source].links.is_connected(sim.nodes[target].addresses["peer"])

    Simulation(nodes=3, partitions=8).run(main)


def test_an_entry_that_overtakes_the_announcement_changes_the_format(monkeypatch):
    async def main(sim):
        monkeypatch.setattr(ClusterState, "decide", AsyncMock())
        await sim.store.bucket("strong/b").put("resembles an entry", b"\xff" * 64)
        assert switched(sim) == {False}
        await commit(sim)
        assert switched(sim) == {True}

    Simulation(nodes=2, partitions=8).run(main)
