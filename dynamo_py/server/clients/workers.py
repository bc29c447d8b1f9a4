"""A pool of tasks: each carries out one job, then waits for the next.

To spawn a task costs as much as a request's own work.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

from dynamo_py.runtime.loop.signal import Signal

IDLE_MAX = 256
"""Tasks that may wait for a job; each takes some 10 KiB."""

J = TypeVar("J")


class _Slot(Generic[J]):
    """Holds the next job of a task."""

    __slots__ = ("job", "woken")

    def __init__(self, job: J) -> None:
        self.job = job
        self.woken = Signal()

    def take(self) -> J:
        """Remove the job from the slot, and return it.

        A job may hold megabytes, and the next one may come days later.
        """
        job = self.job
        del self.job
        return job


class Workers(Generic[J]):
    """Carries out jobs, each in a task, while `run` runs. The caller bounds their number."""

    def __init__(self, carry_out: Callable[[J], Awaitable[None]]) -> None:
        """``carry_out`` handles a job's errors itself: it must not raise."""
        self._carry_out = carry_out
        self._nursery: trio.Nursery | None = None
        self._idle: list[_Slot[J]] = []
        """The slots of the tasks that wait for a job."""

    @property
    def is_running(self) -> bool:
        """Whether `start` may be called."""
        return self._nursery is not None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Carry out jobs until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._idle.clear()

    def start(self, job: J) -> None:
        """Carry out ``job``, from the next iteration of the event loop on."""
        assert self._nursery is not None, "running"
        if self._idle:
            slot = self._idle.pop()
            slot.job = job
            slot.woken.set()
        else:
            self._nursery.start_soon(self._work, _Slot(job))

    async def _work(self, slot: _Slot[J]) -> None:
        await self._carry_out(slot.take())
        while len(self._idle) < IDLE_MAX:
            self._idle.append(slot)
            await slot.woken.wait()
            await self._carry_out(slot.take())
