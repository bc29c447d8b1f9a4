"""The time of day that the nodes of a cluster agree on, which decides when values expire.

Suppose that a node's clock is an hour behind, and the node stores a value with a TTL of half an
hour. All other nodes would consider that value expired already. To prevent this, each node compares
its clock with the other nodes' clocks:

1. Every member's gossip messages carry the time on that member's own clock.
2. The cluster time is the median of all clocks, including this node's. A minority of wrong clocks
   therefore cannot change it. The nodes of one machine read the same clock, so they share one vote.
3. An even number of clocks has two medians. Expiry times are computed from the later median, and
   checked against the earlier median. A value may then live too long, but it never expires early.

Each clock is stored as an offset from this node's monotonic clock. It therefore keeps advancing
between messages, and setting one clock does not affect the others. If the median is within
`TOLERATED_MS` of this node's clock, the node uses its own clock uncorrected.

The earliest releases send a hybrid logical clock timestamp instead of the wall time. Such a
timestamp never decreases, so if it is far ahead of its node's clock, it stands still until the
clock catches up. While it stands still it says nothing about the time, and that node's clock is
ignored.

If this node's clock jumps forward, there are two possible causes. Either the clock was set, or the
machine was suspended while its monotonic clock stood still. In the second case, the other clocks
have advanced by the same amount. Until a member's next message arrives, its clock therefore has two
possible readings. The earlier reading is used to check expiry, and the later reading is used to
compute expiry times.

A clock that has just been set is treated in the same way for a few seconds, with its old and its
new reading. Another clock may have been corrected just before, without this node knowing yet. Most
of this node's readings could then be wrong, although most clocks are right.

A process that was paused reads old messages first. After a long silence, it therefore briefly
ignores the readings that are behind by no more than that silence.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

from dynamo_py.causality.hlc import AHEAD_MS_MAX, milliseconds, timestamp_at
from dynamo_py.cluster.failure_units import vote_shares
from dynamo_py.cluster.view import ClusterView
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.observability.log import get_logger

DELAY_MS_MAX = 5_000
"""Allowance for the delay of a message that carries a time."""
TOLERATED_MS = AHEAD_MS_MAX + DELAY_MS_MAX
"""Maximum difference between two clocks that still counts as agreement.

A hybrid timestamp that is advancing may be up to `AHEAD_MS_MAX` ahead of its node's clock. The
remainder allows for delayed messages.
"""
ADVANCE_CHECK_S = 1.0
"""Minimum time between two hybrid timestamps that are compared to see whether they advance. A
shorter time would be misleading, because such a timestamp also contains a counter."""
CONFIRMED_S = 3.0
"""How long a clock's old reading still counts after the clock was set.

