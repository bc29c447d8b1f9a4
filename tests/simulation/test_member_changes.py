"""Nodes join, leave and are removed, also while others are down or the network is split."""

from __future__ import annotations

import msgspec
import pytest
import trio

from dynamo_py.cluster.maps.members import JOINING, MEMBER
from dynamo_py.cluster.state import save
from dynamo_py.errors import NodeRemoved, WrongState
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.members import Changed, ChangeMember, ClearChanges, CommitChanges
from dynamo_py.wire.messages import Message

pytestmark = pytest.mark.slow

MOVED_S = 120.0


async def ask(sim: Simulation, k: int, message: Message) -> Changed:
    """Have node ``k`` answer an operator's request."""
    reply = await sim.nodes[k].requests.ask(message, timeout_s=20)
    assert isinstance(reply, Changed)
    return reply


async def wait_members(sim: Simulation, *names: str) -> None:
    """Wait until all nodes that run know exactly these members."""
    with trio.fail_after(MOVED_S):
        while True:
            known = [{seen.name for seen in n.view.nodes.values()} for n in sim.nodes.values()]
            if known and all(each == set(names) for each in known):
                return
            await trio.sleep(0.1)


async def put_all(sim: Simulation) -> None:
    for number in range(20):
        await sim.store.bucket("b").put(f"k{number}", b"v", w="all")


def is_linked_to_all(node) -> bool:
    return all(map(node.links.is_connected, node.view.peer_addresses.values()))


async def check_all(sim: Simulation) -> None:
    for number in range(20):
        found = await sim.store.bucket("b").get(f"k{number}", r="all")
        assert (found.values, found.degraded) == ((b"v",), False)


async def wait_retired(sim: Simulation, k: int) -> None:
    """Wait until node ``k`` has left the cluster, or was removed from it."""
    with trio.fail_after(MOVED_S):
        while not sim.host(k).is_retired:  # noqa: ASYNC110
            await trio.sleep(0.1)


def test_a_node_that_is_staged_to_join_gets_tokens_after_the_commit():
    async def main(sim: Simulation) -> None:
        k = sim.add(is_staged=True)
        await wait_members(sim, "n1", "n2", "n3")
        await sim.wait_converged()
        node, admin = sim.nodes[k], sim.store.admin
        seen = sim.nodes[1].view.named("n3")
        assert seen is not None
        assert seen.membership == JOINING
        line = "n3 is staged to join: `dyn-cli cluster plan`, then `commit`"
        assert line in (await admin.status()).waiting_for
        plan = await admin.plan()
        assert plan.staged == ["n3 joins"]
        assert "n3" in {move.receiver for move in plan.moves}
        assert not node.view.ring.tokens_of(node.view.me)
        done = await admin.commit()
        assert (done.done, done.staged) == (["n3 joins"], [])
        await trio.sleep(5)
        await sim.wait_converged()
        assert node.view.ring.tokens_of(node.view.me)
        assert node.view.nodes[node.view.me].membership == MEMBER

    Simulation(seed=1, nodes=2).run(main)


def test_a_node_that_is_staged_to_join_ends_when_the_changes_are_cleared():
    async def main(sim: Simulation) -> None:
        k = sim.add(is_staged=True)
        await wait_members(sim, "n1", "n2", "n3")
        assert (await sim.store.admin.clear()).done == ["n3 is removed"]
        await wait_retired(sim, k)
        assert isinstance(sim.host(k).exit_error, NodeRemoved)

    Simulation(seed=1, nodes=2).run(main)


def test_a_leaving_node_gives_its_data_away_and_ends_without_an_error():
    async def main(sim: Simulation) -> None:
        await put_all(sim)
        sim.crash(3)
        await sim.wait_converged()
        assert (await sim.store.admin.leave("n4")).done == ["n4 leaves"]
        await trio.sleep(10)
        waits = (await sim.store.admin.status()).waiting_for
        assert any(line.endswith("away: n3 is down") for line in waits)
        assert not sim.host(4).is_retired
        sim.restart(3)
        await wait_retired(sim, 4)
        assert sim.host(4).exit_error is None
        await wait_members(sim, "n1", "n2", "n3")
        await sim.wait_converged()
        await check_all(sim)

    Simulation(seed=1, nodes=4).run(main)


