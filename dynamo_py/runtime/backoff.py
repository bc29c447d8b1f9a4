"""Exponential backoff. The caller does the waiting, and adds jitter if it needs any."""

from __future__ import annotations

import math


class Backoff:
    """A pause that starts at ``first_s``, and doubles up to ``max_s``."""

    def __init__(self, first_s: float, max_s: float = math.inf) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self.pause_s = first_s
        """The current pause."""

    def double(self) -> None:
        """Double the pause, up to the maximum."""
        self.pause_s = min(2 * self.pause_s, self._max_s)

    def reset(self) -> None:
        """Return to the first pause."""
        self.pause_s = self._first_s

    def take_pause_s(self) -> float:
        """Return the current pause, and double it for the next call."""
        pause_s = self.pause_s
        self.double()
        return pause_s
