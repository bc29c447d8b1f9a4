"""Suspicion timeouts and local health, Lifeguard's two defences against false failure reports.

1. A suspicion starts with a long timeout, and each additional node that suspects the same member
   shortens it. If a node suspects many members only because it is slow itself, no other node
   agrees, so the suspects have time to refute the suspicion.
2. A node watches for signs that it is itself slow or cut off: unanswered probes, missing `Nack`s,
   and being suspected by other nodes. These signs extend its own timeouts (*local health*).

Source: Dadgar et al. 2018 (Lifeguard), sections IV.A to IV.C.
"""

from __future__ import annotations

import math

import msgspec

from .config import GossipConfig


def suspicion_timeout(
    config: GossipConfig, *, members: int, confirmations: int, confirmers: int
) -> float:
    """Return the number of seconds after which a suspect member is declared down.

    ``members`` is the number of live members. ``confirmers`` is the number that could confirm the
    suspicion (all alive members except this node), and ``confirmations`` is the number that have
    done so. The timeout falls logarithmically from its maximum to its minimum, so the first
    confirmation has the largest effect. If no member could confirm, as in a cluster of two, the
    minimum applies from the start.

    >>> config = GossipConfig()
    >>> suspicion_timeout(config, members=2, confirmations=0, confirmers=0)
    1.5
    >>> suspicion_timeout(config, members=10, confirmations=0, confirmers=8)
    4.5
    >>> suspicion_timeout(config, members=10, confirmations=1, confirmers=8)
    3.0
    """
    shortest = config.suspicion_periods * config.period_s * max(1.0, math.log10(max(1, members)))
    expected = min(config.confirmations, confirmers)
    if confirmations >= expected:
        return shortest
    longest = shortest * config.suspicion_factor
    return longest - (longest - shortest) * math.log(confirmations + 1) / math.log(expected + 1)


class Suspicion(msgspec.Struct):
    """The time at which a member became suspect, and the nodes that could not reach it
    (accusers)."""

    started_at: float
    accusers: list[bytes] = msgspec.field(default_factory=list)
    factor: float = 1.0
    """Multiplies the timeout (see `gossip.congestion`)."""
    probers: set[bytes] | None = None
    """The members that probe the suspect. It is set only if members share a few machines."""

    def confirm(self, accuser: bytes, accusers_max: int) -> bool:
        """Add an accuser. Return False if it is already listed or the list is full."""
        if accuser in self.accusers or len(self.accusers) >= accusers_max:
            return False
        self.accusers.append(accuser)
        return True

    def deadline(self, config: GossipConfig, *, members: int, confirmers: int) -> float:
        """Return the time at which the member will be declared down unless it refutes.

        The result changes if the number of accusers or of members changes.
        """
        return self.started_at + self.factor * suspicion_timeout(
            config,
            members=members,
            # The first accuser starts the suspicion, and does not count as a confirmation.
            confirmations=max(0, len(self.accusers) - 1),
            confirmers=confirmers,
        )


class LocalHealth:
    """Lifeguard's local health multiplier, which extends timeouts while this node seems unhealthy.

    It ranges from 1 (healthy) to ``1 + score_max``.
    """

    def __init__(self, score_max: int) -> None:
        self._score_max = score_max
        self._score = 0

    @property
    def multiplier(self) -> int:
        """The factor by which this node's own timeouts are multiplied."""
        return 1 + self._score

    def worse(self, by: int = 1) -> None:
        """Record signs that this node is slow or cut off."""
        self._score = min(self._score_max, self._score + by)

    def better(self) -> None:
        """Record that a probe was answered in time."""
        self._score = max(0, self._score - 1)
