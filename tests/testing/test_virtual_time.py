"""Virtual time, the seeded order of steps, pausing hosts, and runs that are stuck."""

from __future__ import annotations

import gc
import math
import os
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from itertools import permutations

import pytest
import trio
from trio._core import _run
from trio._core._traps import WaitTaskRescheduled

from dynamo_py.testing.machines.trace_hash import TraceHash
from dynamo_py.testing.machines.virtual_time import Scheduler, Stuck, run_in_virtual_time

SEEDS = range(20)


class Steps(trio.abc.Instrument):
    """Adds each step of each task to a trace."""

    def __init__(self, trace: TraceHash) -> None:
        self.trace = trace

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.trace.note("step", task.name)


async def aborted_in_view(trace: TraceHash, name: str) -> None:
    """Waits with an abort function that adds its call to the trace."""

    def abort(_: object) -> trio.lowlevel.Abort:
        trace.note("abort", name)
        return trio.lowlevel.Abort.SUCCEEDED

    with trio.move_on_after(5):
        await trio.lowlevel.wait_task_rescheduled(abort)


async def many_of_everything(scheduler: Scheduler) -> str:
    """Returns the digest of a run with equal deadlines, shared events, channels, cancellations."""
    trace = TraceHash(trio.current_time)
    trio.lowlevel.add_instrument(Steps(trace))
    event, lock, condition = trio.Event(), trio.Lock(), trio.Condition()
    send, receive = trio.open_memory_channel[int](2)

    two_s = 2.0  # Virtual time begins at 0.

    async def task(number: int) -> None:
        await trio.sleep(number % 3)
        async with lock:
            await trio.lowlevel.checkpoint()
        with trio.move_on_at(two_s):
            async with condition:
                await condition.wait()
        with trio.move_on_after(2):
            await event.wait()
        async with trio.open_nursery() as nursery:
            for child in range(3):
                nursery.start_soon(trio.sleep, 3 + child, name=f"{number}.{child}")
            await trio.sleep(3)
            nursery.cancel_scope.cancel()

    async def produce(number: int) -> None:
        await send.send(number)

    async def consume() -> None:
        async for number in receive:
            trace.note("received", number)

    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(task, number, name=str(number))
            nursery.start_soon(produce, number, name=f"produce {number}")
            nursery.start_soon(aborted_in_view, trace, str(number), name=f"wait {number}")
        for number in range(3):
            nursery.start_soon(consume, name=f"consume {number}")
        await trio.sleep(3)
        event.set()
        async with condition:
            condition.notify_all()
        await trio.sleep(2.5)
        nursery.cancel_scope.cancel()
    return trace.digest


def digests() -> list[str]:
    """The digests of three seeds."""
    return [run_in_virtual_time(many_of_everything, seed=seed) for seed in range(3)]


def print_digests_elsewhere(salt: str) -> subprocess.Popen[str]:
    """Prints the digests in another process, whose objects have other addresses."""
    return subprocess.Popen(
        [sys.executable, __file__, salt],
        env=os.environ | {"PYTHONHASHSEED": salt},
        stdout=subprocess.PIPE,
        text=True,
    )


def run(main: Callable[[Scheduler], Awaitable[None]]) -> None:
    """Runs ``main`` with each seed."""
    for seed in SEEDS:
        run_in_virtual_time(main, seed=seed)


# --- virtual time -------------------------------------------------------------------------------


def test_time_begins_at_zero_and_waiting_costs_nothing() -> None:
    async def main(scheduler: Scheduler) -> tuple[float, float]:
        began = trio.current_time()
        await trio.sleep(80_000)
        return began, trio.current_time()

    assert run_in_virtual_time(main, seed=1) == (0, 80_000)


def test_time_stands_still_while_a_task_is_ready() -> None:
    async def main(scheduler: Scheduler) -> None:
        with trio.move_on_after(1):
            for _ in range(1_000):
                await trio.lowlevel.checkpoint()
        assert trio.current_time() == 0

    run(main)


def test_run_in_virtual_time_raises_what_main_raises() -> None:
    async def bare(scheduler: Scheduler) -> None:
        raise ValueError("bare")

    async def grouped(scheduler: Scheduler) -> None:
        async with trio.open_nursery():
            raise ValueError("grouped")

    with pytest.raises(ValueError, match="bare"):
        run_in_virtual_time(bare, seed=1)
    with pytest.RaisesGroup(ValueError):
        run_in_virtual_time(grouped, seed=1)


# --- the order of steps -------------------------------------------------------------------------


