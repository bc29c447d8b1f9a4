"""The time of day that the nodes of a cluster agree on, for values that expire.

A node whose own clock is an hour behind would give a value with half an hour to live an end that
has passed for all others. So each node compares its clock with those of the others:

1. Gossip arrives from every member now and then, with the time by that member's own clock.
2. The median of all clocks, this node's own among them, is the cluster's time. A minority of wrong
   clocks does not change it.
3. If an even number of clocks has no single median, values get their end by the later of the two,
   and expire by the earlier: they may live longer, but none is lost.

Each clock is kept as its distance from this node's monotonic clock, so it goes on by itself, and a
change of one clock changes nothing else. A difference of up to `TOLERATED_MS` between the median
and this node's clock is left as it is.

The first releases send a hybrid timestamp instead. It never goes back, so one that is far ahead of
its node's clock stands still until that has caught up. As long as it does, it tells nothing, and
its node's clock does not count.

If this node's clock is suddenly ahead, either it was set, or the machine slept, while its monotonic
clock stood still. Then the others have gone on by as much. Until a member is heard again, its clock
counts as the earlier of the two where values expire, and as the later where they get their end.

So does a clock that was set, for some seconds. Another one may have been set right just before, and
this node has not heard it since: most of what it knows is wrong then, though most clocks are right.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.causality.hlc import AHEAD_MS_MAX, milliseconds, timestamp_at
from dynamo_py.runtime.environment import Clock

TOLERATED_MS = AHEAD_MS_MAX + 5_000
"""A hybrid timestamp that goes on may be ahead of its node's clock by `AHEAD_MS_MAX`. The rest is
for messages that were held up on their way."""
WATCHED_S = 1.0
"""How long it takes to see whether a hybrid timestamp goes on: it has a counter, too."""
CONFIRMED_S = 3.0
"""How long a clock that was set counts as before, too, and how long this node's clock is wrong
before it is reported: a process that was stopped reads old messages first."""
KEPT_S = 600.0
"""How long a member's clock still counts after its last message."""


class _Heard(NamedTuple):
    """The clock of a node, in milliseconds ahead of this node's monotonic clock."""

    earliest_ms: float
    latest_ms: float
    at_s: float
    """When it was heard."""
    both_until_s: float = 0.0
    """Until then it counts as it was before it was set, too."""

    def then(self, heard_ms: float, now_s: float) -> _Heard:
        """The clock as it is heard next."""
        until_s = self.both_until_s
        if now_s >= until_s:
            expected = self.earliest_ms, self.latest_ms
            if min(abs(heard_ms - each) for each in expected) <= TOLERATED_MS:
                return _Heard(heard_ms, heard_ms, now_s)
            until_s = now_s + CONFIRMED_S
        earliest_ms, latest_ms = min(heard_ms, self.earliest_ms), max(heard_ms, self.latest_ms)
        return _Heard(earliest_ms, latest_ms, now_s, until_s)


