"""The nodes' part of programs' snapshots, on simulated clusters."""

from __future__ import annotations

from functools import partial
from itertools import combinations, count
from unittest.mock import patch

import pytest
import trio

from dynamo_py.causality import Dot, Record, Sibling, VersionVector, encode_record
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.client.snapshots.reader import CutReader
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.errors import InvalidRequest, Overloaded, SnapshotLost, WrongState
from dynamo_py.requests.cuts import requests, settling
from dynamo_py.requests.cuts.gate import BURST_S, EXACT_FACTOR, PAUSE_S_MAX, USER_SHARE
from dynamo_py.requests.cuts.resolution import candidate_of
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.runtime.lifetimes import background, for_each
from dynamo_py.storage.replica import snapshots
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.cuts import OpenSnapshot, ReleaseCut, TakeCut
from dynamo_py.wire.client.values import Quorum, Scan
from dynamo_py.wire.levels import LEVEL_WITH_SNAPSHOTS
from dynamo_py.wire.peer.snapshots import UnsettledState
from stalled_commits import half_applied, write_all

pytestmark = pytest.mark.slow

OPEN = OpenSnapshot((b"strong/bank\0",))


def run(main, nodes=3):
    async def checked(sim):
        await main(sim, sim.store.bucket("strong/bank", codec="json"))
        for node in sim.nodes.values():
            node._check()

    Simulation(1, nodes, partitions=4).run(checked)


async def shown(snap, bucket):
    return {each.key: each.one() async for each in snap.bucket(bucket).scan(values=True)}


def as_user(sim, user, message, node=1, timeout_s=5):
    deadline = sim.nodes[node].coordinators.main.monotonic() + timeout_s
    return sim.nodes[node].client_service.administration.answer(message, deadline, user)


def metric(sim, name):
    return max(node.metrics()[name] for node in sim.nodes.values())


@pytest.mark.parametrize("step", ["decide", "apply"])
@pytest.mark.parametrize("crashed", [1, 2, 3])
def test_every_majority_shows_a_stalled_commit_whole_or_not_at_all(step, crashed, monkeypatch):
    async def main(sim, bank):
        old, new = {"a": 0, "b": 0}, {"a": 1, "b": 1, "c": 1}
        await write_all(sim.store, bank, old)
        async with (
            half_applied(sim.store, bank, new, before=step),
            sim.store.snapshot(bank) as snap,
        ):
            sim.crash(crashed)
            assert await shown(snap, bank) == (new if step == "apply" else old)

    monkeypatch.setattr(settling, "KEYS_MAX", crashed)
    run(main)


@pytest.mark.parametrize("writes", [False, True])
def test_a_value_does_not_expire_before_a_transaction_that_has_read_it(writes, monkeypatch):
    run_step = StepRunner.run

    async def decide_late(runner, step, deadline):
        await trio.sleep(0.4 if step.kind == "decide" else 0)
        await run_step(runner, step, deadline)

    async def main(sim, bank):
        async def sell(tx):
            tx.write(bank, "order", await tx.read(bank, "seat"))
            if writes:
                tx.write(bank, "seat", "sold", ttl=60)

        await bank.put("seat", "held", ttl=0.2)
        async with sim.client("rival") as rival, trio.open_nursery() as nursery:
            nursery.start_soon(sim.store.transaction, sell)
            await trio.sleep(0.25)
            nursery.start_soon(write_all, rival, rival.bucket(bank.name), {"a": b"1", "seat": b"1"})
            await trio.sleep(0.05)
            async with sim.store.snapshot(bank) as snap:
                assert await shown(snap, bank) == {"seat": "held"}
        assert (await bank.get("order")).one() == "held"

    monkeypatch.setattr(StepRunner, "run", decide_late)
    run(main)


