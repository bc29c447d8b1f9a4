"""A ready node lets the next one stop, and no event elsewhere makes a healthy node unready."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.node.readiness import GONE_S
from dynamo_py.runtime.lifetimes import background
from dynamo_py.server.http.health import Health
from dynamo_py.testing import Simulation
from simulated_regions import eventually

SEATS = [f"seat{number}" for number in range(40)]
POLL_S = 0.005


def is_ready(sim: Simulation, *numbers: int) -> bool:
    nodes = [sim.host(k).node for k in numbers]
    return all(node is not None and not node.why_not_ready() for node in nodes)


def health_of(sim: Simulation, k: int) -> tuple[int, str]:
    """Return the status and the text of ``/health``."""
    responses = []
    Health(sim.nodes[k], server=None).get_health(None, responses.append)
    return responses[0].status, responses[0].body.decode()


async def fill(sim: Simulation) -> None:
    await sim.store.bucket("strong/seats").overwrite_many(dict.fromkeys(SEATS, b"x"))


@asynccontextmanager
async def staying_ready(sim: Simulation, *numbers: int) -> AsyncIterator[None]:
    async def probe() -> None:
        while True:
            assert [sim.nodes[k].why_not_ready() for k in numbers] == [""] * len(numbers)
            await trio.sleep(POLL_S)

    async with background() as nursery:
        nursery.start_soon(probe)
        yield


@pytest.mark.parametrize(("nodes", "stopped"), [(3, 2), (5, 1), (5, 2), (5, 3), (5, 4)])
def test_no_strong_get_fails_if_a_node_stops_as_soon_as_a_rebuilt_one_is_ready(nodes, stopped):
    async def main(sim: Simulation) -> None:
        await fill(sim)
        sim.wipe(f"n{nodes}")
        sim.restart(nodes)
        await eventually(lambda: is_ready(sim, nodes), poll_s=POLL_S)
        assert not sim.nodes[nodes].in_sync_replicas.non_voting()
        sim.crash(stopped)
        await eventually(lambda: len(sim.nodes[nodes].view.up) < nodes)
        results = await sim.store.bucket("strong/seats").get_many(SEATS)
        assert [results[seat].one() for seat in SEATS] == [b"x"] * len(SEATS)

    Simulation(stopped, nodes, partitions=16, is_formed=True).run(main)


def test_nodes_stay_ready_while_another_joins_fails_and_is_removed():
    async def main(sim: Simulation) -> None:
        await fill(sim)
        async with staying_ready(sim, 1, 2):
            new = sim.add()
            await eventually(lambda: is_ready(sim, new), poll_s=POLL_S)
            async with staying_ready(sim, new):
                await sim.wait_converged()
            # After the second removal, all replicas of the remaining nodes bootstrap.
            for k in (new, 3):
                sim.crash(k)
                await eventually(lambda: len(sim.nodes[1].view.up) == len(sim.nodes))
                await sim.store.admin.remove(f"n{k}", force=True)
                await eventually(lambda k=k: len(sim.nodes[1].view.ring.nodes) == k - 1)
                await eventually(lambda: all(node.is_ready for node in sim.nodes.values()))

    Simulation(nodes=3, partitions=16, is_formed=True).run(main)


def test_a_node_without_a_quorum_fails_its_health_check_but_stays_ready():
    async def main(sim: Simulation) -> None:
        async with staying_ready(sim, 1, 2, 3):
            sim.split([1], [2, 3])
            await eventually(lambda: [len(sim.nodes[k].view.up) for k in (1, 2)] == [1, 2])
            assert health_of(sim, 1) == (
                503,
                "no quorum: this node reaches no majority of its region\n",
            )
            assert health_of(sim, 2) == (200, "ready\n")
            sim.heal()
            await eventually(lambda: health_of(sim, 1)[0] == 200)

    Simulation(nodes=3, partitions=4, is_formed=True).run(main)


def test_a_staged_node_that_is_down_does_not_cost_the_only_member_its_quorum():
    async def main(sim: Simulation) -> None:
        staged = sim.add(is_staged=True)
        await eventually(lambda: len(sim.nodes[1].view.up) == 2)
        sim.crash(staged)
        await eventually(lambda: len(sim.nodes[1].view.up) == 1)
        assert health_of(sim, 1)[0] == 200

    Simulation(nodes=1, partitions=4).run(main)


def test_all_nodes_get_ready_at_the_first_start_and_after_a_restart_with_one_lost_disk():
    async def main(sim: Simulation) -> None:
        assert is_ready(sim, 1, 2, 3)
        await fill(sim)
        sim.power_off("n1", "n2")
        sim.wipe("n3")
        sim.power_on("n1", "n2", "n3")
        await eventually(lambda: is_ready(sim, 1, 2, 3), timeout_s=GONE_S)

    Simulation(nodes=3, partitions=8, expect=3).run(main)


@pytest.mark.parametrize("is_formed", [True, False], ids=["began in sync", "began empty"])
def test_a_restart_of_all_nodes_does_not_wait_for_a_rebalancing(is_formed, monkeypatch):
    async def hang(*args, **named) -> None:
        await trio.sleep_forever()

    async def main(sim: Simulation) -> None:
        def bootstrapping() -> int:
            return sum(bool(node.in_sync_replicas.incomplete()) for node in sim.nodes.values())

        await fill(sim)
        sim.crash(5)
        await eventually(lambda: len(sim.nodes[1].view.up) == 4)
        # No bootstrap can finish, so a node that waited for one would never be ready.
        monkeypatch.setattr(PartitionCopier, "catch_up", hang)
        await sim.store.admin.remove("n5")
        await eventually(lambda: all(len(node.view.ring.nodes) == 4 for node in sim.nodes.values()))
        for node in sim.nodes.values():
            await node.copies.change_log.wait_flushed()  # This commits the replicas' states too.
        assert bootstrapping() >= 2
        sim.power_off("n1", "n2", "n3", "n4")
        sim.power_on("n1", "n2", "n3", "n4")
        await eventually(lambda: is_ready(sim, 1, 2, 3, 4), poll_s=POLL_S)
        assert bootstrapping()

    Simulation(nodes=5, partitions=32, is_formed=is_formed).run(main)


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_node_without_a_replica_waits_until_a_dead_member_returns_or_is_removed(is_removed):
    nodes = 3

    async def main(sim: Simulation) -> None:
        await fill(sim)
        sim.crash(2)
        sim.wipe(f"n{nodes}")
        sim.restart(nodes)
        await trio.sleep(40)
        assert "still copying" in sim.nodes[nodes].why_not_ready()
        if is_removed:
            await sim.store.admin.remove("n2", force=True)
        else:
            sim.restart(2)
        await eventually(lambda: is_ready(sim, nodes), poll_s=POLL_S)
        assert not sim.nodes[nodes].in_sync_replicas.non_voting()

    Simulation(nodes=nodes, partitions=8, is_formed=True).run(main)


def test_a_node_with_some_replicas_waits_for_a_dead_member_only_for_a_while():
    async def main(sim: Simulation) -> None:
        await fill(sim)
        sim.crash(2)
        sim.wipe("n5")
        sim.restart(5)
        began_s = sim.now
        await eventually(lambda: is_ready(sim, 5))
        assert sim.now - began_s >= GONE_S
        assert sim.nodes[5].in_sync_replicas.voting()
        assert health_of(sim, 5)[0] == 503

    Simulation(nodes=5, partitions=32, is_formed=True).run(main)


def test_a_joining_node_that_is_restarted_before_its_first_copy_keeps_waiting():
    async def main(sim: Simulation) -> None:
        await fill(sim)
        new = sim.add()
        sim.slow(new, delay_s=0.2)
        await eventually(lambda: new in sim.nodes, poll_s=POLL_S)
        await eventually(sim.nodes[new].in_sync_replicas.held, poll_s=POLL_S)
        await trio.sleep(0.1)
        sim.crash(new)
        sim.restart(new)
        await eventually(lambda: is_ready(sim, new), poll_s=POLL_S)
        assert not sim.nodes[new].in_sync_replicas.non_voting()

    Simulation(nodes=2, partitions=16, expect=2).run(main)


def test_a_joining_node_that_is_restarted_with_some_replicas_in_sync_keeps_waiting():
    async def main(sim: Simulation) -> None:
        await fill(sim)
        new = sim.add()
        await eventually(lambda: new in sim.nodes, poll_s=1e-3)
        replicas = sim.nodes[new].in_sync_replicas
        replicas.quarantined.update(range(8))  # These cannot get in sync before the restart.
        await eventually(replicas.voting)
        await trio.sleep(1)
        assert replicas.incomplete()
        sim.crash(new)
        sim.restart(new)
        await eventually(lambda: is_ready(sim, new), poll_s=1e-3)
        assert not sim.nodes[new].in_sync_replicas.non_voting()

    Simulation(nodes=2, partitions=16, is_formed=True).run(main)


def test_a_node_that_is_restarted_during_its_refill_keeps_waiting():
    async def main(sim: Simulation) -> None:
        await fill(sim)
        sim.wipe("n5")
        sim.restart(5)
        await eventually(lambda: 5 in sim.nodes, poll_s=1e-3)
        await eventually(sim.nodes[5].in_sync_replicas.voting, poll_s=1e-3)
        assert sim.nodes[5].in_sync_replicas.incomplete()
        sim.crash(5)
        sim.restart(5)
        await eventually(lambda: is_ready(sim, 5), poll_s=1e-3)
        assert not sim.nodes[5].in_sync_replicas.non_voting()

    Simulation(nodes=5, partitions=16, is_formed=True).run(main)
