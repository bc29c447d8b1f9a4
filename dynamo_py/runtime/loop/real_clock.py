"""The machine's real clocks and random numbers, which are all the environment that a client
needs."""

from __future__ import annotations

import random
import secrets
import time
from functools import partial
from types import BuiltinFunctionType

from dynamo_py.runtime.environment import ClockAndRandom

_UPTIME_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # macOS has no BOOTTIME.


def clock_and_random() -> ClockAndRandom:
    """Return the real clock, and the operating system's random generator."""
    # A seeded generator would give the same ids to all processes restored from one memory image.
    return ClockAndRandom(RealClock(), random.SystemRandom())


def new_token() -> str:
    """Return an unguessable token of 256 random bits, as URL-safe text."""
    return secrets.token_urlsafe(32)


def uptime_ms() -> int:
    """Return the time since the machine started, including any time that it was suspended."""
    return time.clock_gettime_ns(_UPTIME_CLOCK) // 1_000_000


class RealClock:
    """The machine's clocks."""

    monotonic: staticmethod[[], float] = staticmethod(
        time.perf_counter
        if isinstance(time.perf_counter, BuiltinFunctionType)
        # A test has replaced that function, as freezegun does. No timer would ever fire.
        else partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    )
    """Returns the seconds since an arbitrary moment. Its origin differs from
    `trio.current_time`."""

    sleep: staticmethod[[float], None] = staticmethod(time.sleep)
    """Blocks the calling thread for some seconds."""

    def uptime_s(self) -> float:
        """See `MachineClock.uptime_s`."""
        return time.clock_gettime(_UPTIME_CLOCK)

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970."""
        return time.time_ns() // 1_000_000
