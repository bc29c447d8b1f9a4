"""A store bounds its calls in flight, and lets the others wait unsent."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio

from dynamo_py.client import transactions
from dynamo_py.client.backends.trio_waits import TrioWakeup
from dynamo_py.client.routing import pacing
from dynamo_py.errors import Overloaded
from dynamo_py.sync import open_store
from dynamo_py.wire.client.values import Get, Quorum

SLOTS = 8


class Calls:
    def __init__(self):
        self.pacing = pacing.Pacing(trio.current_time, TrioWakeup, lambda key: key[:1].decode())
        self.sent, self.failed_s = [], []
        self.running = self.running_max = 0

    async def call(self, key=b"a\0hot", took_s=0.1, timeout_s=4.0):
        async def send(timeout_s):
            assert not self.pacing.needs_slot(timeout_s), "nested requests share the slot"
            self.sent.append((key, timeout_s))
            self.running += 1
            self.running_max = max(self.running_max, self.running)
            await trio.sleep(took_s)
            self.running -= 1

        try:
            await self.pacing.send(Get(key, Quorum(), 0), send, timeout_s)
        except Overloaded:
            self.failed_s.append(trio.current_time())

    async def start(self, nursery, count, **options):
        for _ in range(count):
            nursery.start_soon(partial(self.call, **options))
        await trio.sleep(0.01)


@pytest.fixture
def calls(monkeypatch):
    monkeypatch.setattr(pacing, "SLOTS_MAX", SLOTS)
    monkeypatch.setattr(pacing, "SLOTS_MIN", 1)
    monkeypatch.setattr(pacing, "LIGHT_CALLS_MAX", 0)
    calls = Calls()
    yield calls
    assert not calls.pacing._gates
    assert not calls.pacing._buckets


async def test_a_burst_is_sent_gradually_and_its_rest_fails_unsent_in_time(calls, autojump_clock):
    async with trio.open_nursery() as nursery:
        await calls.start(nursery, 100, took_s=0.4)
    assert calls.running_max == SLOTS
    assert len(calls.sent) == 8 * SLOTS
    assert calls.failed_s == [3.0] * (100 - 8 * SLOTS)


async def test_in_a_long_spike_calls_start_with_most_of_their_time(calls, autojump_clock):
    async with trio.open_nursery() as nursery:
        for _ in range(500):
            await calls.start(nursery, 1, took_s=0.5)
        assert calls.failed_s
        assert min(left_s for _, left_s in calls.sent) >= 2.7


@pytest.mark.parametrize(("key", "wait_s"), [(b"a\0k", 0.09), (b"ab\0hot", 0.09), (b"b\0k", 0)])
async def test_other_keys_buckets_and_nodes_do_not_wait_behind_a_hot_key(
    calls, autojump_clock, key, wait_s
):
    async with trio.open_nursery() as nursery:
        await calls.start(nursery, 100)
        await calls.call(key)
        nursery.cancel_scope.cancel()
    assert dict(calls.sent)[key] == pytest.approx(4 - wait_s)


async def test_stalled_calls_leave_room_for_a_quiet_bucket(calls, autojump_clock, monkeypatch):
    monkeypatch.setattr(pacing, "LIGHT_CALLS_MAX", 2)
    async with trio.open_nursery() as nursery:
        await calls.start(nursery, 100, took_s=30, timeout_s=60)
        await calls.call(b"ab\0k")
        nursery.cancel_scope.cancel()
    assert dict(calls.sent)[b"ab\0k"] == 4


async def test_after_a_rejection_the_limit_grows_slowly_for_the_rest_of_the_spike(
    calls, autojump_clock, monkeypatch
):
    monkeypatch.setattr(pacing, "SLOTS_MAX", 1024)

    async def rejected(timeout_s):
        calls.pacing.record_rejection()
        await trio.sleep(0.8)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(calls.pacing.send, Get(b"a\0hot", Quorum(), 0), rejected, 4)
        await trio.sleep(0.01)
        await calls.start(nursery, 500, took_s=0.8, timeout_s=600)
        await trio.sleep(pacing.GATE_STRAINED_S)
        before = calls.running
        await trio.sleep(3)
        assert before < calls.running < 2 * before
        nursery.cancel_scope.cancel()


async def test_rejections_halve_the_limit_once_and_retries_wait_for_a_slot(calls, autojump_clock):
    retried_s = []

    async def rejected(timeout_s):
        await trio.sleep(0.1)
        calls.pacing.record_rejection()
        assert await calls.pacing.requeue()
        retried_s.append(trio.current_time())
        await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        for _ in range(SLOTS):
            nursery.start_soon(calls.pacing.send, Get(b"a\0k", Quorum(), 0), rejected, 4.0)
    assert retried_s == [0.1] * (SLOTS // 2) + [0.2] * (SLOTS // 2)
    assert calls.pacing.unpaced_max == 0
    await trio.sleep(pacing.STRAINED_S)
    await calls.call()
    assert calls.pacing.unpaced_max == pacing.UNPACED_MAX


async def test_a_flood_rejects_only_its_own_calls_and_each_task_once(
    calls, autojump_clock, monkeypatch
):
    monkeypatch.setattr(pacing, "FLOOD_CALLS_MIN", 50)
    monkeypatch.setattr(pacing, "FLOODED_WAITING_MAX", 20)

    async def failures_of(count, **options):
        calls.failed_s.clear()
        await calls.start(nursery, count, took_s=60, **options)
        return len(calls.failed_s)

    async with trio.open_nursery() as nursery:
        assert await failures_of(100) == 0
        await trio.sleep(3)
        assert await failures_of(50) == 30
        assert await failures_of(1, key=b"ab\0k") == 0
        assert await failures_of(1, timeout_s=30) == 0
        began_s = trio.current_time()
        await calls.call()
        assert trio.current_time() == began_s
        await calls.call()
        assert trio.current_time() == pytest.approx(began_s + 3)
        assert await failures_of(50) == 0
        nursery.cancel_scope.cancel()


@pytest.fixture
async def flood(calls, nursery, monkeypatch):
    monkeypatch.setattr(pacing, "FLOOD_CALLS_MIN", 50)
    monkeypatch.setattr(pacing, "FLOODED_WAITING_MAX", 20)
    await calls.start(nursery, 200, took_s=0.4)
    await trio.sleep(3)


async def test_a_flood_of_hot_keys_spares_the_other_keys_of_their_bucket(
    calls, flood, autojump_clock
):
    async with trio.open_nursery() as nursery:
        await calls.start(nursery, 50)
        await calls.call(b"a\0cold")
    assert b"a\0cold" in dict(calls.sent)


async def test_a_load_that_can_be_served_does_not_prolong_a_flood_forever(
    calls, flood, autojump_clock
):
    async def client():
        while trio.current_time() < 70:
            async with trio.open_nursery() as request:  # A web server has a task for each request.
                request.start_soon(partial(calls.call, took_s=0.2))
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        for _ in range(40):
            nursery.start_soon(client)
    assert 60 < max(calls.failed_s) < 65


def test_threads_take_turns_with_the_steps_of_their_transactions(monkeypatch):
    monkeypatch.setattr(pacing, "SLOTS_STRAINED", 2)
    monkeypatch.setattr(pacing, "SLOTS_MAX", 2)
    monkeypatch.setitem(pacing.OTHER_SLOTS_MIN, transactions.Commit, 1)
    threads, reading, most = 12, set(), []
    all_in_function = threading.Barrier(threads, timeout=60)
    send_gets = transactions.Workspace._send_gets

    async def counted(workspace, keys):
        reading.add(workspace)
        most.append(len(reading))
        try:
            return await send_gets(workspace, keys)
        finally:
            reading.remove(workspace)

    monkeypatch.setattr(transactions.Workspace, "_send_gets", counted)
    with open_store("memory:") as store, ThreadPoolExecutor(threads) as pool:
        bucket = store.bucket("strong/b", codec="json")

        def write(number):
            def function(tx):
                all_in_function.wait()  # No slot is held in the caller's code.
                tx.write(bucket, f"k{number}", tx.read(bucket, f"k{number}", number))

            store.transaction(function, timeout=120)

        list(pool.map(write, range(threads)))
        assert [bucket.get(f"k{n}").one() for n in range(threads)] == list(range(threads))
    assert max(most) <= 2
