"""Lets a few work at once, not all of them from one host, and each host in its turn.

So one host that asks for much hardly delays the others.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio


class Turns:
    """A semaphore that is fair to hosts."""

    def __init__(self, count: int, *, of_host: int) -> None:
        """``count`` is how many may work at once, ``of_host`` how many of them from one host."""
        self._free = count
        self._of_host = of_host
        self._working: Counter[str] = Counter()
        self._waiting: dict[str, deque[trio.Event]] = {}
        """By host, the one whose turn is next first."""

    @asynccontextmanager
    async def of(self, host: str) -> AsyncIterator[None]:
        """Wait for a turn of this host, which lasts as long as the body."""
        turn = trio.Event()
        self._waiting.setdefault(host, deque()).append(turn)
        self._begin_next()
        try:
            await turn.wait()
            yield
        finally:
            if turn.is_set():
                self._free += 1
                self._working[host] -= 1
                self._working += Counter()  # Without hosts from which nobody works.
                self._begin_next()
            else:
                self._waiting[host].remove(turn)
                if not self._waiting[host]:
                    del self._waiting[host]

    def _begin_next(self) -> None:
        able = (host for host in self._waiting if self._working[host] < self._of_host)
        host = next(able, None) if self._free else None
        if host is not None:
            self._free -= 1
            self._working[host] += 1
            waiting = self._waiting.pop(host)
            waiting.popleft().set()
            if waiting:
                self._waiting[host] = waiting  # Behind all others.
