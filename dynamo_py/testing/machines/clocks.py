"""A host's clocks in virtual time, with the faults that real clocks have.

The monotonic clock runs too fast or too slow; the wall clock also jumps, forward or back.

Each reading advances the clock by `READING_S`. Otherwise a task could hang that sleeps until a
deadline of a slow clock: it sleeps for what is left, finds that less is left, sleeps again, and in
the end for a time so short that trio's clock does not move.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from dynamo_py.cluster.cluster_clock import TOLERATED_MS

EPOCH_MS = 1_800_000_000_000
"""The wall clock's time at the start of every simulation: 15 January 2027."""
READING_S = 1e-8


class SimulatedClock:
    """The clocks of one host: a `dynamo_py.runtime.environment.Clock`."""

    def __init__(self, now: Callable[[], float]) -> None:
        """``now`` returns the true virtual time, in seconds."""
        self._now = now
        self._since = now()
        self._elapsed = 0.0
        self._rate = 1.0
        self._stepped_s = now()
        """What is added to the monotonic clock, which starts with the host, for the right time."""
        self._jumped_s = 0.0

    def monotonic(self) -> float:
        """Seconds by this host's clock; never goes back."""
        self._elapsed += READING_S
        return self._elapsed + (self._now() - self._since) * self._rate

    def wall_ms(self) -> int:
        """Milliseconds since 1970 by this host's clock."""
        since_epoch_s = self.monotonic() + self._stepped_s + self._jumped_s
        return EPOCH_MS + math.floor(since_epoch_s * 1000)

    @property
    def is_drifting(self) -> bool:
        """Whether the clocks run at a wrong rate."""
        return self._rate != 1.0

    @property
    def is_far_off(self) -> bool:
        """Whether the wall clock was set wrong by more than nodes tolerate."""
        return abs(self._jumped_s) * 1000 > TOLERATED_MS

    def jump(self, seconds: float) -> None:
        """Sets the wall clock forward by ``seconds``, or back if that is negative."""
        self._jumped_s += seconds

    def drift(self, rate: float) -> None:
        """From now on the clocks count ``rate`` seconds in each second. 1.0 is right."""
        assert rate > 0
        self._elapsed = self.monotonic()
        self._since = self._now()
        self._rate = rate

    def end_drift(self) -> None:
        """Runs the clocks at the right rate, and takes the drift off the wall clock in one step.

        What `jump` has changed stays.
        """
        self.drift(1.0)
        self._stepped_s = self._now() - self.monotonic()

    def correct(self) -> None:
        """Ends drift and jumps: the clocks run at the right rate, and the wall clock is right."""
        self.end_drift()
        self._jumped_s = 0.0