@pytest.mark.parametrize("is_one_down", [False, True])
def test_a_key_that_always_has_a_proposal_does_not_prevent_snapshots(is_one_down):
    async def main(sim, bank):
        async def write():
            for _ in count():
                await bank.overwrite("hot", 1)

        if is_one_down:
            sim.crash(3)
            await trio.sleep(10)
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=0.02)
        await bank.overwrite("hot", 1)
        async with background() as nursery:
            for _ in range(4):
                nursery.start_soon(write)
                await trio.sleep(0.011)
            for _ in range(3):
                await as_user(sim, "", OPEN, timeout_s=0.5)
        assert metric(sim, "cuts_held") == 3

    run(main)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_snapshot_has_the_writes_that_a_crash_has_left_as_proposals(nodes):
    async def main(sim, bank):
        values = {f"k{number}": 1 for number in range(8)}
        with patch.object(Proposals, "choose"):
            for key in values:
                await bank.put(key, 1)
            sim.crash(1)
        if nodes == 1:
            sim.restart(1)
        async with sim.store.snapshot(bank) as snap:
            assert await shown(snap, bank) == values

    run(main, nodes)


def test_an_ordinary_bucket_needs_each_snapshot_that_was_taken():
    async def main(sim, bank):
        plain = sim.store.bucket("plain", codec="json")
        await plain.put("k", 1, w=3)
        async with sim.store.snapshot(plain) as snap:
            sim.crash(3)
            with pytest.raises(SnapshotLost):
                await shown(snap, plain)
        async with sim.store.snapshot(plain) as snap:
            assert await shown(snap, plain) == {"k": 1}

    run(main)


def test_of_two_overlapping_cuts_at_most_one_succeeds():
    async def main(sim, bank):
        refused = []

        async def open_at(node):
            try:
                await as_user(sim, "", OPEN, node)
            except Overloaded as error:
                refused.append(error.message)

        await for_each([1, 2], open_at, at_once=2)
        assert "at the same time" in refused[0]

    run(main)


def test_the_stores_of_embedded_nodes_meet_at_one_node_unless_it_fails():
    async def main(sim, bank):
        async def open_at(node):
            await sim.nodes[node].requests.ask(OPEN, timeout_s=5)

        await for_each(3 * [1, 2, 3], open_at, at_once=9)
        assert metric(sim, "cuts_held") <= 2
        first = next(k for k, n in sim.nodes.items() if n.view.route(0).primaries[0] == n.view.me)
        sim.pause(first)
        await open_at(first % 3 + 1)
        sim.resume(first)

    run(main)


def test_concurrent_snapshots_share_a_cut_until_the_last_is_released():
    async def main(sim, bank):
        taken = {}

        async def open_bucket(number):
            asked = OpenSnapshot((b"strong/%d\0" % number,))
            taken[number] = (await as_user(sim, "", asked)).cut

        await for_each(range(50), open_bucket, at_once=50)
        assert metric(sim, "cuts_held") <= 2
        for number in (0, 1):
            await sim.store.bucket(f"strong/{number}").put("k", b"")
        await trio.sleep(0.2)
        both_bytes = metric(sim, "cut_bytes")
        for number in 2 * list(range(1, 50)):
            await as_user(sim, "", ReleaseCut(taken[number]))
        assert (metric(sim, "cuts_held"), metric(sim, "cut_bytes")) == (1, both_bytes / 2)
        await as_user(sim, "", ReleaseCut(taken[0]))
        assert metric(sim, "cuts_held") == 0

    run(main)


def test_a_sharer_that_gives_up_does_not_keep_the_cut():
    async def main(sim, bank):
        async def open_for(wait_s):
            with trio.move_on_after(wait_s):
                await as_user(sim, "", ReleaseCut((await as_user(sim, "", OPEN)).cut))

        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.02)
        await for_each([0.02, 0.06, 0.1, 5, 0.14, 5], open_for, at_once=6)
        await trio.sleep(1)
        assert metric(sim, "cuts_held") == 0

    run(main)


