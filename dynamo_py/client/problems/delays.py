"""Finds the nodes whose replies reach this client late. No I/O.

A reply also seems late if the client's own event loop was blocked. So the first slow request only
starts a *watch*, during which a timer measures the lag of the loop. A request counts only if the
timer was punctual while the request was in flight. A client without slow requests has no timer.

Each such request of `SLOW_S` counts. A request of `DELAYED_S` opens a *window* for its node. Once
the window has lasted `WINDOW_S`, it is dropped if less than `DELAYED_SHARE` of its requests were
delayed. It is reported at the first delay that rules out chance, so each report is up to date.

Only ordinary gets never wait for another region, so they have a window of their own. The window of
the other requests takes the delayed gets as evidence too, but does not report them again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

import msgspec

from dynamo_py.client.problems.reports import ProblemReports
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.vitals import DELAYED, DELAYED_S, DELAYED_SHARE, SLOW, SLOW_S

WATCH_S = 90.0
"""How long a watch lasts after the latest slow request. It spans pauses of a minute."""
TICK_S = 0.05
"""The interval of the timer. The loop counts as blocked if a tick is late by as much."""
WINDOW_S = 3.0
"""The minimum length of a window. The requests after a short stall must have time to dilute it."""
MARGIN_DELAYS, ENOUGH_DELAYS = 3, 12
"""Delays must exceed their share by this margin, unless there are enough of them."""
_GET, _OTHER = "get", "request"

Tick = Callable[[], Coroutine[Any, Any, float | None]]


class _Window(msgspec.Struct):
    """The requests to one node since a delay."""

    opened_s: float
    delayed_s: float
    """The time of the latest delay that this window reports."""
    requests: int = 0
    delays: int = 0
    own_delays: int = 0
    """The number of delays that this window reports."""
    longest_s: float = 0.0

    @property
    def is_conclusive(self) -> bool:
        """Whether the delays reach their share, and chance hardly explains that."""
        share = DELAYED_SHARE * self.requests
        return self.delays >= max(share, min(share + MARGIN_DELAYS, ENOUGH_DELAYS))


class Delays:
    """Judges the durations of one client's gets and puts, and counts the slow ones."""

    def __init__(
        self,
        monotonic: Callable[[], float],
        reports: ProblemReports,
        repeat: Callable[[Tick, float], object] | None,
    ) -> None:
        """``repeat`` is `TaskRuntime.repeat`, or None if the client has no event loop."""
        self._monotonic = monotonic
        self._reports = reports
        self._repeat = repeat
        self.noted_from_s = DELAYED_S
        """The duration from which a request must be passed to `note`. It is 0 during a watch."""
        self._watch_ends_s = -math.inf
        self._tick_due_s = math.inf
        """The time of the next tick, or infinity if there is no timer."""
        self._punctual_since_s = -math.inf
        self._windows: dict[tuple[bytes, str], _Window] = {}
        """The open windows, by node and operation. Threads share them without a lock."""

    def note(self, node: bytes, operation: str, key: bytes, began_s: float, took_s: float) -> None:
        """Record how long the node with the id ``node`` has made a request for ``key`` wait."""
        now_s = self._monotonic()
        delayed = None
        if took_s >= DELAYED_S:
            self._watch(now_s)
            # The reply may be handled before an overdue tick.
            is_punctual = began_s >= self._punctual_since_s and now_s < self._tick_due_s + TICK_S
            if is_punctual and took_s >= SLOW_S:
                self._reports.count(SLOW, operation, key, node, took_s=took_s)
            elif is_punctual:
                delayed = _GET if operation == "get" and not is_strong(key) else _OTHER
        elif now_s >= self._watch_ends_s:
            self.noted_from_s = DELAYED_S
            self.clear()
        if delayed is not None:
            self._add_delay(node, delayed, took_s, now_s)
        for name in (_GET, _OTHER):
            if (window := self._windows.get((node, name))) is None:
                continue
            window.requests += 1
            window.delays += delayed in (name, _GET)
            if now_s < window.opened_s + WINDOW_S:
                continue
            if window.delays < DELAYED_SHARE * window.requests:
                self._windows.pop((node, name), None)
            elif delayed == name and window.is_conclusive:
                self._report(node, name, window)

    def finish(self) -> None:
        """Report the current delays of a client that closes, and so has no further requests."""
        for (node, name), window in self._windows.copy().items():
            if window.is_conclusive and self._monotonic() < window.delayed_s + WINDOW_S:
                self._report(node, name, window)

    def clear(self) -> None:
        """Forget the delays that have not been reported."""
        self._windows = {}

    def _add_delay(self, node: bytes, name: str, took_s: float, now_s: float) -> None:
        window = self._windows.get((node, name))
        if window is None or now_s >= window.delayed_s + WATCH_S:
            # No request ends the window of a node that has left.
            windows = self._windows.copy().items()
            self._windows = {at: each for at, each in windows if now_s < each.delayed_s + WATCH_S}
            window = self._windows[node, name] = _Window(now_s, now_s)
        window.own_delays += 1
        window.delayed_s, window.longest_s = now_s, max(window.longest_s, took_s)

    def _report(self, node: bytes, name: str, window: _Window) -> None:
        self._windows.pop((node, name), None)
        times, took_s = window.own_delays, window.longest_s
        self._reports.count(DELAYED, name, b"", node, times=times, took_s=took_s)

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
