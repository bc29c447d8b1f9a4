"""Remembers the usual round trip to each other region, so that a slower one can be recognized."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median

from dynamo_py.wire.client.vitals import RegionTrip

SAMPLES_MAX = 360
"""Number of samples that are kept for each region. They cover an hour."""


class DistanceMeter:
    """Follows the round trips from one node to the other regions. No I/O."""

    def __init__(self) -> None:
        self._samples_ms: dict[str, deque[int]] = {}

    def sample(self, round_trips_s: Mapping[str, Sequence[float]]) -> None:
        """Record the round trips of the open links to each region. Forget all other regions."""
        before = self._samples_ms
        self._samples_ms = {
            region: before.get(region) or deque(maxlen=SAMPLES_MAX) for region in round_trips_s
        }
        for region, trips_s in round_trips_s.items():
            if trips_s:
                self._samples_ms[region].append(round(median(trips_s) * 1000))

    def report(self) -> list[RegionTrip]:
        """Return the latest and the lowest sample of each region."""
        return [
            RegionTrip(region, samples[-1], min(samples))
            for region, samples in sorted(self._samples_ms.items())
            if samples
        ]
