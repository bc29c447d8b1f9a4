"""Measures how long a frame was delayed in transit, relative to other frames on its connection.

During a network partition, sent data stays in buffers, and is delivered when the network heals. If
a write were executed then, long after its client had given up, it would restore an old value as if
it were new. So each request carries its send time.

The clocks of two machines differ, but their offset is nearly constant for a while. A frame's
*offset* is its arrival time on the receiver's clock minus its send time on the sender's clock.
Undelayed frames have the smallest offset, so a frame's delay is its offset minus the smallest
recent offset.

This module is pure: the caller passes in the time. Use one `TransitDelay` per connection and
direction.
"""

from __future__ import annotations

import math
from typing import NamedTuple

WINDOW_S = 10.0
"""The length of a measuring window. The minimum offset is taken over the last two windows."""
DRIFT = 0.1
"""Maximum drift between two clocks that is tolerated, as a fraction of the elapsed time."""
SHORT_MS = 20.0
"""Delays below this value are normal for a busy event loop, and never cause a rejection. They are
measured without allowing for clock drift, so they may be overestimated."""
_CYCLE_MS = 1 << 32
"""Send times wrap around to 0 after this many milliseconds."""


def moment_ms(now_s: float) -> int:
    """Return the send time to put in a frame. It is never 0, because 0 means unknown."""
    return int(now_s * 1000) % _CYCLE_MS or 1


class _WindowMinimum(NamedTuple):
    """The smallest clock offset seen in one window, and the time at which it was measured."""

    offset_ms: float
    measured_s: float

    def at(self, now_s: float) -> float:
        """Return the largest value to which clock drift may have raised this offset by
        ``now_s``."""
        return self.offset_ms + (now_s - self.measured_s) * 1000 * DRIFT


class TransitDelay:
    """Measures the transit delay of the frames that arrive on one connection.

    The first frame belongs to the handshake, and is assumed to have no delay. Its real delay cannot
    exceed the handshake's timeout.
    """

    def __init__(self) -> None:
        self._first: float | None = None
        """The offset of the first frame. All other offsets are stored relative to it."""
        self._offset_ms_min = -math.inf
        """The smallest offset in `_windows`."""
        self._windows: list[_WindowMinimum] = []
        """The minimum of the previous window, if there is one, followed by the current window's."""
        self._window_start_s = -math.inf
        """The start time of the current window."""
        self.delay_ms_max = 0.0
        """The delay of the most recent frame if the clocks have not drifted at all."""

    @property
    def has_send_times(self) -> bool:
        """Whether the other side includes send times in its frames."""
        return self._first is not None

    def delay_ms(self, sent_ms: int, now_s: float) -> float:
        """Return the transit delay, in milliseconds, of a frame that arrives at ``now_s``.

        ``sent_ms`` is the frame's send time on the sender's clock, modulo 2^32.
        """
        offset = now_s * 1000 - sent_ms
        if self._first is None:
            self._first = offset
        delay_ms = offset - self._first - self._offset_ms_min
        if 0.0 <= delay_ms < SHORT_MS and now_s - self._window_start_s <= WINDOW_S:
            self.delay_ms_max = delay_ms
            return delay_ms  # The common case, in which no window would change.
        # Wrap to within half a cycle of the first frame's offset, whatever the clocks' epochs are.
        offset = (offset - self._first + _CYCLE_MS / 2) % _CYCLE_MS - _CYCLE_MS / 2
        self.delay_ms_max = max(0.0, offset - self._offset_ms_min) if self._windows else 0.0
        # A frame's delay is its offset above the smallest offset of the last two windows.
        # `at` raises each minimum by the possible clock drift, so that drift is not taken for
        # delay.
        minimums = [minimum.at(now_s) for minimum in self._windows]
        delay_ms = offset - min(minimums, default=offset)
        if now_s - self._window_start_s > WINDOW_S:
            # Start a new window, and keep only the previous one.
            self._windows = [*self._windows[-1:], _WindowMinimum(offset, now_s)]
            self._window_start_s = now_s
        elif offset < minimums[-1]:
            self._windows[-1] = _WindowMinimum(offset, now_s)
        else:  # The common case for a delayed frame.
            return delay_ms
        self._offset_ms_min = min(minimum.offset_ms for minimum in self._windows)
        return max(0.0, delay_ms)
