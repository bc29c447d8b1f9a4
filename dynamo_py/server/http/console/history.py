"""The points of the console's charts of request rates, latencies and errors. No I/O.

Each node remembers its request rates, but reports only its current latencies and its total number
of errors. `ChartHistory` therefore samples the reports that the console requests, and has no points
for the times at which no console was open.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from dynamo_py.client.activity import latency_us, past
from dynamo_py.wire.client.activity import PAST_STEP_S, PAST_STEPS_MAX, Activity

KEPT_S = PAST_STEP_S * PAST_STEPS_MAX
SAMPLE_EVERY_S = 4
"""Minimum time between two samples. With `KEPT_S`, it bounds the size of the history."""
GAP_S = 20
"""Maximum time between two samples that a line connects."""
START_STEPS_MAX = 2
"""Maximum number of intervals by which the histories of nodes differ if they started together."""


class Point(NamedTuple):
    """The values of a chart's lines at one time."""

    age_s: float
    values: list[float | None]
    """None interrupts a line, because the value is unknown."""
    is_partial: bool
    """Whether some nodes' figures are missing from the values."""


class _Counters(NamedTuple):
    errors: int
    steps: int
    """The length of the node's own history, which shrinks only if the node restarts."""


class _Sample(NamedTuple):
    at_s: float
    latencies_ms: list[float | None]
    errors_per_second: float | None
    is_partial: bool


def rates(activity: Activity) -> list[Point]:
    """Return the gets and puts per second of each recent interval, oldest first."""
    totals = past(activity.nodes)
    # A node that has restarted no longer knows its earlier requests.
    complete = min((len(node.past) for node in activity.nodes), default=0)
    if len(totals) - complete <= START_STEPS_MAX:
        complete = len(totals)
    return [
        Point(
            age * PAST_STEP_S,
            [count / PAST_STEP_S for count in counts],
            bool(activity.silent) or age >= complete,
        )
        for age, counts in zip(reversed(range(len(totals))), totals, strict=True)
    ]


class ChartHistory:
    """The cluster's latencies and error rates during the last `KEPT_S` seconds."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=KEPT_S // SAMPLE_EVERY_S + 1)
        self._counters: dict[str, _Counters] = {}
        """Each node's counters at the latest sample."""

    def record(self, activity: Activity, now_s: float) -> None:
        """Take a sample from a new report, unless the previous sample is too recent."""
        elapsed_s = now_s - self._samples[-1].at_s if self._samples else None
        if elapsed_s is not None and elapsed_s < SAMPLE_EVERY_S:
            return
        before = self._counters
        self._counters = {
            node.node: _Counters(sum(each.errors for each in node.errors), len(node.past))
            for node in activity.nodes
        }
        errors_per_second, is_partial = None, bool(activity.silent)
        if elapsed_s is not None and elapsed_s > GAP_S:
            self._samples.append(_Sample(now_s, [None, None], None, False))
        elif elapsed_s is not None:
            increases = _increases(before, self._counters)
            errors_per_second = round(sum(increases) / elapsed_s, 2) if increases else None
            is_partial |= len(increases) < len(self._counters)
        found_us = (latency_us(activity.nodes, "gets", 99), latency_us(activity.nodes, "puts", 99))
        latencies_ms = [None if us is None else us / 1000 for us in found_us]
        self._samples.append(_Sample(now_s, latencies_ms, errors_per_second, is_partial))

    def latencies(self, now_s: float) -> list[Point]:
        """Return the 99th percentiles of gets and puts in milliseconds, oldest first."""
        return [Point(age_s, s.latencies_ms, s.is_partial) for age_s, s in self._recent(now_s)]

    def errors(self, now_s: float) -> list[Point]:
        """Return the errors per second, oldest first."""
        recent = self._recent(now_s)
        return [Point(age_s, [s.errors_per_second], s.is_partial) for age_s, s in recent]

    def _recent(self, now_s: float) -> list[tuple[float, _Sample]]:
        return [(round(now_s - s.at_s, 1), s) for s in self._samples if now_s - s.at_s <= KEPT_S]


def _increases(before: dict[str, _Counters], now: dict[str, _Counters]) -> list[int]:
    """Return the new errors of each node that is in both reports, and has not restarted."""
    return [
        counters.errors - old.errors
        for name, counters in now.items()
        if (old := before.get(name))
        and counters.errors >= old.errors
        and counters.steps >= old.steps
    ]
