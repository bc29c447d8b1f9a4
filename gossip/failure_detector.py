"""The failure detector, which probes one member per period and suspects it if it does not reply.

The timeline of a probe follows. Both timeouts are multiplied by the local health multiplier (see
`gossip.suspicion`), or by the factor of `gossip.congestion` if that is larger. If the factor grows
during a probe, so do its timeouts.

    0               ack_timeout                  period
    ping target     ping it again; ask others    no ack: the
                    for an indirect probe        target is suspect

In an indirect probe, another member, called a *helper*, pings the target. The helper forwards the
target's ack, or replies with a `Nack` if it gets no ack. If a helper sends neither, this node may
itself be cut off.

The second direct ping is taken from memberlist, and covers the case that the first ping was simply
lost. At 5% packet loss, it reduces false suspicions to a tenth. Each false suspicion is costly,
because all nodes gossip it and the member has to refute it.

Members are probed round robin, in a new random order for each round (SWIM, 4.3), so a dead member
is probed within two rounds. Suspect members are probed first.

In a large cluster (`Membership.is_sparse`), a node probes only a few members, its *partners* (see
`gossip.partners`). A member is *near* if it is at this node's site, and otherwise *far*.

Sources: Das et al. 2002 (SWIM), sections 3.1 (indirect probes by k members) and 4.3; Dadgar et al.
2018 (Lifeguard), section IV.A (`Nack`s and local health).
"""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from .config import GossipConfig
from .members import Member, State
from .membership import Membership
from .messages import Ack, Nack, Ping, PingRequest
from .outbox import Outbox
from .statistics import Counters
from .suspicion import LocalHealth
from .table import MemberTable

NEVER = float("inf")

RELAYS_MAX = 256
"""Maximum number of pending pings on behalf of other nodes. Further requests are ignored."""


class Probe(msgspec.Struct):
    """A probe of one member that has not been answered yet."""

    target: Member
    helpers_at: float
    """Time at which to ask other members to ping the target, or `NEVER` once they were asked."""
    ends_at: float
    stretch: float = 1.0
    """The factor by which the timeouts have been multiplied."""
    helpers: list[bytes] = msgspec.field(default_factory=list)
    nacks: set[bytes] = msgspec.field(default_factory=set)
    """The helpers that replied with a `Nack`."""

    @property
    def deadline(self) -> float:
        """The time of this probe's next timeout."""
        return min(self.helpers_at, self.ends_at)

    def postpone(self, seconds: float) -> None:
        """Extend the probe's timeouts by ``seconds``."""
        self.helpers_at += seconds
        self.ends_at += seconds


class Relay(msgspec.Struct):
    """A ping that this node sent on behalf of the node ``origin``, for an indirect probe."""

    origin: bytes
    origin_address: str
    origin_sequence: int
    target: bytes
    nack_at: float
    """Time at which to send a `Nack` to ``origin``, or `NEVER` once it was sent."""
    ends_at: float

    @property
    def deadline(self) -> float:
        """The time of this relay's next timeout."""
        return min(self.nack_at, self.ends_at)


class ProbeOrder:
    """The order in which members are probed."""

    def __init__(self, generator: random.Random, covers: Callable[[bytes], bool]) -> None:
        """``covers`` returns whether a node is one of the members to probe."""
        self._covers = covers
        self._random = generator
        self._round: list[bytes] = []
        """The members still to be probed in this round. The next member is at the end of the
        list."""
        self._suspects: dict[bytes, None] = {}

    def add(self, node: bytes) -> None:
        """Insert a new member at a random position in the current round."""
        self._round.insert(self._random.randint(0, len(self._round)), node)

    def add_suspect(self, node: bytes) -> None:
        """Schedule one extra probe of a suspect member, ahead of the regular round."""
        self._suspects[node] = None

    def next(self, table: MemberTable, partners: list[Member]) -> Member | None:
        """Return the next live member to probe, or None. A new round consists of ``partners``."""
        while self._suspects:
            node = next(iter(self._suspects))
            del self._suspects[node]
            member = table.get(node)
            if member is not None and member.is_live and self._covers(member.node):
                return member
        # Without a partner to probe, the loop below would never end.
        if not any(self._covers(peer.node) for peer in partners):
            return None
        while True:
            if not self._round:
                self._round = [peer.node for peer in partners]
                self._random.shuffle(self._round)
            member = table.get(self._round.pop())
            if member is not None and member.is_live and self._covers(member.node):
                return member

    def drop_forgotten(self, table: MemberTable) -> None:
        """Remove the nodes that are no longer in the member table. O(n)."""
        self._round = [node for node in self._round if table.get(node) is not None]
        self._suspects = {node: None for node in self._suspects if table.get(node) is not None}

    def _check(self, own_node: bytes) -> None:
        """Assert that this node does not probe itself."""
        assert own_node not in self._round
        assert own_node not in self._suspects


