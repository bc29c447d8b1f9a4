"""What the coroutines of `dynamo_py.client.backends.on_threads` suspend for: replies, moments, each
other.

Nothing resumes a coroutine when its reply arrives, as an event loop would. Whoever steps it blocks,
and steps it again once `is_over` is true.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from types import coroutine
from typing import TypeVar

from dynamo_py.errors import DynamoError
from dynamo_py.wire.messages import Message

T = TypeVar("T")


class Wait:
    """Something that a coroutine needs before it can go on."""

    __slots__ = ()

    def is_over(self) -> bool:
        raise NotImplementedError

    def until(self) -> float:
        """The moment at which it is over by itself."""
        return math.inf


class ReplyWait(Wait):
    """The reply to a request."""

    __slots__ = ("_receive", "_reply")

    def __init__(self, receive: Callable[[], None]) -> None:
        """``receive`` blocks until the reply is there, if it is likely to come soon."""
        self._receive = receive
        self._reply: Message | DynamoError | None = None

    def __call__(self, reply: Message | DynamoError, /) -> None:
        self._reply = reply

    def is_over(self) -> bool:
        return self._reply is not None

    @coroutine
    def wait(self) -> Generator[Wait, None, Message]:
        if self._reply is None:
            self._receive()  # Nearly always this suffices, and the call is not suspended.
        while self._reply is None:
            yield self
        if isinstance(self._reply, DynamoError):
            raise self._reply
        return self._reply


class Moment(Wait):
    """A moment in the future."""

    __slots__ = ("_closing", "_monotonic", "_until")

    def __init__(
        self, monotonic: Callable[[], float], until: float, closing: threading.Event
    ) -> None:
        """It comes at once when ``closing`` is set."""
        self._monotonic = monotonic
        self._until = until
        self._closing = closing

    def is_over(self) -> bool:
        return self._closing.is_set() or self._monotonic() >= self._until

    def until(self) -> float:
        return self._until


class _Any(Wait):
    """The first of several waits that is over."""

    __slots__ = ("_waits",)

    def __init__(self, waits: Iterable[Wait]) -> None:
        self._waits = tuple(waits)

    def is_over(self) -> bool:
        return any(wait.is_over() for wait in self._waits)

    def until(self) -> float:
        return min(wait.until() for wait in self._waits)


@coroutine
def wait_for(wait: Wait) -> Generator[Wait, None, None]:
    while not wait.is_over():
        yield wait


@coroutine
def run_until(task: Coroutine[Wait, None, T], moment: Moment) -> Generator[Wait, None, T]:
    """Step the task to its end, and return its result. Raises `TimeoutError` after ``moment``."""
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
def run_all(tasks: list[Coroutine[Wait, None, None]]) -> Generator[Wait, None, None]:
    """Step the tasks in turns until all have ended. The first exception ends all, and is raised."""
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
                yield _Any(wait for wait in waits.values() if wait is not None)
    finally:
        for task in waits:
            task.close()
