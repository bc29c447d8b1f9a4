"""What one task waits for: set before or during the wait, cancellable, and it keeps nothing."""

from __future__ import annotations

import gc
import weakref

import pytest
import trio
import trio.testing

from dynamo_py.errors import Overloaded
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.runtime.loop.signal import Signal


async def test_a_wait_returns_at_once_if_it_was_set_before_and_resets_it():
    signal = Signal()
    signal.set()
    signal.set()
    await signal.wait()
    assert not signal.is_set
    with trio.move_on_after(0) as scope:
        await signal.wait()
    assert scope.cancelled_caught


async def test_setting_it_wakes_the_waiting_task():
    signal = Signal()
    woken: list[int] = []

    async def wait() -> None:
        for turn in range(2):
            await signal.wait()
            woken.append(turn)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        for turn in range(2):
            await trio.testing.wait_all_tasks_blocked()
            assert len(woken) == turn
            signal.set()


async def test_a_cancelled_wait_leaves_it_usable():
    signal = Signal()
    with trio.CancelScope() as scope:
        scope.cancel()
        await signal.wait()
    signal.set()
    await signal.wait()
    assert not signal.is_set


async def test_a_second_waiting_task_fails_an_assertion():
    signal = Signal()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(signal.wait)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(AssertionError):
            await signal.wait()
        signal.set()


async def test_an_error_that_was_waited_for_keeps_nothing_of_those_who_met_it():
    class Record:
        pass

    async def send(record: Record) -> None:
        reply = AwaitedReply()
        reply(Overloaded("later"))
        await reply.wait()

    record = Record()
    held = weakref.ref(record)
    gc.disable()
    try:
        with pytest.raises(Overloaded):
            await send(record)
        del record
        assert held() is None
    finally:
        gc.enable()
