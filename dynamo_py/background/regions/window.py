"""Limits the bytes in flight to a region to about the amount that its link can carry. No I/O.

A fixed limit would either waste a fast link, or queue many seconds of records in front of the
gossip and the strong requests on a slow link. So the window grows while replies are quick, and is
halved when they show that records are queueing.
"""

from __future__ import annotations

import math

WINDOW_BYTES_MIN = 8 * 1024
WINDOW_BYTES_FIRST = 64 * 1024
WINDOW_BYTES_MAX = 8 * 1024 * 1024
QUEUE_S = 0.2
"""Time by which a reply may be slower than the fastest recent reply before the window shrinks."""
FASTEST_KEPT_S = 30.0
"""How long the fastest reply is remembered, so that the window adapts to a longer route."""


class SendWindow:
    """A congestion window, in bytes."""

    def __init__(self) -> None:
        self.size_bytes = WINDOW_BYTES_FIRST
        self._used_bytes = 0
        self._fastest_s = math.inf
        self._fastest_at_s = self._halved_s = -math.inf

    @property
    def free_bytes(self) -> int:
        """The bytes that may be sent now. A single large record can make this negative."""
        return self.size_bytes - self._used_bytes

    def take(self, size_bytes: int) -> None:
        """Count a message that is being sent."""
        self._used_bytes += size_bytes

    def release(self, size_bytes: int, sent_s: float, now_s: float, *, is_acked: bool) -> None:
        """Count the reply to a message, or its failure."""
        took_s = now_s - sent_s
        was_half_full = 2 * self._used_bytes >= self.size_bytes
        self._used_bytes -= size_bytes
        is_stale = now_s - self._fastest_at_s > FASTEST_KEPT_S
        # `_fastest_s` estimates the latency of the idle link. An old estimate may rise, but only
        # with the smallest window, because a larger window adds the delay of this node's own queue.
        may_rise = is_stale and self.size_bytes == WINDOW_BYTES_MIN
        if is_acked and (took_s <= self._fastest_s or may_rise):
            self._fastest_s, self._fastest_at_s = took_s, now_s
        if is_acked and took_s <= self._fastest_s + QUEUE_S:
            if was_half_full:  # A window that is hardly used need not grow.
                self.size_bytes = min(WINDOW_BYTES_MAX, self.size_bytes + size_bytes)
        elif sent_s > self._halved_s:  # One queue delays many messages, but counts only once.
            self.size_bytes = max(WINDOW_BYTES_MIN, self.size_bytes // 2)
            self._halved_s = now_s

    def _check(self) -> None:
        assert WINDOW_BYTES_MIN <= self.size_bytes <= WINDOW_BYTES_MAX
        assert self._used_bytes >= 0
