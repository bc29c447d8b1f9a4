"""Simulated reads that miss the operating system's cache."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextvars import copy_context

import trio


class SimulatedReads:
    """The `DiskReads` of one process. All reads reach the disk while ``delays_s`` is not empty.

    A read sees the rows at a random moment of its duration, so commits come before and after it.
    """

    def __init__(
        self, delays_s: Sequence[float], generator: random.Random, nursery: trio.Nursery
    ) -> None:
        self._delays_s = delays_s
        self._random = generator
        self._nursery = nursery
        self._blocks = 0
        self._running: dict[trio.CancelScope, None] = {}
        self._context = copy_context()

    def blocks_read(self) -> int:
        """Return a count that grows with each call while there are delays, as after disk reads."""
        self._blocks += len(self._delays_s)
        return self._blocks

    def start(self, read: Callable[[], None], on_end: Callable[[], None], /) -> bool:
        """Call ``read`` and then ``on_end`` in a new task, each after a random delay."""
        scope = trio.CancelScope()
        self._running[scope] = None

        async def run() -> None:
            with scope:
                for step in (read, on_end):
                    # Each of the two delays is half of the read's duration on average.
                    await trio.sleep(self._random.expovariate(2) * sum(self._delays_s))
                    if not scope.cancel_called:
                        step()
            del self._running[scope]

        self._context.run(self._nursery.start_soon, run)  # The context identifies the host.
        return True

    def close(self) -> None:
        """See `DiskReads.close`."""
        for scope in self._running:
            scope.cancel()
