"""Locks: one holder at a time, whatever gets lost on the way, and a token that only rises."""

from __future__ import annotations

import asyncio
import math
import time
from datetime import timedelta

import pytest
import trio

from dynamo_py import aio, sync
from dynamo_py.client.backends.blocking_links import Call
from dynamo_py.client.bucket import Store
from dynamo_py.client.locks import TTL_S_MIN, ClaimAges
from dynamo_py.errors import (
    DeadlineExceeded,
    InvalidRequest,
    Locked,
    LockLost,
    NodeUnavailable,
    PermissionDenied,
    WrongState,
)
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.locks import LOCKS, decode_claim

KEY = LOCKS.encode() + b"\0nightly"
TTL_S = 30.0


@pytest.fixture
def store(memory) -> Store:
    return Store(memory)


@pytest.fixture
def other(memory) -> Store:
    """Another program."""
    return Store(memory)


async def hold_and_die(store: Store) -> int:
    """Take the lock, and never release it; returns the token."""
    lease = await store.lock("nightly", ttl=TTL_S).__aenter__()
    return lease.token


async def test_the_wait_may_be_a_timedelta_as_the_ttl(store, other, autojump_clock):
    await hold_and_die(store)
    async with other.lock("nightly", wait=timedelta(minutes=1)) as lease:
        assert lease.left > 0


async def test_a_lock_has_one_holder_at_a_time(store, other, autojump_clock):
    async with store.lock("nightly") as lease:
        assert lease.left == 30
        await trio.sleep(10)
        assert lease.left == 20
        with pytest.raises(Locked, match="ttl 30 s"):
            async with other.lock("nightly", wait=5):
                pytest.fail("two holders")
    assert lease.left == 0
    async with other.lock("nightly", wait=0) as later:
        assert later.token > lease.token


async def test_who_waits_gets_the_lock_soon_after_its_release(store, other, autojump_clock):
    async with trio.open_nursery() as nursery, store.lock("nightly"):

        async def wait_for_it() -> None:
            async with other.lock("nightly", wait=math.inf):
                assert 20 <= trio.current_time() - began < 21

        began = trio.current_time()
        nursery.start_soon(wait_for_it)
        await trio.sleep(20)


async def test_without_waiting_a_lock_is_tried_once(store, other, memory, autojump_clock):
    async with store.lock("nightly"):
        memory.asked.clear()
        began = trio.current_time()
        with pytest.raises(Locked):
            await other.lock("nightly", wait=0).__aenter__()
        assert (len(memory.asked), trio.current_time()) == (1, began)


async def test_a_dead_holders_lock_is_taken_once_it_was_seen_for_its_ttl(
    store, other, autojump_clock
):
    token = await hold_and_die(store)
    await trio.sleep(1000)  # Nobody has seen it yet, and the clocks of others say nothing.
    began = trio.current_time()
    async with other.lock("nightly", ttl=1, wait=60) as lease:
        assert TTL_S < trio.current_time() - began < TTL_S + 1
        assert lease.token > token


async def test_a_program_that_asks_again_and_again_takes_over_as_well(store, other, autojump_clock):
    await hold_and_die(store)
    for _ in range(3):
        with pytest.raises(Locked):
            await other.lock("nightly", wait=0).__aenter__()
        await trio.sleep(11)
    async with other.lock("nightly", wait=0):
        pass


@pytest.mark.slow
async def test_of_many_who_take_over_one_succeeds(store, memory, autojump_clock):
    await hold_and_die(store)
    tokens = []

    async def take() -> None:
        async with Store(memory).lock("nightly", wait=600) as lease:
            tokens.append(lease.token)
            await trio.sleep(5)
            assert tokens[-1] == lease.token, "nobody else came in"

    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(take)
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 10


async def test_a_renewed_lock_stays_with_its_holder(store, other, autojump_clock):
    async with trio.open_nursery() as nursery, store.lock("nightly", ttl=10) as lease:

        async def wait_for_it() -> None:
            with pytest.raises(Locked):
                await other.lock("nightly", wait=50).__aenter__()
            nursery.cancel_scope.cancel()

        nursery.start_soon(wait_for_it)
        token = lease.token
        while True:
            await trio.sleep(9)
            await lease.renew()
            assert (lease.left, lease.token) == (10, token)


