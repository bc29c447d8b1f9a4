"""Background threads of the synchronous client, for work that may outlast the caller's timeout.

gevent patches the `queue` and `threading` modules, possibly after this module has been imported.
Their names are therefore looked up on each use.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from dynamo_py.errors import DynamoError
from dynamo_py.net.links.dialing import HappyEyeballs
from dynamo_py.net.tls.exit import BackgroundThread


class InterruptibleEvent:
    """Like `threading.Event`, but stays usable if an exception such as Ctrl-C interrupts a method.

    `threading.Event` acquires and releases its lock in Python code. An interruption can leave that
    lock held, and every later ``wait`` or ``set`` then blocks forever. Here, each waiting thread
    has its own lock.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[threading.Lock] = set()

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._is_set

    def set(self) -> None:
        """Set the event, and wake all waiting threads."""
        self._is_set = True
        for waiter in self._waiters.copy():
            with suppress(RuntimeError):  # Another call has already released it.
                waiter.release()

    def clear(self) -> None:
        """Reset the event, so that `wait` blocks again."""
        self._is_set = False

    def wait(self, timeout_s: float) -> bool:
        """Block until the event is set or ``timeout_s`` has passed. Return whether it is set."""
        # Hold a new lock, so that the second `acquire` blocks until `set` releases it.
        waiter = threading.Lock()
        waiter.acquire()
        try:
            self._waiters.add(waiter)  # Before the check, so that a concurrent `set` is not missed.
            if not self._is_set and timeout_s > 0:
                waiter.acquire(True, min(timeout_s, threading.TIMEOUT_MAX))
        finally:
            self._waiters.discard(waiter)
        return self._is_set


def in_background(work: Callable[[], None]) -> threading.Thread | None:
    """Run ``work`` in a new daemon thread, and return the thread.

    If the program is already exiting or cannot start another thread, do nothing and return None.
    """
    thread = BackgroundThread(work)
    return thread if start_thread(thread) else None


def start_thread(thread: threading.Thread) -> bool:
    """Start ``thread``. Return False if the program is exiting or cannot start another thread."""
    already_handled = sys.exception()
    try:
        thread.start()
    except RuntimeError as error:
        # If Ctrl-C interrupts `start` while it waits for a `threading.Event`, the event's lock can
        # raise `RuntimeError`. Raise the interruption, which is then that error's context.
        if error.__context__ is not None and error.__context__ is not already_handled:
            raise error.__context__ from None
        return False
    return True


def first_result[T](
    attempts: Iterable[Callable[[], T]],
    wait_s: float,
    monotonic: Callable[[], float],
    *,
    drop: Callable[[T], None] = lambda result: None,
) -> T:
    """Run each attempt in a thread, staggered by `HappyEyeballs`, and return the first result.

    Raises `TimeoutError` after ``wait_s``. If all attempts fail, raises the `DynamoError` of one of
    them. Results that arrive too late are passed to ``drop``.
    """
    ended: queue.SimpleQueue[Callable[[], T]] = queue.SimpleQueue()
    is_over = InterruptibleEvent()
    ends_s = monotonic() + wait_s
    trying = HappyEyeballs(attempts, monotonic)
    try:
        while True:
            while (attempt := trying.next()) is not None:
                run = partial(_run, attempt, ended, is_over, drop)
                # If no thread can be started, make the attempt in this thread.
                if not in_background(run):
                    run()
            left_s = max(0.0, ends_s - monotonic())
            try:
                # The item is a function that returns the attempt's result or raises its error.
                return ended.get(timeout=min(left_s, trying.wait_s))()
            except queue.Empty:
                if monotonic() >= ends_s:
                    raise TimeoutError from None
            except DynamoError as error:
                trying.failed(error)
    finally:
        is_over.set()
        _drop_late(ended, drop)


def _run[T](
    attempt: Callable[[], T],
    ended: queue.SimpleQueue[Callable[[], T]],
    is_over: InterruptibleEvent,
    drop: Callable[[T], None],
) -> None:
    """Run ``attempt``, and put a function into ``ended`` that returns its result or raises."""
    try:
        found = attempt()
        ended.put(lambda: found)
    except Exception as error:
        ended.put(partial(_raise, error))
    if is_over.is_set():
        # `first_result` has already returned, so no caller will take this result.
        _drop_late(ended, drop)


def _raise(error: Exception) -> NoReturn:
    raise error


def _drop_late[T](ended: queue.SimpleQueue[Callable[[], T]], drop: Callable[[T], None]) -> None:
    """Empty the queue ``ended``, and pass each successful result in it to ``drop``."""
    with suppress(queue.Empty):
        while True:
            result = ended.get_nowait()
            with suppress(Exception):  # The error of a late attempt no longer matters.
                drop(result())
