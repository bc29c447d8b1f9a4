"""Closed loops, open loops and bursts of calls, on asyncio.

Results are counted instead of listed, so that the generator's memory shows only the client's.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Coroutine
from itertools import count

import msgspec

from dynamo_py.errors import DynamoError
from studies.overload.kinds import Call

TICK_S = 0.002
LAG_S_MAX = 0.5
"""An open loop skips a call that it cannot start within this time."""
DRAIN_S_MAX = 20.0
"""Maximum wait for the calls that are still running at the end of a load."""


class ClosedLoop(msgspec.Struct, tag=True):
    """Callers that each wait for a call to end before they start the next."""

    callers: int
    seconds: float


class OpenLoop(msgspec.Struct, tag=True):
    """Calls that start at a fixed rate, whether or not earlier calls have ended."""

    per_second: float
    seconds: float


class Burst(msgspec.Struct, tag=True):
    """Calls that all start at the same time."""

    calls: int
    keys: int
    seconds: float = 0.0


Phase = ClosedLoop | OpenLoop | Burst


class Tally(msgspec.Struct):
    """The results of the calls that started in one phase."""

    seconds: float = 0.0
    cpu_s: float = 0.0
    """The generator's CPU time during the phase."""
    served: int = 0
    """Number of calls that succeeded during the phase, whenever they had started."""
    started: int = 0
    succeeded: int = 0
    not_applied: int = 0
    errors: dict[str, int] = msgspec.field(default_factory=lambda: defaultdict(int))
    durations_ms: dict[int, int] = msgspec.field(default_factory=lambda: defaultdict(int))
    """Number of calls that have ended after each duration."""

    @property
    def failed(self) -> int:
        """Number of calls that have raised an error, or have never ended."""
        return self.started - self.succeeded

    @property
    def unknown(self) -> int:
        return self.failed - self.not_applied

    @property
    def goodput(self) -> float:
        return self.served / self.seconds

    def duration_ms(self, quantile: float) -> float:
        """Return a quantile of the durations. A call that has never ended takes infinitely long."""
        left = math.ceil(quantile * self.started)
        for duration_ms, calls in sorted(self.durations_ms.items()):
            left -= calls
            if left <= 0:
                return duration_ms
        return math.inf


class OfferedLoad:
    """Runs phases of one call, without a pause between them."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._numbers = count()
        self._current = Tally()
        self._running: set[asyncio.Task[None]] = set()
        self._now = asyncio.get_running_loop().time

    async def run(self, phases: list[Phase]) -> list[Tally]:
        """Return a tally for each phase, after all calls have ended or `DRAIN_S_MAX` has passed."""
        tallies = []
        for phase in phases:
            tally = self._current = Tally()
            began_s, cpu_s = self._now(), time.process_time()
            await self._offer(phase, tally)
            tally.seconds, tally.cpu_s = self._now() - began_s, time.process_time() - cpu_s
            tallies.append(tally)
        self._current = Tally()
        if self._running:
            await asyncio.wait(self._running, timeout=DRAIN_S_MAX)
        return tallies

    async def _offer(self, phase: Phase, tally: Tally) -> None:
        if isinstance(phase, OpenLoop):
            await self._open_loop(phase, tally)
            return
        if isinstance(phase, Burst):
            for number in range(phase.calls):
                self._start(self._once(number % phase.keys, tally))
        else:
            for _ in range(phase.callers):
                self._start(self._repeat(tally))
        await asyncio.sleep(phase.seconds)

    async def _open_loop(self, phase: OpenLoop, tally: Tally) -> None:
        began_s, elapsed_s, handled = self._now(), 0.0, 0
        at_once_max = math.ceil(LAG_S_MAX * phase.per_second)
        while elapsed_s < phase.seconds:
            next_s = min(handled / phase.per_second, phase.seconds)
            await asyncio.sleep(max(TICK_S, next_s - elapsed_s))
            elapsed_s = self._now() - began_s
            due = math.ceil(min(elapsed_s, phase.seconds) * phase.per_second)
            for _ in range(min(due - handled, at_once_max)):
                self._start(self._once(next(self._numbers), tally))
            handled = due

    async def _repeat(self, tally: Tally) -> None:
        while self._current is tally:
            await self._once(next(self._numbers), tally)
            await asyncio.sleep(0)  # A call may end without having waited.

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _once(self, number: int, tally: Tally) -> None:
        began_s = self._now()
        tally.started += 1
        try:
            await self._call(number)
        except DynamoError as error:
            tally.errors[f"{type(error).__name__} ({error.outcome})"] += 1
            tally.not_applied += error.outcome == "not_applied"
        else:
            tally.succeeded += 1
            self._current.served += 1
        tally.durations_ms[math.ceil(1000 * (self._now() - began_s))] += 1
