"""A bulk call gives up soon if no node answers, but not because some of its keys time out."""

from __future__ import annotations

from contextlib import asynccontextmanager
from itertools import permutations

import pytest
import trio

from dynamo_py import DeadlineExceeded, DynamoError, NodeUnavailable, QuorumNotMet, SomeFailed
from dynamo_py.client.routing.bulk_outage import OutageWatch
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause

KEYS = [f"k{number}" for number in range(400)]
VALUES = dict.fromkeys(KEYS[:40], bytes(20_000))
NEW_VALUES = dict.fromkeys(VALUES, b"x" * 20_000)


@pytest.mark.parametrize("call", ["get_many", "delete_many", "overwrite_many"])
def test_the_remaining_keys_fail_unsent_if_the_nodes_hang(call):
    async def main(sim):
        sim.store.low_level.requests.default_timeout.set(0.5)
        sim.pause(1)
        began_s = trio.current_time()
        try:
            errors = await getattr(sim.store.bucket("strong/b"), call)(dict.fromkeys(KEYS, b""))
        except SomeFailed as failed:
            errors = failed.errors
        assert trio.current_time() - began_s < 1.6
        assert list(errors) == KEYS
        unsent = {(type(errors[key]), errors[key].outcome) for key in KEYS[64:]}
        assert unsent == {(NodeUnavailable, "not_applied")}

    Simulation(nodes=1, partitions=4).run(main)


def test_whole_windows_of_keys_that_time_out_do_not_fail_other_keys_while_a_node_answers():
    async def call(number):
        if number < 200:
            await trio.sleep(5)
            raise DeadlineExceeded("held")
        return number

    async def main(sim):
        sim.pause(1)
        requests = sim.store.low_level.requests
        found = await OutageWatch(requests, Countdown(requests, None)).for_each(range(300), call)
        assert list(found.values())[200:] == list(range(200, 300))

    Simulation(nodes=3, partitions=4).run(main)


@asynccontextmanager
async def bucket_behind_slow_links(sim, *, hung, bytes_per_s=100_000):
    await sim.store.bucket("strong/b", codec="raw").overwrite_many(VALUES)
    for pair in permutations(["n1", "n2", "n3"], 2):
        sim.overlaps.throttle([pair], bytes_per_s)
    for number in hung:
        sim.pause(number)
    async with sim.client("new") as store:
        yield store.bucket("strong/b", codec="raw")


async def report_transfer(node):
    while True:
        node.client_service.requests.on_slow_replies()
        await trio.sleep(0.1)


async def errors_of(call):
    try:
        found = await call
    except SomeFailed as failed:
        return failed.errors
    return {key: each for key, each in found.items() if isinstance(each, DynamoError)}


@pytest.mark.parametrize("seed", [1, 3, 24, 27, 31, 32])
def test_get_many_reads_the_keys_that_have_spent_their_timeouts_on_one_failover(seed):
    async def main(sim):
        async with bucket_behind_slow_links(sim, hung=[3]) as bucket:
            found = await bucket.get_many(VALUES)
        assert [each for each in found.values() if isinstance(each, DynamoError)] == []
        assert {key: each.one() for key, each in found.items()} == VALUES

    Simulation(nodes=3, partitions=8, seed=seed).run(main)


@pytest.mark.parametrize("seed", [0, 5, 22, 46])
def test_overwrite_many_writes_the_keys_that_have_spent_their_timeouts_on_one_failover(seed):
    async def main(sim):
        async with bucket_behind_slow_links(sim, hung=[3]) as bucket:
            await bucket.overwrite_many(NEW_VALUES)
            sim.overlaps.end_all()
            found = await bucket.get_many(VALUES)
        assert {key: each.one() for key, each in found.items()} == NEW_VALUES

    Simulation(nodes=3, partitions=8, seed=seed).run(main)


@pytest.mark.slow
def test_a_failover_ends_although_its_promises_take_longer_than_their_timeout():
    async def main(sim):
        async with bucket_behind_slow_links(sim, hung=[3], bytes_per_s=25_000) as bucket:
            with trio.fail_after(300):
                await bucket.overwrite_many(NEW_VALUES)

    Simulation(nodes=3, partitions=8, seed=1).run(main)


