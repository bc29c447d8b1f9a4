"""Purging after the loss of the only member that knew of a join.

A staged node is in no neighbourhood, so four nodes with the flag are enough to make it an outsider.
"""

from __future__ import annotations

import pytest
import trio

from dynamo_py.background.purging.neighbourhoods.admissions import WITHDRAW_S
from dynamo_py.errors import NodeUnavailable
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.peer.replicas import ReplicaPut
from dynamo_py.wire.reasons.sentences import all_purging_blocked

pytestmark = pytest.mark.slow

SEED, SURVIVORS, JOINER = 1, (2, 3, 4), 5
KEY = routing_key("b", "k")


async def until(condition):
    with trio.fail_after(40):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.1)


def record_on(node):
    return node.replica.read(node.view.partition_of(KEY), KEY)[0]


def is_purged(sim):
    return not any(map(record_on, sim.nodes.values()))


def is_blocked_by_joiner(sim):
    blocked = [node.background.tombstone_collector.blocked() for node in sim.nodes.values()]
    return f"n{JOINER}, which is down" in str(blocked)


async def join_unnoticed(sim):
    """Let a node join beyond a split and store a hint, and crash it together with its seed."""
    seed = sim.nodes[SEED]
    await sim.store.bucket("b").put("k", b"v", w="all")
    partition = seed.view.partition_of(KEY)
    target = next(n for n in seed.view.route(partition).primaries if n != seed.view.me)
    record = next(filter(None, map(record_on, sim.nodes.values())))
    sim.split([SEED], SURVIVORS)
    sim.add(is_staged=True)
    sim.split([JOINER], SURVIVORS)
    await until(lambda: JOINER in sim.nodes)
    joiner = sim.nodes[JOINER]
    joiner.replica.merge([ReplicaPut(partition, KEY, 0, record, target)], lambda error: None)
    await trio.sleep(0.2)
    entry = joiner.view.members.get(joiner.view.me)
    for k in (SEED, JOINER):
        sim.host(k).crash(silently=True)  # Otherwise, the kernel would still deliver the news.
    sim.heal()
    await sim.wait_converged()
    return entry


async def remove_seed(sim):
    sim.host(SEED).retire()
    await sim.store.admin.remove(f"n{SEED}", force=True)


async def wipe_seed(sim):
    sim.host(SEED).disk.wipe()
    sim.restart(SEED)
    await until(lambda: SEED in sim.nodes)


async def switch(sim):
    await sim.nodes[SURVIVORS[0]].membership.state.decide(has_neighbourhoods=True)


async def lose_and_switch(sim, lose_seed):
    await lose_seed(sim)
    await switch(sim)
    await sim.wait_converged()


async def deliver_hint(sim):
    """Start the joiner, and return the key's values once it has delivered its hint."""
    sim.restart(JOINER)
    await until(lambda: JOINER in sim.nodes and not record_on(sim.nodes[JOINER]))
    return (await sim.store.bucket("b").get("k", r="all")).values


def run(main):
    Simulation(nodes=4, partitions=8, is_formed=True, forget_after_s=1.0).run(main)


@pytest.mark.parametrize("lose_seed", [remove_seed, wipe_seed])
def test_an_old_member_that_becomes_known_after_the_switch_blocks_the_purge(lose_seed):
    async def main(sim):
        entry = await join_unnoticed(sim)
        await lose_and_switch(sim, lose_seed)
        await until(lambda: not sim.nodes[SURVIVORS[0]].view.unsettled_removals())
        await sim.nodes[SURVIVORS[0]].membership.state.decide(members=[entry])
        await sim.store.bucket("b").delete("k")
        await until(lambda: is_blocked_by_joiner(sim) or is_purged(sim))
        assert all_purging_blocked(f"n{JOINER}") in (await sim.store.admin.status()).wait_reasons
        assert not await deliver_hint(sim)
        await until(lambda: is_purged(sim))

    run(main)


def test_the_answer_to_a_removal_names_the_old_members_that_only_this_node_knows():
    async def main(sim):
        entry = await join_unnoticed(sim)
        await lose_and_switch(sim, remove_seed)
        await until(lambda: not any(n.view.unsettled_removals() for n in sim.nodes.values()))
        asker, witness = (sim.nodes[k] for k in SURVIVORS[:2])
        removed = [each.node for each in asker.view.members.entries if each.name == f"n{SEED}"]
        witness.membership.state.merge((), [entry])
        sharing = asker.background.neighbourhoods._sharing
        with pytest.raises(NodeUnavailable, match="does not know yet"):
            await sharing.exchange(witness.view.me, removed=removed)

    run(main)


def test_no_node_withdraws_until_every_old_member_has_the_flag():
    async def main(sim):
        def has_withdrawn(node):
            return any(each.withdrawn_at for each in node.view.roster.listings.values())

        sim.crash(SEED)
        await switch(sim)
        await until(lambda: all(node.replica.gate.is_active for node in sim.nodes.values()))
        leaver = sim.nodes[SURVIVORS[0]]
        admissions = leaver.background.neighbourhoods._admissions
        admissions._near = lambda: 1
        admissions.notify()
        await trio.sleep(2 * WITHDRAW_S)
        assert not has_withdrawn(leaver)
        sim.restart(SEED)
        await until(lambda: has_withdrawn(leaver))

    run(main)


@pytest.mark.parametrize(("lose_seed", "switches"), [(remove_seed, False), (wipe_seed, True)])
def test_a_member_that_no_survivor_knows_keeps_even_its_deleted_values(lose_seed, switches):
    """This is the limit in docs/design/tombstones.md. The hint might be an undelivered write."""

    async def main(sim):
        await join_unnoticed(sim)
        await (lose_and_switch(sim, lose_seed) if switches else lose_seed(sim))
        await sim.store.bucket("b").delete("k")
        await until(lambda: is_purged(sim))
        assert await deliver_hint(sim) == (b"v",)

    run(main)