class ClusterClock:
    """This node's clock, corrected by those of the others. A `Clock` of the environment."""

    def __init__(self, clock: Clock, *, on_change: Callable[[int], None]) -> None:
        """``on_change`` is called when this node's clock is found wrong, or right again.

        It gets the milliseconds by which the clock is ahead of the cluster's time: 0 if it is
        right.
        """
        self.monotonic = clock.monotonic
        self._own_wall_ms = clock.wall_ms
        self._on_change = on_change
        self._others: dict[bytes, _Heard] = {}
        self._hybrid: dict[bytes, tuple[int, float]] = {}
        """The milliseconds of hybrid timestamps, and when each came, by the node that sent it."""
        # Milliseconds ahead of the monotonic clock:
        self._own_ms = 0.0
        self._own: _Heard | None = None
        """This node's clock, as those of the others."""
        self._earliest_ms = 0.0
        """The earlier median."""
        self._latest_ms = 0.0
        """The later one."""
        self._wrong_since_s: float | None = None
        self._is_reported = False
        """Whether ``on_change`` was called since this clock is wrong."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970 by the cluster's time: what ends before it has expired."""
        if not self._others:
            return self._own_wall_ms()
        return int(self.monotonic() * 1000 + self._earliest_ms)

    def latest_ms(self) -> int:
        """The time from which the life of a new value counts. Never before `wall_ms`."""
        if not self._others:
            return self._own_wall_ms()
        now_s = self.monotonic()
        self._read_own(now_s)  # The machine may have slept since the last message.
        return int(now_s * 1000 + self._latest_ms)

    def compare(self, node: bytes, timestamp: int) -> None:
        """A message of ``node`` arrives with the time by its clock, 0 for none. O(n log n)."""
        if not timestamp:
            return
        now_s = self.monotonic()
        self._read_own(now_s)
        told_ms = milliseconds(timestamp)
        goes_on = timestamp == timestamp_at(told_ms) or self._goes_on(node, told_ms, now_s)
        if goes_on:
            heard_ms = told_ms - now_s * 1000
            before = self._others.get(node, _Heard(heard_ms, heard_ms, now_s))
            self._others[node] = heard = before.then(heard_ms, now_s)
            was_set = before.both_until_s or heard.both_until_s
            if not was_set and heard_ms - before.earliest_ms > TOLERATED_MS:
                # It has gone on with this node's clock: the machine slept, and none was set.
                self._own = None
        elif goes_on is False:
            self._others.pop(node, None)
        for other, heard in list(self._others.items()):
            if now_s - heard.at_s > KEPT_S:
                del self._others[other]
        self._report(self._own_ms - self._find_medians(now_s), now_s)

    def _goes_on(self, node: bytes, told_ms: int, now_s: float) -> bool | None:
        """Whether the hybrid timestamps of ``node`` go on with time; None if it is too early."""
        before_ms, before_s = self._hybrid.setdefault(node, (told_ms, now_s))
        passed_s = now_s - before_s
        if passed_s < WATCHED_S:
            return None
        self._hybrid[node] = (told_ms, now_s)
        return told_ms - before_ms > passed_s * 500  # Half of it: messages may be held up.

    def _read_own(self, now_s: float) -> None:
        """Read this node's clock, and notice if it has jumped."""
        before_ms, self._own_ms = self._own_ms, self._own_wall_ms() - now_s * 1000
        ahead_ms = self._own_ms - before_ms
        if ahead_ms > TOLERATED_MS:
            for other, heard in self._others.items():
                self._others[other] = heard._replace(latest_ms=heard.latest_ms + ahead_ms)
        if abs(ahead_ms) > TOLERATED_MS:
            self._find_medians(now_s)

    def _find_medians(self, now_s: float) -> float:
        """Find the cluster's time. Returns what this node's clock should show."""
        own = self._own or _Heard(self._own_ms, self._own_ms, now_s)
        self._own = own.then(self._own_ms, now_s)
        clocks = (self._own, *self._others.values())
        earliest = sorted([heard.earliest_ms for heard in clocks])
        latest = sorted([heard.latest_ms for heard in clocks])
        self._earliest_ms = self._unless_tolerated(earliest[(len(earliest) - 1) // 2])
        self._latest_ms = self._unless_tolerated(latest[len(latest) // 2])
        return latest[(len(latest) - 1) // 2]  # So a machine that slept has no wrong clock.

    def _unless_tolerated(self, median_ms: float) -> float:
        return median_ms if abs(median_ms - self._own_ms) > TOLERATED_MS else self._own_ms

    def _report(self, ahead_ms: float, now_s: float) -> None:
        # Half of the bound: a clock at the bound is reported once.
        if abs(ahead_ms) <= TOLERATED_MS / 2:
            self._wrong_since_s = None
            if self._is_reported:
                self._is_reported = False
                self._on_change(0)
        elif abs(ahead_ms) > TOLERATED_MS and not self._is_reported:
            if self._wrong_since_s is None:
                self._wrong_since_s = now_s
            elif now_s - self._wrong_since_s >= CONFIRMED_S:
                self._is_reported = True
                self._on_change(int(ahead_ms))
