"""Measures the CPU load and the free memory of a node's machine."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.runtime.machine_usage import MachineUsage
from dynamo_py.wire.client.vitals import MachineVitals

THROTTLED_SHARE, THROTTLED_PERIODS_MIN = 0.25, 20
"""A CPU quota throttles a node if the node uses it up in this share of the periods between two
samples, and in at least this many periods."""


class MachineMeter:
    """Turns samples of the kernel's counters into the machine's vitals."""

    def __init__(self, read: Callable[[], MachineUsage]) -> None:
        self._read = read
        self._previous = self._latest = MachineUsage()

    def sample(self) -> None:
        """Read the counters."""
        self._previous, self._latest = self._latest, self._read()

    def report(self) -> MachineVitals | None:
        """Return the latest sample's memory, and the load since the sample before it."""
        before, now = self._previous, self._latest
        if not now.ticks:
            return None
        percent = None
        if 0 < before.ticks < now.ticks:
            share = (now.busy_ticks - before.busy_ticks) / (now.ticks - before.ticks)
            # Linux can lower its count of the time spent waiting for I/O.
            percent = min(100, max(0, round(100 * share)))
        memory = now.memory_bytes, now.free_memory_bytes
        return MachineVitals(now.cores, percent, *memory, self._quota_percent())

    def _quota_percent(self) -> int:
        """Return the CPU quota if it has throttled the node between the samples, otherwise 0."""
        before, now = self._previous.quota, self._latest.quota
        throttled = now.throttled_periods - before.throttled_periods
        limit = max(THROTTLED_PERIODS_MIN, THROTTLED_SHARE * (now.periods - before.periods))
        return max(1, round(100 * now.cores)) if before.cores and throttled >= limit else 0
