"""Everyday administration works in a large cluster, although some members are down."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dyn_cli.cluster.repair import _check
from dynamo_py.cluster.joining.joining import admit
from dynamo_py.errors import CursorExpired, QuorumNotMet, WrongState
from dynamo_py.gossip import GossipConfig
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.change_log import GetLogStarts
from dynamo_py.wire.peer.membership import Join
from dynamo_py.wire.reasons.sentences import all_purging_blocked, wait_line


async def until(condition):
    with trio.fail_after(90):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.1)


@pytest.mark.slow
def test_only_a_dead_member_that_shares_data_prevents_a_removal():
    async def main(sim):
        admin, view = sim.store.admin, sim.nodes[1].view
        held = {k: view.placement.partitions_of(node.view.me) for k, node in sim.nodes.items()}
        near = next(k for k in held if k != 1 and held[k] & held[1])
        listed = {k: view.placement.partitions_near(node.view.me) for k, node in sim.nodes.items()}
        far = next(k for k in held if listed[k].isdisjoint(held[1] | held[near]))
        for k in (1, near, far):
            sim.crash(k)
        await sim.wait_converged()
        await admin.set_bucket("people", codec="json")
        with pytest.raises(WrongState, match=f"n{near} does not answer"):
            await admin.remove("n1")
        await admin.remove(f"n{far}")
        await trio.sleep(1)
        assert {len(node.view.nodes) for node in sim.nodes.values()} == {29}

    Simulation(nodes=30, partitions=32, is_formed=True).run(main)


@pytest.mark.slow
def test_the_release_and_address_of_a_member_outlive_its_gossip_record(monkeypatch):
    async def main(sim):
        dead = sim.nodes[3].view.me
        address = sim.nodes[1].view.address_of(dead)
        sim.crash(3)
        await until(lambda: all(node.view.nodes[dead].level < 0 for node in sim.nodes.values()))
        await sim.store.admin.set_bucket("a", codec="json", index="x.y")
        for k in (1, 2):
            sim.crash(k)
            sim.restart(k)
        await sim.wait_converged()
        await sim.store.admin.set_bucket("b", codec="json", index="x.y")
        assert {node.view.address_of(dead) for node in sim.nodes.values()} == {address}

    monkeypatch.setattr("dynamo_py.gossip.GossipConfig", partial(GossipConfig, forget_after_s=5))
    Simulation(partitions=8).run(main)


@pytest.mark.slow
def test_a_node_that_fails_while_joining_blocks_no_other_neighbourhood():
    async def main(sim):
        seed, bucket = sim.nodes[1], sim.store.bucket("b")
        join = Join(bytes(16), "lost", "", 1, "", is_staged=True)
        await admit(seed.membership.state, seed.view, join, is_serving=True)
        later = sim.add()
        await until(lambda: later in sim.nodes and sim.nodes[later].is_ready)
        await bucket.put("k", b"v")
        await bucket.delete("k")
        address = seed.view.partition_of(key := routing_key("b", "k")), key
        await until(lambda: not any(node.replica.read(*address)[0] for node in sim.nodes.values()))

    Simulation(nodes=13, partitions=16, is_formed=True, forget_after_s=1.0).run(main)


@pytest.mark.slow
def test_the_status_names_a_member_that_holds_up_the_switch_or_a_leave():
    async def main(sim):
        admin = sim.store.admin
        *primaries, dead = (await admin.explain("b", "k")).primaries
        sim.crash(int(dead[1:]))
        await sim.wait_converged()
        await sim.nodes[int(primaries[0][1:])].membership.state.decide(has_neighbourhoods=True)
        await trio.sleep(1)
        holder = (await sim.store.bucket("b").put("k", b"v", w=3)).hinted[0].holder
        waits = {wait_line(all_purging_blocked(dead)), f"{holder} keeps 1 hint for others"}
        assert waits <= set((await admin.status()).waiting_for)
        await admin.leave(holder, force=True)
        await trio.sleep(1)
        warning = f"{holder}: cannot finish leaving: bring back {dead}"
        assert warning in (await admin.status()).warnings

    Simulation(nodes=5, partitions=8, is_formed=True).run(main)


@pytest.mark.slow
def test_a_node_that_dies_right_after_the_cluster_has_grown_blocks_only_some_partitions():
    async def main(sim):
        added = {sim.add() for _ in range(4)}
        await until(lambda: added <= sim.nodes.keys())
        await sim.wait_converged()
        dead = sim.nodes[3].view.me
        sim.crash(3)
        await until(lambda: any(dead not in sim.nodes[1].view.holders(at) for at in range(16)))

    Simulation(nodes=12, partitions=16, is_formed=True).run(main)


@pytest.mark.slow
def test_a_dead_outsider_neither_fails_a_check_nor_keeps_a_lost_cursor_waiting(monkeypatch):
    async def main(sim):
        bucket, view = sim.store.bucket("sorted/b"), sim.nodes[1].view
        numbers = {node.view.me: k for k, node in sim.nodes.items()}
        near = view.placement.neighbourhood(view.partition_of(routing_key("sorted/b", "g/k")))
        await bucket.put("g/k", b"v")
        (change,) = [each async for each in bucket.changes(prefix="g/", follow=False)]
        sim.crash(dead := numbers[min(numbers.keys() - near)])
        await sim.wait_converged()
        checked = await _check(sim.store, f"n{numbers[near[6]]}", 10)
        assert (checked.in_sync, checked.reasons, checked.ignored) == (True, [], [f"n{dead}"])
        for k in map(numbers.get, near[:3]):
            sim.crash(k)
            sim.host(k).disk.wipe()
            sim.restart(k)
        await trio.sleep(15)
        warnings = (await sim.store.admin.status()).warnings
        assert any(each.endswith(f"copying: bring back n{dead}") for each in warnings)
        # A member that is only slow may still have the log.
        slow, real_ask = max(numbers.keys() - near), Peers.ask

        def ask(peers, view, node, message, **options):
            if (node, message) != (slow, GetLogStarts()):
                real_ask(peers, view, node, message, **options)

        with monkeypatch.context() as patch:
            patch.setattr(Peers, "ask", ask)
            with pytest.raises(QuorumNotMet):
                await anext(aiter(bucket.changes(change.cursor, "g/", follow=False, timeout=2)))
        with pytest.raises(CursorExpired):
            await anext(aiter(bucket.changes(change.cursor, "g/", follow=False)))

    Simulation(nodes=14, partitions=16, is_formed=True).run(main)


@pytest.mark.slow
def test_the_release_that_regions_imply_does_not_replace_a_stored_release(monkeypatch):
    async def main(sim):
        dead = sim.nodes[3].view.me
        sim.crash(3)
        await until(lambda: sim.nodes[1].view.nodes[dead].level < LEVEL)
        await trio.sleep(2)
        sim.crash(1)
        sim.restart(1)
        await sim.wait_converged()
        sim.nodes[1].view.require_support(LEVEL, "new features", if_unknown="reject")

    monkeypatch.setattr("dynamo_py.gossip.GossipConfig", partial(GossipConfig, forget_after_s=5))
    Simulation(regions={"eu": 3}, partitions=8).run(main)
