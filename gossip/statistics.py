"""Statistics about the gossip protocol on one node."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec


class Counters(msgspec.Struct):
    """Mutable event counters. `SwimStatistics` documents the fields."""

    sent: int = 0
    received: int = 0
    other_cluster: int = 0
    from_self: int = 0
    misdirected: int = 0
    late_acks: int = 0
    relays_refused: int = 0
    probes: int = 0
    probes_failed: int = 0
    syncs: int = 0
    stalls: int = 0


@dataclass(frozen=True, slots=True)
class SwimStatistics:
    """A snapshot of the protocol's current state, and of its counters since it started."""

    # Number of members in each state, including this node.
    alive: int
    suspect: int
    down: int
    left: int

    incarnation: int
    local_health: int
    """The factor by which this node extends its timeouts. It is 1 if the node is healthy."""
    rumours_waiting: int
    """Number of updates that are waiting to be sent to other nodes."""
    rumours_dropped: int
    """Number of updates that were dropped because the queue was full."""
    probes_waiting: int
    relays_waiting: int
    """Number of pings on behalf of other nodes that are waiting for a reply."""

    # Counters since the protocol started.
    refutations: int
    not_admitted: int
    """Number of updates about new members that were ignored because the table was full."""
    sent: int
    received: int
    other_cluster: int
    """Number of received messages that belong to another cluster."""
    from_self: int
    """Number of received messages whose sender has this node's own id."""
    misdirected: int
    """Number of pings that were meant for another node, which used to have this address."""
    late_acks: int
    """Number of acks that matched no pending ping."""
    relays_refused: int
    """Number of indirect probe requests that were ignored because too many were pending."""
    probes: int
    probes_failed: int
    syncs: int
    """Number of member table comparisons (push-pulls) that this node started."""
    stalls: int
    """Number of times that this process was found to have been paused."""
