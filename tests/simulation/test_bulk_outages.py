"""A bulk call gives up soon if no node answers, but not because some of its keys time out."""

from __future__ import annotations

from itertools import permutations

import pytest
import trio

from dynamo_py import DeadlineExceeded, DynamoError, NodeUnavailable, SomeFailed
from dynamo_py.client.routing.bulk_outage import OutageWatch
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.testing import Simulation

KEYS = [f"k{number}" for number in range(400)]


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


@pytest.mark.parametrize("seed", [1, 3, 24, 27, 31, 32])
def test_get_many_reads_the_keys_that_have_spent_their_timeouts_on_one_failover(seed):
    values = dict.fromkeys(KEYS[:40], bytes(20_000))

    async def main(sim):
        await sim.store.bucket("strong/b", codec="raw").overwrite_many(values)
        for pair in permutations(["n1", "n2", "n3"], 2):
            sim.overlaps.throttle([pair], 100_000)
        sim.pause(3)
        async with sim.client("new") as store:
            found = await store.bucket("strong/b", codec="raw").get_many(values)
        assert [each for each in found.values() if isinstance(each, DynamoError)] == []
        assert {key: each.one() for key, each in found.items()} == values

    Simulation(nodes=3, partitions=8, seed=seed).run(main)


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


@pytest.mark.parametrize(
    ("timeout_s", "has_reply", "retried"),
    [(None, False, [0, 1, 2]), (None, True, [0, 2, 2]), (5, True, [])],
)
def test_retries_end_at_a_key_that_times_out_again_and_need_a_call_without_a_deadline(
    timeout_s, has_reply, retried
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
        await watch.retry_in_turn({0: late, 1: 1 if has_reply else late, 2: late, 3: late}, call)
        assert calls == retried

    Simulation(nodes=1, partitions=4).run(main)
