"""The clocks of this machine, and its random numbers: all that a client needs."""

from __future__ import annotations

import random
import secrets
import time

from dynamo_py.runtime.environment import ClockAndRandom


def clock_and_random() -> ClockAndRandom:
    """Those of this process. The generator is seeded by the operating system."""
    return ClockAndRandom(RealClock(), random.Random(random.SystemRandom().getrandbits(128)))


def new_token() -> str:
    """256 random bits that nobody can guess, as text."""
    return secrets.token_urlsafe(32)


class RealClock:
    """The machine's clocks."""

    monotonic = staticmethod(time.perf_counter)
    """Seconds since some moment, which is not that of `trio.current_time`."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970."""
        return time.time_ns() // 1_000_000
