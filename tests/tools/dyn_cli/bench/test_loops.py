"""Which operations a window counts, and when closed and open loops begin them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dyn_cli.bench import loops as loops_module
from dyn_cli.bench.loops import (
    TOO_MANY,
    OperationLatencies,
    OperationRecorder,
    closed_loop,
    open_loop,
)
from dyn_cli.bench.workloads import OperationKind
from dynamo_py.errors import NodeUnavailable

MOMENTS = st.lists(st.integers(0, 100), max_size=50).map(sorted)


@given(MOMENTS, st.integers(0, 100), st.integers(0, 100))
def test_only_operations_in_the_window_count(moments, begin, length):
    recorder = OperationRecorder(float(begin), float(begin + length))
    for place, moment in enumerate(moments):
        if place % 3:
            recorder.succeeded(OperationKind.READ, at_s=float(moment), latency_s=1.0)
        else:
            recorder.failed("QuorumNotMet", at_s=float(moment))
    counting = [m for m in enumerate(moments) if begin <= m[1] < begin + length]
    assert recorder.operations == sum(place % 3 > 0 for place, _ in counting)
    assert recorder.ended == len(counting)
    assert recorder.seconds == length


@given(MOMENTS, st.integers(1, 20))
def test_a_number_of_operations_ends_the_window(moments, wanted):
    recorder = OperationRecorder(0.0, operations_max=wanted)
    for moment in moments:
        assert recorder.is_over(float(moment)) == (recorder.ended == wanted)
        recorder.succeeded(OperationKind.READ, at_s=float(moment), latency_s=1.0)
    assert recorder.ended == min(wanted, len(moments))
    if len(moments) >= wanted:
        assert recorder.seconds == moments[wanted - 1]


MANY = st.lists(st.integers(0, 5_000) | st.integers(0, 10**13), min_size=1, max_size=200)


def latencies_of(values: list[int]) -> OperationLatencies:
    found = OperationLatencies()
    for value in values:
        found.record(value)
    return found


@given(MANY, st.floats(0, 100))
def test_a_percentile_is_too_high_by_at_most_a_thousandth(values, percent):
    places = enumerate(sorted(values), start=1)
    exact = next(value for place, value in places if place >= len(values) * percent / 100)
    assert exact <= latencies_of(values).percentile_ns(percent) <= exact + exact / 1024


@given(MANY, MANY)
def test_latencies_that_are_added_up_equal_those_of_all_operations(some, others):
    together = latencies_of(some)
    together.add(latencies_of(others))
    whole = latencies_of(some + others)
    percents = range(0, 101, 5)
    assert [*map(together.percentile_ns, percents)] == [*map(whole.percentile_ns, percents)]
    assert (together.count, together.sum_ns) == (len(some + others), sum(some + others))
    assert together.highest_ns == together.percentile_ns(100) == max(some + others)


def test_latencies_are_recorded_by_kind():
    recorder = OperationRecorder(0.0, 10.0)
    recorder.succeeded(OperationKind.READ, at_s=1.0, latency_s=0.001)
    recorder.succeeded(OperationKind.UPDATE, at_s=2.0, latency_s=0.002)
    assert recorder.latencies[OperationKind.READ].highest_ns == 1_000_000
    assert recorder.latencies[OperationKind.UPDATE].highest_ns == 2_000_000


class FakeWork:
    """Runs a test's function as each operation, and counts how many are in flight."""

    def __init__(self, operation: Callable[[int], Awaitable[object]]) -> None:
        self._operation = operation
        self.begun = 0
        self.in_flight = 0
        self.most_in_flight = 0
        self.workers: set[int] = set()

    def draw(self) -> OperationKind:
        return OperationKind.READ

    async def execute(self, kind: OperationKind, worker: int) -> None:
        number = self.begun
        self.begun += 1
        self.workers.add(worker)
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        try:
            await self._operation(number)
        finally:
            self.in_flight -= 1


def window(seconds: float, *, warm_up_s: float = 0.0) -> OperationRecorder:
    begin_s = trio.current_time() + warm_up_s
    return OperationRecorder(begin_s, begin_s + seconds)


async def a_second(number: int) -> None:
    await trio.sleep(1)


async def test_a_closed_loop_keeps_its_number_of_operations_in_flight(autojump_clock):
    work = FakeWork(a_second)
    recorder = window(10.5, warm_up_s=5)
    await closed_loop(work, recorder, in_flight=4)
    assert work.most_in_flight == 4
    assert work.workers == {0, 1, 2, 3}
    # Those that ended at 5, 6, … 15 s; one that ends after 15.5 s does not count.
    assert recorder.operations == 4 * 11
    assert recorder.latencies[OperationKind.READ].highest_ns == 10**9


async def test_a_closed_loop_ends_after_a_number_of_operations(autojump_clock):
    work = FakeWork(a_second)
    recorder = OperationRecorder(trio.current_time(), operations_max=10)
    await closed_loop(work, recorder, in_flight=4)
    assert recorder.operations == 10
    assert recorder.seconds == pytest.approx(3)


async def refused(number: int) -> None:
    if number % 2:
        raise NodeUnavailable("gone", reasons={}, outcome="not_applied")
    await trio.sleep(1)


async def test_errors_of_the_store_are_counted_and_other_errors_end_the_loop(autojump_clock):
    recorder = window(10.5)
    await closed_loop(FakeWork(refused), recorder, in_flight=1)
    assert recorder.operations == 10
    assert recorder.errors == {"NodeUnavailable": 10}

    async def broken(number: int) -> None:
        await trio.lowlevel.checkpoint()
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await closed_loop(FakeWork(broken), window(10), in_flight=2)


async def test_an_open_loop_keeps_its_rate_while_operations_are_in_flight(autojump_clock):
    work = FakeWork(a_second)
    recorder = window(9.95)
    await open_loop(work, recorder, per_second=10)
    assert work.begun == recorder.operations == 100
    assert work.most_in_flight == 10


async def test_a_stall_is_part_of_the_latency_of_every_operation_that_it_delays(autojump_clock):
    async def stalls(number: int) -> None:
        # The whole program stalls, as in a blocking call, so nothing begins in time.
        if number == 5:
            clock.jump(4)
        await trio.lowlevel.checkpoint()

    clock = autojump_clock
    recorder = window(9.5)
    await open_loop(FakeWork(stalls), recorder, per_second=1)
    assert recorder.operations == 10
    latencies = recorder.latencies[OperationKind.READ]
    assert latencies.highest_ns == pytest.approx(4e9)
    # Due at 5, 6, 7 and 8 s, answered at 9.
    assert latencies.sum_ns == pytest.approx((4 + 3 + 2 + 1) * 1e9)


async def test_an_open_loop_counts_what_is_due_in_the_window_and_ends_later(
    autojump_clock,
):
    async def slow(number: int) -> None:
        await trio.sleep(20)

    recorder = window(4.5, warm_up_s=2)
    await open_loop(FakeWork(slow), recorder, per_second=1)
    assert recorder.operations == 5  # Those due at 2, 3, 4, 5 and 6 s.


async def test_an_open_loop_counts_operations_above_its_limit_as_errors(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(loops_module, "IN_FLIGHT_MAX", 3)
    recorder = window(9.5)

    async def slow(number: int) -> None:
        await trio.sleep(100)

    await open_loop(FakeWork(slow), recorder, per_second=1)
    assert recorder.operations == 3
    assert recorder.errors == {TOO_MANY: 7}
