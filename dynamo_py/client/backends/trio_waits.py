"""Trio implementations of waiting, shared by the cluster client and the embedded node."""

from __future__ import annotations

import trio

from dynamo_py.client.routing.requests import GRACE_S, Task
from dynamo_py.runtime.lifetimes import background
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


async def run_to_end(task: Task) -> None:
    """Run ``task``. If the caller is cancelled, the task first gets `GRACE_S` to finish."""
    scope = trio.CancelScope(shield=True)

    # The shield hides a cancellation from ``task``. This unshielded watcher notices it, and sets
    # the task's deadline.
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
