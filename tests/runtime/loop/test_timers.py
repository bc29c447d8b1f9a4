"""Timers: calls at about a given time, and what they show of the event loop's lag."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from dynamo_py.runtime.loop.timers import (
    LAG_KEPT_S,
    LAG_KEPT_S_MAX,
    REBUILT_ENTRIES_MIN,
    TICK_S,
    LoopLag,
    Timers,
)


@asynccontextmanager
async def running():
    timers = Timers(trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        yield timers
        nursery.cancel_scope.cancel()


async def test_a_call_is_made_when_it_is_due_or_a_tick_later(autojump_clock):
    called: list[float] = []
    async with running() as timers:
        began = trio.current_time()
        for delay_s in (0.3, 0.1, 0.2):
            timers.set(delay_s, lambda: called.append(trio.current_time() - began))
        await trio.sleep(1)
    assert called == [pytest.approx(s + TICK_S / 2, abs=TICK_S) for s in (0.1, 0.2, 0.3)]


async def test_a_cancelled_timer_makes_no_call_and_does_not_wake_an_idle_node(autojump_clock):
    called: list[str] = []
    async with running() as timers:
        for delay_s in (60.0, 90.0):
            timers.set(delay_s, lambda: called.append("cancelled")).cancel()
        timers.set(0.1, lambda: called.append("kept"))
        await trio.sleep(1)
        assert called == ["kept"]
        assert not timers._heap
        await trio.sleep(100)
    assert called == ["kept"]


async def test_steps_run_in_turn_until_they_are_cancelled(autojump_clock):
    called: list[tuple[str, float]] = []
    began = trio.current_time()

    def note(name: str) -> None:
        called.append((name, round(trio.current_time() - began, 1)))
        if name == "second":
            sequence.cancel()

    async with running() as timers:
        steps = [(0.1, "first"), (0.3, "second"), (0.5, "third")]
        sequence = timers.schedule([(s, lambda name=name: note(name)) for s, name in steps])
        await trio.sleep(1)
    assert called == [("first", 0.1), ("second", 0.3)]


# --- lag ---------------------------------------------------------------------------------------


def test_the_largest_lag_is_reported_for_a_minute_and_then_forgotten():
    lag = LoopLag()
    assert lag.largest_s(5.0) == 0.0
    lag.record(0.3, 9.0)
    lag.record(0.1, 9.5)
    for now_s in range(10, 200):
        lag.record(0.02, float(now_s))
        if now_s <= 9 + LAG_KEPT_S:
            assert lag.largest_s(now_s) == 0.3
        if now_s >= 9 + LAG_KEPT_S_MAX:
            assert lag.largest_s(now_s) == 0.02


def test_a_lag_is_forgotten_even_if_no_later_one_is_noted():
    lag = LoopLag()
    lag.record(0.3, 9.0)
    assert (lag.largest_s(69.0), lag.largest_s(80.0)) == (0.3, 0.0)


def test_waking_early_is_no_lag():
    lag = LoopLag()
    lag.record(-0.5, 9.0)
    assert lag.largest_s(9.0) == 0.0


async def test_a_task_that_blocks_the_event_loop_shows_in_the_lag(autojump_clock):
    blocked_s = 0.0
    timers = Timers(lambda: trio.current_time() + blocked_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        timers.set(0.02, nursery.cancel_scope.cancel)
        await trio.sleep(0.01)
        blocked_s = 0.1
        await trio.sleep_forever()
    assert timers.lag.largest_s(0.0) == pytest.approx(0.1)


async def test_cancelled_timers_do_not_pile_up_behind_a_live_one(autojump_clock):
    called: list[int] = []
    async with running() as timers:
        for number in range(5 * REBUILT_ENTRIES_MIN):
            timers.set(2e4, lambda: called.append(-1)).cancel()
            if number % 100 == 0:
                timers.set(1e4 - number, partial(called.append, number))
        assert len(timers._heap) < REBUILT_ENTRIES_MIN
        await trio.sleep(3e4)
    assert called == list(range(0, 5 * REBUILT_ENTRIES_MIN, 100))[::-1]
