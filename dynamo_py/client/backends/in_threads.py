"""Background threads of the synchronous client, for work that may outlast the caller's timeout.

gevent patches the `queue` and `threading` modules, possibly after this module has been imported.
Their names are therefore looked up on each use.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import NoReturn, TypeVar

from dynamo_py.errors import DynamoError
from dynamo_py.net.links.dialing import HappyEyeballs
from dynamo_py.net.tls.exit import BackgroundThread

T = TypeVar("T")


def in_background(work: Callable[[], None]) -> threading.Thread | None:
    """Run ``work`` in a new daemon thread, and return the thread.

    If the program is already exiting or cannot start another thread, do nothing and return None.
    """
    thread = BackgroundThread(work)
    try:
        thread.start()
    except RuntimeError:
        return None
    return thread


def first_result(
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
    is_over = threading.Event()
    ends_s = monotonic() + wait_s
    trying = HappyEyeballs(attempts, monotonic)
    try:
        while True:
            while (attempt := trying.next()) is not None:
                run = partial(_run, attempt, ended, is_over, drop)
                if not in_background(run):
                    run()
            left_s = max(0.0, ends_s - monotonic())
            try:
                return ended.get(timeout=min(left_s, trying.wait_s))()
            except queue.Empty:
                if monotonic() >= ends_s:
                    raise TimeoutError from None
            except DynamoError as error:
                trying.failed(error)
    finally:
        is_over.set()
        _drop_late(ended, drop)


def _run(
    attempt: Callable[[], T],
    ended: queue.SimpleQueue[Callable[[], T]],
    is_over: threading.Event,
    drop: Callable[[T], None],
) -> None:
    """Run ``attempt``, and put a function into ``ended`` that returns its result or raises."""
    try:
        found = attempt()
        ended.put(lambda: found)
    except Exception as error:
        ended.put(partial(_raise, error))
    if is_over.is_set():
        _drop_late(ended, drop)


def _raise(error: Exception) -> NoReturn:
    raise error


def _drop_late(ended: queue.SimpleQueue[Callable[[], T]], drop: Callable[[T], None]) -> None:
    with suppress(queue.Empty):
        while True:
            result = ended.get_nowait()
            with suppress(Exception):  # The error of a late attempt no longer matters.
                drop(result())
