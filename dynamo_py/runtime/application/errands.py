"""A queue of calls, with a thread that exists only while the queue has work."""

from __future__ import annotations

import select
import threading
from collections import deque
from collections.abc import Callable

from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.runtime.process_id import process_id

POLL_S = 0.001
"""Interval at which a waiting thread checks the queue. Waiting for a lock with a timeout would need
an explicit ``acquire``, after which Ctrl-C can leave the lock held."""


class Errands:
    """Makes calls in order, in another thread. A forked child starts with an empty queue."""

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self.pauses: list[None] = []
        """No call starts while this list has an item. Ctrl-C cannot interrupt a list's methods."""
        self._reset()

    def _reset(self) -> None:
        self._calls: deque[Callable[[], None]] = deque()
        self._working = threading.Lock()
        """Held by the thread that is emptying the queue."""
        self._is_calling = False
        self._worker: int | None = None
        self._process = process_id()

    def __len__(self) -> int:
        """Return the number of calls that have not ended."""
        self._reset_if_forked()
        return len(self._calls)

    def _reset_if_forked(self) -> None:
        if self._process != process_id():
            self._reset()

    def add(self, call: Callable[[], None]) -> None:
        """Queue ``call``. If no thread can be started, it waits for the next `add` or `finish`."""
        self._reset_if_forked()
        self._calls.append(call)
        self._start()

    def _start(self) -> bool:
        """Start a thread if one is needed. Return False if that has failed."""
        if self._calls and not self._working.locked():
            try:
                threading.Thread(target=self._work, name=self._thread_name, daemon=True).start()
            except RuntimeError, MemoryError:
                return False
        return True

    def _work(self) -> None:
        calls = self._calls  # A call may fork.
        try:
            with self._working:
                try:
                    self._worker = threading.get_ident()
                    while calls:
                        if self.pauses:
                            _sleep()
                        else:
                            self._call_first(calls)
                finally:
                    self._worker = None
        finally:
            self._start()  # A call has failed, or was added just before the release.

    def _call_first(self, calls: deque[Callable[[], None]]) -> None:
        try:
            self._is_calling = True  # Before the check, so that `finish_call` misses no call.
            if not self.pauses:
                try:
                    calls[0]()
                finally:
                    calls.popleft()
        finally:
            self._is_calling = False

    def finish(self, timeout_s: float) -> None:
        """Wait for the queued calls. If no thread can be started, make them in this one."""
        self._reset_if_forked()
        if self._start():
            self._wait_while(lambda: bool(self._calls), timeout_s)
        elif not self.pauses:
            self._work()

    def finish_call(self, timeout_s: float) -> None:
        """Wait for the current call. Add to `pauses` first, so that no other call follows."""
        self._reset_if_forked()
        self._wait_while(lambda: self._is_calling, timeout_s)

    def _wait_while(self, is_busy: Callable[[], bool], timeout_s: float) -> None:
        if self._worker != threading.get_ident():
            until_s = RealClock.monotonic() + timeout_s
            while is_busy() and RealClock.monotonic() < until_s:
                _sleep()


def _sleep() -> None:
    select.select([], [], [], POLL_S)  # An application's tests may have replaced `time.sleep`.