async def test_a_lost_lock_is_said_by_renew(store, other, autojump_clock):
    lease = await store.lock("nightly", ttl=1).__aenter__()
    async with other.lock("nightly", wait=5) as thief:
        assert lease.left == 0
        with pytest.raises(LockLost):
            await lease.renew()
        await thief.renew()
    with pytest.raises(LockLost):
        await lease.__aexit__(None, None, None)


async def test_the_end_of_a_body_says_that_the_lock_was_lost(store, other, autojump_clock):
    with pytest.raises(LockLost):
        async with store.lock("nightly", ttl=1):
            await hold_and_die(other)


async def test_what_a_body_has_raised_counts_more_than_a_lost_lock(store, other, autojump_clock):
    async def lose_it_and_fail() -> None:
        async with store.lock("nightly", ttl=1):
            await hold_and_die(other)
            raise KeyError

    with pytest.raises(KeyError):
        await lose_it_and_fail()


async def test_a_late_holder_keeps_a_lock_that_nobody_has_taken(store, autojump_clock):
    async with store.lock("nightly", ttl=1) as lease:
        await trio.sleep(100)
        assert lease.left == 0
        await lease.renew()
        assert lease.left == 1


def lose_answers(memory, *, count: int, is_carried_out: bool) -> None:
    """The next puts fail as if a node had been lost on the way."""
    lost = iter(range(count))

    def lose(message) -> None:
        if isinstance(message, wire.Put) and next(lost, None) is not None:
            if is_carried_out:
                memory._put_strong(message)
            raise NodeUnavailable("lost")

    memory.before = lose


@pytest.mark.parametrize("is_carried_out", [True, False])
async def test_a_lock_whose_answer_was_lost_is_recognised(
    store, other, memory, is_carried_out, autojump_clock
):
    lose_answers(memory, count=1, is_carried_out=is_carried_out)
    async with store.lock("nightly") as lease:
        lose_answers(memory, count=1, is_carried_out=is_carried_out)
        with pytest.raises(NodeUnavailable):
            await lease.renew()
        await lease.renew()
        assert lease.left == 30
        with pytest.raises(Locked):
            await other.lock("nightly", wait=0).__aenter__()
        lose_answers(memory, count=1, is_carried_out=is_carried_out)
        with pytest.raises(NodeUnavailable):
            await lease.renew()
    async with other.lock("nightly", wait=0):
        pass


async def test_the_time_that_is_left_counts_from_before_the_request(store, memory, autojump_clock):
    memory.before = lambda message: autojump_clock.jump(3)
    async with store.lock("nightly") as lease:
        assert lease.left == 27
        await lease.renew()
        assert lease.left == 27


async def test_no_body_begins_after_its_ttl(store, memory, autojump_clock):
    delays_s = [40, 40]
    memory.before = lambda message: autojump_clock.jump(delays_s.pop() if delays_s else 0)
    with pytest.raises(DeadlineExceeded, match="longer than the ttl"):
        await store.lock("weekly", wait=10).__aenter__()
    async with store.lock("nightly", wait=60) as lease:
        assert lease.left == 30


async def test_a_cancelled_body_releases_the_lock(store, other, autojump_clock):
    with trio.move_on_after(5):
        async with store.lock("nightly"):
            await trio.sleep_forever()
    async with other.lock("nightly", wait=0):
        pass


@pytest.mark.parametrize("is_carried_out", [True, False])
@pytest.mark.parametrize("is_held", [True, False])
async def test_who_is_interrupted_while_taking_a_lock_leaves_it_as_it_was(
    store, other, memory, is_carried_out, is_held, autojump_clock
):
    def interrupt(message) -> None:
        memory.before = lambda message: None
        if is_carried_out and not is_held:
            memory._put_strong(message)
        raise KeyboardInterrupt

    if is_held:
        await hold_and_die(other)
    memory.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        await store.lock("nightly").__aenter__()
    assert (await store.bucket(LOCKS).get("nightly")).exists == is_held


