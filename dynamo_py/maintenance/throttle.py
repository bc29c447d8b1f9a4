"""Limits background work to a rate that does not slow down client requests.

Background work runs in steps of 1 or 2 ms, and waits for a *permit* before each step. The throttle
adjusts the number of permits per second by additive increase and multiplicative decrease. To do so,
it compares the p99 latency of client requests with a *baseline*, which is the p99 while little or
no background work is running. (DeCandia et al. 2007, section 6.5)

    observation                       new rate
    the p99 is near the baseline      rate + RATE_STEP
    too many requests are slower      rate * RATE_CUT
    less than half the rate was used  at most twice the rate that was used
    no client requests                unlimited, with only a trio checkpoint between permits

The rate never falls below `RATE_MIN`, because starving hinted handoff and anti-entropy does more
harm than a few slow replies. If client requests become slower for an unrelated reason, the baseline
catches up within about a minute.

`RateControl` computes the rate and uses no clock. `Throttle` does the waiting, on trio's clock. The
throttle has no task of its own. Instead, `Throttle.permit` closes the measurement window when it is
due, so a node without background work never has to wake up for it.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

import trio

WINDOW_S = 0.25
"""Length of a measurement window: how long latencies are collected before the rate is adjusted."""
WINDOW_MAX_S = 2.0
"""Length of a measurement window in which fewer than `SAMPLES_MIN` requests have finished."""
SAMPLES_MIN = 20
SAMPLES_MAX = 1000
"""Maximum number of latencies kept per window; the most recent are kept. That is enough to compute
a p99, and cheap to sort."""

RATE_MIN = 25.0
"""Permits per second that background work always gets. This uses a few percent of a core."""
RATE_MAX = 1000.0
"""Maximum number of permits per second while there are clients. One core has no time for more."""
RATE_STEP = 20.0
RATE_CUT = 0.5

P99_FACTOR = 1.25
"""Factor by which the p99 latency may exceed the baseline."""
P99_SLACK_S = 0.0025
"""The p99 latency may always exceed the baseline by this much, because timers are not more
precise."""

IDLE_RATE = 5.0
"""A permit rate that is too low for clients to notice. A window at or below this rate counts as
free of background work."""

SLOW_SHARE = 0.02
"""Fraction of requests that may be slower than `RateControl.bound_s`, which bounds roughly
the p99."""
SLOW_MIN = 3.0
"""Number of slow requests beyond `SLOW_SHARE`, summed over one or more windows, that lowers the
rate.

A single window's p99 is not reliable enough for this decision. With few requests it is simply the
slowest request, which varies by a factor of several.
"""

LEARN_IDLE = 0.3
"""Fraction of the distance to the measured p99 that the baseline moves per `WINDOW_S`, while
background work uses at most `IDLE_RATE`."""
LEARN_FASTER = 0.02
"""Replaces `LEARN_IDLE` at any higher permit rate if the p99 is below the baseline. Background work
never makes requests faster, so a lower p99 can be trusted.

