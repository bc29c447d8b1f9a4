"""Lets a task wait for a reply that arrives through a callback."""

from __future__ import annotations

from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

from dynamo_py.errors import DynamoError
from dynamo_py.wire.messages import Message


class AwaitedReply:
    """A reply callback that a task can wait for. Pass it as ``on_reply``, and then call `wait`."""

    __slots__ = ("_reply", "_waiting")

    def __init__(self) -> None:
        self._reply: Message | DynamoError | None = None
        self._waiting: Task | None = None

    def __call__(self, reply: Message | DynamoError) -> None:
        """Store the reply and wake the waiting task."""
        assert self._reply is None, "a request is answered once"
        self._reply = reply
        if self._waiting is not None:
            task, self._waiting = self._waiting, None
            reschedule(task)

    async def wait(self) -> Message:
        """Wait for the reply and return it, or raise it if it is an error. Only one task may
        wait."""
        if self._reply is None:
            assert self._waiting is None, "one task waits"
            self._waiting = current_task()
            await wait_task_rescheduled(self._abort)
        reply, self._reply = self._reply, None
        assert reply is not None
        if not isinstance(reply, DynamoError):
            return reply
        try:
            raise reply
        finally:
            # The error's traceback refers to this frame. That cycle would keep callers' objects
            # alive.
            del reply

    def _abort(self, raise_cancel: object) -> Abort:
        self._waiting = None
        return Abort.SUCCEEDED
