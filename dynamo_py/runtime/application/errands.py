"""A queue of calls, with a thread that exists only while the queue has work."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from dynamo_py.runtime.process_id import process_id


class Errands:
    """Makes calls in order, in another thread. A forked child starts with an empty queue."""

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self._reset()

    def _reset(self) -> None:
        self._calls: deque[Callable[[], None]] = deque()
        self._working = threading.Lock()
        """Held from before a thread starts until it has emptied the queue."""
        self._calling = threading.RLock()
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
        if self._calls and self._working.acquire(blocking=False):
            try:
                threading.Thread(target=self._work, name=self._thread_name, daemon=True).start()
            except (RuntimeError, MemoryError):
                self._working.release()
                return False
        return True

    def _work(self) -> None:
        calls, working = self._calls, self._working  # A call may fork.
        try:
            self._worker = threading.get_ident()
            while calls:
                try:
                    with self._calling:
                        calls[0]()
                finally:
                    calls.popleft()
        finally:
            self._worker = None
            working.release()
            self._start()  # A call has failed, or was added just before the release.

    def finish(self, timeout_s: float) -> None:
        """Wait for the queued calls. If no thread can be started, make them in this one."""
        if not len(self) or self._worker == threading.get_ident():
            return
        if not self._start() and self._working.acquire(blocking=False):
            self._work()
        elif self._working.acquire(timeout=timeout_s):
            self._working.release()
            self._start()

    def pause(self, timeout_s: float) -> None:
        """Hold back further calls until `resume`, if the current call ends within ``timeout_s``."""
        self._reset_if_forked()
        self._calling.acquire(timeout=timeout_s)

    def resume(self) -> None:
        """End this thread's `pause`."""
        with suppress(RuntimeError):  # The pause has timed out.
            self._calling.release()
