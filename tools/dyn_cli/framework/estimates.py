"""Adds a rate and the remaining time to the progress lines of long commands."""

from __future__ import annotations

import time

from dynamo_py.runtime.observability.job_meter import JobMeter
from dynamo_py.server.diagnosis.words import counted, span


class ProgressEstimate:
    """Follows one step of a command. The work of an earlier, interrupted run does not count."""

    def __init__(self) -> None:
        self._keys, self._share = JobMeter(), JobMeter()

    def suffix(self, share: float, keys: int = 0) -> str:
        """Record the share and the keys that are done, and return text for the end of the line."""
        now_s = time.monotonic()
        # A meter takes the remaining work, and computes the rate from its decrease. The total
        # number of keys is unknown, but the negated count decreases at the same rate.
        self._keys.record(-keys, now_s)
        self._share.record(max(0.0, 1 - share), now_s)
        return rate_and_time_left(self._keys.per_s, "key", self._share.left_s)


def rate_and_time_left(per_s: float, noun: str, left_s: float | None) -> str:
    """Format the known parts of an estimate, such as ``, 40 keys/s, about 2 min left``."""
    # Use the shortest unit in which the rate is at least 5, so that rounding changes little.
    if per_s >= 5:
        unit, length_s = "s", 1
    elif per_s >= 5 / 60:
        unit, length_s = "min", 60
    else:
        unit, length_s = "h", 3600
    rate = f", {counted(round(per_s * length_s), noun)}/{unit}" if per_s else ""
    return rate if left_s is None else f"{rate}, about {span(left_s)} left"
