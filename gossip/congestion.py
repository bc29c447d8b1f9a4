"""Slows the protocol down while the members of a large cluster answer slowly.

Every suspicion and every refutation costs CPU time on all members. If they are short of CPU time,
that work delays more acks and causes more suspicions, so the overload outlasts its cause. Local
health does not break this cycle, because each timely ack restores it.

Like TCP, a node therefore derives its timeouts from measured round trips. A dead or unreachable
member sends no acks, so it does not count as congestion. Acks that a short outage has delayed do.

Distance is not congestion either. It adds the same time to every round trip, whereas the time in
queues varies widely. Only the excess over a member's lowest round trip thus needs a large margin.

*Partners* are the members that this node probes (see `gossip.partners`).
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from .config import GossipConfig

FACTOR_MAX = 8.0
EXCESS_MARGIN = 10
"""The ack timeout covers a member's lowest round trip, plus this multiple of the excess over it."""
OUTLIERS = 2
"""Number of slow members that are ignored, because they say nothing about the cluster."""
HALF_LIFE_S = 20.0
"""Time in which the factor halves once the acks are fast again."""
STALL_HALF_LIFE_S = 3.0
"""The same after a stall. It is short, because a pause of all members is often no overload."""
PINGS_MAX = 64
"""Maximum number of unanswered pings whose times are kept."""


class _Measured(NamedTuple):
    """The result of a member's round trips."""

    lowest_s: float
    timeout_s: float
    """The ack timeout that the latest round trip calls for."""


class Congestion:
    """Measures the round trips of probes, including the probes that have timed out."""

    def __init__(self, config: GossipConfig) -> None:
        self._config = config
        self._sent_at: dict[tuple[bytes, int], float] = {}
        self._measured: dict[bytes, _Measured] = {}
        """The members that have answered recently, in the order of their latest acks."""
        self._senders: deque[bytes] = deque(maxlen=2 * config.partners)
        """The senders of the latest acks. Only their round trips count, because a small site has
        too few members to displace the round trips of former partners."""
        self._peak = 1.0
        self._peak_at = 0.0
        self._stall = 1.0
        self._stall_at = 0.0

    def factor(self, now: float) -> float:
        """Return the multiplier for timeouts and gossip intervals, from 1 to `FACTOR_MAX`."""
        decay: float = 0.5 ** (max(0.0, now - self._peak_at) / HALF_LIFE_S)
        return max(1.0, self._peak * decay)

    def probe_factor(self, now: float, node: bytes) -> float:
        """Like `factor`, but allow time to connect to a member that has not answered recently."""
        return self.factor(now) if node in self._measured else FACTOR_MAX

    def record_ping(self, now: float, node: bytes, sequence: int) -> None:
        """Record that a ping was sent to ``node``."""
        self._sent_at[node, sequence] = now
        if len(self._sent_at) > PINGS_MAX:
            del self._sent_at[next(iter(self._sent_at))]

    def record_ack(self, now: float, node: bytes, sequence: int) -> None:
        """Record an ack from ``node``. It is ignored unless it answers a recorded ping.

        The congestion factor rises if the third slowest of the recent members needs more than the
        configured ack timeout.
        """
        if (sent_at := self._sent_at.pop((node, sequence), None)) is None:
            return
        measured, partners = self._measured, self._config.partners
        # Reinserting the entry keeps the dictionary in the order of the latest acks.
        measured[node] = _measure(now - sent_at, measured.pop(node, None))
        # Keep a bounded number of members, and drop the member whose latest ack is the oldest.
        if len(measured) > 2 * partners:
            del measured[next(iter(measured))]
        self._senders.append(node)
        timeouts_s = [measured[member].timeout_s for member in measured if member in self._senders]
        # Half of the partners are enough, and former partners then drop out quickly.
        sample_size = partners // 2 + OUTLIERS
        slowest_first = sorted(timeouts_s[-sample_size:], reverse=True)
        if len(slowest_first) > OUTLIERS:
            wanted = slowest_first[OUTLIERS] / self._config.ack_timeout_s
            self._peak = min(FACTOR_MAX, max(wanted, self.factor(now)))
            self._peak_at = now

    def record_stall(self, now: float, stall_s: float) -> None:
        """Record that this node has just been unable to run for ``stall_s``."""
        wanted = stall_s / self._config.ack_timeout_s
        self._stall = min(FACTOR_MAX, max(wanted, self.stall_factor(now)))
        self._stall_at = now

    def stall_factor(self, now: float) -> float:
        """Like `factor`, for the first seconds after a stall, until acks can show an overload."""
        decay: float = 0.5 ** (max(0.0, now - self._stall_at) / STALL_HALF_LIFE_S)
        return max(1.0, self._stall * decay)

    def forget(self, node: bytes) -> None:
        """Discard a member's round trips, for example because its connection was lost."""
        self._measured.pop(node, None)

    def forget_pings(self, node: bytes) -> None:
        """Discard the unanswered pings of a member that has been removed from the table."""
        self._sent_at = {ping: at for ping, at in self._sent_at.items() if ping[0] != node}


def _measure(round_trip_s: float, before: _Measured | None) -> _Measured:
    if before is None:  # One round trip cannot tell distance from overload, so assume overload.
        return _Measured(round_trip_s, EXCESS_MARGIN * round_trip_s)
    lowest_s = min(before.lowest_s, round_trip_s)
    return _Measured(lowest_s, lowest_s + EXCESS_MARGIN * (round_trip_s - lowest_s))
