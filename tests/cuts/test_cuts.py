"""Consistent cuts, on simulated clusters."""

from __future__ import annotations

import functools
from itertools import count, product
from random import Random
from unittest.mock import patch

import pytest
import trio

from dynamo_py import InvalidRequest, Overloaded
from dynamo_py.backup.cuts import held_cut
from dynamo_py.client.arguments import access_of
from dynamo_py.client.scans.whole_buckets import MAJORITY
from dynamo_py.requests.cuts.gate import BURST_S, PAUSE_S_MAX, USER_SHARE, ReplyGate
from dynamo_py.requests.cuts.requests import USER_CUTS_MAX
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.lifetimes import background
from dynamo_py.storage.replica import snapshots
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.wire.client.changes import ReadChanges
from dynamo_py.wire.client.cuts import LEASE_S, ReleaseCut, TakeCut
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.levels import LEVEL_WITH_CUTS
from dynamo_py.wire.peer.snapshots import TakeSnapshot
from simulated_cuts import ask, cut_of, scan, sweep

EVERYTHING = TakeCut((b"",))


def simulated(nodes=3, **settings):
    """Pass the test a simulation and a bucket."""

    def decorate(test):
        async def checked(sim):
            await test(sim, sim.store.bucket("b", codec="json"))
            for node in sim.nodes.values():
                node._check()

        def run():
            sim = Simulation(1, nodes, **{"partitions": 8} | settings)
            sim.run(checked)

        functools.update_wrapper(run, test)
        del run.__wrapped__
        return run

    return decorate


def metric(sim, name):
    return max(node.metrics()[name] for node in sim.nodes.values())


async def fill(bucket, keys, value):
    values = {f"k{number}": value for number in range(keys)}
    for key in values:
        await bucket.overwrite(key, value)
    return values


