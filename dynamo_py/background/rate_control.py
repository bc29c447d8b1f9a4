"""Finds the highest rate of background work that keeps client latency within a budget.

A request is *slow* if it exceeds the *baseline*, which is the p99 latency without background work,
by nearly the whole budget. The p99 is within the budget if at most 1 % of the requests are slow.
Each slow request therefore lowers the rate as much as 99 other requests raise it. This tracks the
percentile without having to estimate it from a few requests.

That rule runs after every short *window*. A *review* covers several windows, and handles changes:

    observation                                     conclusion
    there was hardly any background work            the p99 is the baseline
    requests are slow even at the minimum rate      they have another cause, so raise the baseline
    all requests of a probe are below the baseline  lower the baseline
    most of the budget is unused                    multiply the rate by `LEAP`

A *probe* is a review at the minimum rate. Without probes, background work would fill the room under
an outdated baseline, and so hide that requests have become faster.

This module uses no clock and does no I/O. `dynamo_py.background.throttle` does the waiting.

The *rate* is the number of *permits* per second. Each permit allows one short step of background
work. The *budget* is the latency that this work may add to the clients' p99.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection

import msgspec

WINDOW_S = 0.1
"""Minimum time between two adjustments of the rate."""
REVIEW_S, REVIEW_SAMPLES = 1.0, 20
"""Minimum duration of a review, and its minimum number of requests."""
REVIEW_S_MAX = 5.0
"""Duration after which a review ends even with fewer requests."""
QUIET_S = 2.0
"""Time without client requests after which the rate is unlimited."""
SAMPLES_MAX = 1000
"""Maximum number of latencies kept per window. The most recent are kept."""
PROBE_REVIEWS = 12
"""Number of reviews that depend on the baseline before a probe checks it."""

RATE_MIN = 25.0
"""Permits per second that background work always gets."""
RATE_MAX = 4000.0
"""Maximum number of permits per second while there are clients. One core has no time for more."""
IDLE_RATE = 10.0
"""Permits per second up to which a review counts as free of background work."""
START_PRODUCT = 40_000.0
"""A job starts at this rate divided by the requests per second, because a rate that is too high
delays more requests on a busier node before it is corrected."""

SLOW_SHARE = 0.01
SLOW_BUDGET = 0.8
"""Fraction of the budget above which a request is slow. The rest absorbs the rate's oscillation."""
SPARE_BUDGET = 0.3
"""Fraction of the budget below which the rate leaps."""
LEAP = 1.5
REQUEST_GAIN, WINDOW_GAIN = 0.15, 5.0
"""Maximum weight of one request, and of all requests of a window, in the rate's logarithm."""
CUT_MIN = 0.5
"""Smallest factor by which one window changes the rate."""


class _Review(msgspec.Struct):
    """The measurements of the windows since the previous review."""

    latencies_s: list[float] = msgspec.field(default_factory=list)
    elapsed_s: float = 0.0
    permits: int = 0
    highest_rate: float = 0.0

    @property
    def is_due(self) -> bool:
        has_enough = len(self.latencies_s) >= REVIEW_SAMPLES
        return self.elapsed_s >= (REVIEW_S if has_enough else REVIEW_S_MAX)


