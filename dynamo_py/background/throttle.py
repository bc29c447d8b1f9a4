"""Paces background work, so that it adds at most a configured budget to the clients' p99 latency.

Background work runs in steps of a few milliseconds, and waits for a *permit* before each step.
`RateControl` decides the number of permits per second. (DeCandia et al. 2007, section 6.5)

Steps wait in one of two queues, which take turns. One is for the upkeep of replicas, including all
repairs, and the other for *deferrable* work such as backups. Each queue gets at least `RATE_MIN`
permits per second, so no number of backups can starve a repair.

The throttle has no task of its own. A request for a permit closes the measurement window when it is
due, so a node without background work never has to wake up for it.
"""

from __future__ import annotations

import math

import trio

from dynamo_py.background.rate_control import RATE_MIN, REVIEW_S_MAX, WINDOW_S, RateControl
from dynamo_py.config import BACKGROUND_BUDGET_MS


class _PermitQueue:
    """The steps of one kind that are waiting for a permit."""

    def __init__(self) -> None:
        self.head = trio.StrictFIFOLock()
        """Only the holder has a time slot. Passing the lock on takes a pass of the event loop, so
        client requests run between any two steps, even if several are overdue."""
        self.last_slot_s = -math.inf


class Throttle:
    """Paces all background work of one node, by granting one permit for each small step."""

    def __init__(self, budget_ms: float = BACKGROUND_BUDGET_MS) -> None:
        self._control = RateControl(budget_ms / 1000)
        self.record_latency = self._control.record_latency
        """Record the latency of one client request, in seconds."""
        self._upkeep, self._deferrable = _PermitQueue(), _PermitQueue()
        self._window_started_s: float | None = None
        self._permits_before_window = 0
        self.permits = 0
        """Number of permits granted since the node started."""

    def set_budget(self, budget_ms: float) -> None:
        """Set the latency that background work may add to the clients' p99."""
        self._control.budget_s = budget_ms / 1000

    async def permit(self) -> None:
        """Wait until the next step of the upkeep of replicas may run. This is a trio checkpoint."""
        await self._wait_in(self._upkeep)

    async def deferrable_permit(self) -> None:
        """Like `permit`, for work that must not take the share of repairs."""
        await self._wait_in(self._deferrable)

    async def _wait_in(self, queue: _PermitQueue) -> None:
        """Wait for the next time slot of ``queue``, and count the permit."""
        self._close_window_if_due()
        if self.rate == math.inf:
            await trio.lowlevel.checkpoint()
        else:
            async with queue.head:
                now_s = trio.current_time()
                latest_s = max(self._upkeep.last_slot_s, self._deferrable.last_slot_s)
                # Both queues share the rate, so the slot follows the latest slot of either queue.
                # It comes earlier if this queue would otherwise fall below the minimum rate.
                due_s = min(latest_s + 1 / self.rate, queue.last_slot_s + 1 / RATE_MIN)
                queue.last_slot_s = max(now_s, due_s)
                if due_s > now_s:
                    await trio.sleep_until(due_s)
        self.permits += 1

    def _close_window_if_due(self) -> None:
        """Let `RateControl` adjust the rate, if `WINDOW_S` has passed since it last did."""
        now_s, started_s = trio.current_time(), self._window_started_s
        # There was no background work before the first permit. The first window therefore counts as
        # a whole review, whose latencies give the baseline.
        elapsed_s = REVIEW_S_MAX if started_s is None else now_s - started_s
        if elapsed_s >= WINDOW_S:
            self._control.close_window(elapsed_s, self.permits - self._permits_before_window)
            self._window_started_s = now_s
            self._permits_before_window = self.permits

    @property
    def rate(self) -> float:
        """The current number of permits per second, which is infinite if there are no clients."""
        return self._control.rate

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name, omitting latencies that have not been measured yet."""
        seconds = {
            "foreground_p99_seconds": self._control.p99_s,
            "foreground_baseline_seconds": self._control.baseline_s,
        }
        return {
            "background_permits_total": self.permits,
            "background_permits_per_second": self.rate,
            **{name: value for name, value in seconds.items() if value is not None},
        }

    def _check(self) -> None:
        self._control._check()
