"""Concurrent updates of one key through one store: they take turns, and share writes."""

from __future__ import annotations

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trio.testing

from dynamo_py import DELETE, aio, sync
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.requests import GRACE_S
from dynamo_py.client.updates import backoff, update_queue
from dynamo_py.client.updates import update as updates
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    QuorumNotMet,
)
from dynamo_py.wire.client import values as wire

PLENTY_S = 60
ROUND_TRIP_S = 0.1


def plus_one(number):
    return (number or 0) + 1


def adding(element):
    return lambda elements: [*(elements or []), element]


class Shop:
    """A store whose requests take `ROUND_TRIP_S`, and the outcomes of its updates by name."""

    def __init__(self, memory, bucket: str) -> None:
        self.memory, self._name, self.outcomes = memory, bucket, {}
        self.scopes: dict[object, trio.CancelScope] = {}
        self.put_s = ROUND_TRIP_S
        ask = memory.ask

        async def slow_ask(message, *, timeout_s):
            await trio.sleep(ROUND_TRIP_S / 2)
            reply = await ask(message, timeout_s=timeout_s)
            is_put = isinstance(message, wire.Put)
            await trio.sleep((self.put_s if is_put else ROUND_TRIP_S) - ROUND_TRIP_S / 2)
            return reply

        memory.ask = slow_ask
        self.store = Store(memory, codec="json")

    @property
    def bucket(self):
        return self.store.bucket(self._name)

    @property
    def puts(self) -> list[wire.Put]:
        return [each for each in self.memory.asked if isinstance(each, wire.Put)]

    async def update(self, name, change, options) -> None:
        with trio.CancelScope() as self.scopes[name]:
            try:
                self.outcomes[name] = await self.bucket.update("k", change, **options)
            except (DynamoError, LookupError) as error:
                self.outcomes[name] = error

    async def run(self, *changes, options=None, meanwhile=None):
        """Start the updates in this order, and return the key's value after all of them."""
        async with trio.open_nursery() as nursery:
            for number, change in enumerate(changes):
                nursery.start_soon(self.update, number, change, (options or {}).get(number, {}))
                await trio.testing.wait_all_tasks_blocked()
            if meanwhile is not None:
                await meanwhile()
        assert not len(self.store._queues), "a queue ends with its last update"
        return (await self.bucket.get("k")).one()


@pytest.fixture(params=["stock", "strong/stock"])
def shop(request, memory) -> Shop:
    return Shop(memory, request.param)


def sold_out(value):
    raise LookupError(value)


@pytest.mark.slow
async def test_a_thousand_updates_need_one_attempt_each_and_a_few_writes(shop, autojump_clock):
    seen = []
    assert await shop.run(*[lambda n: seen.append(n) or plus_one(n)] * 1000) == 1000
    assert seen == [None, *range(1, 1000)]
    assert len(shop.puts) == 4


async def test_updates_that_write_nothing_share_reads_that_started_after_them(shop, autojump_clock):
    await shop.run(*[sold_out] * 100)
    assert all(isinstance(each, LookupError) for each in shop.outcomes.values())
    assert len(shop.memory.asked) == 3, "one read for the first, one for the others, one here"


async def test_an_exception_fails_only_its_own_update(shop, autojump_clock):
    def spoil(elements):
        elements.append("spoiled")
        raise LookupError

    assert await shop.run(adding(0), spoil, lambda _: None, adding(3)) == [0, 3]
    assert [type(shop.outcomes[n]) for n in (1, 2)] == [LookupError, InvalidRequest]


async def test_an_exception_for_a_value_that_was_never_stored_is_not_raised(shop, autojump_clock):
    def refuse_the_first_put(message):
        if isinstance(message, wire.Put) and len(shop.puts) == 1:
            raise QuorumNotMet("too few", required=2, outcome="not_applied")

    shop.memory.before = refuse_the_first_put
    assert await shop.run(adding(0), lambda v: sold_out(v) if v else [1], adding(2)) == [1]
    assert isinstance(shop.outcomes[0], QuorumNotMet)
    assert isinstance(shop.outcomes[2], QuorumNotMet)
    assert shop.outcomes[0] is not shop.outcomes[2]


