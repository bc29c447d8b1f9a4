"""Gets store nothing while a node is down, and that node's proposals cannot contradict them."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import ConditionFailed
from dynamo_py.background.repair.anti_entropy.scheduler import ExchangeScheduler
from dynamo_py.errors import QuorumNotMet
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.strong.coordinator import SETTLE_S, StrongCoordinator
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.cuts import TakeCut
from dynamo_py.wire.client.values import MAJORITY, Get, Quorum, Scan
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.ballots import AskPromise
from dynamo_py.wire.peer.replicas import GetPage, Page
from dynamo_py.wire.peer.transactions import CommitStep
from simulated_regions import eventually

pytestmark = pytest.mark.slow

NAMES = "strong/names"
KEY = routing_key(NAMES, "k")


def test_requests_for_missing_keys_store_nothing_while_a_machine_is_down():
    async def main(sim):
        names = sim.store.bucket(NAMES)
        await names.put("k", b"taken")
        context = (await names.get("k")).context

        async def read_several(tx):
            return [await tx.read(names, each) for each in ("k", key, key + "b")]

        sim.power_off("b")
        await eventually(lambda: all(len(node.view.up) == 4 for node in sim.nodes.values()))
        for key in map(str, range(20)):
            assert not (await names.get(key)).values
            await names.get_many([key, key + "a"])
            await names.delete(key)
            await names.delete(key, context=(await names.get(key)).context)
            assert not await names.expire(key, 10)
            with pytest.raises(ConditionFailed):
                await names.put(key, b"value", context=context)
            with pytest.raises(ConditionFailed):
                await names.counter(key).add(-1, minimum=0)
            await sim.store.transaction(read_several)
        await trio.sleep(1)
        pages = (n.replica.scan(at, b"", 99) for n in sim.nodes.values() for at in range(16))
        assert {key for page in pages for key, _ in page.rows} == {KEY}

    Simulation(machines=dict.fromkeys("abc", 2), partitions=16, is_formed=True).run(main)


def test_a_node_that_has_never_seen_the_dead_member_learns_its_level_when_it_joins():
    async def main(sim):
        await eventually(lambda: all(len(n.view.last_levels) == 5 for n in sim.nodes.values()))
        await trio.sleep(1)
        sim.power_off("a", "b", "c")
        sim.host(3).disk.wipe()
        for k in range(1, 6):
            sim.restart(k)
        await eventually(lambda: len(sim.nodes) == 5)
        sim.add_machine("d", 1)
        await eventually(lambda: [len(n.view.up) for n in sim.nodes.values()] == [6] * 6)
        await eventually(
            lambda: not any(n.view.members_that_may_lack(LEVEL) for n in sim.nodes.values())
        )

    Simulation(machines=dict.fromkeys("abc", 2), partitions=16, is_formed=True).run(main)


def placement(sim):
    """Return the partition of `KEY`, followed by the numbers of its primaries."""
    view = next(iter(sim.nodes.values())).view
    partition = view.partition_of(KEY)
    return partition, *(int(view.name_of(n)[1:]) for n in view.route(partition).primaries)


async def crash_with_a_void_proposal(sim):
    names, (partition, first, *others) = sim.store.bucket(NAMES), placement(sim)
    await names.put("k", b"old")
    await trio.sleep(1)
    # The coordinator crashes after it has stored its next proposal, which no other node gets.
    proposals = sim.nodes[first].proposals
    async with trio.open_nursery() as nursery:
        nursery.start_soon(names.overwrite, "k", b"hidden")
        await eventually(lambda: proposals.is_undecided(partition, KEY), poll_s=1e-5)
        sim.split([first], others)
        nursery.cancel_scope.cancel()
    await trio.sleep(0.1)
    assert proposals.is_undecided(partition, KEY)
    sim.crash(first)
    await trio.sleep(6)
    terms = sim.nodes[others[0]].coordinators.strong.terms
    await terms.hold(partition, deadline=float("inf"), unable=())
    await eventually(lambda: sim.nodes[others[1]].proposals.seal_of(partition), poll_s=0.1)
    sim.heal()
    return partition, first, *others


def test_a_void_proposal_is_replaced_without_any_request():
    async def main(sim):
        partition, first, *_ = await crash_with_a_void_proposal(sim)
        sim.restart(first)
        await trio.sleep(5 * SETTLE_S)
        for node in sim.nodes.values():
            assert b"old" in node.proposals.newest(partition, KEY)
            assert not node.proposals.undecided()

    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


def test_a_seal_keeps_a_chosen_write_that_one_replica_has_only_as_a_proposal(monkeypatch):
    async def main(sim):
        names, (partition, first, second, third) = sim.store.bucket(NAMES), placement(sim)
        await names.get("k")
        sim.split([first], [third])
        await names.put("k", b"taken")
        assert sim.nodes[second].proposals.is_undecided(partition, KEY)
        sim.crash(second)
        sim.crash(third)  # This discards the proposal that is in transit.
        sim.heal()
        sim.restart(third)
        await trio.sleep(6)
        assert sim.nodes[third].proposals.newest(partition, KEY) is None
        terms = sim.nodes[first].coordinators.strong.terms
        terms.end_all()
        await terms.hold(partition, deadline=float("inf"), unable=())
        await eventually(lambda: sim.nodes[third].proposals.seal_of(partition), poll_s=0.1)
        await trio.sleep(SETTLE_S)
        sim.crash(first)
        sim.restart(second)
        await trio.sleep(6)
        assert (await names.get("k")).one() == b"taken"

    monkeypatch.setattr(ExchangeScheduler, "run", never_run)
    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


async def never_run(*arguments):
    await trio.sleep_forever()


def test_a_scan_finds_a_write_although_a_seal_falls_between_its_replies(monkeypatch):
    async def main(sim):
        names, (partition, first, second, third) = sim.store.bucket(NAMES), placement(sim)
        await names.get("k")
        sim.split([first], [third])
        await names.put("k", b"taken")
        sim.crash(second)
        sim.crash(third)
        sim.heal()
        sim.restart(third)
        await trio.sleep(6)
        # The third primary would answer a scan without the write now.
        assert sim.nodes[third].proposals.newest(partition, KEY) is None
        terms = sim.nodes[first].coordinators.strong.terms
        terms.end_all()
        await terms.hold(partition, deadline=float("inf"), unable=())
        await eventually(lambda: sim.nodes[third].proposals.seal_of(partition), poll_s=0.1)
        sim.restart(second)
        await trio.sleep(6)
        terms = sim.nodes[second].coordinators.strong.terms
        await terms.hold(partition, deadline=float("inf"), unable=())
        assert sim.nodes[second].proposals.seal_of(partition)
        # Replay that early reply, so that the scan depends on the second primary.
        sim.crash(first)
        handlers = sim.nodes[third].replica_service.requests.handlers
        handlers[GetPage] = lambda asked, reply: reply(Page([], None, []))
        page = await ask(sim, Scan(partition, KEY[:-1], b"", 10, Quorum(MAJORITY), 0), second)
        assert page.keys == [KEY]

    monkeypatch.setattr(ExchangeScheduler, "run", never_run)
    monkeypatch.setattr(StrongCoordinator, "settle", never_run)
    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


async def ask(sim, message, node):
    reply = AwaitedReply()
    sim.nodes[node].requests.take_request(message, timeout_s=10, user=None, on_reply=reply)
    return await reply.wait()


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_cut_does_not_show_a_void_proposal(monkeypatch, is_adopted):
    async def main(sim):
        partition, first, second, third = await crash_with_a_void_proposal(sim)
        sim.restart(first)
        await trio.sleep(6)
        if is_adopted:
            sim.nodes[second].coordinators.strong.terms.held(sim.nodes[second].view, partition)
            await eventually(lambda: sim.nodes[second].proposals.void_keys(partition))
        else:
            sim.crash(third)
            await trio.sleep(6)
        with pytest.raises(QuorumNotMet, match="undecided"):
            await ask(sim, TakeCut((b"",)), first)

    monkeypatch.setattr(StrongCoordinator, "settle", never_run)
    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


def test_a_downgraded_coordinator_cannot_choose_its_void_proposal(monkeypatch):
    async def main(sim):
        partition, first, second, _ = await crash_with_a_void_proposal(sim)
        old = sim.nodes[second].view.route(partition).primaries[0]

        def ask_promise(*fields, knows_seals):
            return AskPromise(*fields, knows_seals=old not in fields)

        monkeypatch.setattr("dynamo_py.requests.strong.terms.AskPromise", ask_promise)
        monkeypatch.setattr("dynamo_py.requests.strong.terms.LEVEL_WITH_SEALS", LEVEL + 1)
        monkeypatch.setattr(Proposals, "adopt_seal", lambda self, at, seal, done: done(None))
        sim.restart(first)
        await trio.sleep(6)
        assert b"old" in (await ask(sim, Get(KEY, Quorum(), 0), first)).record

    monkeypatch.setattr(StrongCoordinator, "settle", never_run)
    Simulation(nodes=3, partitions=8, is_formed=True).run(main)


def test_two_checks_differ_if_a_missing_key_was_created_and_purged_between_them():
    async def main(sim):
        names, (partition, first, *_) = sim.store.bucket(NAMES), placement(sim)
        node = sim.nodes[first]

        async def check():
            step = CommitStep(KEY, None, b"", bytes(16), 0, Quorum(), 0, kind="check")
            deadline = node.coordinators.main.monotonic() + 5
            return (await node.coordinators.main.carry_out(step, deadline=deadline)).context

        before = await check()
        assert await check() == before
        await names.put("k", b"brief")
        await names.delete("k")
        await eventually(lambda: not node.proposals.newest(partition, KEY), poll_s=1)
        assert await check() != before

    Simulation(nodes=3, partitions=8, is_formed=True, forget_after_s=2).run(main)