@pytest.mark.slow
def test_the_order_of_steps_depends_on_the_seed_alone_in_every_process() -> None:
    with print_digests_elsewhere("1") as one, print_digests_elsewhere("2") as other:
        here = digests()
        assert digests() == here
        assert one.communicate()[0].split() == here
        assert other.communicate()[0].split() == here
    assert len(set(here)) == len(here)


def test_a_batch_can_run_in_every_order() -> None:
    async def main(scheduler: Scheduler) -> str:
        order = ""

        async def step(name: str) -> None:
            nonlocal order
            order += name

        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(step, name)
        return order

    seen = {run_in_virtual_time(main, seed=seed) for seed in range(100)}
    assert seen == {"".join(order) for order in permutations("abc")}


# --- one run at a time --------------------------------------------------------------------------


def order_settings() -> tuple[object, object]:
    """The settings of trio that a run changes."""
    return _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING


def test_a_run_leaves_trio_unchanged_however_it_ends() -> None:
    async def returns(scheduler: Scheduler) -> None:
        assert order_settings() != before

    async def raises(scheduler: Scheduler) -> None:
        raise LookupError

    async def hangs(scheduler: Scheduler) -> None:
        await trio.sleep_forever()

    before = order_settings()
    run_in_virtual_time(returns, seed=1)
    assert order_settings() == before
    with pytest.raises(LookupError):
        run_in_virtual_time(raises, seed=1)
    assert order_settings() == before
    with pytest.raises(Stuck):
        run_in_virtual_time(hangs, seed=1)
    assert order_settings() == before
    trio.run(trio.sleep, 0)


def test_a_run_inside_a_run_is_refused() -> None:
    async def main(scheduler: Scheduler) -> None:
        during = order_settings()
        with pytest.raises(RuntimeError, match="inside a trio run"):
            run_in_virtual_time(main, seed=1)
        assert order_settings() == during

    run_in_virtual_time(main, seed=1)


async def test_a_run_inside_an_ordinary_trio_run_is_refused() -> None:
    async def main(scheduler: Scheduler) -> None:
        raise AssertionError("not reached")

    before = order_settings()
    with pytest.raises(RuntimeError, match="inside a trio run"):
        run_in_virtual_time(main, seed=1)
    assert order_settings() == before


def test_a_second_run_at_the_same_time_is_refused() -> None:
    async def inner(scheduler: Scheduler) -> None:
        raise AssertionError("not reached")

    def refused() -> None:
        with pytest.raises(RuntimeError, match="in this process"):
            run_in_virtual_time(inner, seed=1)
        checked.append("refused")

    async def main(scheduler: Scheduler) -> None:
        thread = threading.Thread(target=refused)
        thread.start()
        thread.join()

    checked: list[str] = []
    run_in_virtual_time(main, seed=1)
    assert checked


# --- pausing hosts ------------------------------------------------------------------------------


class Ticker:
    """A host's task that takes a step each second, and notes the time."""

    def __init__(self) -> None:
        self.at: list[float] = []

    async def run(self) -> None:
        while True:
            await trio.sleep(1)
            self.at.append(trio.current_time())


def test_a_paused_host_takes_no_step_while_others_go_on() -> None:
    async def main(scheduler: Scheduler) -> None:
        one, other = Ticker(), Ticker()
        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(one.run)
            with scheduler.belonging_to("n2"):
                nursery.start_soon(other.run)
            await trio.sleep(2.5)
            scheduler.pause("n1")
            assert scheduler.is_paused("n1")
            assert not scheduler.is_paused("n2")
            await trio.sleep(3)
            scheduler.resume("n1")
            await trio.sleep(1.9)
            nursery.cancel_scope.cancel()
        # The sleep until 3 s ended during the pause. The host notices at 5.5 s.
        assert one.at == [1, 2, 5.5, 6.5]
        assert other.at == [1, 2, 3, 4, 5, 6, 7]

    run(main)


def test_children_belong_to_the_host_of_their_parent() -> None:
    async def main(scheduler: Scheduler) -> None:
        ticker = Ticker()

        async def parent() -> None:
            async with trio.open_nursery() as nursery:  # noqa: ASYNC112 - a child is the point
                nursery.start_soon(ticker.run)

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(parent)
            await trio.sleep(1.5)
            scheduler.pause("n1")
            await trio.sleep(5)
            assert ticker.at == [1]
            nursery.cancel_scope.cancel()

    run(main)


def test_the_task_that_starts_a_host_does_not_belong_to_it() -> None:
    async def main(scheduler: Scheduler) -> None:
        async def start(task_status: trio.TaskStatus[None]) -> None:
            task_status.started()
            await trio.sleep(1)
            ended.append(trio.current_time())

        ended: list[float] = []
        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                await nursery.start(start)
                scheduler.pause("n1")
                await trio.sleep(2)
                assert not ended
                scheduler.resume("n1")
        assert ended == [2]

    run(main)