class FailureDetector:
    """Manages this node's probes, and the pings that it sends on behalf of other nodes."""

    def __init__(
        self,
        *,
        config: GossipConfig,
        membership: Membership,
        health: LocalHealth,
        outbox: Outbox,
        counters: Counters,
        generator: random.Random,
        now: float,
        is_far: bool = False,
    ) -> None:
        """``is_far`` selects the members at other sites instead of those at this node's site."""
        self._config = config
        self._membership = membership
        self._health = health
        self._outbox = outbox
        self._counters = counters
        self._random = generator
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, Relay] = {}
        # Start at a random number, so that an ack for a ping from before a restart matches no
        # probe.
        self._sequence = generator.getrandbits(48)
        self._probe_at = now + config.period_s * generator.random()
        self.order = ProbeOrder(
            generator,
            lambda node: membership.sites.is_far(node) == is_far and membership.is_partner(node),
        )

    @property
    def probes_count(self) -> int:
        """The number of probes that are waiting for a reply."""
        return len(self._probes)

    @property
    def relays_count(self) -> int:
        """The number of pings on behalf of other nodes that are waiting for a reply."""
        return len(self._relays)

    def awaits(self, sequence: int) -> bool:
        """Return whether the ping with this sequence number is waiting for a reply."""
        return sequence in self._probes or sequence in self._relays

    # --- timers -------------------------------------------------------------------------

    @property
    def next_probe_at(self) -> float:
        """The time at which the next regular probe is due."""
        return self._probe_at

    @property
    def is_waiting(self) -> bool:
        """Whether any ping is waiting for a reply."""
        return bool(self._probes or self._relays)

    def deadline(self) -> float:
        """Return the time at which `expire` must next be called. Requires `is_waiting`."""
        probes = [probe.deadline for probe in self._probes.values()]
        relays = [relay.deadline for relay in self._relays.values()]
        return min(probes + relays)

    def postpone(self, seconds: float) -> None:
        """Extend all probes after this process was paused and could not receive replies."""
        for probe in self._probes.values():
            probe.postpone(seconds)

    def expire(self, now: float) -> None:
        """Handle due timeouts: start indirect probes, fail unanswered probes, and send `Nack`s."""
        self._expire_probes(now)
        self._expire_relays(now)

    def probe_if_due(self, now: float) -> None:
        """Probe the next member if a period has passed since the last regular probe."""
        if now < self._probe_at:
            return
        stretch = max(self._health.multiplier, self._membership.slowdown(now))
        self._probe_at = now + self._config.period_s * stretch
        target = self.order.next(self._membership.table, self._membership.partners())
        if target is not None:
            self._probe(now, target)

    def on_link_lost(self, now: float, address: str) -> None:
        """Mark the member at ``address`` as suspect, and probe it now if it is a partner."""
        member = self._membership.table.peer_at(address)
        if member is None:
            return
        self._membership.suspect(now, member.node)
        # In a large cluster, this gives the next probe the extra time to open a new connection.
        self._membership.congestion.forget(member.node)
        if not self._membership.is_partner(member.node):
            return  # A probe would need another connection, whose failure would cause a probe.
        # The transport may report every failed connection attempt. One probe at a time is enough.
        if all(probe.target.node != member.node for probe in self._probes.values()):
            self._probe(now, member)

    def on_link_made(self, now: float, address: str) -> None:
        """Probe the member at ``address`` immediately if it is suspect."""
        member = self._membership.table.peer_at(address)
        if member is not None and member.state is State.SUSPECT:
            self._probe(now, member)

    def stop(self) -> None:
        """Cancel all probes, because this node has left the cluster."""
        self._probes.clear()

    # --- probes -------------------------------------------------------------------------

    def _probe(self, now: float, target: Member) -> None:
        """Ping ``target``, with timeouts that are extended by congestion or poor local health."""
        sequence, congestion = self._next_sequence(), self._membership.congestion
        factor = congestion.factor(now)
        # Round trips are measured only in a large cluster, and only within this node's site.
        if self._membership.is_sparse and not self._membership.sites.is_far(target.node):
            congestion.record_ping(now, target.node, sequence)
            factor = congestion.probe_factor(now, target.node)
        stretch = max(factor, self._health.multiplier)
        self._probes[sequence] = Probe(
            target,
            helpers_at=now + self._config.ack_timeout_s * stretch,
            ends_at=now + self._config.period_s * stretch,
            stretch=stretch,
        )
        self._counters.probes += 1
        self._outbox.send(target.address, Ping(sequence, target.node), to=target.node)

    def _expire_probes(self, now: float) -> None:
        for sequence, probe in list(self._probes.items()):
            if probe.deadline <= now:
                self._allow_for_overload(now, probe)
            if probe.ends_at <= now:
                del self._probes[sequence]
                self._fail_probe(now, probe)
            elif probe.helpers_at <= now:
                probe.helpers_at = NEVER
                self._probe_indirectly(sequence, probe)

    def _allow_for_overload(self, now: float, probe: Probe) -> None:
        """Extend a probe if the members have become slower since its ping was sent."""
        growth = max(0.0, self._membership.slowdown(now) - probe.stretch)
        probe.stretch += growth
        probe.helpers_at += self._config.ack_timeout_s * growth
        probe.ends_at += self._config.period_s * growth

    def _probe_indirectly(self, sequence: int, probe: Probe) -> None:
        """Ping the target again, and ask a few other members to ping it too."""
        target = probe.target
        candidates = [
            peer
            for peer in self._membership.near_partners()
            if peer.state is State.ALIVE and peer.node != target.node
        ]
        # A helper on a third machine has its own path to the target, and does not fail with it.
        both = (self._membership.me.node, target.node)
        candidates = self._membership.machines.apart_from(both, candidates) or candidates
        self._outbox.send(target.address, Ping(sequence, target.node), to=target.node)
        # In a large cluster, ask only one helper. A helper that is not the target's partner needs a
        # new connection to the target, which is already slow.
        count = min(self._config.helpers, 1) if self._membership.is_sparse else self._config.helpers
        for peer in self._random.sample(candidates, min(count, len(candidates))):
            probe.helpers.append(peer.node)
            request = PingRequest(sequence, target.node, target.address)
            self._outbox.send(peer.address, request, to=peer.node)

    def _fail_probe(self, now: float, probe: Probe) -> None:
        """Mark the target of an unanswered probe as suspect, and update the local health."""
        self._counters.probes_failed += 1
        target = self._membership.table.get(probe.target.node)
        if target is not None and target.incarnation > probe.target.incarnation:
            return  # The member has refuted a suspicion or restarted since the ping was sent.
        if probe.helpers:
            # Each helper that did not reply at all suggests that this node itself is cut off.
            self._health.worse(len(probe.helpers) - len(probe.nacks))
        elif target is not None and target.state is State.ALIVE:
            # Without helpers, there is no way to tell which side is cut off. Count this only once
            # per suspicion, so that a dead peer in a two-node cluster does not slow this node down
            # for long.
            self._health.worse()
        self._membership.suspect(now, probe.target.node)

    def _expire_relays(self, now: float) -> None:
        for sequence, relay in list(self._relays.items()):
            if relay.ends_at <= now:
                del self._relays[sequence]
            elif relay.nack_at <= now:
                relay.nack_at = NEVER
                nack = Nack(relay.origin_sequence)
                self._outbox.send(relay.origin_address, nack, to=relay.origin)

    # --- messages -----------------------------------------------------------------------

    def on_ping(self, sender: Member, sequence: int, target: bytes) -> None:
        """Reply to a ping, unless it is addressed to a different node id."""
        if target and target != self._membership.me.node:
            # The ping is meant for a node that used to have this address.
            self._counters.misdirected += 1
            return
        self._outbox.send(sender.address, Ack(sequence), to=sender.node)

    def on_ack(self, sender: bytes, sequence: int) -> None:
        """Complete a probe, or forward the ack to the node on whose behalf the ping was sent.

        An ack is accepted only from the target itself or from one of the probe's helpers.
        """
        probe = self._probes.get(sequence)
        if probe is not None and (sender == probe.target.node or sender in probe.helpers):
            del self._probes[sequence]
            self._health.better()
            return
        relay = self._relays.get(sequence)
        if relay is not None and sender == relay.target:
            del self._relays[sequence]
            self._outbox.send(relay.origin_address, Ack(relay.origin_sequence), to=relay.origin)
            return
        self._counters.late_acks += 1

    def on_nack(self, sender: bytes, sequence: int) -> None:
        """Record that a helper is reachable, but did not get an ack from the target either."""
        probe = self._probes.get(sequence)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)

    def on_ping_request(self, now: float, origin: Member, request: PingRequest) -> None:
        """Ping a member on behalf of the node ``origin``."""
        if len(self._relays) >= RELAYS_MAX:
            self._counters.relays_refused += 1
            return
        own_sequence = self._next_sequence()
        # After `nack_at`, a late ack from the target is still forwarded until `ends_at`.
        self._relays[own_sequence] = Relay(
            origin=origin.node,
            origin_address=origin.address,
            origin_sequence=request.sequence,
            target=request.target,
            nack_at=now + self._config.ack_timeout_s,
            ends_at=now + self._config.period_s,
        )
        ping = Ping(own_sequence, request.target)
        self._outbox.send(request.address, ping, to=request.target)

    def _next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    def _check(self) -> None:
        """Assert that this node does not probe itself, and that relays are within their limit."""
        self.order._check(self._membership.me.node)
        assert len(self._relays) <= RELAYS_MAX
        for probe in self._probes.values():
            assert probe.target.node != self._membership.me.node
