"""Limits the requests in flight to one node, and measures event rates. Uses no I/O and no clock.

The window works like TCP's congestion window. It grows by one for each full window of prompt
acknowledgements, and a failure halves it. It therefore adapts to the load that a node can handle
just after it has come back.
"""

from __future__ import annotations

import math

WINDOW_FIRST = 4.0
WINDOW_MAX = 128.0
"""Maximum number of requests in flight to one node."""
BYTES_MAX = 4 * 1024 * 1024
"""Maximum number of bytes in flight to one node. A single request may be larger."""
ACK_S_GOOD = 0.2
"""An acknowledgement that takes longer than this does not increase the window."""

RATE_S = 10.0
"""Time constant of the moving average in `Rate`."""
RATE_FIRST_S = 1.0
"""Minimum duration over which a rate is computed, even if it has been measured for less time."""
IDLE_COUNT = 0.01
"""If the decayed event count falls below this value, the next event starts a new measurement."""


class Window:
    """Tracks the requests in flight to one node, and how many are allowed."""

    __slots__ = ("_bytes", "in_flight", "size")

    def __init__(self) -> None:
        self.size = WINDOW_FIRST
        self.in_flight = 0
        self._bytes = 0

    def can_send(self, size_bytes: int) -> bool:
        """Return whether a request of ``size_bytes`` may be sent now."""
        if not self.in_flight:
            return True
        return self.in_flight < int(self.size) and self._bytes + size_bytes <= BYTES_MAX

    def sent(self, size_bytes: int) -> None:
        """Count a request as in flight. Finish it with `acked`, `failed` or `released`."""
        self.in_flight += 1
        self._bytes += size_bytes

    def acked(self, size_bytes: int, latency_s: float) -> None:
        """Finish a request that was acknowledged. If it was fast enough, grow the window."""
        self.released(size_bytes)
        if latency_s <= ACK_S_GOOD:
            self.size = min(WINDOW_MAX, self.size + 1 / self.size)

    def failed(self, size_bytes: int) -> None:
        """Finish a request that failed or timed out, and halve the window."""
        self.released(size_bytes)
        self.size = max(1.0, self.size / 2)

    def released(self, size_bytes: int) -> None:
        """Finish a request without resizing the window, if its reply says nothing about load."""
        self.in_flight -= 1
        self._bytes -= size_bytes

    def _check(self) -> None:
        assert 1.0 <= self.size <= WINDOW_MAX
        assert self.in_flight >= 0
        assert self._bytes >= 0


class Rate:
    """Measures events per second as an exponentially decaying average."""

    __slots__ = ("_at_s", "_count", "_started_s")

    def __init__(self) -> None:
        self._count = 0.0
        self._at_s = -math.inf
        self._started_s = -math.inf

    def record(self, now_s: float) -> None:
        """Count one event."""
        decayed = self._decayed_count(now_s)
        if decayed < IDLE_COUNT:
            self._started_s = now_s
        self._count = decayed + 1
        self._at_s = now_s

    def per_second(self, now_s: float) -> float:
        """Return the current rate, corrected for the bias of a recently started average."""
        elapsed_s = max(RATE_FIRST_S, now_s - self._started_s)
        # At one event per second, the decayed count would have reached this divisor by now.
        return self._decayed_count(now_s) / (RATE_S * (1 - math.exp(-elapsed_s / RATE_S)))

    def _decayed_count(self, now_s: float) -> float:
        return self._count * math.exp(min(0.0, self._at_s - now_s) / RATE_S)
