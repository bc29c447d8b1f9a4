"""Timers for requests: calls at about a given time, for one push onto a heap each.

Nearly every request sets timers and hardly any of them fires. A trio cancel scope for each would
cost as much CPU as the request's own work, so one task serves all timers of a node:

1. `Timers.set` pushes the call onto a heap, and wakes `Timers.run` only if that would sleep on
   for more than `TICK_S` after the call is due.
2. `Timers.run` sleeps until the first call is due, and for `TICK_S` at least, makes every call
   that is due, and notes by how much it woke late: the event loop's lag.
3. `Timer.cancel` only marks the entry; `run` drops it when it reaches the top of the heap.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Sequence

import trio

from dynamo_py.observability.unexpected_errors import OnUnexpected, raise_again
from dynamo_py.runtime.loop.signal import Signal

TICK_S = 0.01
"""How late a call may be made, on an event loop that keeps up."""

LAG_KEPT_S = 60.0
"""A lag is reported for at least this long, so that a scraper that asks once a minute sees it."""
_LAG_SPAN_S = 10.0
LAG_FORGOTTEN_S = LAG_KEPT_S + _LAG_SPAN_S
"""A lag is reported for at most this long."""


class LoopLag:
    """How late the event loop ran what was due: the largest delay of the last minute.

    While one task computes, all others wait. Only the moments that are noted count, so the loop
    may have been later in between.
    """

    def __init__(self) -> None:
        self._spans: deque[tuple[int, float]] = deque(maxlen=int(LAG_KEPT_S / _LAG_SPAN_S) + 1)
        """The number of each span of `_LAG_SPAN_S` with a note in it, and its largest lag."""

    def note(self, late_s: float, now_s: float) -> None:
        """A task woke now, ``late_s`` after it was due. Below 0, woken early, counts as 0. O(1)."""
        span = int(now_s // _LAG_SPAN_S)
        if not self._spans or self._spans[-1][0] != span:
            self._spans.append((span, max(0.0, late_s)))
        elif late_s > self._spans[-1][1]:
            self._spans[-1] = (span, late_s)

    def largest_s(self, now_s: float) -> float:
        """The largest lag of the last `LAG_KEPT_S` to `LAG_FORGOTTEN_S`; 0 without any."""
        first = (now_s - LAG_KEPT_S) // _LAG_SPAN_S
        return max((late_s for span, late_s in self._spans if span >= first), default=0.0)


Step = tuple[float, Callable[[], None]]
"""A call, and after how many seconds it is made."""


class Timer:
    """One call that is to be made, or several at rising times."""

    __slots__ = ("next", "steps")

    def __init__(self, steps: Sequence[Step]) -> None:
        self.steps = steps
        """Empty once it is cancelled."""
        self.next = 0
        """Which step comes next."""

    def cancel(self) -> None:
        """Make no further call. Safe to call more than once, and after the last call was made."""
        self.steps = ()


class Timers:
    """All timers of one node. Calls are made while `run` runs."""

    def __init__(
        self, monotonic: Callable[[], float], *, on_unexpected: OnUnexpected = raise_again
    ) -> None:
        self._on_unexpected = on_unexpected
        self.lag = LoopLag()
        """How late `run` woke, by the clock ``monotonic``."""
        self._monotonic = monotonic
        self._heap: list[tuple[float, int, Timer]] = []
        """When the next call of each timer is due, the order in which it was set, and the timer."""
        self._number = 0
        self._earlier = Signal()
        """Wakes `run`: a call is due well before `_wakes_at`."""
        self._wakes_at = math.inf
        """When `run` looks at the heap next."""

    def set(self, delay_s: float, call: Callable[[], None]) -> Timer:
        """Have ``call`` called once, between ``delay_s`` and ``delay_s + TICK_S`` from now."""
        return self.schedule([(delay_s, call)])

    def schedule(self, steps: Sequence[Step]) -> Timer:
        """As `set` for calls at several times, each counted from now, until they are cancelled."""
        timer = Timer(steps)
        self._add(timer, steps[0][0])
        return timer

    def _add(self, timer: Timer, delay_s: float) -> None:
        self._number += 1  # Calls that are due at the same moment are made in the order set.
        due = self._monotonic() + delay_s
        heapq.heappush(self._heap, (due, self._number, timer))
        if due + TICK_S < self._wakes_at:
            self._wakes_at = due + TICK_S
            self._earlier.set()

    async def run(self) -> None:
        """Make the calls as they fall due, until cancelled."""
        while True:
            self._drop_cancelled()
            if not self._heap:
                self._wakes_at = math.inf
                await self._earlier.wait()
            else:
                now = self._monotonic()
                self._wakes_at = max(self._heap[0][0], now + TICK_S)
                with trio.move_on_after(self._wakes_at - now):
                    await self._earlier.wait()
                now = self._monotonic()
                self.lag.note(now - self._wakes_at, now)
                self._call_due(now)

    def _drop_cancelled(self) -> None:
        """Drop cancelled timers from the top, or an idle node would keep waking for them."""
        heap = self._heap
        while heap and not heap[0][2].steps:
            heapq.heappop(heap)

    def _call_due(self, now: float) -> None:
        heap = self._heap
        while heap and heap[0][0] <= now:
            timer = heapq.heappop(heap)[2]
            if not timer.steps:
                continue
            at_s, call = timer.steps[timer.next]
            timer.next += 1
            if timer.next < len(timer.steps):
                self._add(timer, timer.steps[timer.next][0] - at_s)
            try:
                call()
            except Exception as error:
                self._on_unexpected(error)