def test_a_node_that_is_killed_while_it_leaves_announces_it_at_the_next_start():
    async def main(sim: Simulation) -> None:
        node = sim.nodes[4]
        state = node.membership.state
        decide = state.decide

        async def decide_or_die(entries=(), members=()):
            if not members:
                await decide(entries)
                return
            merged = state.members.merged(members).entries
            await save(node.committer, msgspec.structs.replace(state.message(), members=merged))
            sim.crash(4)
            await trio.sleep_forever()

        state.decide = decide_or_die  # type: ignore[method-assign,assignment]
        await sim.store.admin.leave("n4")
        with trio.fail_after(MOVED_S):
            while sim.host(4).is_running:  # noqa: ASYNC110
                await trio.sleep(0.1)
        assert sim.nodes[1].view.named("n4") is not None
        sim.restart(4)
        await wait_retired(sim, 4)
        assert isinstance(sim.host(4).exit_error, NodeRemoved)
        await wait_members(sim, "n1", "n2", "n3")

    Simulation(seed=1, nodes=4).run(main)


def test_a_node_that_is_removed_while_it_runs_ends():
    async def main(sim: Simulation) -> None:
        with pytest.raises(WrongState, match="n4 is up: let it leave"):
            await sim.store.admin.remove("n4")
        await sim.store.admin.remove("n4", force=True)
        await wait_retired(sim, 4)
        assert isinstance(sim.host(4).exit_error, NodeRemoved)

    Simulation(seed=1, nodes=4).run(main)


def test_a_node_that_was_down_learns_of_a_removal_when_it_starts():
    async def main(sim: Simulation) -> None:
        sim.crash(3)
        sim.crash(4)
        await sim.wait_converged()
        with pytest.raises(WrongState, match="n3 does not answer"):
            await sim.store.admin.remove("n4")
        await sim.store.admin.remove("n4", force=True)
        sim.restart(3)
        await wait_members(sim, "n1", "n2", "n3")
        await sim.wait_converged()
        sim.restart(4)
        await wait_retired(sim, 4)
        assert isinstance(sim.host(4).exit_error, NodeRemoved)

    Simulation(seed=1, nodes=4).run(main)


def test_changes_that_are_committed_on_either_side_of_a_split_hold_on_both():
    async def main(sim: Simulation) -> None:
        numbers = range(1, 7)
        names = {k: sim.host(k).name for k in numbers}
        await put_all(sim)
        # Both sides know of the staged change: one commits it, and the other clears it.
        await ask(sim, 1, ChangeMember("leave", names[3], is_staged=True))
        await sim.wait_converged()
        sim.split([1, 2, 3], [4, 5, 6])
        await trio.sleep(10)
        assert (await ask(sim, 1, CommitChanges())).done == [f"{names[3]} leaves"]
        assert (await ask(sim, 4, ClearChanges())).done
        # Later versions of a change that is only staged undo no committed one.
        for _ in range(2):
            await ask(sim, 4, ChangeMember("leave", names[3], is_staged=True, force=True))
            await ask(sim, 4, ClearChanges())
        assert (await ask(sim, 4, ChangeMember("leave", names[6]))).done == [f"{names[6]} leaves"]
        sim.heal()
        await wait_members(sim, *(names[k] for k in (1, 2, 4, 5)))
        await sim.wait_converged()
        await check_all(sim)

    Simulation(seed=7, nodes=6).run(main)


def test_a_leaving_that_is_undone_on_one_side_of_a_split_is_undone_on_both():
    async def main(sim: Simulation) -> None:
        names = [sim.host(k).name for k in range(1, 7)]
        await put_all(sim)
        sim.crash(5)  # Without it, node 3 cannot give all its tokens away.
        assert (await ask(sim, 1, ChangeMember("leave", names[2]))).done == [f"{names[2]} leaves"]
        sim.split([1, 2, 3], [4, 6])
        assert (await ask(sim, 1, ChangeMember("join", names[2]))).done == [f"{names[2]} joins"]
        # The other side does not know that node 3 is to stay.
        await ask(sim, 4, ChangeMember("leave", names[5], force=True))
        await trio.sleep(10)
        sim.heal()
        sim.restart(5)
        await wait_members(sim, *names[:5])
        with trio.fail_after(MOVED_S):
            while not (sim.is_converged() and sim.has_tokens_in_place()):  # noqa: ASYNC110
                await trio.sleep(0.1)
            # Gossip can converge through other nodes before every link is back.
            while not all(map(is_linked_to_all, sim.nodes.values())):  # noqa: ASYNC110
                await trio.sleep(0.1)
        assert sim.nodes[3].view.ring.tokens_of(sim.nodes[3].view.me)
        await check_all(sim)

    Simulation(seed=8, nodes=6).run(main)