def test_tasks_belong_to_the_innermost_host() -> None:
    async def main(scheduler: Scheduler) -> None:
        inner, own = Ticker(), Ticker()

        async def host() -> None:
            async with trio.open_nursery() as nursery:
                with scheduler.belonging_to("n2"):
                    nursery.start_soon(inner.run)
                    await own.run()

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1.5)
            scheduler.pause("n1")
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        assert inner.at == [1, 2]
        assert own.at == [1]

    run(main)


def test_a_task_that_is_paused_within_its_batch_keeps_the_value_it_waited_for() -> None:
    async def main(scheduler: Scheduler) -> bool:
        send, receive = trio.open_memory_channel[str](0)
        got: list[tuple[str, float]] = []

        async def host() -> None:
            got.append((await receive.receive(), trio.current_time()))

        async def pause() -> None:
            scheduler.pause("n1")

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            # Both are ready for the next batch: in either order, so the seed decides.
            send.send_nowait("hello")
            nursery.start_soon(pause)
            await trio.sleep(1)
            held = not got
            scheduler.resume("n1")
        assert got == [("hello", 2.0 if held else 1.0)]
        return held

    assert {run_in_virtual_time(main, seed=seed) for seed in SEEDS} == {True, False}


def test_a_paused_host_s_new_tasks_take_no_first_step() -> None:
    async def main(scheduler: Scheduler) -> None:
        ran: list[str] = []

        async def step(name: str) -> None:
            ran.append(name)

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(step, "before")
                scheduler.pause("n1")
                nursery.start_soon(step, "after")
            await trio.sleep(1)
            assert not ran
            scheduler.resume("n1")
        assert sorted(ran) == ["after", "before"]

    run(main)


def test_pausing_and_resuming_within_a_batch_has_no_effect() -> None:
    async def main(scheduler: Scheduler) -> None:
        ran: list[str] = []

        async def step() -> None:
            ran.append(await value())

        async def value() -> str:
            await trio.lowlevel.checkpoint()
            return "stepped"

        async def flicker() -> None:
            for _ in range(3):
                scheduler.pause("n1")
                scheduler.pause("n1")
                scheduler.resume("n1")
                scheduler.resume("n1")
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                for _ in range(3):
                    nursery.start_soon(step)
            nursery.start_soon(flicker)
        assert ran == ["stepped"] * 3

    run(main)


def test_a_paused_task_notices_a_cancellation_when_it_is_resumed() -> None:
    async def main(scheduler: Scheduler) -> None:
        cleaned_up: list[float] = []
        scope = trio.CancelScope()

        async def host() -> None:
            with scope:
                try:
                    await trio.sleep_forever()
                finally:
                    cleaned_up.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            scheduler.pause("n1")
            scope.cancel()
            await trio.sleep(1)
            assert not cleaned_up
            scheduler.resume("n1")
        assert cleaned_up == [2]

    run(main)


def test_a_paused_task_that_is_cancelled_keeps_the_value_it_waited_for() -> None:
    async def main(scheduler: Scheduler) -> bool:
        send, receive = trio.open_memory_channel[str](0)
        got: list[str] = []
        scope = trio.CancelScope()

        async def host() -> None:
            with scope:
                got.append(await receive.receive())
                await trio.lowlevel.checkpoint()
                got.append("not cancelled")

        async def pause() -> None:
            scheduler.pause("n1")

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            nursery.start_soon(pause)
            send.send_nowait("hello")
            await trio.sleep(1)
            held = not got
            scope.cancel()
            await trio.sleep(1)
            scheduler.resume("n1")
        assert got == ["hello"]
        return held

    assert {run_in_virtual_time(main, seed=seed) for seed in SEEDS} == {True, False}


def test_a_deadline_that_passes_during_a_pause_takes_effect_at_its_end() -> None:
    async def main(scheduler: Scheduler) -> None:
        ended: list[tuple[float, bool]] = []

        async def host() -> None:
            with trio.move_on_after(2) as scope:
                await trio.sleep_forever()
            ended.append((trio.current_time(), scope.cancelled_caught))

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            scheduler.pause("n1")
            await trio.sleep(3)
            scheduler.resume("n1")
        assert ended == [(4.0, True)]

    run(main)


def test_a_task_that_pauses_its_own_host_finishes_its_step() -> None:
    async def main(scheduler: Scheduler) -> None:
        seen: list[float] = []

        async def host() -> None:
            scheduler.pause("n1")
            seen.append(trio.current_time())
            await trio.lowlevel.checkpoint()
            seen.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            scheduler.resume("n1")
        assert seen == [0, 1]

    run(main)


