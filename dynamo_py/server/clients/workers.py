"""A pool of reusable tasks. Each task executes one job, and then waits for the next job.

Tasks are reused because spawning a task costs as much as executing a request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context

import trio

from dynamo_py.runtime.loop.signal import Signal

IDLE_MAX = 256
"""Maximum number of idle tasks in the pool. Each uses about 10 KiB."""


class _Slot[J]:
    """Holds the next job of a task."""

    __slots__ = ("job", "woken")

    def __init__(self, job: J) -> None:
        self.job = job
        self.woken = Signal()

    def take(self) -> J:
        """Remove the job from the slot, and return it.

        An idle task must not keep a reference to its last job, which may hold megabytes, because
        its next job may be days away.
        """
        job = self.job
        del self.job
        return job


class Workers[J]:
    """Executes each job in a pooled task while `run` is running.

    The pool grows as needed, so the caller must limit the number of concurrent jobs.
    """

    def __init__(self, carry_out: Callable[[J], Awaitable[None]]) -> None:
        """``carry_out`` executes one job. It must handle the job's errors, and must not raise."""
        self._carry_out = carry_out
        self._nursery: trio.Nursery | None = None
        self._idle: list[_Slot[J]] = []
        """The slots of the tasks that wait for a job."""
        self._context = Context()
        """The context variables of `run`, with which every task starts."""

    @property
    def is_running(self) -> bool:
        """Whether `run` is running. Only then may `start` be called."""
        return self._nursery is not None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Execute jobs until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._context = copy_context()
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._idle.clear()

    def start(self, job: J) -> None:
        """Schedule ``job`` to start in the next iteration of the event loop."""
        assert self._nursery is not None, "running"
        if self._idle:
            slot = self._idle.pop()
            slot.job = job
            slot.woken.set()
        else:
            # A task outlives its first job. If it inherited the caller's context variables, all
            # of its later jobs would appear in the caller's trace.
            self._context.run(self._nursery.start_soon, self._work, _Slot(job))

    async def _work(self, slot: _Slot[J]) -> None:
        await self._carry_out(slot.take())
        while len(self._idle) < IDLE_MAX:
            self._idle.append(slot)
            await slot.woken.wait()
            await self._carry_out(slot.take())
