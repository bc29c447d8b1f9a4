"""Waiting for a moment of trio's clock, without a cancel scope.

A cancel scope with a deadline ends a wait by an exception, which takes a tenth of a simulated run's
time. An alarm is kept by trio among its deadlines just the same, but only makes a call.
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

# A run in virtual time puts `sleep` in its place.
_SLEEP = trio.sleep


class Alarm:
    """Makes one call when trio's clock has reached a moment, which may be moved until then.

    The call is made by trio's loop, not by a task: it may wake tasks, and must not raise.
    """

    __slots__ = ("_action", "_registered_deadline")

    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action
        # Trio reads this: an entry of its heap that names another moment is outdated.
        self._registered_deadline = inf

    def set(self, due: float) -> None:
        """Make the call at ``due``, in place of the moment that was set before; `inf`: never."""
        deadlines = _run.GLOBAL_RUN_CONTEXT.runner.deadlines
        itself = cast("CancelScope", self)
        if self._registered_deadline != inf:
            deadlines.remove(self._registered_deadline, itself)
        self._registered_deadline = due
        if due != inf:
            deadlines.add(due, itself)

    def _cancel(self, _reason: object = None) -> None:
        """Trio calls this when the moment has come, as it does for a cancel scope."""
        self.set(inf)
        self._action()

    cancel = _cancel  # Older versions of trio call it so.


async def sleep_until(due: float) -> None:
    """Like `trio.sleep_until`."""
    is_due = Latch()
    alarm = Alarm(is_due.set)
    alarm.set(due)
    try:
        await is_due.wait()
    except trio.Cancelled:
        alarm.set(inf)
        raise
    # The task may belong to a host that was paused, and be cancelled since.
    await trio.lowlevel.checkpoint_if_cancelled()


async def sleep(seconds: float) -> None:
    """Like `trio.sleep`."""
    if seconds > 0:
        await sleep_until(trio.current_time() + seconds)
    else:
        await _SLEEP(seconds)  # Refuses what is no time.
