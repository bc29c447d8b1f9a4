"""Delays new commits between a cut's probe and its snapshot, so that the snapshot has no intents.

Under a steady load, some key is always held, and no cut would succeed. The pause only serves that
purpose: a cut is correct without it, because its readers reject held keys.

The delays are limited like a debt: each second of delay takes 1 / `CLOSED_SHARE` seconds to repay,
and the gate does not close while more than `ADVANCE_S` of repayment is outstanding.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.runtime.loop.timers import Timer, Timers

DRAIN_S = 0.2
"""Maximum time for which a probe waits for running commits. It is below `STRAGGLER_S`, so that the
node still takes part in the cut."""
CLOSED_S_MAX = 0.5
"""Maximum time for which the gate stays closed, even if several cuts overlap."""
CLOSED_SHARE = 0.1
"""The long-term fraction of the time for which cuts may delay commits."""
ADVANCE_S = 50.0
"""The period whose share may be used in advance."""


class CommitGate:
    """The gate that a commit passes before its first step."""

    def __init__(self, timers: Timers, monotonic: Callable[[], float]) -> None:
        self._timers = timers
        self._monotonic = monotonic
        self._running = 0
        self._opened: trio.Event | None = None
        """The event that new commits wait for, or None while the gate is open."""
        self._open_timer = self._drain_timer = Timer(())
        self._on_drained: list[Callable[[], None]] = []
        self._delaying_since_s = math.inf
        self._repaid_s = -math.inf
        """The time at which the share covers the past delays."""

    async def enter(self, deadline: float) -> None:
        """Wait until the gate opens, but at most half of the remaining time. Call `leave` later."""
        if self._opened is not None:
            now_s = self._monotonic()
            self._delaying_since_s = min(self._delaying_since_s, now_s)
            with trio.move_on_after(max(0.0, deadline - now_s) / 2):
                await self._opened.wait()
        self._running += 1

    def leave(self) -> None:
        """Record that a commit has ended."""
        self._running -= 1
        if self._on_drained and not self._running:
            self._report_drained()

    def close(self, on_drained: Callable[[], None]) -> None:
        """Delay new commits, and call ``on_drained`` when the others have ended or are too slow."""
        # Close an open gate, unless earlier cuts have used up the allowed share of delays.
        if self._opened is None and self._repaid_s < self._monotonic() + ADVANCE_S:
            self._opened = trio.Event()
            self._open_timer = self._timers.set(CLOSED_S_MAX, self.open)
        if self._opened is None or not self._running:
            on_drained()
            return
        if not self._on_drained:
            self._drain_timer = self._timers.set(DRAIN_S, self._report_drained)
        self._on_drained.append(on_drained)

    def open(self) -> None:
        """Let commits start again."""
        if self._opened is None:
            return
        now_s = self._monotonic()
        delayed_s = min(max(0.0, now_s - self._delaying_since_s), CLOSED_S_MAX)
        # Add the time for which commits have really waited to the debt.
        self._repaid_s = max(now_s, self._repaid_s) + delayed_s / CLOSED_SHARE
        self._open_timer.cancel()
        self._opened.set()
        self._opened, self._delaying_since_s = None, math.inf

    def _report_drained(self) -> None:
        self._drain_timer.cancel()
        waiting, self._on_drained = self._on_drained, []
        for on_drained in waiting:
            on_drained()

    def _check(self) -> None:
        assert self._running >= 0
        assert self._running or not self._on_drained, "a probe waits for no commit"
        assert (self._opened is not None) == bool(self._open_timer.steps), "a pause has no bound"