def test_an_old_directory_of_an_only_replica_brings_nothing_back_of_what_was_given_away_since():
    """Where N is 1 it keeps what no other node has; by its own, old table that was too much."""

    async def main(sim: Simulation) -> None:
        bucket, node = sim.store.bucket("b"), sim.nodes[1]
        keys = [f"k{number}" for number in range(100)]
        await trio.sleep(10)
        for key in keys:
            await bucket.put(key, b"v")
        await trio.sleep(3)
        copy = sim.host(1).disk.snapshot()
        had = len(node.view.ring.tokens_of(node.view.me))
        sim.add()
        await trio.sleep(15)
        for key in keys:
            await bucket.delete(key)
        with trio.fail_after(MOVED_S):
            while not all(each.copies.is_empty() for each in sim.nodes.values()):  # noqa: ASYNC110
                await trio.sleep(1)
        sim.crash(1)
        sim.host(1).disk.roll_back(copy)
        sim.restart(1)
        await trio.sleep(30)
        node = sim.nodes[1]
        assert 0 < len(node.view.ring.tokens_of(node.view.me)) < had
        assert not node.copies.is_empty()
        assert [k for k, other in sim.nodes.items() if k != 1 and not other.copies.is_empty()] == []

    Simulation(seed=1, nodes=2, replicas=1, partitions=16, forget_after_s=1.0).run(main)


def test_an_old_directory_keeps_what_only_a_lost_node_had_besides():
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b")
        keys = [f"k{number}" for number in range(50)]
        for key in keys:
            await bucket.put(key, b"v", w="all")
        await trio.sleep(3)
        copy = sim.host(1).disk.snapshot()
        for _ in range(5):  # Tombstones are collected, after which the copy is too old.
            await bucket.put("goes", b"v", w="all")
            await bucket.delete("goes")
            await trio.sleep(5)
        sim.crash(1)
        sim.crash(2)
        sim.host(1).disk.roll_back(copy)
        sim.restart(1)
        await trio.sleep(30)
        await sim.store.admin.remove("n2", force=True)
        await sim.wait_converged()
        assert [(await bucket.get(key)).values for key in keys] == [(b"v",)] * len(keys)

    Simulation(seed=1, nodes=3, replicas=2, partitions=16, forget_after_s=1.0).run(main)


def test_a_node_beyond_the_partitions_serves_and_gets_a_token_when_another_leaves():
    async def main(sim: Simulation) -> None:
        spare = sim.add()
        await sim.wait_converged()
        assert sim.nodes[spare].why_not_serving() == ""
        status = await sim.store.admin.status()
        assert status.waiting_for == []
        assert any(line.startswith(f"n{spare}: gets no token") for line in status.warnings)
        await sim.store.admin.leave("n1")
        with trio.fail_after(30):
            while not sim.nodes[spare].in_sync_replicas.held():
                await sim.nodes[spare].membership.changed.wait()
        assert not any("token" in line for line in (await sim.store.admin.status()).warnings)

    Simulation(nodes=4, partitions=4).run(main)


def test_a_staged_node_says_that_it_waits_for_the_commit():
    async def main(sim: Simulation) -> None:
        staged = sim.add(is_staged=True)
        await sim.wait_converged()
        await sim.nodes[staged].background.rollback_detection.confirmed.wait()
        assert "staged to join" in sim.nodes[staged].why_not_serving()

    Simulation(nodes=3).run(main)


def test_a_join_beside_a_dead_node_leaves_every_partition_its_majority():
    async def main(sim: Simulation) -> None:
        await put_all(sim)
        sim.crash(2)
        await trio.sleep(3)
        sim.add()
        await trio.sleep(10)
        assert "n2 is down" in str([n.background.sender.blocked() for n in sim.nodes.values()])
        scan = sim.store.bucket("b").scan()
        assert (len([key async for key in scan]), scan.degraded) == (20, False)
        sim.restart(2)
        await trio.sleep(1)
        await sim.wait_converged()

    Simulation(seed=3, nodes=3, is_formed=True).run(main)


@pytest.mark.parametrize(("seed", "added", "keys"), [(1, 3, 200), (1, 5, 200), (2, 3, 0)])
def test_concurrent_joins_beside_a_dead_node_leave_every_partition_its_majority(seed, added, keys):
    async def main(sim: Simulation) -> None:
        await sim.store.bucket("b").overwrite_many({f"k{i}": b"v" for i in range(keys)})
        sim.crash(3)
        await trio.sleep(10)
        for host in sim.hosts:
            host.disk_delays_s.append(0.03)  # Transfers could overlap while owners store them.
        joiners = [sim.add() for _ in range(added)]
        await trio.sleep(15)
        scan = sim.store.bucket("b").scan()
        assert (len([key async for key in scan]), scan.degraded) == (keys, False)
        ring = sim.nodes[1].view.ring
        assert all(ring.tokens_of(sim.nodes[k].view.me) for k in joiners)
        sim.restart(3)
        await trio.sleep(1)
        await sim.wait_converged()

    Simulation(seed=seed, nodes=8, partitions=64, is_formed=True).run(main)