class RateControl:
    """Computes the permit rate from client latencies and the permits granted."""

    def __init__(self, budget_s: float) -> None:
        self.budget_s = budget_s
        """The latency that background work may add to the p99."""
        self._latencies: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.record_latency = self._latencies.append
        """Record one request's latency in seconds. This is O(1), because every request calls it."""
        self.p99_s: float | None = None
        self.baseline_s: float | None = None
        self._rate = RATE_MAX
        self._used = 0.0
        """The recent peak of the permits granted per second. It bridges a job's short pauses."""
        self._quiet_s = math.inf
        self._review = _Review()
        self._reviews_until_probe = PROBE_REVIEWS

    @property
    def _is_probing(self) -> bool:
        return self._reviews_until_probe == 0

    @property
    def rate(self) -> float:
        """The number of permits per second, which is infinite if there are no clients."""
        if self._quiet_s >= QUIET_S and not self._latencies:
            return math.inf
        # With a budget of 0, background work gets only the minimum rate.
        return RATE_MIN if self._is_probing or not self.budget_s else self._rate

    def close_window(self, elapsed_s: float, permits: int) -> None:
        """Adjust the rate after ``elapsed_s`` seconds in which ``permits`` were granted."""
        latencies, review = self._latencies, self._review
        if not self._is_probing:
            decayed_peak = self._used * math.exp(-elapsed_s / REVIEW_S)
            self._used = max(permits / elapsed_s, decayed_peak)
        self._quiet_s = 0.0 if latencies else self._quiet_s + elapsed_s
        review.latencies_s += latencies
        review.elapsed_s += elapsed_s
        review.permits += permits
        review.highest_rate = max(review.highest_rate, self._rate)
        if latencies and not self._is_probing:
            self._follow(latencies, elapsed_s)
        elif self._quiet_s >= QUIET_S:
            # There are no clients. When they return, `_follow` lowers the rate again.
            self._rate = RATE_MAX
            self._reviews_until_probe = PROBE_REVIEWS
        if review.is_due:
            self._review = _Review()
            if review.latencies_s:
                self._conclude(review)
        self._rate = min(RATE_MAX, max(RATE_MIN, self._rate))
        latencies.clear()

    def _follow(self, latencies: Collection[float], elapsed_s: float) -> None:
        """Move the rate towards the point at which `SLOW_SHARE` of the requests are slow."""
        count = len(latencies)
        bound_s = self._bound_s(SLOW_BUDGET)
        # The number of slow requests beyond those allowed. It is negative if there is room.
        excess = sum(each > bound_s for each in latencies) - SLOW_SHARE * count
        # The allowed rate can be far above the rate that was used. Lowering the unused part has no
        # effect, so a cut starts from the used rate. That part is not known to be harmless either,
        # so a rise starts from at most twice the used rate, or from the starting rate of a job.
        untested_max = max(2 * self._used, START_PRODUCT * elapsed_s / count)
        rate = min(self._rate, self._used if excess > 0 else untested_max)
        # Each excess request lowers the rate's logarithm by `gain`, and each spare one raises it.
        gain = min(REQUEST_GAIN, WINDOW_GAIN / count)
        self._rate = rate * max(CUT_MIN, math.exp(-excess * gain))

    def _conclude(self, review: _Review) -> None:
        """Update the baseline or the rate after a review, as the module docstring's table says."""
        p99_s = self.p99_s = p99_of(review.latencies_s)
        is_idle = review.permits <= IDLE_RATE * review.elapsed_s
        is_probe = self._is_probing
        # A rate within one leap of the minimum counts as the minimum.
        is_at_minimum = is_probe or review.highest_rate <= LEAP * RATE_MIN
        if is_idle or (is_at_minimum and p99_s > self._bound_s(SLOW_BUDGET)):
            # Background work does not cause this latency, so it is the new baseline. The rate
            # starts again as for a new job.
            self.baseline_s = p99_s
            self._reviews_until_probe = PROBE_REVIEWS
            self._rate = START_PRODUCT * review.elapsed_s / len(review.latencies_s)
        elif is_probe:
            # Lower the baseline only if even the probe's slowest request was below it.
            self.baseline_s = min(self.baseline_s or p99_s, max(review.latencies_s))
            self._reviews_until_probe = PROBE_REVIEWS
        else:
            # A p99 within the budget is acceptable with any baseline, so it needs no probe.
            if p99_s > self.budget_s:
                self._reviews_until_probe -= 1
            if p99_s <= self._bound_s(SPARE_BUDGET):
                self._rate *= LEAP

    def _bound_s(self, share: float) -> float:
        """Return the baseline plus a share of the budget. An unknown baseline counts as zero."""
        return (self.baseline_s or 0.0) + share * self.budget_s

    def _check(self) -> None:
        assert RATE_MIN <= self._rate <= RATE_MAX
        assert not self._review.is_due
        assert len(self._review.latencies_s) <= SAMPLES_MAX * REVIEW_S / WINDOW_S


def p99_of(latencies: Collection[float]) -> float:
    """Return the 99th percentile. With fewer than 100 samples, that is the highest."""
    # Adding 99 rounds the rank up.
    return sorted(latencies)[(len(latencies) * 99 + 99) // 100 - 1]
