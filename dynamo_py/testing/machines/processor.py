"""A deterministic model of the CPU time that a simulated process uses.

Code takes no virtual time by itself, so a simulated node would never fall behind and never shed
load. The model therefore charges a process for each batch of requests that it starts, and much less
for each send and receive. So, as in production, rejecting a request is far cheaper than serving it.
The costs below only need plausible proportions; they are not measurements.

While a process is busy, its own time runs ahead of virtual time. Its clocks show that later time,
its segments leave at that time, and its event loop sleeps until virtual time has caught up.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

BATCH_S = 500e-6
"""The cost of starting one batch of gets or puts."""
CALL_S = 5e-6
"""The cost of one send or receive, apart from its bytes."""
BYTE_S = 5e-9
"""The cost of each byte that is sent or received."""


class Processor:
    """The simulated CPU of one host. Work takes no time while `slowdowns` is empty."""

    def __init__(self) -> None:
        self.slowdowns: list[float] = []
        """All costs are multiplied by the sum of these factors."""
        self.on_batch: list[Callable[[], None]] = []
        """Callbacks that are called after each batch that the host starts."""
        self._busy_until_s = 0.0

    def now(self) -> float:
        """Return the virtual time at which the work that was charged so far is finished."""
        now_s = trio.current_time()
        return now_s if now_s > self._busy_until_s else self._busy_until_s

    @property
    def backlog_s(self) -> float:
        """The seconds until the processor has finished the work that was charged so far."""
        return self.now() - trio.current_time()

    def charge_batch(self) -> None:
        """Add the cost of starting a batch."""
        self._charge(BATCH_S)
        for callback in self.on_batch:
            callback()

    def charge_io(self, size_bytes: int) -> None:
        """Add the cost of sending or receiving ``size_bytes``."""
        self._charge(CALL_S + size_bytes * BYTE_S)

    def _charge(self, cost_s: float) -> None:
        if self.slowdowns:
            self._busy_until_s = self.now() + cost_s * sum(self.slowdowns)
