"""Limits background work to a rate at which clients' requests stay as fast as without it.

Background work asks for a *permit* before each bounded piece of work, 1 or 2 ms of it, and gets so
many permits a second. The rate follows the clients' p99 latency, by additive increase and
multiplicative decrease. It is compared with a baseline: the p99 while little or no background work
runs. (DeCandia et al. 2007, section 6.5)

    p99 near the baseline          rate + RATE_STEP
    more requests above it         rate * RATE_CUT
    less than half the rate used   at most twice what was used
    no client requests             no limit, only a checkpoint between permits

The rate never falls below `RATE_MIN`: hints and exchanges that starve do more harm than some slow
answers. If the foreground becomes slower for another reason, the baseline follows within about a
minute.

`RateControl` sets the rate and knows no clock; `Throttle` does the waiting, by trio's clock. There
is no task: `Throttle.permit` also closes the measuring window when it is due, so a node without
background work does nothing.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

import trio

WINDOW_S = 0.25
"""How long latencies are gathered before the rate is adjusted."""
WINDOW_MAX_S = 2.0
"""The same if fewer than `SAMPLES_MIN` requests have ended."""
SAMPLES_MIN = 20
SAMPLES_MAX = 1000
"""Latencies kept of one window, the latest ones: enough for a p99, and cheap to sort."""

RATE_MIN = 25.0
"""Permits a second that background work always gets: some percent of a core."""
RATE_MAX = 1000.0
"""Permits a second at most while there are clients: a core has no time for more."""
RATE_STEP = 20.0
RATE_CUT = 0.5

P99_FACTOR = 1.25
"""The p99 may be this many times the baseline."""
P99_SLACK_S = 0.0025
"""It may always be this much above the baseline: timers are no more precise."""

IDLE_RATE = 5.0
"""Permits a second that no client can feel. Up to here a window counts as free of such work."""

SLOW_SHARE = 0.02
"""This share of requests may be slower than the bound: it is about the p99."""
SLOW_MIN = 3.0
"""So many slow requests more than that, in one window or several, lower the rate. The p99 of a
window cannot tell: of few requests it is the slowest one, which varies several times over."""

LEARN_IDLE = 0.3
"""Share of its distance to the p99 by which the baseline moves in `WINDOW_S`, at `IDLE_RATE`."""
LEARN_FASTER = 0.02
"""The same if the p99 is below the baseline, at any rate: background work makes nobody faster.