This node's clock must also be wrong for this long before that is reported, because a process that
was paused reads old messages first.
"""
KEPT_S = 600.0
"""How long a member's clock still counts after the member's last message."""
CLOCKS_MAX = 32
"""Maximum number of other clocks that count. The most recent readings are kept."""

log = get_logger("dynamo_py.cluster.cluster_clock")


class _ClockRange(NamedTuple):
    """The range of possible readings of a node's clock, as offsets in milliseconds from this node's
    monotonic clock."""

    earliest_ms: float
    latest_ms: float
    at_s: float
    """The monotonic time of the latest reading."""
    ambiguous_until_s: float = 0.0
    """If the clock was set, its old reading also counts until this monotonic time."""

    def updated(self, reading_ms: float, now_s: float) -> _ClockRange:
        """Return the range of readings after the new reading ``reading_ms`` has arrived.

        A reading that is far from the earlier readings means that the clock was set. The range then
        covers both the old and the new readings for `CONFIRMED_S`.
        """
        until_s = self.ambiguous_until_s
        if now_s >= until_s:
            expected = self.earliest_ms, self.latest_ms
            # A reading near either end of the range confirms that end, and replaces the range.
            if min(abs(reading_ms - each) for each in expected) <= TOLERATED_MS:
                return _ClockRange(reading_ms, reading_ms, now_s)
            until_s = now_s + CONFIRMED_S
        earliest_ms, latest_ms = min(reading_ms, self.earliest_ms), max(reading_ms, self.latest_ms)
        return _ClockRange(earliest_ms, latest_ms, now_s, until_s)


def _medians(readings: Sequence[float], votes: Sequence[int]) -> tuple[float, float]:
    """Return the lower and the upper median of readings that have these numbers of votes."""
    ordered = sorted(zip(readings, votes, strict=True))
    votes_so_far = list(accumulate([share for _, share in ordered]))
    half = votes_so_far[-1] / 2
    return ordered[bisect_left(votes_so_far, half)][0], ordered[bisect_right(votes_so_far, half)][0]


class ClusterClock:
    """This node's clock, corrected by the other nodes' clocks. Implements the `Clock` interface."""

    def __init__(self, clock: Clock, *, on_change: Callable[[int], None]) -> None:
        """``on_change`` is called when this node's clock turns out to be wrong, or is right again.

        Its argument is the number of milliseconds by which the clock is ahead of the cluster time,
        or 0 if the clock is right.
        """
        self.monotonic = clock.monotonic
        self._own_wall_ms = clock.wall_ms
        self._on_change = on_change
        self._others: dict[bytes, _ClockRange] = {}
        self._machines: dict[bytes, str] = {}
        """The machine of each member that has one."""
        self._own_machine = ""
        self._hybrid: dict[bytes, tuple[int, float]] = {}
        """For each sender, an earlier hybrid timestamp in milliseconds, and its arrival time."""
        # The following readings are offsets in milliseconds from the monotonic clock.
        self._own_ms = 0.0
        self._own: _ClockRange | None = None
        """This node's clock, tracked in the same way as the other nodes' clocks."""
        self._earliest_ms = 0.0
        """The earlier median, against which expiry times are checked."""
        self._latest_ms = 0.0
        """The later median, from which expiry times are computed."""
        self._lead_ms = 0
        """How far this node's uncorrected clock is ahead of the earlier median."""
        self._heard_s: float | None = None
        """The monotonic time of the latest message."""
        self._silence = (0.0, 0.0)
        """The start and the end of the latest long silence."""
        self._wrong_since_s: float | None = None
        self._is_reported = False
        """Whether ``on_change`` has been told that this node's clock is currently wrong."""

    def wall_ms(self) -> int:
        """Return the cluster time in milliseconds since 1970. Earlier expiry times have passed."""
        if not self._others:
            return self._own_wall_ms()
        return int(self.monotonic() * 1000 + self._earliest_ms)

    def latest_ms(self) -> int:
        """Return the time from which a new value's TTL counts. It is never before `wall_ms`."""
        if not self._others:
            return self._own_wall_ms()
        now_s = self.monotonic()
        self._read_own(now_s)  # The machine may have been suspended since the last message.
        return int(now_s * 1000 + self._latest_ms)

    def slowest_ms(self, reported_ms: Iterable[int], silent: Iterable[bytes]) -> int:
        """Return the earliest time by which a node may judge expiry.

        Some nodes have reported their times. Gossip gives the times of the ``silent`` nodes, so the
        delay of their messages counts as a lag.
        """
        now_ms = self.wall_ms()
        # A node corrects a larger lag itself. It compares with the median, and not with this clock.
        lag_ms_max = TOLERATED_MS + self._lead_ms
        known = (self._others[node] for node in silent if node in self._others)
        lags_ms = (int(self._earliest_ms - each.earliest_ms) for each in known)
        guessed_ms = [now_ms - each for each in lags_ms if 0 < each <= lag_ms_max + DELAY_MS_MAX]
        return max(now_ms - lag_ms_max, min([*reported_ms, *guessed_ms]))

    def on_view(self, view: ClusterView) -> None:
        """Learn which members share a machine, and discard the clocks of removed nodes."""
        self._others = view.members.without_removed(self._others)
        self._hybrid = view.members.without_removed(self._hybrid)
        self._machines = {node: n.machine_id for node, n in view.nodes.items() if n.machine}
        self._own_machine = self._machines.get(view.me, "")

    def compare(self, node: bytes, timestamp: int) -> None:
        """Record the time in a message from ``node``, and recompute the cluster time.

        A ``timestamp`` of 0 means that the message carries no time.
        """
        if not timestamp:
            return
        now_s = self.monotonic()
        self._read_own(now_s)
        sent_ms = milliseconds(timestamp)
        if self._may_have_waited(sent_ms, now_s):
            return
        is_wall_time = timestamp == timestamp_at(sent_ms)  # A hybrid timestamp has a counter too.
        is_advancing = is_wall_time or self._is_advancing(node, sent_ms, now_s)
        if is_advancing:
            self._record_reading(node, sent_ms - now_s * 1000, now_s)
        elif is_advancing is False:  # None means that it is too early to tell.
            self._others.pop(node, None)
        self._drop_old_readings(now_s)
        correct_ms = self._find_medians(now_s)
        self._report(self._own_ms - correct_ms, now_s)

    def _may_have_waited(self, sent_ms: int, now_s: float) -> bool:
        """Note a message's arrival, and return whether it may be as old as a recent silence."""
        if self._heard_s is not None and (now_s - self._heard_s) * 1000 > TOLERATED_MS:
            self._silence = self._heard_s, now_s
        self._heard_s = now_s
        began_s, ended_s = self._silence
        if began_s == ended_s or now_s >= ended_s + CONFIRMED_S:
            return False
        return TOLERATED_MS < self.wall_ms() - sent_ms <= (now_s - began_s) * 1000 + TOLERATED_MS

    def _record_reading(self, node: bytes, reading_ms: float, now_s: float) -> None:
        """Store a reading of the clock of ``node``, as an offset from the monotonic clock."""
        # Reinserting the entry keeps the dictionary ordered from the oldest reading to the newest.
        before = self._others.pop(node, _ClockRange(reading_ms, reading_ms, now_s))
        self._others[node] = readings = before.updated(reading_ms, now_s)
        # `ambiguous_until_s` is 0 unless the sender's clock appears to have been set.
        was_set = before.ambiguous_until_s or readings.ambiguous_until_s
        if not was_set and reading_ms - before.earliest_ms > TOLERATED_MS:
            # The sender's clock has jumped together with this node's clock. So this machine was
            # suspended, and neither clock was set. Forget the old reading of this node's clock.
            self._own = None

    def _drop_old_readings(self, now_s: float) -> None:
        for node, readings in list(self._others.items()):  # Oldest first.
            if now_s - readings.at_s > KEPT_S or len(self._others) > CLOCKS_MAX:
                del self._others[node]

    def _is_advancing(self, node: bytes, sent_ms: int, now_s: float) -> bool | None:
        """Return whether the hybrid timestamps of ``node`` advance; None if not yet known."""
        before_ms, before_s = self._hybrid.setdefault(node, (sent_ms, now_s))
        passed_s = now_s - before_s
        if passed_s < ADVANCE_CHECK_S:
            return None
        self._hybrid[node] = (sent_ms, now_s)
        # Half the elapsed time is enough, because messages may be delayed.
        half_of_passed_ms = passed_s * 500
        return sent_ms - before_ms > half_of_passed_ms

    def _read_own(self, now_s: float) -> None:
        """Read this node's clock, and recompute the cluster time if the clock has jumped."""
        before_ms = self._own_ms
        self._own_ms = self._own_wall_ms() - now_s * 1000
        ahead_ms = self._own_ms - before_ms
        if ahead_ms > TOLERATED_MS:
            # If this machine was suspended, the other clocks have advanced by the same amount.
            for other, readings in self._others.items():
                self._others[other] = readings._replace(latest_ms=readings.latest_ms + ahead_ms)
        if abs(ahead_ms) > TOLERATED_MS:
            self._find_medians(now_s)

    def _find_medians(self, now_s: float) -> float:
        """Recompute the cluster time, and return the offset that this node's clock should have.

        The medians are taken over all known clocks, including this node's own.
        """
        own = self._own or _ClockRange(self._own_ms, self._own_ms, now_s)
        self._own = own.updated(self._own_ms, now_s)
        clocks = (self._own, *self._others.values())
        low_ms, high_ms = self._own_ms - TOLERATED_MS / 2, self._own_ms + TOLERATED_MS / 2
        # This runs for every gossip message, and clocks that all agree need no vote.
        if all(low_ms <= each.earliest_ms and each.latest_ms <= high_ms for each in clocks):
            self._set_time(self._own_ms, self._own_ms)
            self._lead_ms = 0
            return self._own_ms
        machines = [self._machines.get(node, node) for node in self._others]
        votes = vote_shares([self._own_machine, *machines])
        earliest_ms, _ = _medians([readings.earliest_ms for readings in clocks], votes)
        correct_ms, latest_ms = _medians([readings.latest_ms for readings in clocks], votes)
        self._set_time(self._own_if_close(earliest_ms), self._own_if_close(latest_ms))
        self._lead_ms = max(0, int(self._earliest_ms - earliest_ms))
        # Use the later readings, so that the clock of a machine that was suspended is not reported
        # as wrong.
        return correct_ms

    def _set_time(self, earliest_ms: float, latest_ms: float) -> None:
        if self._earliest_ms and (back_ms := self._earliest_ms - earliest_ms) > TOLERATED_MS:
            log.warning(
                "the cluster's time has moved back, so values that had expired may return",
                back_s=int(back_ms // 1000),
            )
        self._earliest_ms, self._latest_ms = earliest_ms, latest_ms

    def _own_if_close(self, median_ms: float) -> float:
        return median_ms if abs(median_ms - self._own_ms) > TOLERATED_MS else self._own_ms

    def _report(self, ahead_ms: float, now_s: float) -> None:
        """Call ``on_change`` once this node's clock has been wrong for a while, or is right again.

        ``ahead_ms`` is how far the clock is ahead of the cluster time.
        """
        # A wrong clock counts as right again only within half the tolerance. Otherwise a clock near
        # the limit would be reported repeatedly.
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
