"""Timers on trio's clock that do not need a cancel scope.

A cancel scope with a deadline ends a wait by raising an exception, and these exceptions would take
a tenth of a simulated run's time. Trio keeps an `Alarm` in the same heap of deadlines, but an alarm
only calls a function.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, cast

import trio
from trio._core import _run

from dynamo_py.runtime.loop.signal import Latch

if TYPE_CHECKING:
    from trio import CancelScope

# Keep the original, because a run in virtual time replaces `trio.sleep` with `sleep` below.
_SLEEP = trio.sleep


class Alarm:
    """A timer that calls ``action`` once, when trio's clock reaches the time that was last set.

    The action is called by trio's run loop, not by a task. It may wake tasks, and must not raise.
    """

    __slots__ = ("_action", "_registered_deadline")

    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action
        # Trio reads this attribute, and ignores any heap entry whose deadline differs from it.
        self._registered_deadline = inf

    def set(self, due: float) -> None:
        """Schedule the call for the time ``due``, replacing any earlier schedule. `inf`
        cancels it."""
        deadlines = _run.GLOBAL_RUN_CONTEXT.runner.deadlines
        # Trio's heap expects cancel scopes, and an alarm has the attributes that the heap uses.
        itself = cast("CancelScope", self)
        if self._registered_deadline != inf:
            deadlines.remove(self._registered_deadline, itself)
        self._registered_deadline = due
        if due != inf:
            deadlines.add(due, itself)

    def _cancel(self, _reason: object = None) -> None:
        """Run the action. Trio calls this method at the deadline, as it does for a cancel scope."""
        self.set(inf)
        self._action()

    cancel = _cancel  # Older versions of trio use this name.


async def sleep_until(due: float) -> None:
    """See `trio.sleep_until`."""
    is_due = Latch()
    alarm = Alarm(is_due.set)
    alarm.set(due)
    try:
        await is_due.wait()
    except trio.Cancelled:
        alarm.set(inf)
        raise
    # If the host was paused, the task may have been cancelled between the alarm and this step.
    # Raise that cancellation, as `trio.sleep_until` would.
    await trio.lowlevel.checkpoint_if_cancelled()


async def sleep(seconds: float) -> None:
    """See `trio.sleep`."""
    if seconds > 0:
        await sleep_until(trio.current_time() + seconds)
    else:
        await _SLEEP(seconds)  # Let trio reject invalid durations.
