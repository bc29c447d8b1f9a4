"""The throttle finds the rate at which clients stay fast, and never stops background work."""

from __future__ import annotations

import math
import random
from bisect import bisect_right

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.maintenance.throttle import (
    P99_FACTOR,
    P99_SLACK_S,
    RATE_MAX,
    RATE_MIN,
    RATE_STEP,
    SAMPLES_MAX,
    SAMPLES_MIN,
    WINDOW_MAX_S,
    WINDOW_S,
    RateControl,
    Throttle,
)

REQUESTS_PER_S = 100
PERMIT_S = 0.0005


class Foreground:
    """Simulated clients: their latency grows with the rate of permits."""

    def __init__(self, throttle: Throttle, *, base_s: float, knee: float) -> None:
        self.base_s = base_s
        self.knee = knee
        """Permits a second up to which latency stays at its base; above, it grows in proportion."""
        self._throttle = throttle
        self._random = random.Random(1)
        self._permits: list[float] = []
        self.latencies: list[float] = []

    async def run(self) -> None:
        while True:
            await trio.sleep(1 / REQUESTS_PER_S)
            latency_s = self.base_s * self._random.uniform(0.5, 1.0) * self._slowdown()
            self.latencies.append(latency_s)
            self._throttle.record_latency(latency_s)

    async def work(self) -> None:
        """Background work that takes every permit it gets."""
        while True:
            await self._throttle.permit()
            self._permits.append(trio.current_time())
            await trio.sleep(PERMIT_S)

    def rate(self, seconds: float = 1.0) -> float:
        """Permits a second, over the last ``seconds``."""
        since = trio.current_time() - seconds
        return (len(self._permits) - bisect_right(self._permits, since)) / seconds

    def _slowdown(self) -> float:
        return max(1.0, self.rate(WINDOW_S) / self.knee)


async def run_clients(throttle: Throttle, *, base_s: float, seconds: float = 2.0) -> None:
    """Run clients without background work."""
    began = trio.current_time()
    while trio.current_time() < began + seconds:
        await trio.sleep(1 / REQUESTS_PER_S)
        throttle.record_latency(base_s)


async def test_without_clients_permits_are_granted_at_once(autojump_clock):
    throttle = Throttle()
    began = trio.current_time()
    for _ in range(1000):
        await throttle.permit()
    assert trio.current_time() == began
    assert throttle.rate == math.inf
    assert throttle.permits == 1000


async def test_with_clients_permits_are_spaced_by_the_rate(autojump_clock):
    throttle = Throttle()
    throttle.record_latency(0.001)
    began = trio.current_time()
    for _ in range(5):
        await throttle.permit()
    assert trio.current_time() - began == pytest.approx(4 / RATE_MIN)


async def test_two_tasks_share_the_rate(nursery, autojump_clock):
    throttle = Throttle()
    throttle.record_latency(0.001)
    granted: list[float] = []

    async def work():
        for _ in range(3):
            await throttle.permit()
            granted.append(round(trio.current_time() - began, 3))

    began = trio.current_time()
    async with trio.open_nursery() as both:
        both.start_soon(work)
        both.start_soon(work)
    assert granted == [round(k / RATE_MIN, 3) for k in range(6)]


@pytest.mark.slow
@pytest.mark.parametrize("knee", [60.0, 250.0])
async def test_the_rate_settles_where_latency_begins_to_grow(nursery, knee, autojump_clock):
    throttle = Throttle()
    foreground = Foreground(throttle, base_s=0.040, knee=knee)
    await run_clients(throttle, base_s=0.040)
    nursery.start_soon(foreground.run)
    nursery.start_soon(foreground.work)
    await trio.sleep(10)
    foreground.latencies.clear()
    await trio.sleep(10)
    assert foreground.rate(10) > knee * P99_FACTOR * 0.5
    assert foreground.rate(10) < knee * P99_FACTOR * 1.2
    slow = sum(1 for each in foreground.latencies if each > 0.040 * P99_FACTOR * 1.3)
    assert slow < len(foreground.latencies) * 0.03
    throttle._check()


async def test_background_work_gets_the_lowest_rate_however_slow_clients_are(
    nursery, autojump_clock
):
    throttle = Throttle()
    foreground = Foreground(throttle, base_s=0.010, knee=0.1)
    await run_clients(throttle, base_s=0.010)
    nursery.start_soon(foreground.run)
    nursery.start_soon(foreground.work)
    await trio.sleep(10)
    assert foreground.rate(5) >= RATE_MIN * 0.9


@pytest.mark.slow
async def test_the_baseline_follows_a_foreground_that_became_slower_by_itself(
    nursery, autojump_clock
):
    throttle = Throttle()
    foreground = Foreground(throttle, base_s=0.010, knee=300)
    nursery.start_soon(foreground.run)
    nursery.start_soon(foreground.work)
    await trio.sleep(10)
    foreground.base_s = 0.100
    await trio.sleep(3)
    assert foreground.rate() < RATE_MIN * 3
    await trio.sleep(60)
    assert foreground.rate() > 100