async def pairs_out_of_order(sim, *, uses_cut=True, kills=False):
    """Take full and incremental backups while pairs of keys are written in order."""
    buckets = [sim.store.bucket(name, codec="json") for name in ("b", "strong/b", "c")]
    pairs, wrong, chain, position = range(6), 0, {}, None

    async def write(pair):
        for value in count(1):
            await buckets[pair % 3].overwrite(f"first{pair}", value, timeout=30)
            await buckets[pair // 2].overwrite(f"second{pair}", value, timeout=30)

    for k in sim.nodes:
        sim.host(k).clock.jump(0.1 * k)
    sim.slow((1, 2), delay_s=0.01)
    sim.slow(3, delay_s=0.015)
    async with background() as nursery:
        for pair in pairs:
            nursery.start_soon(write, pair)
        for number in range(4):
            await trio.sleep(0.1)
            async with cut_of(sim) as cut:
                if kills and number == 2:
                    sim.crash(1)
                found, is_cut = await scan(sim, cut.id if uses_cut else b"")
                assert is_cut == uses_cut, cut.problem
                if uses_cut:
                    changes, is_cut, position = await sweep(sim, cut.id, position)
                    chain |= changes
                    assert is_cut
                    assert chain == found
            leads = (found.get(f"first{p}", 0) - found.get(f"second{p}", 0) for p in pairs)
            wrong += sum(lead not in (0, 1) for lead in leads)
    assert min(found.values()) > 3
    return wrong


@pytest.mark.slow
@simulated()
async def test_pairs_are_in_order_with_skewed_clocks_and_a_killed_node(sim, bucket):
    assert await pairs_out_of_order(sim, kills=True) == 0


@pytest.mark.slow
@simulated()
async def test_pairs_are_out_of_order_without_a_cut(sim, bucket):
    assert await pairs_out_of_order(sim, uses_cut=False) > 0


@pytest.mark.slow
@pytest.mark.parametrize("pauses", [True, False])
def test_a_late_snapshot_is_consistent_only_because_of_the_pause(pauses, monkeypatch):
    async def has_gap(sim):
        bucket, written = sim.store.bucket("b", codec="json"), []

        async def write():
            for number in count():
                written.append(f"k{number}")
                await bucket.put(written[-1], 1)
                await trio.sleep(0.005)

        sim.slow((1, 5), delay_s=0.1)
        async with background() as nursery:
            nursery.start_soon(write)
            taken = await sim.nodes[1].requests.ask(EVERYTHING, timeout_s=5)
        found, is_cut = await scan(sim, taken.cut)
        assert is_cut
        return found.keys() != set(written[: len(found)])

    if not pauses:
        monkeypatch.setattr(ReplyGate, "close", lambda *arguments: None)
    assert Simulation(1, 5, partitions=8).run(has_gap) is not pauses


@pytest.mark.slow
@simulated(forget_after_s=5)
async def test_a_renewed_cut_keeps_values_that_have_expired_or_been_purged(sim, bucket):
    values = await fill(bucket, 10, 1)
    await bucket.put("brief", 1, ttl=2)
    async with cut_of(sim) as cut:
        for key in values:
            await bucket.delete(key)
        await bucket.put("new", 1)
        await trio.sleep(LEASE_S + 10)
        assert sim.nodes[1].committer.stats().records == 1
        assert (await sweep(sim, cut.id))[:2] == (values | {"brief": 1}, True)
        assert await scan(sim, cut.id) == (values | {"brief": 1}, True)
    assert metric(sim, "cuts_held") == metric(sim, "cuts_lost_total") == 0


@simulated()
async def test_an_acknowledged_proposal_is_in_the_cut(sim, bucket):
    _, _, position = await sweep(sim, b"")
    with patch.object(Proposals, "choose"):
        values = await fill(sim.store.bucket("strong/b", codec="json"), 5, 1)
        async with cut_of(sim) as cut:
            sim.crash(1)
            assert await scan(sim, cut.id) == (values, True)
            assert (await sweep(sim, cut.id, position))[:2] == (values, True)


@pytest.mark.slow
@simulated()
async def test_a_cut_that_is_not_renewed_expires(sim, bucket):
    taken = await ask(sim, EVERYTHING)
    values = await fill(bucket, 5, 1)
    assert metric(sim, "cut_bytes") > 0
    await trio.sleep(LEASE_S + 1)
    assert (metric(sim, "cut_bytes"), metric(sim, "cuts_lost_total")) == (0, 1)
    assert await scan(sim, taken.cut) == (values, False)
    assert (await sweep(sim, taken.cut))[:2] == (values, False)


@pytest.mark.slow
@simulated()
async def test_beyond_the_byte_bound_only_the_largest_cut_is_lost(sim, bucket):
    await fill(bucket, 10, 1)
    with patch.object(snapshots, "BYTES_MAX", 1500):
        async with cut_of(sim, b"b\0k0") as small, cut_of(sim) as large:
            values = await fill(bucket, 10, 2)
            assert await scan(sim, large.id) == (values, False)
            assert await scan(sim, small.id, b"b\0k0") == ({"k0": 1}, True)
            assert await scan(sim, small.id) == (values, False)


@pytest.mark.slow
@simulated()
async def test_a_scan_frees_the_pages_before_the_one_that_it_may_retry(sim, bucket):
    await fill(bucket, 40, 1)
    with patch.object(snapshots, "FREES_FROM_BYTES", 0):
        async with cut_of(sim) as cut:

            def page(start):
                return ask(sim, Scan(0, b"", start, 1, MAJORITY, 0, with_records=True, cut=cut.id))

            await fill(bucket, 40, 2)
            first, size = await page(b""), metric(sim, "cut_bytes")
            second = await page(first.next_start)
            await fill(bucket, 40, 3)
            assert metric(sim, "cut_bytes") < size
            assert second.is_cut
            assert await page(first.next_start) == second
            assert not (await page(b"")).is_cut


@pytest.mark.slow
@simulated()
async def test_a_cut_survives_a_join_but_not_two_restarts(sim, bucket):
    values = await fill(bucket, 20, 1)
    async with cut_of(sim) as cut:
        newer = await fill(bucket, 20, 2)
        sim.add()
        await sim.wait_converged()
        assert await scan(sim, cut.id) == (values, True)
        for k in (1, 2):
            sim.crash(k)
            sim.restart(k)
            await sim.wait_converged()
        assert not (await scan(sim, cut.id))[1]
        assert (await scan(sim, b""))[0] == newer


@simulated()
async def test_a_frozen_node_does_not_prolong_the_pause(sim, bucket):
    sim.pause(3)
    await sim.nodes[1].requests.ask(EVERYTHING, timeout_s=5)
    assert 0 < metric(sim, "cut_pause_seconds_total") < 0.05
    sim.resume(3)


@simulated()
async def test_a_snapshot_without_a_confirmation_ends_its_pause_and_is_never_read(sim, bucket):
    cut, started_s = bytes(32), sim.now
    for node in sim.nodes.values():
        node.peer_service.requests.answer_here(TakeSnapshot(cut, "", (b"",)), lambda reply: None)
    await bucket.put("k", 1)
    assert sim.now - started_s == pytest.approx(PAUSE_S_MAX, abs=0.05)
    assert await scan(sim, cut) == ({"k": 1}, False)


@simulated()
async def test_without_a_majority_the_holder_reports_the_problem(sim, bucket):
    sim.crash(2)
    sim.crash(3)
    async with cut_of(sim, wait_s=0) as cut:
        assert (cut.id, cut.time_ms > 0) == (b"", True)
        assert "n2, n3" in cut.problem
    assert metric(sim, "cut_pause_seconds_total") == 0


@simulated()
async def test_one_user_can_neither_stall_the_nodes_nor_affect_the_cuts_of_another(sim, bucket):
    def as_user(user, message):
        return sim.nodes[1].client_service.administration.answer(message, sim.now + 5, user)

    async def take_many():
        for _ in range(100):
            await as_user("bob", ReleaseCut((await as_user("bob", EVERYTHING)).cut))

    for _ in range(USER_CUTS_MAX):
        await as_user("bob", ReleaseCut((await as_user("ann", EVERYTHING)).cut))
    with pytest.raises(Overloaded, match="per user"):
        await as_user("ann", EVERYTHING)
    sim.slow(3, delay_s=0.05)
    with pytest.raises(Overloaded, match="recently"):
        await take_many()
    assert metric(sim, "cut_pause_seconds_total") < BURST_S * USER_SHARE + PAUSE_S_MAX
    await as_user("cyd", EVERYTHING)


@simulated()
async def test_the_problem_names_a_node_of_an_older_release(sim, bucket):
    sim.crash(3)
    sim.host(3).level = LEVEL_WITH_CUTS - 1
    sim.restart(3)
    await sim.wait_converged()
    values = await fill(bucket, 5, 1)
    async with cut_of(sim) as cut:
        assert "upgrade n3" in cut.problem
        assert await scan(sim, cut.id) == (values, False)


@simulated(1, is_encrypted=True)
async def test_a_user_can_take_a_cut_only_of_the_keys_that_they_may_read(sim, bucket):
    admin = sim.store.admin
    await admin.add_user("app")
    await admin.grant("app", "read", bucket="b")
    token = await admin.add_token("app")
    sim.access = access_of(f"token:{token}", f"{encryption.directory()}/ca.crt")
    async with sim.client("app") as store, cut_of(sim) as others:
        requests = store.low_level.requests
        async with held_cut(requests, [b"b\0", b"c\0"], wait_s=10) as cut:
            assert "no right to read bucket 'c'" in cut.problem
        async with held_cut(requests, [b"b\0"], wait_s=10):
            await requests.ask(ReleaseCut(others.id), timeout_s=5)
            assert metric(sim, "cuts_held") == 2
        assert metric(sim, "cuts_held") == 1


@simulated()
async def test_a_proposal_that_only_a_minority_has_accepted_is_not_in_the_cut(sim, bucket):
    await sim.store.bucket("strong/b", codec="json").put("k", 1)
    await trio.sleep(1)
    node, key, other = sim.nodes[1], b"strong/b\0k", b"strong/b\0other"
    record = node.replica.get(node.view.partition_of(key), key)
    node.proposals.adopt(node.view.partition_of(other), 0, [(other, record)], lambda error: None)
    async with cut_of(sim) as cut:
        assert node.proposals.undecided()
        assert await scan(sim, cut.id) == (await sweep(sim, cut.id))[:2] == ({"k": 1}, True)


@pytest.mark.slow
@simulated(1)
async def test_pages_of_a_snapshot_match_a_copy_while_keys_come_and_go(sim, bucket):
    replica, random = sim.nodes[1].replica, Random(1)
    bucket = sim.store.bucket("sorted/b", codec="json")
    partition = sim.nodes[1].view.partition_of(b"sorted/b\0g/")

    async def change():
        for _ in range(6):
            await bucket.overwrite(f"g/{random.randrange(30)}", 1)
        start = b"sorted/b\0g/%d" % random.randrange(30)
        replica.drop(partition, replica.scan(partition, start, 3))

    for limit, reverse in product((1, 2, 5), (False, True)):
        await change()
        expected, rows, start = replica.scan(partition, b"", 100).rows, [], b""
        async with cut_of(sim) as cut:
            options = {"with_records": True, "reverse": reverse, "cut": cut.id}
            while start is not None:
                await change()
                page = await ask(sim, Scan(partition, b"", start, limit, MAJORITY, 0, **options))
                rows += zip(page.keys, page.records, strict=True)
                start = page.next_start
        assert rows == sorted(expected, reverse=reverse) != []


@simulated(1)
async def test_wrong_requests_are_rejected(sim, bucket):
    async with cut_of(sim) as cut:
        for wrong in (
            TakeCut(()),
            ReadChanges(b"", cut=b"x"),
            Scan(0, b"", b"", 1, MAJORITY, 0, cut=b"x"),
            Scan(0, b"b\0", b"", 1, MAJORITY, 0, with_contexts=True, deletes=True, cut=cut.id),
        ):
            with pytest.raises(InvalidRequest, match="cut"):
                await ask(sim, wrong)