def test_a_failing_run_ends_though_a_host_is_paused() -> None:
    cleaned_up = 0

    async def host() -> None:
        nonlocal cleaned_up
        try:
            await trio.sleep_forever()
        finally:
            cleaned_up += 1

    async def main(scheduler: Scheduler) -> None:
        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            scheduler.pause("n1")
            raise ValueError("main failed")

    for seed in SEEDS:
        with pytest.RaisesGroup(pytest.RaisesExc(ValueError, match="main failed")):
            run_in_virtual_time(main, seed=seed)
    assert cleaned_up == len(SEEDS)


def test_a_run_ends_though_main_leaves_a_host_paused() -> None:
    async def main(scheduler: Scheduler) -> str:
        scheduler.pause("n1")
        return "ended"

    assert run_in_virtual_time(main, seed=1) == "ended"


def test_a_run_that_waits_for_a_paused_host_is_stuck() -> None:
    async def main(scheduler: Scheduler) -> None:
        event = trio.Event()

        async def host() -> None:
            await trio.sleep(2)
            event.set()

        async with trio.open_nursery() as nursery:
            with scheduler.belonging_to("n1"):
                nursery.start_soon(host)
            await trio.sleep(1)
            scheduler.pause("n1")
            await event.wait()

    with pytest.raises(Stuck) as caught:
        run_in_virtual_time(main, seed=1)
    assert caught.value.paused == ("n1",)


# --- runs that are stuck ------------------------------------------------------------------------


def test_a_run_is_stuck_when_all_tasks_wait_without_a_deadline() -> None:
    async def main(scheduler: Scheduler) -> None:
        await trio.sleep(3)
        async with trio.open_nursery() as nursery:  # noqa: ASYNC112 - for the task's name
            nursery.start_soon(trio.sleep_forever, name="the sleeper")

    with pytest.raises(Stuck, match="the sleeper") as caught:
        run_in_virtual_time(main, seed=1)
    assert caught.value.waiting[1:] == ("the sleeper",)
    assert caught.value.paused == ()
    assert caught.value.at_s == 3


def test_stuck_is_raised_in_spite_of_shields_and_except_clauses() -> None:
    async def shielded(scheduler: Scheduler) -> None:
        with trio.CancelScope(shield=True):
            try:
                await trio.sleep_forever()
            except trio.Cancelled:
                opened.append("shield")
                raise

    async def swallowed(scheduler: Scheduler) -> None:
        with trio.CancelScope() as scope:
            try:
                await trio.sleep_forever()
            finally:
                scope.cancel()

    async def failed(scheduler: Scheduler) -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("of the cleaning up")

    opened: list[str] = []
    for main in (shielded, swallowed, failed):
        with pytest.raises(Stuck):
            run_in_virtual_time(main, seed=1)
    assert opened


# Trio abandons the task, so that its scope is not exited.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_stuck_is_raised_in_spite_of_a_task_that_refuses_to_be_cancelled() -> None:
    async def main(scheduler: Scheduler) -> None:
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)

    with pytest.raises(Stuck):
        run_in_virtual_time(main, seed=1)
    gc.collect()


# --- trio's private names -----------------------------------------------------------------------


async def test_trio_has_the_private_names_that_virtual_time_uses() -> None:
    runner, task = _run.GLOBAL_RUN_CONTEXT.runner, trio.lowlevel.current_task()
    needed = {
        _run: ("_r", "_ALLOW_DETERMINISTIC_SCHEDULING", "Deadlines", "CancelStatus"),
        _run.Deadlines(): ("_heap", "_active", "add", "next_deadline"),
        runner: ("runq", "deadlines", "tasks", "clock"),
        task: ("_counter", "_next_send_fn", "_next_send", "_abort_func", "_cancel_status"),
        task._cancel_status: ("_scope", "parent", "effectively_cancelled"),
        trio.testing.MockClock(): ("_autojump",),
        WaitTaskRescheduled(lambda _: trio.lowlevel.Abort.FAILED): ("abort_func",),
    }
    missing = [
        f"{owner!r}.{name}"
        for owner, names in needed.items()
        for name in names
        if not hasattr(owner, name)
    ]
    assert not missing, f"trio {trio.__version__} has changed: {missing}"
    assert math.isinf(_run.Deadlines().next_deadline())


if __name__ == "__main__":
    # Leaves other holes in memory for each salt, so that later objects get other addresses.
    ballast = [bytearray(number % (300 + int(sys.argv[1]))) for number in range(50_000)]
    del ballast[:: 2 + int(sys.argv[1])]
    print(*digests())
