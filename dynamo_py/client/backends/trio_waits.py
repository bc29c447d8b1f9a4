"""Trio implementations of waiting, shared by the cluster client and the embedded node."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.client.routing.requests import GRACE_S, Step, Task
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.runtime.lifetimes import background, in_parallel
from dynamo_py.runtime.loop.signal import Signal


class TrioWakeup:
    """A `Wakeup` for a trio task."""

    def __init__(self) -> None:
        self._signal = Signal()

    def set(self) -> None:
        """See `Wakeup.set`."""
        self._signal.set()

    async def wait(self, timeout_s: float) -> None:
        """See `Wakeup.wait`."""
        with trio.move_on_after(timeout_s):
            await self._signal.wait()


class TrioTasks:
    """The `TaskRuntime` of a trio program."""

    def __init__(self, nursery: Callable[[], trio.Nursery]) -> None:
        """``nursery`` returns the nursery for background work."""
        self._nursery = nursery

    def check_caller(self) -> None:
        """Raise `WrongState` if the caller may not wait here. By default, any caller may."""

    def answer(self) -> AwaitedReply:
        self.check_caller()
        return AwaitedReply()

    def wakeup(self) -> TrioWakeup:
        """See `TaskRuntime.wakeup`."""
        self.check_caller()
        return TrioWakeup()

    def shield(self) -> trio.CancelScope:
        """See `TaskRuntime.shield`."""
        return trio.CancelScope(shield=True)

    async def in_parallel(self, task: Task, count: int) -> None:
        """See `Requests.in_parallel`."""
        self.check_caller()
        await in_parallel(task, count)

    def repeat(self, step: Step, delay_s: float) -> Callable[[], None]:
        scope = trio.CancelScope()

        async def run(next_s: float | None) -> None:
            with scope:
                while next_s is not None:
                    await trio.sleep(next_s)
                    next_s = await step()

        self._nursery().start_soon(run, delay_s)
        return scope.cancel

    async def run_to_end(self, task: Task) -> None:
        """Run ``task``. If the caller is cancelled, the task first gets `GRACE_S` to finish."""
        scope = trio.CancelScope(shield=True)

        # The shield hides a cancellation from ``task``. This unshielded watcher notices it, and
        # sets the task's deadline.
        async def watch_for_cancellation() -> None:
            try:
                await trio.sleep_forever()
            finally:
                scope.deadline = trio.current_time() + GRACE_S

        async with background() as nursery:
            nursery.start_soon(watch_for_cancellation)
            with scope:
                await task()
        await trio.lowlevel.checkpoint_if_cancelled()


def is_cancelled() -> bool:
    """Return whether the calling task's next checkpoint raises `trio.Cancelled`."""
    return trio.current_effective_deadline() == -math.inf
