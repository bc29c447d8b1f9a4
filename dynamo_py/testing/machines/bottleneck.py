"""A simulated line with a limited bandwidth, which its connections share fairly, as with TCP.

The connections take turns, and each sends one slice of its bytes per turn. So a large message
arrives gradually. It delays later messages on its own connection much more than on others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

SLICE_S = 0.01
"""The time that a full slice takes. Single packets would make a simulation much slower."""
PACKET_BYTES = 1460
"""Minimum size of a full slice."""

SendSlice = Callable[["Bottleneck"], None]
"""A connection's turn, in which it calls `Bottleneck.occupy` for the bytes that it sends."""
Schedule = Callable[[float, Callable[[None], None], None], None]
"""See `dynamo_py.testing.machines.network.Events.add`."""


class Bottleneck:
    """One direction of a line that carries ``bytes_per_s``."""

    def __init__(self, bytes_per_s: float, schedule: Schedule) -> None:
        self.bytes_per_s = bytes_per_s
        self.slice_bytes = max(PACKET_BYTES, int(bytes_per_s * SLICE_S))
        self._schedule = schedule
        self._turns: deque[SendSlice] = deque()
        self._free_s = 0.0

    def request_turn(self, send_slice: SendSlice) -> None:
        """Call ``send_slice`` once, after the connections that are already waiting."""
        self._turns.append(send_slice)
        if len(self._turns) == 1:
            self._schedule(self._free_s, self._give_turn, None)

    def occupy(self, size_bytes: int) -> float:
        """Send ``size_bytes``, and return the time at which the last byte leaves."""
        self._free_s = max(self._free_s, trio.current_time()) + size_bytes / self.bytes_per_s
        return self._free_s

    def _give_turn(self, _: None) -> None:
        # The turn stays queued while it runs, so that `request_turn` schedules no second call.
        self._turns[0](self)
        self._turns.popleft()
        if self._turns:
            self._schedule(self._free_s, self._give_turn, None)
