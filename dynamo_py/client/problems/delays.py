"""Finds the nodes whose replies reach this client late. No I/O.

A reply also seems late if the client's own event loop was blocked. So the first slow request only
starts a *watch*, during which a timer measures the lag of the loop. A request counts only if the
timer was punctual while the request was in flight. A client without slow requests has no timer.

Each such request of `SLOW_S` counts. Requests of `DELAYED_S` count only if they are `DELAYED_SHARE`
of the client's requests to their node, in a window of `WINDOW_S`. A node's window goes on for as
long as its delays, or its delayed gets alone, reach that share but are too few to rule out chance.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from dynamo_py.client.problems.reports import ProblemReports
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.vitals import DELAYED, DELAYED_S, DELAYED_SHARE, SLOW, SLOW_S

WATCH_S = 90.0
"""How long a watch lasts after the latest slow request. It covers a job that runs each minute."""
TICK_S = 0.05
"""The interval of the timer. The loop counts as blocked if a tick is late by as much."""
WINDOW_S = 3.0
"""The minimum length of a window."""
MARGIN_DELAYS, ENOUGH_DELAYS = 2, 12
"""Delays must exceed their share by this margin, unless there are enough of them."""

Tick = Callable[[], Coroutine[Any, Any, float | None]]


class Delays:
    """Judges the durations of one client's gets and puts, and counts the slow ones."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        reports: ProblemReports,
        repeat: Callable[[Tick, float], object] | None,
    ) -> None:
        """``repeat`` is `Requests.repeat`, or None if the client has no event loop."""
        self._monotonic = monotonic
        self._reports = reports
        self._repeat = repeat
        self.noted_from_s = DELAYED_S
        """The duration from which a request must be passed to `note`. It is 0 during a watch."""
        self._watch_ends_s = -math.inf
        self._tick_due_s = math.inf
        """The time of the next tick, or infinity if there is no timer."""
        self._punctual_since_s = -math.inf
        self._window_ends_s = -math.inf
        self._requests: Counter[bytes] = Counter()
        self._delays: dict[tuple[bytes, str], tuple[int, float]] = {}
        """The number and the longest duration of this window's delays, by node and operation."""

    def note(self, node: bytes, operation: str, key: bytes, began_s: float, took_s: float) -> None:
        """Record how long the node with the id ``node`` has made a request for ``key`` wait."""
        now_s = self._monotonic()
        if now_s >= self._window_ends_s:
            self._end_window(now_s)
        self._requests[node] += 1
        if took_s < DELAYED_S:
            if now_s >= self._watch_ends_s:
                self.noted_from_s = DELAYED_S
            return
        self._watch(now_s)
        # The reply may be handled before an overdue tick.
        if began_s < self._punctual_since_s or now_s >= self._tick_due_s + TICK_S:
            return
        if took_s >= SLOW_S:
            self._reports.count(SLOW, operation, key, node, took_s=took_s)
        else:
            # Only these gets never wait for another region, so they can be judged apart.
            source = node, "get" if operation == "get" and not is_strong(key) else "request"
            count, longest_s = self._delays.get(source, (0, 0.0))
            self._delays[source] = count + 1, max(longest_s, took_s)

    def _end_window(self, now_s: float) -> None:
        requests, delays = self._requests, self._delays.copy()
        is_recent = now_s < self._watch_ends_s
        self._requests, self._delays, self._window_ends_s = Counter(), {}, now_s + WINDOW_S
        totals: Counter[bytes] = Counter()
        for (node, _), (count, _) in delays.items():
            totals[node] += count
        gets = ((node, count) for (node, name), (count, _) in delays.items() if name == "get")
        undecided = {
            node
            for node, count in (*totals.items(), *gets)
            if DELAYED_SHARE * requests[node] <= count < _conclusive_delays(requests[node])
        }
        for (node, operation), (count, longest_s) in delays.items():
            count_min = _conclusive_delays(requests[node])
            if is_recent and node in undecided:
                self._requests[node] = requests[node]
                self._delays[node, operation] = count, longest_s
            elif is_recent and totals[node] >= count_min:
                # The gets are judged apart only if they are enough by themselves.
                name = operation if count >= count_min else "request"
                self._reports.count(DELAYED, name, b"", node, times=count, took_s=longest_s)

    def _watch(self, now_s: float) -> None:
        self._watch_ends_s, self.noted_from_s = now_s + WATCH_S, 0.0
        if self._repeat is not None and self._tick_due_s == math.inf:
            self._punctual_since_s, self._tick_due_s = now_s, now_s + TICK_S
            # Otherwise the timer would keep the context variables of this request alive.
            Context().run(self._repeat, self._tick, TICK_S)

    async def _tick(self) -> float | None:
        now_s = self._monotonic()
        if now_s >= self._tick_due_s + TICK_S:
            self._punctual_since_s = now_s
        if now_s >= self._watch_ends_s:
            self._tick_due_s = math.inf
            return None
        self._tick_due_s = now_s + TICK_S
        return TICK_S


def _conclusive_delays(requests: int) -> float:
    """Return the number of delays from which chance hardly explains their share of ``requests``."""
    share = DELAYED_SHARE * requests
    return max(share, min(share + MARGIN_DELAYS, ENOUGH_DELAYS))
