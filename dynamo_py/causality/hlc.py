"""A hybrid logical clock, whose timestamps stay close to wall time.

Timestamps keep increasing even if the wall clock steps back a little. A timestamp is a 64-bit
integer, with milliseconds since 1970 in the upper 48 bits and a counter in the lower 16. Timestamps
order causally related events and give their approximate time, but they never decide which values
survive a merge (Kulkarni et al. 2014). The module is pure, because the caller supplies the wall
clock.

If a wall clock runs a day ahead and is then corrected, a strictly monotonic hybrid clock would stay
a day ahead. This clock therefore follows large backward steps, just as it does when a node
restarts. Even then, a write gets a higher timestamp than the writes that it supersedes.
"""

from __future__ import annotations

from collections.abc import Callable

COUNTER_BITS = 16
TIMESTAMP_MAX = 2**64 - 1
AHEAD_MS_MAX = 10_000
"""Maximum time by which a hybrid clock may be ahead of its wall clock. Received timestamps that are
further ahead are ignored, because otherwise one wrong clock would drag every clock in the cluster
forward."""
_AHEAD_MAX = (AHEAD_MS_MAX + 1) << COUNTER_BITS


class HybridClock:
    """The hybrid logical clock of one node."""

    def __init__(
        self, wall_ms: Callable[[], int], *, own_wall_ms: Callable[[], int] | None = None
    ) -> None:
        """Create a clock that follows ``wall_ms``, the time that the nodes agree on.

        ``own_wall_ms`` is this machine's own time, and defaults to ``wall_ms``.
        """
        self._wall_ms = wall_ms
        self._own_wall_ms = own_wall_ms or wall_ms
        self._last = 0
        self.refused = 0
        """Number of received timestamps that were ignored because they were too far ahead."""

    def now(self) -> int:
        """Return a timestamp that is higher than all timestamps returned or observed so far.

        The exception is when earlier timestamps are more than `AHEAD_MS_MAX` ahead of the wall
        clock, because the wall clock has been set back. The clock then returns to wall time.
        """
        wall, last = self._wall_ms() << COUNTER_BITS, self._last
        # Count up while the clock is at, or slightly ahead of, wall time. Otherwise, take wall
        # time.
        self._last = last + 1 if wall <= last < wall + _AHEAD_MAX else wall
        return self._last

    def after(self, seen: int) -> int:
        """Return a timestamp for a write that supersedes a write with the timestamp ``seen``.

        The result is higher than ``seen``, even if ``seen`` is far in the future.
        """
        now = self.now()
        if now > seen:
            return now
        after = later(now, seen)
        # Advance the clock itself only if that does not put it too far ahead of wall time.
        if after < (self._wall_ms() << COUNTER_BITS) + _AHEAD_MAX:
            self._last = after
        return after

    def follow_wall(self) -> None:
        """Read the wall clock like `now`, but do not use up a timestamp."""
        self._last = self.now() - 1

    def next_after(self, seen: int) -> int:
        """Return a timestamp like `after`, but normally without reading the wall clock.

        Call `follow_wall` first. One call is enough for a batch of writes.
        """
        timestamp = self._last + 1
        if timestamp <= seen:
            return self.after(seen)
        self._last = timestamp
        return timestamp

    def several(self, count: int) -> range:
        """Return ``count`` consecutive timestamps, starting at the value that `now` would
        return."""
        first = self.now()
        self._last = first + count - 1
        return range(first, first + count)

    def observe(self, timestamp: int) -> None:
        """Advance the clock past a timestamp received from another process.

        A timestamp that is more than `AHEAD_MS_MAX` in the future is counted and ignored.
        """
        if timestamp <= self._last:
            return
        if milliseconds(timestamp) - self._wall_ms() > AHEAD_MS_MAX:
            self.refused += 1
        else:
            self._last = timestamp

    def recent_ms(self) -> int:
        """Return the wall time of the latest timestamp, or the current time if there was none."""
        return milliseconds(self._last) or self._wall_ms()

    def own(self) -> int:
        """Return this machine's uncorrected wall time as a timestamp with a counter of 0."""
        return timestamp_at(self._own_wall_ms())


def later(now: int, seen: int) -> int:
    """Return ``now``, or the timestamp just after ``seen`` if that is higher.

    Use this for a write that supersedes a write whose timestamp is too far ahead for the clock to
    follow.
    """
    return now if now > seen else min(seen + 1, TIMESTAMP_MAX)


def timestamp_at(wall_ms: int) -> int:
    """Return the lowest timestamp for a wall time given in milliseconds since 1970."""
    return wall_ms << COUNTER_BITS


def milliseconds(timestamp: int) -> int:
    """Return the wall-clock part of a timestamp, in milliseconds since 1970."""
    return timestamp >> COUNTER_BITS
