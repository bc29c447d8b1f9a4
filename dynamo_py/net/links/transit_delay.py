"""How long a frame was delayed on its way, compared with the others of its connection.

A network that is partitioned keeps what was sent and delivers it when it has healed. A write
carried out then would bring an old value back as a new one, long after its client gave up. So
each request carries its moment of sending.

The clocks of two machines differ, but by nearly the same amount for some time. So the difference
between a frame's arrival by the receiver's clock and its sending by the sender's is smallest for
the frames that were not delayed, and a frame's delay is what it has above that smallest one.

Pure: the time is passed in. One `TransitDelay` for each connection and direction.
"""

from __future__ import annotations

import math
from typing import NamedTuple

WINDOW_S = 10.0
"""The smallest difference is taken over this window and the one before it."""
DRIFT = 0.1
"""How far two clocks may drift apart, as a share of the time that passes."""
SHORT_MS = 20.0
"""A busy event loop causes shorter delays. They are measured without regard to drift, so they may
seem longer than they are, and no request is refused for them."""
_CYCLE_MS = 1 << 32
"""Moments of sending start again from 0 after this long."""


def moment_ms(now_s: float) -> int:
    """The moment of sending that a frame carries. Never 0, which stands for unknown."""
    return int(now_s * 1000) % _CYCLE_MS or 1


class _Least(NamedTuple):
    """The smallest difference of a window, and when it was measured."""

    behind_ms: float
    measured_s: float

    def at(self, now_s: float) -> float:
        """The most that it may have become by now, as the clocks drift."""
        return self.behind_ms + (now_s - self.measured_s) * 1000 * DRIFT


class TransitDelay:
    """Measures the frames of one connection. The first is the handshake's, and counts as undelayed.

    It cannot have been delayed for longer than a handshake may take.
    """

    def __init__(self) -> None:
        self._first: float | None = None
        """The difference of the first frame, from which all others are measured."""
        self._least_ms = -math.inf
        """The smallest difference of all `_windows`."""
        self._windows: list[_Least] = []
        """The window before this one, if any, and this one."""
        self._began_s = -math.inf
        """When this window began."""

    @property
    def has_begun(self) -> bool:
        """Whether the other side sends its moments of sending."""
        return self._first is not None

    def delay_ms(self, sent_ms: int, now_s: float) -> float:
        """By how many milliseconds a frame that arrives now was delayed.

        ``sent_ms`` is its moment of sending: by the sender's clock, modulo 2^32.
        """
        behind = now_s * 1000 - sent_ms
        if self._first is None:
            self._first = behind
        delay_ms = behind - self._first - self._least_ms
        if 0.0 <= delay_ms < SHORT_MS and now_s - self._began_s <= WINDOW_S:
            return delay_ms  # As for nearly every frame: no window would change.
        # Into half a cycle around the first frame, whatever moment either clock counts from.
        behind = (behind - self._first + _CYCLE_MS / 2) % _CYCLE_MS - _CYCLE_MS / 2
        leasts = [least.at(now_s) for least in self._windows]
        delay_ms = behind - min(leasts, default=behind)
        if now_s - self._began_s > WINDOW_S:
            self._windows = [*self._windows[-1:], _Least(behind, now_s)]
            self._began_s = now_s
        elif behind < leasts[-1]:
            self._windows[-1] = _Least(behind, now_s)
        else:  # As for nearly every frame that was delayed.
            return delay_ms
        self._least_ms = min(least.behind_ms for least in self._windows)
        return max(0.0, delay_ms)
