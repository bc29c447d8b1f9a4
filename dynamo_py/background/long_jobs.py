"""Reports the rate and the remaining time of a node's long jobs, by polling their backlogs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dynamo_py.runtime.observability.job_meter import JobMeter
from dynamo_py.wire.client.cluster import JobFigures


class _JobKind(NamedTuple):
    unit: str
    count_left: Callable[[], int]
    waits_for: Callable[[], Iterable[str]]


class LongJobs:
    """The kinds of long jobs on one node. A job is running while it has work left."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._kinds: dict[str, _JobKind] = {}
        self._running: dict[str, JobMeter] = {}

    def watch(
        self,
        kind: str,
        unit: str,
        count_left: Callable[[], int],
        waits_for: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Add a kind of job. The two functions must do no I/O.

        ``count_left`` returns its remaining work. ``waits_for`` returns the names of the members
        that are down, and without which it cannot finish.
        """
        self._kinds[kind] = _JobKind(unit, count_left, waits_for)

    def sample(self) -> list[JobFigures]:
        """Record the remaining work of each kind, and return the running jobs."""
        found = []
        for kind, (unit, count_left, waits_for) in self._kinds.items():
            if left := count_left():
                meter = self._running.setdefault(kind, JobMeter())
                meter.record(left, self._monotonic())
                down = tuple(sorted(waits_for()))
                # A job that waits for a member which is down has no estimated end.
                eta_s = None if down or meter.left_s is None else round(meter.left_s)
                per_hour = round(meter.per_s * 3600)
                found.append(JobFigures(kind, unit, left, per_hour, eta_s, down))
            else:
                self._running.pop(kind, None)
        return found
