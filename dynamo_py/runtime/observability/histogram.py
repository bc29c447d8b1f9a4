"""Latency histograms in Prometheus format, from which percentiles across nodes can be computed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper bound of each histogram bucket. One more bucket counts all longer durations."""


class Histogram:
    """Counts durations in fixed buckets. Calling `count` takes a fraction of a microsecond."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0
        """The sum of all recorded durations."""

    def count(self, duration_s: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s

    def count_all(self, durations_s: Sequence[float]) -> None:
        """Record several durations."""
        counts = self.counts
        for duration_s in durations_s:
            counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += sum(durations_s)

    @property
    def total(self) -> int:
        """The number of recorded durations."""
        return sum(self.counts)