async def test_a_waiter_that_fails_does_not_keep_the_lock(store, other, memory, autojump_clock):
    lose_answers(memory, count=1, is_carried_out=True)
    with pytest.raises(NodeUnavailable):
        await store.lock("nightly", wait=0).__aenter__()
    async with other.lock("nightly", wait=0):
        pass


async def test_a_withdrawal_that_takes_the_lock_by_accident_expires_soon(
    store, memory, autojump_clock
):
    def interrupt(message) -> None:
        lose_answers(memory, count=1, is_carried_out=True)
        raise KeyboardInterrupt

    memory.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        await store.lock("nightly").__aenter__()
    assert decode_claim((await store.bucket(LOCKS).get("nightly")).one()).ttl_s == TTL_S_MIN


async def test_a_lock_that_was_overwritten_is_lost(store, autojump_clock):
    lease = await store.lock("nightly").__aenter__()
    await store.bucket(LOCKS).overwrite("nightly", b"apples")
    with pytest.raises(LockLost):
        await lease.renew()
    assert lease.left == 0


async def test_a_forked_child_that_leaves_the_block_does_not_release_the_lock(
    store, monkeypatch, autojump_clock
):
    async with store.lock("nightly"):
        monkeypatch.setattr("dynamo_py.client.locks.process_id", lambda: -1)
    assert await store.bucket(LOCKS).get("nightly")


async def test_a_lock_may_be_released_early_and_once(store, other, autojump_clock):
    async with store.lock("nightly") as lease:
        await lease.release()
        async with other.lock("nightly", wait=0):
            pass
        with pytest.raises(WrongState, match="released already"):
            await lease.release()
        with pytest.raises(WrongState, match="released already"):
            await lease.renew()
    with pytest.raises(WrongState, match=r"call store\.lock\(\) for each"):
        async with lease:
            pass


def delay_next_answer(memory, meanwhile) -> None:
    """The next request is carried out, and answered after ``meanwhile``."""

    async def ask(message, *, timeout_s):
        del memory.ask
        reply = await memory.ask(message, timeout_s=timeout_s)
        await meanwhile()
        return reply

    memory.ask = ask


async def test_a_late_answer_does_not_renew_a_lock_that_was_taken(
    store, other, memory, autojump_clock
):
    lease = await store.lock("nightly", ttl=1).__aenter__()
    delay_next_answer(memory, lambda: hold_and_die(other))
    with pytest.raises(LockLost):
        await lease.renew()


async def test_a_renewal_in_flight_does_not_revive_a_released_lease(store, memory, autojump_clock):
    async with store.lock("nightly") as lease:
        delay_next_answer(memory, lease.release)
        with pytest.raises(WrongState, match="released already"):
            await lease.renew()
        assert lease.left == 0
    assert not await store.bucket(LOCKS).get("nightly")


async def test_a_release_whose_answer_was_lost_is_not_a_lost_lock(
    store, other, memory, autojump_clock
):
    async with store.lock("nightly") as lease:
        lose_answers(memory, count=1, is_carried_out=True)
        with pytest.raises(NodeUnavailable):
            await lease.release()
        await hold_and_die(other)
    assert await store.bucket(LOCKS).get("nightly"), "the next holder keeps the lock"


async def test_a_holder_of_release_0_3_is_named_by_its_id(store, autojump_clock):
    await store.bucket(LOCKS).put("nightly", b'{"id":"c0ffee","ttl_s":30.0}')
    with pytest.raises(Locked) as refused:
        await store.lock("nightly", wait=0).__aenter__()
    assert refused.value.holder == "c0ffee"


