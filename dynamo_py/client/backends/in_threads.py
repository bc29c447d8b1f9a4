"""Threads of the client for threads, for what may block for longer than its caller waits.

gevent replaces what `queue` and `threading` offer, perhaps after this was imported: so each name is
looked up when it is used.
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
    """Have a thread do ``work``; the program does not wait for it when it ends.

    Returns None, and does nothing, if the program is ending already or has no room for a thread.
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
    """The result of the first attempt that succeeds. `HappyEyeballs` begins each, in a thread.

    Raises `TimeoutError` after ``wait_s``, and the `DynamoError` of one if all have failed.
    Results that come too late are given to ``drop``.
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
    """Put a function into ``ended`` that returns what ``attempt`` has, or raises its error."""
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
            with suppress(Exception):  # It was raised in vain.
                drop(result())
