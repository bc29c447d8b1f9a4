"""Slows the protocol down while the members of a large cluster answer slowly.

Every suspicion and every refutation costs CPU time on all members. If they are short of CPU time,
that work delays more acks and causes more suspicions, so the overload outlasts its cause. Local
health does not break this cycle, because each timely ack restores it.

Like TCP, a node therefore derives its timeouts from measured round trips. A dead or unreachable
member sends no acks, so it does not count as congestion. Acks that a short outage has delayed do.
"""

from __future__ import annotations

from collections import deque

from .config import GossipConfig

FACTOR_MAX = 8.0
ROUND_TRIPS_PER_TIMEOUT = 10
"""Minimum ratio of the ack timeout to a slow round trip. Delays vary widely under overload."""
OUTLIERS = 2
"""Number of slow members that are ignored, because they say nothing about the cluster."""
HALF_LIFE_S = 20.0
"""Time in which the factor halves once the acks are fast again."""
PINGS_MAX = 64
"""Maximum number of unanswered pings whose times are kept."""


class Congestion:
    """Measures the round trips of probes, including the probes that have timed out."""

    def __init__(self, config: GossipConfig) -> None:
        self._config = config
        self._sent_at: dict[tuple[bytes, int], float] = {}
        self._round_trips_s: dict[bytes, float] = {}
        """The latest round trip of each member that has answered recently, oldest first."""
        self._senders: deque[bytes] = deque(maxlen=2 * config.partners)
        """The senders of the latest acks. Only their round trips count, because a small site has
        too few members to displace the round trips of former partners."""
        self._peak = 1.0
        self._peak_at = 0.0

    def factor(self, now: float) -> float:
        """Return the multiplier for timeouts and gossip intervals, from 1 to `FACTOR_MAX`."""
        decay: float = 0.5 ** (max(0.0, now - self._peak_at) / HALF_LIFE_S)
        return max(1.0, self._peak * decay)

    def probe_factor(self, now: float, node: bytes) -> float:
        """Like `factor`, but allow time to connect to a member that has not answered recently."""
        return self.factor(now) if node in self._round_trips_s else FACTOR_MAX

    def record_ping(self, now: float, node: bytes, sequence: int) -> None:
        """Record that a ping was sent to ``node``."""
        self._sent_at[node, sequence] = now
        if len(self._sent_at) > PINGS_MAX:
            del self._sent_at[next(iter(self._sent_at))]

    def record_ack(self, now: float, node: bytes, sequence: int) -> None:
        """Record an ack from ``node``. It is ignored unless it answers a recorded ping."""
        if (sent_at := self._sent_at.pop((node, sequence), None)) is None:
            return
        known, partners = self._round_trips_s, self._config.partners
        self.forget(node)
        known[node] = now - sent_at
        if len(known) > 2 * partners:
            del known[next(iter(known))]
        self._senders.append(node)
        current = [seconds for each, seconds in known.items() if each in self._senders]
        # Half of the partners are enough, and former partners then drop out quickly.
        recent = sorted(current[-(partners // 2 + OUTLIERS) :], reverse=True)
        if len(recent) > OUTLIERS:
            wanted = recent[OUTLIERS] * ROUND_TRIPS_PER_TIMEOUT / self._config.ack_timeout_s
            self._peak = min(FACTOR_MAX, max(wanted, self.factor(now)))
            self._peak_at = now

    def forget(self, node: bytes) -> None:
        """Discard a member's round trip, for example because its connection was lost."""
        self._round_trips_s.pop(node, None)
