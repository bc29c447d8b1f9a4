"""The settling of removals. Four nodes with the flag are enough, because all list everything."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.background.purging.neighbourhoods.removals import PAUSE_S
from dynamo_py.testing import Simulation
from dynamo_py.testing.convergence import have_settled_rosters
from dynamo_py.testing.simulation import seed_of
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.peer.replicas import ReplicaPut
from tests.simulation.test_inherited_watermarks import is_serving

KEY = routing_key("b", "k")


async def until(condition, step_s=0.1):
    with trio.fail_after(40):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(step_s)


def record_on(node):
    return node.replica.read(node.view.partition_of(KEY), KEY)[0]


def is_purged(sim):
    return not any(map(record_on, sim.nodes.values()))


def is_blocked_by(sim, k):
    blocked = [node.background.tombstone_collector.blocked() for node in sim.nodes.values()]
    return f"n{k}, which is down" in str(blocked)


async def switch(sim):
    """Switch to neighbourhoods, and return the nodes' ids by number, with the lowest id first."""
    await sim.nodes[1].membership.state.decide(has_neighbourhoods=True)
    await until(lambda: all(node.replica.gate.is_active for node in sim.nodes.values()))
    await until(lambda: have_settled_rosters(sim.nodes.values()))
    return dict(sorted(((k, n.view.me) for k, n in sim.nodes.items()), key=lambda pair: pair[1]))


async def join_beyond_split(sim, seed, sponsors):
    """Let a node join through ``seed``, and store a hint under a listing that ``seed`` lacks."""
    view, others = sim.nodes[seed].view, set(sim.nodes) - {seed, *sponsors}
    partition = view.partition_of(KEY)
    record = next(filter(None, map(record_on, sim.nodes.values())))
    k = sim.add(is_staged=True)
    host = sim.host(k)
    host.config = replace(host.config, seeds=(seed_of(sim.host(seed).config),))
    sim.split([k, seed, *sponsors], others)
    await until(lambda: k in sim.nodes, step_s=0.002)
    joiner = sim.nodes[k]
    stored = joiner.background.neighbourhoods.stored
    # The joiner needs its seed for a majority until it has started and written its listing.
    stored.on_change.subscribe(lambda: stored.has_listing and sim.split([seed], [k, *sponsors]))
    await until(lambda: joiner.replica.gate.admits(partition))
    doomed = {sim.nodes[each].view.me for each in sponsors}
    target = next(node for node in view.route(partition).primaries if node not in doomed)
    hint = ReplicaPut(partition, KEY, 0, record, target)
    joiner.replica.merge([hint], lambda error: None)
    await trio.sleep(0.2)
    assert record_on(joiner)
    assert joiner.view.me not in sim.nodes[seed].view.roster.listings
    return k


def test_a_removal_waits_for_a_new_member_that_only_another_member_knows(monkeypatch):
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.put("k", b"v", w="all")
        ids = await switch(sim)
        first, seed, *sponsors = ids
        joiner = await join_beyond_split(sim, seed, sponsors)
        for k in (joiner, *sponsors):
            sim.host(k).crash(silently=True)
        lowest = sim.nodes[first].membership
        with monkeypatch.context() as patch:
            # The roster overtakes the cluster state on its way to the lowest member.
            patch.setattr(lowest, "receive_table", lambda table, is_authenticated: False)
            removals = [lowest.state.removal_of(ids[k]) for k in sponsors]
            for node in sim.nodes.values():
                await node.membership.state.decide(members=removals)
            sim.heal()
            await until(lambda: ids[seed] in lowest.view.up)
            await trio.sleep(3 * PAUSE_S)
        await sim.wait_converged()
        await bucket.delete("k")
        await until(lambda: is_blocked_by(sim, joiner) or is_purged(sim))
        sim.restart(joiner)
        await until(lambda: joiner in sim.nodes and not record_on(sim.nodes[joiner]))
        assert not (await bucket.get("k", r="all")).values
        await until(lambda: is_purged(sim) and not lowest.view.unsettled_removals())

    Simulation(nodes=4, partitions=8, is_formed=True, forget_after_s=1.0).run(main)


def test_the_status_names_the_dead_members_that_a_removal_waits_for():
    async def main(sim):
        async def warnings_after_removing(k):
            await state.decide(members=[state.removal_of(ids[k])])
            await trio.sleep(3 * PAUSE_S)
            return [each for each in (await sim.store.admin.status()).warnings if "settle" in each]

        ids = await switch(sim)
        first, *_, removed, dead = ids
        state = sim.nodes[first].membership.state
        sim.crash(removed)
        sim.crash(dead)
        await sim.wait_converged()
        [warning] = await warnings_after_removing(removed)
        assert f"n{first}: cannot settle the removal of n{removed} without n{dead}," in warning
        assert not await warnings_after_removing(dead)
        assert not sim.nodes[first].view.unsettled_removals()

    Simulation(nodes=5, partitions=8, is_formed=True).run(main)


@pytest.mark.slow
def test_a_removal_settles_although_a_different_member_is_down_at_each_moment():
    async def main(sim):
        def unsettled():
            parts = (node.background.neighbourhoods for node in sim.nodes.values())
            return {part.metrics()["partitions_unsettled"] for part in parts}

        async def crash_then_restart(crashed, restarted):
            sim.crash(crashed)
            sim.restart(restarted)
            # It need not become ready, because a new replica may wait for the crashed node.
            await until(lambda: restarted in sim.nodes and is_serving(sim.nodes[restarted]))
            await trio.sleep(3 * PAUSE_S)

        ids = await switch(sim)
        lowest, *_, one, other, removed = ids
        state = sim.nodes[lowest].membership.state
        sim.crash(removed)
        sim.crash(one)
        await state.decide(members=[state.removal_of(ids[removed])])
        await until(lambda: unsettled() == {8})
        # The answers are lost with the process that has collected them.
        await crash_then_restart(lowest, one)
        await until(lambda: not any(n.view.is_up(ids[lowest]) for n in sim.nodes.values()))
        await crash_then_restart(other, lowest)
        assert unsettled() == {8}
        await crash_then_restart(one, other)
        await until(lambda: unsettled() == {0})
        assert one not in sim.nodes

    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


@pytest.mark.slow
def test_the_digests_of_a_removed_member_are_discarded():
    async def main(sim):
        ids = await switch(sim)

        def is_remembered():
            services = (node.background.neighbourhoods for node in sim.nodes.values())
            return any(ids[4] in service._sharing._shared for service in services)

        assert is_remembered()
        sim.host(4).retire()
        await until(lambda: ids[4] not in sim.nodes[1].view.up)
        await sim.store.admin.remove("n4")
        await until(lambda: not is_remembered())

    Simulation(nodes=4, partitions=8).run(main)