async def test_a_value_that_the_node_rejects_fails_only_its_own_update(shop, autojump_clock):
    def reject(message):
        if isinstance(message, wire.Put) and b"bad" in message.value:
            raise InvalidRequest("too many index entries")

    shop.memory.before = reject
    assert await shop.run(adding(0), adding("bad"), adding(2)) == [0, 2]
    assert isinstance(shop.outcomes[1], InvalidRequest)


async def test_only_the_last_update_of_a_write_gets_a_context_that_replaces_it(
    shop, autojump_clock
):
    await shop.bucket.put("k", [])
    await shop.run(adding(0), adding(1))
    current = shop.outcomes[1]
    assert (await shop.bucket.put("k", "current", context=current)).siblings_count == 1
    await shop.run(lambda _: [0], adding(1))
    stale = shop.outcomes[0]
    try:
        await shop.bucket.put("k", "stale", context=stale)
    except ConditionFailed:
        assert shop.bucket.name.startswith("strong/")
    assert [0, 1] in (await shop.bucket.get("k")).values


async def test_deletes_and_expiry_times_apply_in_order(shop, autojump_clock):
    assert await shop.run(adding(0), adding(1), options={0: {"ttl": 60}}) == [0, 1]
    assert await shop.run(adding(2), lambda _: DELETE, lambda _: DELETE, adding(3)) == [3]
    assert [put.ttl_ms for put in shop.puts] == [60_000, 0]
    assert not shop.outcomes[2].acked


async def test_a_timeout_in_the_queue_is_punctual_and_applies_nothing(shop, autojump_clock):
    async def check():
        await trio.sleep(0.052)
        assert isinstance(shop.outcomes[1], DeadlineExceeded)
        assert shop.outcomes[1].outcome == "not_applied"

    options = {1: {"timeout": 0.05}}
    assert await shop.run(*map(adding, range(3)), options=options, meanwhile=check) == [0, 2]


async def test_updates_with_very_different_timeouts_do_not_share_a_write(shop, autojump_clock):
    assert await shop.run(*map(adding, range(3)), options={1: {"timeout": 60}}) == [0, 2, 1]


async def test_the_change_of_an_update_that_is_cancelled_before_the_write_is_dropped(
    shop, autojump_clock
):
    def cancel_the_first(elements):
        shop.scopes[0].cancel()
        return [*(elements or []), 1]

    assert await shop.run(adding(0), cancel_the_first, adding(2), adding(3)) == [1, 2, 3]


@pytest.mark.parametrize("put_s", [ROUND_TRIP_S, 3 * GRACE_S])
async def test_a_cancelled_update_finishes_a_shared_write_unless_that_takes_long(
    shop, autojump_clock, put_s
):
    async def cancel_the_writer():
        await trio.sleep(1.25 * ROUND_TRIP_S)
        shop.scopes[0].cancel()

    shop.put_s = put_s
    assert await shop.run(adding(0), adding(1), meanwhile=cancel_the_writer) == [0, 1]
    assert 0 not in shop.outcomes
    assert getattr(shop.outcomes[1], "outcome", None) == ("unknown" if put_s > GRACE_S else None)


@pytest.mark.parametrize("seed", range(5))
async def test_competing_stores_apply_each_update_as_its_outcome_says(shop, autojump_clock, seed):
    draw = random.Random(seed)
    stores = [Store(shop.memory, codec="json") for _ in range(3)]
    applied, not_applied = set(), set()

    async def pause(seconds_max):
        await trio.sleep(draw.uniform(0, seconds_max))

    async def update(number):
        change = sold_out if number % 7 == 0 else adding(number)
        await pause(3)
        with trio.move_on_after(draw.choice([draw.random(), PLENTY_S])):
            try:
                bucket = draw.choice(stores).bucket(shop.bucket.name)
                await bucket.update("k", change, timeout=draw.choice([0.5, 5]))
                applied.add(number)
            except DeadlineExceeded, LookupError:
                not_applied.add(number)

    shop.memory.pause = pause
    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(update, number)
    stored = (await shop.bucket.get("k")).one()
    assert len(stored) == len(set(stored))
    assert applied <= set(stored)
    assert not_applied.isdisjoint(stored)
    assert len(applied) > 10
    assert not any(len(store._queues) for store in stores)


