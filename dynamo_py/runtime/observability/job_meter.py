"""Estimates the rate and the remaining time of a long job from samples of its remaining work."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

HISTORY_S = 60.0
"""The rate is the average over about this long, or since the last progress before that."""
SPACING_S = 1.0
"""Minimum interval between the samples that are kept, and the minimum time for an estimate."""
STALLED_STEPS = 3
"""A job has stalled after `HISTORY_S` without progress, plus this many times its last step."""


class _Sample(NamedTuple):
    at_s: float
    done: float


class JobMeter:
    """The progress of one job, in any unit. The caller supplies the time."""

    def __init__(self) -> None:
        self.left = 0.0
        self.per_s = 0.0
        """The recent rate, or 0 if it is not known yet or the job has stalled."""
        self._done = 0.0
        self._samples: deque[_Sample] = deque()
        """Times at which the job had advanced, with the work that was done until then."""

    def record(self, left: float, now_s: float) -> None:
        """Record the remaining work. An increase is new work, and does not lower the rate."""
        samples = self._samples
        self._done += max(0.0, self.left - left)
        self.left = left
        if self._is_sample_due(now_s):
            samples.append(_Sample(now_s, self._done))
        # Keep two samples, because one unit of a large job can take longer than the history.
        while len(samples) > 2 and now_s - samples[1].at_s >= HISTORY_S:
            samples.popleft()
        oldest, newest = samples[0], samples[-1]
        last_step_s = newest.at_s - samples[-2].at_s if len(samples) > 1 else 0.0
        # Samples are added only on progress. A job with long steps may pause for longer.
        has_stalled = now_s - newest.at_s > HISTORY_S + STALLED_STEPS * last_step_s
        if has_stalled:
            self.per_s = 0.0
        elif now_s - oldest.at_s >= SPACING_S:
            self.per_s = (self._done - oldest.done) / (now_s - oldest.at_s)

    def _is_sample_due(self, now_s: float) -> bool:
        if not self._samples:
            return True
        newest = self._samples[-1]
        return self._done > newest.done and now_s - newest.at_s >= SPACING_S

    @property
    def left_s(self) -> float | None:
        """The remaining time at the recent rate, or None if the job is not advancing."""
        return self.left / self.per_s if self.per_s else None
