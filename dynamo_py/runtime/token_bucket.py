"""A limit on the rate of events. Pure."""

from __future__ import annotations

import math


class TokenBucket:
    """Holds up to ``tokens_max`` tokens, and gains ``per_s`` each second. It starts full."""

    def __init__(self, per_s: float, tokens_max: int) -> None:
        self._token_s = 1 / per_s
        self._refill_s = tokens_max / per_s
        self._full_at_s = -math.inf

    def take(self, now_s: float) -> bool:
        """Use up one token, or return False if there is none."""
        if self._full_at_s >= now_s + self._refill_s:
            return False
        self._full_at_s = max(self._full_at_s, now_s) + self._token_s
        return True