Not much more than `LEARN_SLOWLY`, or the baseline becomes the p99 of the best moments."""
LEARN_SLOWLY = 0.0075
"""The same if the p99 is above the baseline, at the lowest rates."""


class RateControl:
    """Sets the rate from latencies and from the permits granted meanwhile. Pure."""

    def __init__(self) -> None:
        self._latencies: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.record_latency = self._latencies.append
        """Take in one request's latency, in seconds. O(1): every client request calls it."""
        self.rate = RATE_MIN
        """Permits a second while there are clients."""
        self.p99_s: float | None = None
        self.baseline_s: float | None = None
        self._slow = 0.0
        """How many requests more than expected were slower than the bound lately."""
        self._permits = 0
        self._was_quiet = True

    @property
    def is_unlimited(self) -> bool:
        """Whether no client request has ended in this window and the one before."""
        return self._was_quiet and not self._latencies

    def count_permit(self) -> None:
        """Count a permit that was granted."""
        self._permits += 1

    def is_due(self, elapsed_s: float) -> bool:
        """Whether a window that has lasted ``elapsed_s`` seconds should be closed."""
        samples = len(self._latencies)
        return elapsed_s >= (WINDOW_S if not samples or samples >= SAMPLES_MIN else WINDOW_MAX_S)

    def close_window(self, elapsed_s: float) -> None:
        """Adjust the rate to what was measured in the last ``elapsed_s`` seconds."""
        permits, self._permits = self._permits, 0
        self._was_quiet = not self._latencies
        if self._was_quiet:
            self.rate = RATE_MIN
            return
        latencies = sorted(self._latencies)
        self._latencies.clear()
        p99_s = self.p99_s = _p99(latencies)
        if self.baseline_s is None and permits > (RATE_MIN + RATE_STEP) * elapsed_s:
            # Background work ran without limit when these clients came, and slowed them down.
            self.rate = RATE_MIN
            return
        self._learn(p99_s, permits, elapsed_s)
        used = permits / elapsed_s
        rate = self.rate * RATE_CUT if self._is_slowed(latencies) else self.rate + RATE_STEP
        if used < self.rate / 2:
            rate = min(rate, 2 * used)  # A rate that was not used has not been tested.
        self.rate = min(RATE_MAX, max(RATE_MIN, rate))

    def _is_slowed(self, latencies: Sequence[float]) -> bool:
        """Whether too many requests were slower than the bound, in this window or in several."""
        slow = len(latencies) - bisect_right(latencies, self.bound_s)
        self._slow = max(0.0, self._slow + slow - SLOW_SHARE * len(latencies))
        if self._slow < SLOW_MIN:
            return False
        self._slow = 0.0
        return True

    @property
    def bound_s(self) -> float:
        """The highest p99, in seconds, at which the rate still grows."""
        if self.baseline_s is None:
            return math.inf
        return max(self.baseline_s * P99_FACTOR, self.baseline_s + P99_SLACK_S)

    def _learn(self, p99_s: float, permits: int, elapsed_s: float) -> None:
        """Move the baseline towards the p99, if background work cannot have raised that."""
        if self.baseline_s is None:
            self.baseline_s = p99_s  # Measured at the lowest rate: near enough.
            return
        if permits <= IDLE_RATE * elapsed_s:
            share = LEARN_IDLE
        elif p99_s < self.baseline_s:
            share = LEARN_FASTER
        elif permits <= (RATE_MIN + RATE_STEP) * elapsed_s:
            share = LEARN_SLOWLY
        else:
            return
        # A long window counts as several of `WINDOW_S`.
        left = (1 - share) ** (elapsed_s / WINDOW_S)
        self.baseline_s += (p99_s - self.baseline_s) * (1 - left)

    def _check(self) -> None:
        assert RATE_MIN <= self.rate <= RATE_MAX
        assert self.baseline_s is None or self.baseline_s >= 0
        assert len(self._latencies) <= SAMPLES_MAX


class Throttle:
    """Grants permits to all background work of one node."""

    def __init__(self) -> None:
        self._control = RateControl()
        self.record_latency = self._control.record_latency
        """Take in the latency of one client request, in seconds."""
        self._window_began_s: float | None = None
        self._next_at_s = -math.inf
        self.permits = 0
        """How many were granted since the start."""

    async def permit(self) -> None:
        """Wait until the next bounded piece of background work may be done. A checkpoint."""
        now_s = trio.current_time()
        self._close_window_if_due(now_s)
        control = self._control
        control.count_permit()
        self.permits += 1
        if control.is_unlimited:
            self._next_at_s = now_s
            await trio.lowlevel.checkpoint()
            return
        # Reserve the slot before waiting, so that two tasks never get the same one.
        at_s = max(now_s, self._next_at_s)
        self._next_at_s = at_s + 1 / control.rate
        await trio.sleep_until(at_s)

    def _close_window_if_due(self, now_s: float) -> None:
        if self._window_began_s is None:
            self._window_began_s = now_s
        elapsed_s = now_s - self._window_began_s
        if self._control.is_due(elapsed_s):
            self._control.close_window(elapsed_s)
            self._window_began_s = now_s

    @property
    def rate(self) -> float:
        """Permits a second that are granted now; infinite without clients."""
        return math.inf if self._control.is_unlimited else self._control.rate

    def metrics(self) -> dict[str, float]:
        """The metrics by name; latencies that are not known yet are left out."""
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
    """The 99th percentile of sorted latencies; of fewer than 100, the highest."""
    return latencies[(len(latencies) * 99 + 99) // 100 - 1]
