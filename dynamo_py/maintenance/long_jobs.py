"""Reports the rate and the remaining time of a node's long jobs, by polling their backlogs."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.observability.job_meter import JobMeter
from dynamo_py.wire.client.cluster import JobFigures


class LongJobs:
    """The kinds of long jobs on one node. A job is running while it has work left."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._kinds: dict[str, tuple[str, Callable[[], int]]] = {}
        self._running: dict[str, JobMeter] = {}

    def watch(self, kind: str, unit: str, count_left: Callable[[], int]) -> None:
        """Add a kind of job. ``count_left`` returns its remaining work, and must do no I/O."""
        self._kinds[kind] = unit, count_left

    def sample(self) -> list[JobFigures]:
        """Record the remaining work of each kind, and return the running jobs."""
        found = []
        for kind, (unit, count_left) in self._kinds.items():
            if left := count_left():
                meter = self._running.setdefault(kind, JobMeter())
                meter.record(left, self._monotonic())
                eta_s = None if meter.left_s is None else round(meter.left_s)
                found.append(JobFigures(kind, unit, left, round(meter.per_s * 3600), eta_s))
            else:
                self._running.pop(kind, None)
        return found
