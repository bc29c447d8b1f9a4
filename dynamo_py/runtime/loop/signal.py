"""Lightweight events with a single waiting task, for use on the path of every request.

`Latch` and `Signal` wake their task directly, which is cheaper than `trio.Event`. In other code,
prefer `trio.Event`, which is clearer and allows any number of waiting tasks.
"""

from __future__ import annotations

from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled


class Latch:
    """An event that stays set once it has been set. Only one task at a time may wait for it."""

    __slots__ = ("_is_set", "_waiting")

    def __init__(self) -> None:
        self._is_set = False
        self._waiting: Task | None = None

    @property
    def is_set(self) -> bool:
        """Whether `set` has been called."""
        return self._is_set

    def set(self) -> None:
        """Wake the waiting task. If no task is waiting, the next `wait` returns immediately."""
        self._is_set = True
        if self._waiting is not None:
            task, self._waiting = self._waiting, None
            reschedule(task)

    async def wait(self) -> None:
        """Wait until the latch is set. This is a trio checkpoint only if the latch is not set
        yet."""
        if not self._is_set:
            assert self._waiting is None, "one task waits"
            self._waiting = current_task()
            await wait_task_rescheduled(self._abort)

    def _abort(self, raise_cancel: object) -> Abort:
        self._waiting = None
        return Abort.SUCCEEDED


class Signal(Latch):
    """A latch that is reset after each wait, so that it can be set repeatedly."""

    __slots__ = ()

    async def wait(self) -> None:
        """Wait until the signal is set, and then reset it."""
        await super().wait()
        self._is_set = False
