"""Bounds the time for which new connections wait in the kernel's backlog of the HTTP port.

A client sends its request as soon as the kernel has queued its connection, and no admission can see
the request there. Behind a long backlog, a busy node would serve only clients that have given up.

So a backlog with a long wait is shortened to the connections that are accepted in `WAIT_S`.
Further clients cannot connect, which costs the node nothing and leaves their requests unsent. The
connections that are already beyond the new length are accepted eagerly.

A full backlog stays shut until it has mostly drained. All handshakes that overlap are answered if
there is one free place, so offering places one by one would waste the requests of many clients.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from dynamo_py.runtime.environment import BACKLOG_MAX, Listening

TOLERATED_S = 1.0
"""A shorter wait is left alone, because a client that cannot connect retries after a second."""
WAIT_S = 0.4
"""Target for the wait in a shortened backlog."""
BACKLOG_MIN = 4
BURST_ROOM = 48
"""Further places for connections that arrive together, unless the port is overloaded."""
ADJUST_S = 0.25
"""Interval at which the length is adjusted, until it is back at `BACKLOG_MAX`."""
PAUSE_S = 0.1
"""Pause between two accepts while the open connections already bring too many requests."""
FULL_PAUSE_S = 0.5
"""The longer pause that applies if the backlog has filled up as well."""


class AcceptBacklog:
    """Sets the pace of one port. ``start`` starts a task."""

    def __init__(
        self, listening: Listening, monotonic: Callable[[], float], start: Callable[..., None]
    ) -> None:
        self._listening = listening
        self._monotonic = monotonic
        self._start = start
        self._length = BACKLOG_MAX
        self._is_overloaded = False
        self._is_adjusting = self._is_eager = self._is_shut = self._was_empty = False
        self._accepted = 0
        """Number of accepts since the last adjustment, without the eager ones."""

    async def before_accept(self, *, is_overloaded: bool) -> None:
        """Wait until the next connection may be accepted."""
        waiting = self._listening.waiting()
        self._is_overloaded = is_overloaded
        self._was_empty |= not waiting
        if waiting > BACKLOG_MIN and not self._is_adjusting:
            self._is_adjusting = True
            self._start(self._adjust)
        is_eager = waiting > self._length + 1  # Linux queues one more than it is asked to.
        is_shut = waiting > self._length // 4 if self._is_shut else waiting >= self._length
        if (is_eager, is_shut) != (self._is_eager, self._is_shut):
            self._is_eager, self._is_shut = is_eager, is_shut
            self._set_pace()
        if not is_eager:
            self._accepted += 1
            if is_overloaded:
                await trio.sleep(FULL_PAUSE_S if is_shut else PAUSE_S)

    def _set_pace(self) -> None:
        places = min(BACKLOG_MAX, self._length + (0 if self._is_overloaded else BURST_ROOM))
        self._listening.set_pace(0 if self._is_shut else places, is_eager=self._is_eager)

    async def _adjust(self) -> None:
        while self._is_adjusting:
            began_s = self._monotonic()
            self._accepted, self._was_empty = 0, False
            await trio.sleep(ADJUST_S)
            rate = self._accepted / max(ADJUST_S, self._monotonic() - began_s)
            length, waiting = int(rate * WAIT_S), self._listening.waiting()
            is_tolerated = self._length == BACKLOG_MAX and waiting <= rate * TOLERATED_S
            if is_tolerated or self._was_empty or not waiting:
                # Grow in steps, because the clients that were turned away are about to try again.
                length = max(length, 2 * self._length)
            self._length = max(BACKLOG_MIN, min(BACKLOG_MAX, length))
            self._set_pace()
            self._is_adjusting = self._length < BACKLOG_MAX