async def test_the_rate_is_unlimited_only_while_there_are_no_clients(nursery, autojump_clock):
    throttle = Throttle()
    throttle.record_latency(0.001)
    for _ in range(int(RATE_MIN * (WINDOW_MAX_S + 1))):
        await throttle.permit()
        await trio.sleep(PERMIT_S)
    assert throttle.rate == math.inf
    throttle.record_latency(0.001)
    assert throttle.rate <= RATE_MAX


def test_a_window_with_few_requests_lasts_longer():
    control = RateControl()
    for _ in range(SAMPLES_MIN - 1):
        control.record_latency(0.001)
    assert not control.is_due(WINDOW_S)
    assert control.is_due(WINDOW_MAX_S)
    control.record_latency(0.001)
    assert control.is_due(WINDOW_S)


def test_the_rate_grows_by_steps_and_is_halved():
    control = RateControl()
    one_window(control, 0.001)
    for _ in range(4):
        one_window(control, 0.001, permits=100)
    assert control.rate == RATE_MIN + 4 * RATE_STEP
    one_window(control, 0.001 + P99_SLACK_S * 1.1, permits=100)
    assert control.rate == (RATE_MIN + 4 * RATE_STEP) / 2


def test_the_rate_grows_while_a_few_requests_are_slow_as_ever():
    """As clients' latencies are: of 50 the slowest takes twice the p99 now and then."""
    generator, control, rates = random.Random(1), RateControl(), []
    for _ in range(400):
        for _ in range(50):
            control.record_latency(0.003 * generator.lognormvariate(0, 0.6))
        for _ in range(int(control.rate * WINDOW_S)):
            control.count_permit()
        control.close_window(WINDOW_S)
        rates.append(control.rate)
    assert sum(rates) / len(rates) > RATE_MAX / 2


def test_slow_requests_add_up_over_several_windows():
    control = RateControl()
    one_window(control, 0.001)
    for _ in range(20):
        one_window(control, 0.001, permits=1000)
    before = control.rate
    for _ in range(6):  # One in twenty is slow.
        control.record_latency(1.0)
        one_window(control, 0.001, permits=1000)
    assert control.rate < before


def test_a_rate_that_is_not_used_falls():
    control = RateControl()
    one_window(control, 0.001)
    for _ in range(20):
        one_window(control, 0.001, permits=200)
    assert control.rate > 10 * RATE_MIN
    one_window(control, 0.001, permits=40)
    assert control.rate == 80
    one_window(control, 1.0)
    assert control.rate == RATE_MIN, "no burst after a pause"


def test_the_rate_is_lowest_after_a_window_without_clients():
    control = RateControl()
    one_window(control, 0.001)
    for _ in range(20):
        one_window(control, 0.001, permits=200)
    control.close_window(WINDOW_S)
    assert control.rate == RATE_MIN


def test_latency_during_unlimited_work_does_not_become_the_baseline():
    control = RateControl()
    one_window(control, 0.050, permits=900)
    assert (control.baseline_s, control.rate) == (None, RATE_MIN)
    one_window(control, 0.002, permits=int(RATE_MIN))
    assert (control.baseline_s, control.rate) == (0.002, RATE_MIN + RATE_STEP)


def test_p99_ignores_the_slowest_one_percent():
    control = RateControl()
    one_window(control, 0.001)
    for number in range(1000):
        control.record_latency(1.0 if number < 10 else 0.001)
    control.close_window(WINDOW_S)
    assert control.p99_s == 0.001
    for number in range(1000):
        control.record_latency(1.0 if number < 20 else 0.001)
    control.close_window(WINDOW_S)
    assert control.p99_s == 1.0


def test_the_baseline_is_learned_without_background_work():
    control = RateControl()
    one_window(control, 0.001)
    for _ in range(20):
        one_window(control, 0.010)
    assert control.baseline_s == pytest.approx(0.010, rel=0.01)
    for _ in range(20):
        one_window(control, 0.012, permits=500)
    assert control.baseline_s == pytest.approx(0.010, rel=0.01)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.lists(st.floats(0, 60), max_size=30),
            st.integers(0, 1000),
            st.floats(WINDOW_S, 3600),
        ),
        max_size=50,
    )
)
def test_the_rate_stays_within_its_bounds(windows):
    control = RateControl()
    for latencies, permits, elapsed_s in windows:
        for latency_s in latencies:
            control.record_latency(latency_s)
        for _ in range(permits):
            control.count_permit()
        control.close_window(elapsed_s)
        control._check()


def test_the_number_of_latencies_kept_is_bounded():
    control = RateControl()
    for _ in range(SAMPLES_MAX * 3):
        control.record_latency(0.001)
    control._check()


def one_window(control: RateControl, p99_s: float, *, permits: int = 0) -> None:
    """Close a window of one second in which all requests took ``p99_s``."""
    for _ in range(SAMPLES_MIN):
        control.record_latency(p99_s)
    for _ in range(permits):
        control.count_permit()
    control.close_window(1.0)