Keep this close to `LEARN_SLOWLY`. Otherwise the baseline becomes the p99 of the best moments.
"""
LEARN_SLOWLY = 0.0075
"""Replaces `LEARN_IDLE` if the p99 is above the baseline and the permit rate is near its
minimum."""


class RateControl:
    """Computes the permit rate from client latencies and the permits granted. Does no I/O."""

    def __init__(self) -> None:
        self._latencies: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.record_latency = self._latencies.append
        """Record one request's latency in seconds. This is O(1), because every request calls it."""
        self.rate = RATE_MIN
        """Permits per second while there are client requests."""
        self.p99_s: float | None = None
        self.baseline_s: float | None = None
        self._slow = 0.0
        """Number of recent slow requests beyond the allowed `SLOW_SHARE`."""
        self._permits = 0
        self._was_quiet = True

    @property
    def is_unlimited(self) -> bool:
        """Whether no client request has finished in the current window or the previous window."""
        return self._was_quiet and not self._latencies

    def count_permit(self) -> None:
        """Count a permit that was granted."""
        self._permits += 1

    def is_due(self, elapsed_s: float) -> bool:
        """Return whether a window that has lasted ``elapsed_s`` seconds should be closed."""
        samples = len(self._latencies)
        return elapsed_s >= (WINDOW_S if not samples or samples >= SAMPLES_MIN else WINDOW_MAX_S)

    def close_window(self, elapsed_s: float) -> None:
        """Adjust the rate based on the measurements of the last ``elapsed_s`` seconds."""
        permits, self._permits = self._permits, 0
        self._was_quiet = not self._latencies
        if self._was_quiet:
            self.rate = RATE_MIN
            return
        latencies = sorted(self._latencies)
        self._latencies.clear()
        p99_s = self.p99_s = _p99(latencies)
        if self.baseline_s is None and permits > (RATE_MIN + RATE_STEP) * elapsed_s:
            # Background work was running unthrottled when these clients arrived, so their latencies
            # are too high to serve as the baseline.
            self.rate = RATE_MIN
            return
        self._learn(p99_s, permits, elapsed_s)
        used = permits / elapsed_s
        rate = self.rate * RATE_CUT if self._is_slowed(latencies) else self.rate + RATE_STEP
        if used < self.rate / 2:
            rate = min(rate, 2 * used)  # A rate that was not used is not known to be harmless.
        self.rate = min(RATE_MAX, max(RATE_MIN, rate))

    def _is_slowed(self, latencies: Sequence[float]) -> bool:
        """Return whether too many requests exceeded `bound_s`, summed over recent windows."""
        slow = len(latencies) - bisect_right(latencies, self.bound_s)
        self._slow = max(0.0, self._slow + slow - SLOW_SHARE * len(latencies))
        if self._slow < SLOW_MIN:
            return False
        self._slow = 0.0
        return True

    @property
    def bound_s(self) -> float:
        """The highest p99 latency, in seconds, at which the rate still increases."""
        if self.baseline_s is None:
            return math.inf
        return max(self.baseline_s * P99_FACTOR, self.baseline_s + P99_SLACK_S)

    def _learn(self, p99_s: float, permits: int, elapsed_s: float) -> None:
        """Move the baseline towards the p99, unless background work may have inflated the p99."""
        if self.baseline_s is None:
            self.baseline_s = p99_s  # It was measured at the lowest rate, which is close enough.
            return
        if permits <= IDLE_RATE * elapsed_s:
            share = LEARN_IDLE
        elif p99_s < self.baseline_s:
            share = LEARN_FASTER
        elif permits <= (RATE_MIN + RATE_STEP) * elapsed_s:
            share = LEARN_SLOWLY
        else:
            return
        # A long window counts as several windows of length `WINDOW_S`.
        left = (1 - share) ** (elapsed_s / WINDOW_S)
        self.baseline_s += (p99_s - self.baseline_s) * (1 - left)

    def _check(self) -> None:
        assert RATE_MIN <= self.rate <= RATE_MAX
        assert self.baseline_s is None or self.baseline_s >= 0
        assert len(self._latencies) <= SAMPLES_MAX


class Throttle:
    """Paces all background work of one node, by granting one permit for each small step."""

    def __init__(self) -> None:
        self._control = RateControl()
        self.record_latency = self._control.record_latency
        """Record the latency of one client request, in seconds."""
        self._window_started_s: float | None = None
        self._next_at_s = -math.inf
        self.permits = 0
        """Number of permits granted since the node started."""

    async def permit(self) -> None:
        """Wait until the next small step of background work may run. This is a trio checkpoint."""
        now_s = trio.current_time()
        self._close_window_if_due(now_s)
        control = self._control
        control.count_permit()
        self.permits += 1
        if control.is_unlimited:
            self._next_at_s = now_s
            await trio.lowlevel.checkpoint()
            return
        # Reserve the time slot before waiting, so that two tasks never get the same slot.
        at_s = max(now_s, self._next_at_s)
        self._next_at_s = at_s + 1 / control.rate
        await trio.sleep_until(at_s)

    def _close_window_if_due(self, now_s: float) -> None:
        if self._window_started_s is None:
            self._window_started_s = now_s
        elapsed_s = now_s - self._window_started_s
        if self._control.is_due(elapsed_s):
            self._control.close_window(elapsed_s)
            self._window_started_s = now_s

    @property
    def rate(self) -> float:
        """The current number of permits per second, which is infinite if there are no clients."""
        return math.inf if self._control.is_unlimited else self._control.rate

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name, omitting latencies that have not been measured yet."""
        seconds = {
            "foreground_p99_seconds": self._control.p99_s,
            "foreground_baseline_seconds": self._control.baseline_s,
        }
        return {
            "background_permits_total": self.permits,
            "background_permits_per_second": self.rate,
            **{name: value for name, value in seconds.items() if value is not None},
        }

    def _check(self) -> None:
        self._control._check()


def _p99(latencies: Sequence[float]) -> float:
    """Return the p99 of sorted latencies. With fewer than 100 samples, that is the highest."""
    return latencies[(len(latencies) * 99 + 99) // 100 - 1]
