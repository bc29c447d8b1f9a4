"""The conditions on which the synchronous client's coroutines suspend: replies, times and tasks.

There is no event loop to resume a coroutine when its reply arrives. Instead, the coroutine yields a
`Wait`. Its driver in `dynamo_py.client.backends.on_threads` blocks until `Wait.is_over` is true,
and then resumes the coroutine.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Generator, Iterable
from types import coroutine

from dynamo_py.client.backends.in_threads import InterruptibleEvent
from dynamo_py.errors import DynamoError
from dynamo_py.wire.messages import Message


class Wait:
    """A condition that a suspended coroutine is waiting for."""

    __slots__ = ()

    def is_over(self) -> bool:
        raise NotImplementedError

    def until(self) -> float:
        """Return the time at which the wait ends by itself, or infinity if it has no deadline."""
        return math.inf


class ReplyWait(Wait):
    """A wait for the reply to a request."""

    __slots__ = ("_receive", "_reply")

    def __init__(self, receive: Callable[[], None]) -> None:
        """``receive`` blocks briefly for the reply, if it is likely to arrive soon."""
        self._receive = receive
        self._reply: Message | DynamoError | None = None

    def __call__(self, reply: Message | DynamoError, /) -> None:
        self._reply = reply

    def is_over(self) -> bool:
        return self._reply is not None

    @coroutine
    def wait(self) -> Generator[Wait, None, Message]:
        """Return the reply, or raise it if it is an error. Suspends until it has arrived."""
        if self._reply is None:
            self._receive()  # This nearly always gets the reply, so the call need not suspend.
        while self._reply is None:
            yield self
        if isinstance(self._reply, DynamoError):
            raise self._reply
        return self._reply


class Moment(Wait):
    """A wait until a given time."""

    __slots__ = ("_closing", "_monotonic", "_until")

    def __init__(
        self, monotonic: Callable[[], float], until: float, closing: InterruptibleEvent
    ) -> None:
        """The wait ends immediately if ``closing`` is set."""
        self._monotonic = monotonic
        self._until = until
        self._closing = closing

    def is_over(self) -> bool:
        return self._closing.is_set() or self._monotonic() >= self._until

    def until(self) -> float:
        return self._until


class _Any(Wait):
    """A wait that ends as soon as any of several waits ends."""

    __slots__ = ("_waits",)

    def __init__(self, waits: Iterable[Wait]) -> None:
        self._waits = tuple(waits)

    def is_over(self) -> bool:
        return any(wait.is_over() for wait in self._waits)

    def until(self) -> float:
        return min(wait.until() for wait in self._waits)


@coroutine
def wait_for(wait: Wait) -> Generator[Wait]:
    while not wait.is_over():
        yield wait


@coroutine
def run_until[T](task: Coroutine[Wait, None, T], moment: Moment) -> Generator[Wait, None, T]:
    """Run ``task`` and return its result. Raises `TimeoutError` if ``moment`` passes first."""
    try:
        while True:
            wait = task.send(None)
            while not wait.is_over():
                if moment.is_over():
                    raise TimeoutError
                yield _Any((wait, moment))
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        task.close()


@coroutine
def run_all(tasks: list[Coroutine[Wait, None, None]]) -> Generator[Wait]:
    """Run the tasks interleaved until all have finished.

    The first exception closes the other tasks, and is raised.
    """
    # The wait on which each unfinished task is suspended, or None if it has not started.
    waits: dict[Coroutine[Wait, None, None], Wait | None] = dict.fromkeys(tasks)
    try:
        while waits:
            for task, wait in list(waits.items()):
                if wait is None or wait.is_over():
                    try:
                        waits[task] = task.send(None)
                    except StopIteration:
                        del waits[task]
            if waits:
                # This does not suspend if one task has just ended the wait of another.
                yield from wait_for(_Any(wait for wait in waits.values() if wait is not None))
    finally:
        for task in waits:
            task.close()