async def test_a_lease_that_has_not_begun_holds_nothing(store, autojump_clock):
    lease = store.lock("nightly")
    assert (lease.token, lease.left) == (0, 0)
    with pytest.raises(WrongState, match="not held yet"):
        await lease.renew()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"name": ""}, "not empty"),
        ({"name": b"nightly"}, "a text"),
        ({"ttl": 0.5}, "at least 1 s"),
        ({"ttl": None}, "at least 1 s"),
        ({"wait": -1}, "0 to try once"),
        ({"wait": None}, "0 to try once"),
        ({"renew": 10}, "True or False"),
    ],
)
def test_what_no_lock_can_have_is_refused_at_once(store, arguments, message):
    with pytest.raises(InvalidRequest, match=message):
        store.lock(**{"name": "nightly", **arguments})


async def test_an_error_that_waiting_does_not_help_is_raised_at_once(store, memory, autojump_clock):
    def refuse(message) -> None:
        raise PermissionDenied("no right")

    memory.before = refuse
    with pytest.raises(PermissionDenied):
        await store.lock("nightly", wait=math.inf).__aenter__()


async def test_a_key_that_is_no_lock_is_not_taken(store, autojump_clock):
    await store.bucket(LOCKS).put("nightly", b"apples")
    with pytest.raises(WrongState, match="is no lock"):
        await store.lock("nightly").__aenter__()


def test_sightings_are_bounded_and_end_with_each_change(monkeypatch):
    monkeypatch.setattr("dynamo_py.client.locks.TRACKED_LOCKS_MAX", 2)
    now = 0.0
    claim_ages = ClaimAges(lambda: now)
    assert claim_ages.held_s("a", "1") == 0
    now = 5.0
    assert (claim_ages.held_s("a", "1"), claim_ages.held_s("b", "1")) == (5, 0)
    assert claim_ages.held_s("a", "2") == 0
    now = 7.0
    assert claim_ages.held_s("c", "1") == 0
    assert (claim_ages.held_s("a", "2"), claim_ages.held_s("b", "1")) == (2, 0)


# --- with a real node ---------------------------------------------------------------------------


@pytest.mark.parametrize("is_release", [False, True], ids=["taking", "releasing"])
def test_an_asyncio_task_that_is_cancelled_leaves_the_lock_free(address, name, is_release):
    async def main():
        async with aio.connect(address) as store:
            ask = store._requests.ask

            def cancel() -> None:
                if task.cancel():  # Again and again, as anyio does.
                    asyncio.get_running_loop().call_soon(cancel)

            async def ask_and_cancel(message, *, timeout_s):
                if is_release and message.value is not None:
                    return await ask(message, timeout_s=timeout_s)
                store._requests.ask = ask
                if not is_release:
                    await ask(message, timeout_s=timeout_s)
                cancel()
                await asyncio.sleep(0.01)
                return await ask(message, timeout_s=timeout_s)

            async def hold() -> None:
                async with store.lock(name):
                    pass

            store._requests.ask = ask_and_cancel
            await asyncio.wait([task := asyncio.create_task(hold())])
            assert task.cancelled()
            assert not await store.bucket(LOCKS).get(name)

    asyncio.run(main())


def test_ctrl_c_during_a_late_answer_leaves_the_lock_free(address, name, monkeypatch):
    wait = Call.wait

    def interrupt(call, answer) -> None:
        monkeypatch.undo()
        wait(call, answer)
        raise KeyboardInterrupt

    with sync.connect(address) as store:
        monkeypatch.setattr(Call, "receive", lambda call: None)
        monkeypatch.setattr(Call, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.lock(name).__enter__()
        assert not store.bucket(LOCKS).get(name)


def test_a_lease_runs_out_while_the_machine_is_suspended(monkeypatch):
    clock_gettime = time.clock_gettime

    def after_suspend(clock_id: int) -> float:
        return clock_gettime(clock_id) + TTL_S * (clock_id == time.CLOCK_BOOTTIME)

    with sync.open_store("memory:") as store, store.lock("nightly", ttl=TTL_S) as lease:
        monkeypatch.setattr(time, "clock_gettime", after_suspend)
        assert lease.left == 0
        lease.renew()
        assert 0 < lease.left <= TTL_S
