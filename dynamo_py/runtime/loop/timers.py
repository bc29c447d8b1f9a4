"""Cheap, approximate timers for requests. Setting a timer costs one push onto a heap.

Nearly every request sets timers, and hardly any of them fire. A trio cancel scope for each timer
would cost as much CPU time as the request itself, so a single task serves all timers of a node:

1. `Timers.set` pushes the callback onto a heap. It wakes `Timers.run` only if that task would
   otherwise sleep until more than `TICK_S` after the callback is due.
2. `Timers.run` sleeps until the first callback is due, but for at least `TICK_S`. It then runs all
   due callbacks, and records how late it woke up, which is the event loop's lag.
3. `Timer.cancel` only marks the entry. `run` drops the entry when it reaches the top of the heap.
   An entry with a long delay may not get there for weeks, so the heap is also rebuilt without
   cancelled entries whenever it has doubled.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import trio

from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, raise_again

TICK_S = 0.01
"""Maximum time by which a timer fires late, provided that the event loop is not overloaded."""
REBUILT_ENTRIES_MIN = 1024
"""Minimum size of the heap at which it is rebuilt."""

LAG_KEPT_S = 60.0
"""Minimum time for which a lag is reported, so that a metrics scrape once a minute sees it."""
_LAG_SPAN_S = 10.0
LAG_KEPT_S_MAX = LAG_KEPT_S + _LAG_SPAN_S
"""Maximum time for which a lag is reported."""
PAUSE_S = 0.1
"""A lag of at least this length counts as a pause."""
PAUSE_SPANS_MAX = 19
"""Maximum number of intervals of `_LAG_SPAN_S` whose pauses are kept. They cover three minutes."""


class PausedSpan(NamedTuple):
    """The pauses that have ended in one interval of ``length_s``."""

    last_s: float
    pauses: int
    total_s: float
    longest_s: float
    length_s: float = _LAG_SPAN_S


class LoopLag:
    """Tracks the event loop's lag: the longest delay in waking a due task during the last minute.

    Lag arises because all tasks wait while one task computes. It is only sampled, so a longer delay
    between two samples can go unnoticed.
    """

    def __init__(self) -> None:
        self._spans: deque[tuple[int, float]] = deque(maxlen=int(LAG_KEPT_S / _LAG_SPAN_S) + 1)
        """The index and the largest lag of each interval of `_LAG_SPAN_S` that has a sample."""
        self.paused: deque[PausedSpan] = deque(maxlen=PAUSE_SPANS_MAX)
        """The latest intervals that had pauses, oldest first."""

    def record(self, late_s: float, now_s: float) -> None:
        """Record that a task woke up ``late_s`` after it was due. Waking early counts as 0.
        O(1)."""
        # Time is divided into numbered spans, and only the largest lag of each span is kept.
        span = int(now_s // _LAG_SPAN_S)
        if not self._spans or self._spans[-1][0] != span:
            self._spans.append((span, max(0.0, late_s)))
        elif late_s > self._spans[-1][1]:
            self._spans[-1] = (span, late_s)
        if late_s >= PAUSE_S:
            is_known = self.paused and self.paused[-1].last_s // _LAG_SPAN_S == span
            old = self.paused.pop() if is_known else PausedSpan(now_s, 0, 0.0, 0.0)
            longest_s = max(old.longest_s, late_s)
            self.paused.append(PausedSpan(now_s, old.pauses + 1, old.total_s + late_s, longest_s))

    def largest_s(self, now_s: float) -> float:
        """Return the largest lag of roughly the last minute, or 0 if there is no sample.

        The period covered is between `LAG_KEPT_S` and `LAG_KEPT_S_MAX` long.
        """
        first = (now_s - LAG_KEPT_S) // _LAG_SPAN_S
        return max((late_s for span, late_s in self._spans if span >= first), default=0.0)


Step = tuple[float, Callable[[], None]]
"""A delay in seconds, and the callback to run after that delay."""


class Timer:
    """A scheduled callback, or a sequence of callbacks with increasing delays."""

    __slots__ = ("next", "steps")

    def __init__(self, steps: Sequence[Step]) -> None:
        self.steps = steps
        """The delays and callbacks. This is empty once the timer is cancelled."""
        self.next = 0
        """The index of the next step to run."""

    def cancel(self) -> None:
        """Cancel all remaining callbacks. It is safe to call this twice, or after the timer
        fired."""
        self.steps = ()


class Timers:
    """All timers of one node. They fire only while `run` is running."""

    def __init__(
        self, monotonic: Callable[[], float], *, on_unexpected: OnUnexpected = raise_again
    ) -> None:
        self._on_unexpected = on_unexpected
        self.lag = LoopLag()
        """The event loop's lag, measured with ``monotonic`` each time that `run` wakes up."""
        self._monotonic = monotonic
        self._heap: list[tuple[float, int, Timer]] = []
        """For each timer: when its next step is due, a sequence number, and the timer itself."""
        self._rebuilt_from = REBUILT_ENTRIES_MIN
        self._number = 0
        self._wake_sooner = Signal()
        """Wakes `run` when a new timer is due well before `_wakes_at`."""
        self._wakes_at = math.inf
        """The time at which `run` will next check the heap."""

    def set(self, delay_s: float, call: Callable[[], None]) -> Timer:
        """Schedule ``call`` to run once, between ``delay_s`` and ``delay_s + TICK_S`` from now."""
        return self.schedule([(delay_s, call)])

    def schedule(self, steps: Sequence[Step]) -> Timer:
        """Like `set`, but schedule several callbacks under one timer. Each delay counts from
        now."""
        timer = Timer(steps)
        self._add(timer, steps[0][0])
        return timer

    def longest_pause_s(self, within_s: float) -> float:
        """Estimate the longest pause that has ended in the last ``within_s``, including a pause
        that `run` has not noticed yet."""
        now_s = self._monotonic()
        noticed_s = (each.longest_s for each in self.lag.paused if each.last_s >= now_s - within_s)
        return max([0.0, now_s - self._wakes_at, *noticed_s])

    def _add(self, timer: Timer, delay_s: float) -> None:
        self._number += 1  # Timers that are due at the same time fire in the order they were set.
        due = self._monotonic() + delay_s
        heap = self._heap
        heapq.heappush(heap, (due, self._number, timer))
        if len(heap) >= self._rebuilt_from:
            heap[:] = [entry for entry in heap if entry[2].steps]  # `_call_due` may hold the list.
            heapq.heapify(heap)
            self._rebuilt_from = max(REBUILT_ENTRIES_MIN, 2 * len(heap))
        if due + TICK_S < self._wakes_at:
            self._wakes_at = due + TICK_S
            self._wake_sooner.set()

    async def run(self) -> None:
        """Run each callback when it is due, until cancelled."""
        while True:
            self._drop_cancelled()
            now = self._monotonic()
            # The timer that has woken this task may be cancelled already. Keep its time, because
            # otherwise the timer of each following request would wake this task again.
            planned = self._wakes_at if self._wakes_at > now else math.inf
            if not self._heap and planned == math.inf:
                self._wakes_at = math.inf
                await self._wake_sooner.wait()
            else:
                # Sleep until the first timer is due, but at least one tick, so that timers fire in
                # batches.
                first = min(self._heap[0][0], planned) if self._heap else planned
                self._wakes_at = max(first, now + TICK_S)
                with trio.move_on_after(self._wakes_at - now):
                    await self._wake_sooner.wait()
                now = self._monotonic()
                self.lag.record(now - self._wakes_at, now)
                self._call_due(now)

    def _drop_cancelled(self) -> None:
        """Pop cancelled timers off the heap, so that an idle node does not wake up for them."""
        heap = self._heap
        while heap and not heap[0][2].steps:
            heapq.heappop(heap)

    def _call_due(self, now: float) -> None:
        """Run each callback that is due, and schedule the next step of its timer."""
        heap = self._heap
        while heap and heap[0][0] <= now:
            _, _, timer = heapq.heappop(heap)
            if not timer.steps:
                continue  # The timer was cancelled.
            delay_s, call = timer.steps[timer.next]
            timer.next += 1
            if timer.next < len(timer.steps):
                next_delay_s, _ = timer.steps[timer.next]
                # The delays count from the creation of the timer, so the next step waits for the
                # difference.
                self._add(timer, next_delay_s - delay_s)
            try:
                call()
            except Exception as error:
                self._on_unexpected(error)
