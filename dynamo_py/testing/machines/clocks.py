"""A host's clocks in virtual time, with the faults of real clocks.

Both clocks can run too fast or too slow. The wall clock can also jump forwards or backwards.

Each reading advances the clock by `READING_S`. Otherwise, a task that sleeps until a deadline on a
slow clock could hang. It would sleep for the remaining time, find that a little time still remains,
and sleep again, until the sleep is too short to advance trio's clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from dynamo_py.cluster.cluster_clock import TOLERATED_MS

EPOCH_MS = 1_800_000_000_000
"""The wall-clock time at the start of every simulation: 15 January 2027."""
READING_S = 1e-8


class SimulatedClock:
    """The monotonic clock and the wall clock of one simulated host.

    This implements `dynamo_py.runtime.environment.MachineClock`.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        """``now`` returns the true virtual time, in seconds."""
        self._now = now
        self._since = now()
        """The virtual time at which the current rate took effect."""
        self._elapsed = 0.0
        """The monotonic clock's value at `_since`, plus `READING_S` for each later reading."""
        self._rate = 1.0
        self._stepped_s = now()
        """The offset from the monotonic clock, which starts with the host, to true virtual time."""
        self._jumped_s = 0.0

    def monotonic(self) -> float:
        """Return the seconds on this host's monotonic clock, which never goes backwards."""
        self._elapsed += READING_S
        return self._elapsed + (self._now() - self._since) * self._rate

    def uptime_s(self) -> float:
        """Return `monotonic`, which keeps running while a simulated host is paused."""
        return self.monotonic()

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970 according to this host's wall clock."""
        since_epoch_s = self.monotonic() + self._stepped_s + self._jumped_s
        return EPOCH_MS + math.floor(since_epoch_s * 1000)

    @property
    def is_drifting(self) -> bool:
        """Whether the clocks run at a wrong rate."""
        return self._rate != 1.0

    @property
    def is_far_off(self) -> bool:
        """Whether jumps have moved the wall clock further than nodes tolerate."""
        return abs(self._jumped_s) * 1000 > TOLERATED_MS

    @property
    def has_jumped(self) -> bool:
        """Whether jumps have moved the wall clock by a millisecond or more."""
        return abs(self._jumped_s) >= 0.001

    def jump(self, seconds: float) -> None:
        """Move the wall clock forwards by ``seconds``, or backwards if ``seconds`` is negative."""
        self._jumped_s += seconds

    def drift(self, rate: float) -> None:
        """Make the clocks advance ``rate`` seconds per virtual second. The correct rate is 1.0."""
        assert rate > 0
        self._elapsed = self.monotonic()
        self._since = self._now()
        self._rate = rate

    def end_drift(self) -> None:
        """Restore the correct rate, and remove the accumulated drift from the wall clock in one
        step.

        Offsets from `jump` remain.
        """
        self.drift(1.0)
        self._stepped_s = self._now() - self.monotonic()

    def correct(self) -> None:
        """Undo all drift and jumps, so that the rate and the wall-clock time are correct again."""
        self.end_drift()
        self._jumped_s = 0.0
