"""A concurrency limit that is shared fairly among remote hosts.

Waiting hosts are served round-robin, and no host can take all slots. A host that sends many
requests therefore hardly delays the others.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


class Turns:
    """A semaphore that serves waiting hosts round-robin, and limits the slots of each host."""

    def __init__(self, count: int, *, of_host: int) -> None:
        """``count`` is the total number of slots, and ``of_host`` is the maximum for one host."""
        self._free = count
        self._of_host = of_host
        self._working: Counter[str] = Counter()
        self._waiting: dict[str, deque[trio.Event]] = {}
        """The waiting tasks of each host. The host whose turn is next comes first."""

    @asynccontextmanager
    async def of(self, host: str) -> AsyncIterator[None]:
        """Wait for a slot for ``host``, and hold it for the duration of the ``async with``
        block."""
        turn = trio.Event()
        self._waiting.setdefault(host, deque()).append(turn)
        self._start_next()
        try:
            await turn.wait()
            yield
        finally:
            if turn.is_set():  # The task was given a slot, so pass it on.
                self._free += 1
                self._working[host] -= 1
                self._working += Counter()  # Removes hosts whose count is zero.
                self._start_next()
            else:  # The task was cancelled while it waited.
                self._waiting[host].remove(turn)
                if not self._waiting[host]:
                    del self._waiting[host]

    def _start_next(self) -> None:
        """Give a free slot to the first waiting host that is below its own limit."""
        if not self._free:
            return
        eligible = (host for host in self._waiting if self._working[host] < self._of_host)
        host = next(eligible, None)
        if host is not None:
            self._free -= 1
            self._working[host] += 1
            waiting = self._waiting.pop(host)
            waiting.popleft().set()
            if waiting:
                self._waiting[host] = waiting  # Move the host to the back of the queue.
