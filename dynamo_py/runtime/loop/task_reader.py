"""Connects the event loop's phases, which are independent of trio, to tasks that wait for input."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

import outcome
import trio

from dynamo_py.runtime.loop.phases import PhaseQueues, Reader


async def read_in_phases(
    phases: PhaseQueues,
    read: Callable[[], bool],
    *,
    attach: Callable[[Reader], None],
    detach: Callable[[], None],
) -> None:
    """Let the read phase call ``read`` until it returns False, while the calling task sleeps.

    ``attach`` registers the new reader with its source of input, and ``detach`` unregisters it when
    it ends or the task is cancelled. An exception from ``read`` is raised here, even if ``read``
    has just cancelled this task.
    """
    task = trio.lowlevel.current_task()

    def wake_task(error: Exception | None) -> None:
        detach()
        result = outcome.Value(None) if error is None else outcome.Error(error)
        trio.lowlevel.reschedule(task, result)

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        # If `read` itself has cancelled the task, let it finish, so that its exception is not lost.
        if reader is phases.current_reader:
            reader.is_cancelled = True
            return trio.lowlevel.Abort.FAILED
        phases.discard(reader)
        detach()
        return trio.lowlevel.Abort.SUCCEEDED

    reader = Reader(read, wake_task)
    attach(reader)
    await trio.lowlevel.wait_task_rescheduled(abort)


def fail_trio_run(error: Exception) -> None:
    """End the current `trio.run` with ``error`` soon, without raising it here.

    The send phase also runs in a trio instrument. If it raised there, trio would only log the error
    and remove the instrument, and nothing would be sent any more.
    """
    trio.lowlevel.current_trio_token().run_sync_soon(_raise, error)


def _raise(error: Exception) -> NoReturn:
    raise error