def test_snapshots_are_paced_and_leave_backups_their_quota():
    async def main(sim, bank):
        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.05)
        began_s = sim.now
        for _ in range(15):
            await as_user(sim, "", ReleaseCut((await as_user(sim, "", OPEN, timeout_s=30)).cut))
        allowed_s = ((sim.now - began_s) * EXACT_FACTOR + BURST_S) * USER_SHARE + PAUSE_S_MAX / 2
        assert metric(sim, "cut_pause_seconds_total") < allowed_s
        with pytest.raises(Overloaded, match="too many snapshots"):
            await as_user(sim, "", OPEN, timeout_s=1)
        await as_user(sim, "", TakeCut((b"",)))
        await as_user(sim, "ann", OPEN, timeout_s=1)

    run(main)


def test_concurrent_callers_share_cuts_before_they_have_used_up_the_burst():
    async def main(sim, bank):
        async def take(number):
            await trio.sleep(number / 10)
            await as_user(sim, "", ReleaseCut((await as_user(sim, "", OPEN)).cut))

        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.03)
        await for_each(range(50), take, at_once=50)
        assert metric(sim, "cut_pause_seconds_total") < BURST_S * USER_SHARE

    run(main)


def test_a_waiting_request_with_little_time_does_not_interrupt_the_cut_of_others():
    async def main(sim, bank):
        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.01)
        began_s = sim.now
        await as_user(sim, "", OPEN)
        cut_s, pause_s = sim.now - began_s, metric(sim, "cut_pause_seconds_total")

        async def take_after(delay_s):
            await trio.sleep(delay_s)
            await as_user(sim, "", OPEN)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_after, 0)
            nursery.start_soon(take_after, cut_s / 2)
            await trio.sleep(cut_s / 4)
            with pytest.raises(Overloaded):
                await as_user(sim, "", OPEN, timeout_s=1.7 * cut_s)
        assert round(metric(sim, "cut_pause_seconds_total") / pause_s) == 3

    run(main)


def test_open_snapshots_take_neither_the_slots_nor_the_memory_of_others(monkeypatch):
    async def main(sim, bank):
        for _ in range(requests.USER_EXACT_CUTS_MAX):
            await as_user(sim, "bob", OPEN)
        with pytest.raises(Overloaded, match="snapshots per user"):
            await as_user(sim, "bob", OPEN)
        await as_user(sim, "bob", TakeCut((b"",)))
        await as_user(sim, "ann", OpenSnapshot((b"",)))
        await sim.store.bucket("plain").put("k", b"")
        await write_all(sim.store, bank, dict.fromkeys("abc", 1))
        kept = [(at.user, at.is_exact) for at in sim.nodes[1].copies.snapshots.by_cut.values()]
        assert metric(sim, "cuts_lost_total") > 20
        assert {("bob", False), ("ann", True)} <= set(kept)

    monkeypatch.setattr(snapshots, "BYTES_MAX", 3000)
    run(main, 1)


def test_a_busy_bucket_does_not_end_the_snapshots_that_share_its_cut(monkeypatch):
    async def main(sim, bank):
        cuts = sim.nodes[1].client_service.administration._handlers[OpenSnapshot].__self__
        busy, quiet = await cuts.take_shared("", [OPEN.prefixes, (b"strong/quiet\0",)])
        await write_all(sim.store, bank, dict.fromkeys("abc", 1))
        ask = partial(sim.store.low_level.requests.ask, timeout_s=5)
        assert (await ask(Scan(0, b"strong/quiet\0", b"", 1, Quorum(), 0, cut=quiet.cut))).is_cut
        with pytest.raises(SnapshotLost):
            await ask(Scan(0, *OPEN.prefixes, b"", 1, Quorum(), 0, cut=busy.cut))

    monkeypatch.setattr(snapshots, "BYTES_MAX", 300)
    run(main, 1)