async def test_no_write_starts_that_a_slow_network_cannot_finish_in_time(shop, autojump_clock):
    shop.put_s = 1.0
    options = {number: {"timeout": timeout_s} for number, timeout_s in enumerate([600, 60, 3])}
    assert await shop.run(*map(adding, range(3)), options=options) == [0, 1]
    assert shop.outcomes[2].outcome == "not_applied"


def test_the_pause_doubles_up_to_its_bounds():
    assert [backoff.pause_s_max(n, 0.01, 5) for n in (1, 2, 3, 9999)] == [0.02, 0.04, 0.08, 0.5]
    assert backoff.pause_s_max(9, 0.1, 60) == 1.6, "distant clients spread out further"
    assert backoff.pause_s_max(9, 0.01, 1) == 0.25, "time remains for further attempts"


# --- with a real node ---------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["", "strong/"])
def test_asyncio_tasks_share_writes_and_survive_the_cancellation_of_the_writer(address, name, kind):
    async def main():
        async with aio.connect(address, codec="json") as store:
            bucket = store.bucket(kind + name)
            ask, tasks = store._requests.ask, []

            async def cancel_the_writer(message, *, timeout_s):
                if isinstance(message, wire.Put):
                    for _ in range(3):  # anyio cancels again and again.
                        tasks[0].cancel()
                        await asyncio.sleep(0)
                return await ask(message, timeout_s=timeout_s)

            # A key that is created and deleted within one write.
            changes = (plus_one, lambda _: DELETE)
            await asyncio.gather(*(bucket.update("k", each, timeout=PLENTY_S) for each in changes))
            store._requests.ask = cancel_the_writer
            updating = (bucket.update("k", plus_one, timeout=PLENTY_S) for _ in range(50))
            tasks += map(asyncio.create_task, updating)
            await asyncio.gather(*tasks[1:])
            await asyncio.wait(tasks)
            assert tasks[0].cancelled()
            assert (await bucket.get("k", timeout=PLENTY_S)).one() == 50

    asyncio.run(main())


def test_each_function_runs_once_and_in_the_thread_of_its_caller(address, name):
    def update(number):
        ran_in = []
        change = lambda n: ran_in.append(threading.get_ident()) or plus_one(n)  # noqa: E731
        store.bucket(name).update("k", change, timeout=PLENTY_S)
        return ran_in == [threading.get_ident()]

    with sync.connect(address, codec="json") as store, ThreadPoolExecutor(20) as pool:
        assert all(pool.map(update, range(100)))
        assert store.bucket(name).get("k").one() == 100


@pytest.mark.parametrize("is_in_another_thread", [False, True])
def test_a_function_may_update_its_own_key(address, name, monkeypatch, is_in_another_thread):
    for module in (updates, update_queue):
        monkeypatch.setattr(module, "STALL_S", 0.01 if is_in_another_thread else 2 * PLENTY_S)

    def inner():
        bucket.update("k", adding("inner"), timeout=PLENTY_S)

    def outer(elements):
        if elements is None:
            pool.submit(inner).result() if is_in_another_thread else inner()
        return [*(elements or []), "outer"]

    with sync.connect(address, codec="json") as store, ThreadPoolExecutor(1) as pool:
        bucket = store.bucket(name)
        bucket.update("k", outer, timeout=PLENTY_S)
        assert bucket.get("k").one() == ["inner", "outer"]
        assert not len(store._calls._queues)


def test_a_forked_process_neither_waits_for_its_parents_updates_nor_writes_them(monkeypatch):
    queues, step = update_queue.UpdateQueues(lambda: 0.0), update_queue.NextStep
    first, forking, new = (update_queue.Ticket(lambda: 5.0) for _ in range(3))
    for ticket in (first, forking):
        queues.join(b"k", ticket, is_private=False)
    first.queue.changed(first, update_queue.Draft(b"first", 0, b""))
    assert forking.step is step.CHANGE

    monkeypatch.setattr(update_queue, "process_id", lambda: -1)
    queues.join(b"k", new, is_private=False)
    assert new.step is step.CHANGE
    assert forking.queue.is_inherited
    queues.adopt(forking)
    forking.queue.changed(forking, update_queue.Draft(b"first, forking", 0, b""))
    assert (forking.step, forking.queue.round.draft) == (step.CHANGE, None)
