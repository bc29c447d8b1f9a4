"""A deterministic model of the CPU time that a simulated process uses.

Code takes no virtual time by itself, so a simulated node would never fall behind and never shed
load. A slow host is therefore charged for each unit of work in `COSTS_S`. The costs are fitted to
the CPU time of real nodes (docs/design/simulation.md), so a slowdown of 20 is like a CPU quota of
5 % of a core.

During a task's step, the host's own time runs ahead of virtual time. Its clocks show that later
time, and its segments leave at that time. The host's next step waits until virtual time has caught
up (see `turns`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import trio

COSTS_S = {
    "step": 75e-6,  # One step of a task, or one iteration of the phases.
    "socket call": 59e-6,
    "socket byte": 7e-9,
    "client message": 4e-6,  # Only its decoding, which a rejected request costs too.
    "peer message": 70e-6,
    "http request": 170e-6,
    "http rejection": 110e-6,
    "batch": 42e-6,
    "batched request": 7e-6,
    "row read": 10e-6,
    "row written": 12e-6,
    "record byte": 5e-9,
    "crdt byte": 33e-9,
    "merged write": 2e-6,  # Each write that either of two merged records remembers.
}
"""The CPU time of each unit of work. `metering` counts all units but the first three."""


class Processor:
    """The simulated CPU of one host. Work takes no time while `slowdowns` is empty."""

    def __init__(self) -> None:
        self.slowdowns: list[float] = []
        """All costs are multiplied by the sum of these factors."""
        self.is_halted = False
        """Whether the process has crashed. Unwinding its tasks takes no time."""
        self.on_batch: list[Callable[[], None]] = []
        """Callbacks that are called after each batch that a slow host starts."""
        self.on_busy: Callable[[], None] | None = None
        """If set, is called whenever work is charged."""
        self.work: Counter[str] = Counter()
        """The units of work that have been charged."""
        self.busy_until_s = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether work takes time."""
        return bool(self.slowdowns) and not self.is_halted

    def now(self) -> float:
        """Return the virtual time at which the work that was charged so far is finished."""
        now_s = trio.current_time()
        return now_s if now_s > self.busy_until_s else self.busy_until_s

    @property
    def backlog_s(self) -> float:
        """The seconds until the processor has finished the work that was charged so far."""
        return self.now() - trio.current_time()

    def charge_io(self, size_bytes: int) -> None:
        """Add the cost of sending or receiving ``size_bytes``."""
        if self.slowdowns:
            self.charge("socket call")
            self.charge("socket byte", size_bytes)

    def charge(self, unit: str, count: int = 1) -> None:
        """Add the cost of ``count`` units of work. ``unit`` is a key of `COSTS_S`."""
        if count and self.is_slow:
            self.work[unit] += count
            self.busy_until_s = self.now() + COSTS_S[unit] * count * sum(self.slowdowns)
            if self.on_busy is not None:
                self.on_busy()