def test_neither_hints_nor_a_member_of_unknown_release_prevent_a_strong_snapshot(monkeypatch):
    async def main(sim, bank):
        await write_all(sim.store, bank, {"a": 1, "b": 1})
        for node in (1, 2, 3):
            sim.crash(node)
        for node in (1, 2):
            sim.restart(node)
        async with sim.store.snapshot(bank, timeout=30) as snap:
            assert await shown(snap, bank) == {"a": 1, "b": 1}

    monkeypatch.setattr(requests.SnapshotRequests, "_is_hinted", True)
    run(main)


def test_an_older_member_is_named():
    async def main(sim, bank):
        sim.crash(3)
        sim.host(3).level = LEVEL_WITH_SNAPSHOTS - 1
        sim.restart(3)
        await sim.wait_converged()
        with pytest.raises(WrongState, match="upgrade n3"):
            await as_user(sim, "", OPEN)

    run(main)


def test_a_slow_write_that_has_seen_a_value_precedes_its_expiry():
    def record(number, expires_ms):
        dot = Dot(ORDERED, 0, number)
        sibling = Sibling(dot, b"", number, bytes(16), False, expires_ms)
        return encode_record(Record(VersionVector((dot,)), (sibling,)))

    held, sold = record(1, 100), record(2, 0)
    proposals = {b"a": sold, b"b": None, b"c": None}
    states = {node: UnsettledState(held, proposal, 1) for node, proposal in proposals.items()}
    machines = ReplicaMachines(tuple(states), {})
    assert candidate_of(states, machines, 99) == (held, True, True)
    assert candidate_of(states, machines, 100) == (sold, False, False)


@pytest.mark.parametrize(("before", "after"), [("", "last_write_wins"), ("last_write_wins", "")])
def test_a_snapshot_keeps_the_resolver_that_its_bucket_had(before, after):
    async def main(sim, bank):
        plain = sim.store.bucket("plain", codec="json")
        context = (await plain.put("k", 1)).context
        await plain.put("k", 2, context=context)
        await trio.sleep(0.1)
        await plain.delete("k", context=context)
        await sim.store.admin.set_bucket("plain", resolver=before or None)
        async with sim.store.snapshot(plain) as snap:
            await sim.store.admin.set_bucket("plain", resolver=after or None)
            view, expected = snap.bucket(plain), {} if before else {"k": 2}
            assert await shown(snap, plain) == expected
            assert await view.count() == (await view.get("k")).exists == len(expected)

    run(main, 1)


def test_a_codec_that_changes_while_the_snapshot_is_taken_loses_it(monkeypatch):
    async def main(sim, bank):
        async def open_late(reader, *arguments, open_=CutReader.open, **options):
            await sim.store.admin.set_bucket(bank.name, codec="cbor")
            await open_(reader, *arguments, **options)

        monkeypatch.setattr(CutReader, "open", open_late)
        with pytest.raises(SnapshotLost, match="codec"):
            await sim.store.snapshot(bank).__aenter__()
        assert metric(sim, "cuts_held") == 0

    run(main, 1)


def test_a_forked_child_does_not_release_the_snapshot_of_its_parent(monkeypatch):
    async def main(sim, bank):
        async with sim.store.snapshot(bank):
            monkeypatch.setattr("dynamo_py.client.snapshots.reader.process_id", lambda: -1)
        assert metric(sim, "cuts_held") == 1

    run(main, 1)


def test_a_malformed_id_is_rejected():
    async def main(sim, bank):
        ask = partial(sim.store.low_level.requests.ask, timeout_s=5)
        cut = (await ask(OPEN)).cut
        for wrong in (cut + b"x", cut[:-1], bytes(33), cut[:-2] + b"\0\x90", cut + bytes(200_000)):
            with pytest.raises(InvalidRequest, match="cut"):
                await ask(Scan(0, b"", b"", 1, Quorum(), 0, cut=wrong))

    run(main, 1)