@pytest.mark.parametrize("call", ["get_many", "overwrite_many"])
def test_slow_links_do_not_extend_an_explicit_timeout(call):
    async def main(sim):
        async with bucket_behind_slow_links(sim, hung=[3]) as bucket:
            with trio.fail_after(4.1):
                assert await errors_of(getattr(bucket, call)(NEW_VALUES, timeout=4))

    Simulation(nodes=3, partitions=8, seed=1).run(main)


@pytest.mark.parametrize("call", ["get_many", "overwrite_many"])
def test_a_transfer_from_another_node_does_not_prolong_a_call_without_a_majority(call):
    async def main(sim):
        async with bucket_behind_slow_links(sim, hung=[2, 3]) as bucket:
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(report_transfer, sim.nodes[1])
                    assert len(await errors_of(getattr(bucket, call)(NEW_VALUES))) == len(VALUES)
                    nursery.cancel_scope.cancel()

    Simulation(nodes=3, partitions=8, seed=1).run(main)


def test_a_node_names_the_slow_link_if_its_wait_for_promises_ends_long_before_the_deadline():
    async def main(sim):
        await sim.wait_converged()
        requests, bucket = sim.store.low_level.requests, sim.store.bucket("strong/b")
        key = bucket._key("k")
        address = requests.coordinator_of(requests.partition_of(key))
        number = int(address[1])
        for other in {1, 2, 3} - {number}:
            sim.pause(other)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_transfer, sim.nodes[number])
            with pytest.raises(QuorumNotMet) as raised:
                await requests.ask_at(address, Get(key, Quorum(), 0), timeout_s=240)
            nursery.cancel_scope.cancel()
        assert has_cause(raised.value, Cause.SLOW_LINK)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("fate", ["applied", "lost", "void", "unreachable"])
def test_overwrite_many_applies_a_put_with_an_unknown_outcome_at_most_once(fate, monkeypatch):
    async def main(sim):
        bucket, requests = sim.store.bucket("strong/b", codec="raw"), sim.store.low_level.requests
        send, puts = requests.ask, []

        async def ask(message, *, timeout_s):
            if not (isinstance(message, Put) and message.value == b"mine"):
                return await send(message, timeout_s=timeout_s)
            puts.append(message)
            if len(puts) == 1:
                if fate == "applied":
                    await send(message, timeout_s=timeout_s)
                raise DeadlineExceeded("no reply", outcome="unknown")
            if fate == "unreachable":
                raise NodeUnavailable("no link", outcome="not_applied")
            if len(puts) == 2 and fate != "lost":  # This write first settles the earlier put.
                await bucket.overwrite("a", b"later")
            return await send(message, timeout_s=timeout_s)

        monkeypatch.setattr(requests, "ask", ask)
        errors = await errors_of(bucket.overwrite_many({"a": b"mine", "b": b""}))
        outcomes = {key: each.outcome for key, each in errors.items()}
        assert outcomes == ({"a": "unknown"} if fate == "unreachable" else {})
        assert len({put.write_id for put in puts}) == (2 if fate == "void" else 1)
        if not errors:
            assert (await bucket.get("a")).one() == (b"later" if fate == "applied" else b"mine")

    Simulation(nodes=3, partitions=4).run(main)


def test_keys_are_retried_although_only_a_hung_node_is_not_avoided(monkeypatch):
    async def call(number):
        return number

    async def main(sim):
        requests, found = sim.store.low_level.requests, {0: DeadlineExceeded("late")}
        await sim.wait_converged()
        await sim.store.bucket("b").get("k")
        hung = next(each for each in requests.addresses if each.startswith("n2"))
        monkeypatch.setattr(type(requests), "coordinator_of", lambda *_: hung)
        sim.pause(2)
        await OutageWatch(requests, Countdown(requests, None)).retry_in_turn(found, call)
        assert found == {0: 0}

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize(("timeout_s", "retried"), [(None, [0, 2]), (5, [])])
def test_retries_end_at_the_first_key_that_times_out_again_and_need_a_call_without_a_deadline(
    timeout_s, retried
):
    late, calls = DeadlineExceeded("late"), []

    async def call(number):
        calls.append(number)
        if number == 2:
            raise late
        return number

    async def main(sim):
        requests = sim.store.low_level.requests
        watch = OutageWatch(requests, Countdown(requests, timeout_s))
        await watch.retry_in_turn({0: late, 1: 1, 2: late, 3: late}, call)
        assert calls == retried

    Simulation(nodes=1, partitions=4).run(main)
