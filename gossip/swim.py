"""The SWIM membership protocol as a state machine that takes events and returns actions.

`Swim` has no sockets, tasks or clock. The caller supplies the time and the random number generator,
so the same events always produce the same actions.

The protocol has four parts:

    failure detection     `gossip.failure_detector`   probes members, and suspects members that
                                                      do not reply
    membership            `gossip.membership`         merges updates, refutes, expires suspicions
    dissemination         `gossip.dissemination`      sends each update a few times, on pings and
                                                      acks and in `Gossip` messages
    anti-entropy          `gossip.push_pull`          compares whole tables with a random member

Each node tracks the state of every member independently, with these transitions:

    from        to         when the member
    alive       suspect    misses a probe, loses its connection, or is reported as suspect
    suspect     alive      refutes the suspicion with a higher incarnation
    suspect     down       does not refute in time (`gossip.suspicion`), or is reported as down
    down        alive      refutes late or restarts, in both cases with a higher incarnation
    any         left       announces that it is leaving
    left        alive      rejoins with a higher incarnation

An update can skip a state. Members that are down or have left are removed from the table after a
long time.

If members are grouped into sites (`gossip.sites`), each part treats the other sites separately.
Members at this node's site are *near*, and the others are *far*. In a large cluster, a node
regularly contacts only a few members, its *partners* (see `gossip.partners`).

Sources: Das et al. 2002 (SWIM), sections 3 and 4; Dadgar et al. 2018 (Lifeguard), section IV.
"""

from __future__ import annotations

import math
import random
from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec

from .config import GossipConfig
from .direct import DirectPayloads
from .dissemination import CORE
from .errors import GossipError
from .events import (
    Action,
    Change,
    Event,
    Leave,
    LinkLost,
    LinkMade,
    MemberChanged,
    Received,
    SetAddress,
    SetMachines,
    SetPayload,
    SetSites,
    Tick,
)
from .failure_detector import FailureDetector
from .members import Member, Payload, State
from .membership import Membership
from .messages import (
    CLUSTER_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    Ack,
    Digests,
    Gossip,
    Message,
    Nack,
    Ping,
    PingRequest,
    RangeDigests,
    States,
    TableSummary,
    Update,
)
from .outbox import Outbox
from .push_pull import differences, differing_ranges, digest_pages, first_answer, split
from .sites import far_config
from .statistics import Counters, SwimStatistics
from .suspicion import LocalHealth

CONCURRENT_SEEDS_MAX = 3
"""Maximum number of addresses to contact concurrently while no other live member is known."""

LEAVE_MESSAGES_MAX = 32
"""Maximum number of members that a leaving node notifies directly. Gossip informs the rest."""

SUSPECT_PROBERS = 8
"""Approximate number of nodes that give priority to probing a newly suspect member. In a cluster
with fewer nodes, all of them do."""

RECONNECTORS = 3
"""Average number of nodes of a large cluster that contact a lost member in each interval. If all
nodes did, a returning member would face a connection from each of them at once."""

OVERHEAD_BYTES_MAX = 8192
"""Upper bound on the size of a `States` message, excluding its updates."""

FORGET_INTERVAL_S = 60.0
"""Interval between scans of the table for members that went down or left long ago."""


class Swim:
    """The state machine of the protocol for one node. It never blocks, and is not thread-safe.

    ``me`` is this node's record, and its incarnation should be 0 on every start. ``seeds`` are the
    addresses to contact in order to find the cluster. Raises `GossipError` if the cluster id is too
    long, or if a field of ``me`` exceeds the limits of `Member`.
    """

    def __init__(
        self,
        *,
        config: GossipConfig,
        cluster: bytes,
        me: Member,
        seeds: Sequence[str],
        generator: random.Random,
        now: float,
    ) -> None:
        if len(cluster) > CLUSTER_BYTES_MAX:
            raise GossipError(f"a cluster id has at most {CLUSTER_BYTES_MAX} bytes")
        self._config = config
        self._cluster = cluster
        self._random = generator
        self._seeds = tuple(seed for seed in seeds if seed != me.address)
        self._health = LocalHealth(config.local_health_max)
        self._membership = Membership(config, _checked(me), self._health)
        self._counters = Counters()
        self._direct = DirectPayloads(config, self._membership)
        self._outbox = Outbox(cluster, self._membership, self._direct, self._counters)
        self._detector = FailureDetector(
            config=config,
            membership=self._membership,
            health=self._health,
            outbox=self._outbox,
            counters=self._counters,
            generator=generator,
            now=now,
        )
        self._detectors = [self._detector]
        """The detector for this node's site, and one for all other sites if there are any."""
        self._unreached: list[str] | None = None
        self._reconnect_turn = 0
        self._gossip_at = now
        self._far_gossip_at = math.inf
        """The time at which to send this node's new payloads to the other sites."""
        self._sync_at = now + config.sync_interval_s * generator.random()
        self._payload_backoff_s = config.period_s
        self._payload_sync_at = math.inf
        """The time at which to contact a member whose payloads are missing."""
        self._reconnect_at = now
        self._forget_at = now + FORGET_INTERVAL_S
        self._deadline = max(now, self._next_deadline())

    @property
    def me(self) -> Member:
        """This node's member record, including its payloads."""
        return self._membership.table.me

    def members(self) -> tuple[Member, ...]:
        """Return all known members, including this node, ordered by node id. O(n log n)."""
        return self._membership.table.snapshot()

    def partners(self) -> tuple[Member, ...]:
        """Return the live members that this node regularly probes and gossips with."""
        return tuple(self._membership.partners())

    def slowdown(self, now: float) -> float:
        """See `Agent.slowdown`."""
        return self._membership.slowdown(now)

    def member(self, node: bytes) -> Member | None:
        """Return the member with this node id, or None if it is unknown. O(1)."""
        return self._membership.table.get(node)

    def payload(self, node: bytes, topic: int) -> Payload | None:
        """Return another member's latest known payload, whether it is direct or not. O(1)."""
        return self._direct.latest(node, topic)

    def is_contact(self, now: float, node: bytes) -> bool:
        """Return whether this node currently receives a member's direct payloads. O(1)."""
        return self._direct.is_contact(now, node)

    @property
    def is_leaving_told(self) -> bool:
        """Whether this node has left the cluster and has finished gossiping that it has left."""
        if self._membership.me.state is not State.LEFT:
            return False
        return (
            not self._membership.near_peers()
            or (self._membership.me.node, CORE) not in self._membership.queue
        )

    @property
    def deadline(self) -> float:
        """The time at which the next `Tick` is due. It is never earlier than the last step."""
        return self._deadline

    def step(self, now: float, event: Event) -> list[Action]:
        """Handle one event. Return the messages to send, followed by the changes to report.

        For an invalid `SetPayload`, this method raises `GossipError` and changes nothing.
        """
        self._handle_stall(now)
        match event:
            case Received(message):
                self._receive(now, message)
            case Tick():
                self._tick(now)
            case SetPayload(topic, version, data, is_direct=True):
                self._direct.publish(now, topic, Payload(version, data), is_urgent=event.is_urgent)
            case SetPayload(topic, version, data):
                self._membership.set_payload(now, topic, version, data)
                # With sites, also schedule a message that takes the payload to the others.
                if self._membership.sites:
                    due = now + self._config.gossip_interval_s
                    self._far_gossip_at = min(self._far_gossip_at, due)
            case SetSites(by_node):
                self._set_sites(now, by_node)
            case SetMachines(by_node):
                self._membership.set_machines(by_node)
            case SetAddress(address):
                self._membership.set_address(now, address)
            case LinkLost(address):
                if self._membership.me.state is State.ALIVE:
                    self._detector_at(address).on_link_lost(now, address)
            case LinkMade(address):
                if self._membership.me.state is State.ALIVE:
                    self._on_link_made(now, address)
            case Leave():
                self._leave(now)
        changes = self._take_changes(now)
        # Clamp to `now`, so that work that became due through this event does not look like a
        # stall.
        self._deadline = max(now, self._next_deadline())
        return [*self._outbox.take(), *changes]

    def statistics(self) -> SwimStatistics:
        """Return the current statistics. Counters start at 0 when this object is created."""
        table, queue = self._membership.table, self._membership.queue
        counters = msgspec.structs.asdict(self._counters)
        return SwimStatistics(
            alive=table.count(State.ALIVE),
            suspect=table.count(State.SUSPECT),
            down=table.count(State.DOWN),
            left=table.count(State.LEFT),
            incarnation=self._membership.me.incarnation,
            local_health=self._health.multiplier,
            rumours_waiting=len(queue),
            rumours_dropped=queue.dropped,
            probes_waiting=sum(each.probes_count for each in self._detectors),
            relays_waiting=sum(each.relays_count for each in self._detectors),
            refutations=self._membership.refutations,
            not_admitted=self._membership.not_admitted,
            **counters,
        )

    # --- sites --------------------------------------------------------------------------

    def _set_sites(self, now: float, by_node: Mapping[bytes, str]) -> None:
        """Set the members' sites. With the first sites, add a failure detector for other sites."""
        self._membership.set_sites(by_node)
        if by_node and len(self._detectors) == 1:
            far = FailureDetector(
                config=far_config(self._config),
                membership=self._membership,
                # Failed probes of another site must not extend the timeouts within this site.
                health=LocalHealth(self._config.local_health_max),
                outbox=self._outbox,
                counters=self._counters,
                generator=self._random,
                now=now,
                is_far=True,
            )
            self._detectors.append(far)

    def _detector_of(self, node: bytes) -> FailureDetector:
        return self._detectors[-1] if self._membership.sites.is_far(node) else self._detector

    def _detector_at(self, address: str) -> FailureDetector:
        member = self._membership.table.peer_at(address)
        return self._detector if member is None else self._detector_of(member.node)

    def _detector_awaiting(self, sequence: int) -> FailureDetector:
        return self._detector if self._detector.awaits(sequence) else self._detectors[-1]

    def _gossip_far_if_due(self, now: float) -> None:
        """Send new payloads to one member of each other site. Other updates wait for a probe."""
        if now < self._far_gossip_at:
            return
        self._far_gossip_at = math.inf
        sites, far = self._membership.sites, self._membership.far_partners()
        for site in sites.others:
            if peers := [peer for peer in far if sites.of(peer.node) == site]:
                peer = self._random.choice(peers)
                self._outbox.send(peer.address, Gossip(), to=peer.node)

    def _reconnect_near(self) -> None:
        """Contact a member of this site that is down or has left.

        If a whole other site is lost, this member would otherwise wait for its turn among all the
        addresses of that site.
        """
        gone = [member for member in self._membership.table if not member.is_live]
        if (near := self._membership.sites.near(gone)) and self._takes_turn(len(near)):
            self._start_push_pull(self._random.choice(near).address)

    # --- timers -------------------------------------------------------------------------

    def _next_deadline(self) -> float:
        """Return the earliest time at which a timer that currently matters is due."""
        membership = self._membership
        earliest = min(self._forget_at, self._far_gossip_at, self._direct.announce_at)
        if membership.table.count(State.SUSPECT):
            earliest = min(earliest, membership.next_expiry())
        for detector in self._detectors:
            if detector.is_waiting:
                earliest = min(earliest, detector.deadline())
        has_peers = bool(membership.table.peers())
        if membership.queue and membership.near_peers():
            earliest = min(earliest, self._gossip_at)
        # A node that has left neither probes, compares tables nor reconnects.
        if membership.me.state is State.LEFT:
            return earliest
        if has_peers:
            # The last detector probes the other sites. Without sites, it is the same detector.
            probe_at = min(self._detector.next_probe_at, self._detectors[-1].next_probe_at)
            earliest = min(earliest, probe_at, self._sync_at, self._payload_sync_at)
        if self._unreached_addresses():
            earliest = min(earliest, self._reconnect_at)
        return earliest

    def _tick(self, now: float) -> None:
        """Do the work of all timers that are due."""
        for detector in self._detectors:
            detector.expire(now)
        self._membership.expire_suspicions(now)
        if now >= self._forget_at:
            self._forget_at = now + FORGET_INTERVAL_S
            self._membership.forget_gone(now)
            for detector in self._detectors:
                detector.order.drop_forgotten(self._membership.table)
        if self._membership.me.state is State.ALIVE:
            for detector in self._detectors:
                detector.probe_if_due(now)
            self._sync_if_due(now)
            self._sync_payloads_if_due(now)
            self._reconnect_if_due(now)
        # Gossip last, so that updates from the steps above are sent immediately.
        self._gossip_if_due(now)
        self._gossip_far_if_due(now)
        # Announce urgent direct payloads, which the outbox attaches to each of these messages.
        for contact in self._direct.take_audience(now):
            self._outbox.send_with(contact.address, Gossip())

    def _handle_stall(self, now: float) -> None:
        """Detect that this process was paused, and extend other members' deadlines by the pause."""
        late = now - self._deadline
        if late <= self._config.stall_s or not self._membership.table.peers():
            return
        self._counters.stalls += 1
        self._health.worse()
        # Work such as a new ring stalls all members at once, before any late ack can show it.
        self._membership.congestion.record_stall(now, late)
        self._membership.postpone(late)
        for detector in self._detectors:
            detector.postpone(late)

    def _gossip_if_due(self, now: float) -> None:
        """Send the queued updates to a few random partners at this site, if a round is due."""
        if now < self._gossip_at or not (peers := self._membership.near_partners()):
            return
        fanout = min(self._config.gossip_fanout, len(peers))
        for peer in self._random.sample(peers, fanout):
            if not self._membership.queue:
                break
            self._gossip_at = now + self._config.gossip_interval_s * self._membership.slowdown(now)
            self._outbox.send(peer.address, Gossip(), to=peer.node)

    def _sync_if_due(self, now: float) -> None:
        """Start the periodic push-pulls: one within this site, and one with another site."""
        if now < self._sync_at:
            return
        interval_s = self._config.sync_interval_s * self._membership.slowdown(now)
        # Vary the interval at random, from half to one and a half times its length.
        self._sync_at = now + interval_s * (0.5 + self._random.random())
        for peers in (self._membership.near_partners(), self._membership.far_partners()):
            if peers:
                self._start_push_pull(self._random.choice(peers).address)

    def _sync_payloads_if_due(self, now: float) -> None:
        """Start a push-pull with a live member for which this node has no payloads.

        After a restart, this node learns from a ping that a member is alive, but the gossip about
        that member's payloads may have ended earlier. This push-pull fetches any such payloads long
        before the next periodic push-pull would.
        """
        if now < self._payload_sync_at:
            return
        lacking = [peer for peer in self._membership.table.peers() if not peer.payloads]
        self._payload_sync_at = math.inf
        if lacking and self._payload_backoff_s < self._config.sync_interval_s:
            peer = self._random.choice(lacking)
            if not self._membership.is_partner(peer.node):
                # Otherwise, all nodes would connect to a member that has just started.
                peer = self._random.choice(self._membership.near_partners() or lacking)
            self._start_push_pull(peer.address)
            # Back off, because the member may have no payloads at all.
            self._payload_backoff_s *= 2
            self._payload_sync_at = now + self._payload_backoff_s

    def _reconnect_if_due(self, now: float) -> None:
        """Start a push-pull with a seed or former member at whose address no live member is known.

        This heals network partitions. It also finds a node that left and was restarted without
        seeds. The addresses are tried round robin rather than at random, so each is tried within a
        bounded time, unless there are more addresses or members than `GossipConfig.partners`.
        """
        if now < self._reconnect_at:
            return
        if self._membership.table.peers():
            attempts = 1
            wait_s = self._config.reconnect_interval_s
        else:
            attempts = CONCURRENT_SEEDS_MAX
            wait_s = self._config.period_s
        self._reconnect_at = now + wait_s * self._membership.congestion.factor(now)
        unreached = self._unreached_addresses()
        for _ in range(min(attempts, len(unreached))):
            if 0 < self._config.partners < len(unreached):
                # Otherwise all nodes would connect to the same address at the same time.
                self._reconnect_turn = self._random.randrange(len(unreached))
            self._reconnect_turn += 1
            if self._takes_turn(len(unreached)):
                self._start_push_pull(unreached[self._reconnect_turn % len(unreached)])
        # Not all addresses had their turn, so give this site's members an extra attempt.
        if self._membership.sites and len(unreached) > attempts:
            self._reconnect_near()

    def _takes_turn(self, lost: int) -> bool:
        """Decide whether this node is among the few that now contact one of ``lost`` addresses."""
        if not self._membership.is_sparse:
            return True
        # The probability is such that about `RECONNECTORS` of the live members contact each
        # address.
        return self._random.random() * self._membership.table.live_count < RECONNECTORS * lost

    def set_seeds(self, seeds: Sequence[str]) -> None:
        """Replace the seed addresses that are used to find the cluster."""
        self._seeds, self._unreached = tuple(seeds), None

    def set_removed(self, nodes: Container[bytes]) -> None:
        """Replace the nodes that will never be members again."""
        self._membership.removed = nodes

    def set_optional(self, nodes: Container[bytes]) -> None:
        """Replace the nodes that a member table need not have."""
        self._membership.optional = nodes

    def _on_link_made(self, now: float, address: str) -> None:
        """Immediately contact a node that was cut off or restarted, now that it is connected."""
        if address in self._unreached_addresses():
            self._start_push_pull(address)
        else:
            self._detector_at(address).on_link_made(now, address)

    def _unreached_addresses(self) -> list[str]:
        """Return the addresses of seeds and of down or left members that no live member uses.

        The result is cached until a member's address or liveness changes.
        """
        if self._unreached is None:
            me = self._membership.table.me
            reached = {peer.address for peer in self._membership.table.peers()}
            gone = [m.address for m in self._membership.table if not m.is_live and m is not me]
            reached.add(me.address)
            wanted = [address for address in (*self._seeds, *gone) if address not in reached]
            # Remove duplicates but keep the order. A seed may also be a member that is down.
            self._unreached = list(dict.fromkeys(wanted))
        return self._unreached

    # --- received messages --------------------------------------------------------------

    def _receive(self, now: float, message: Message) -> None:
        """Merge the sender's record and the updates in a message, and then handle its body."""
        self._counters.received += 1
        if message.cluster != self._cluster:
            self._counters.other_cluster += 1
            return
        sender = message.sender
        if sender.node == self._membership.me.node:
            self._counters.from_self += 1
            return
        was_alone = not self._membership.table.peers()
        self._membership.apply(now, Update(sender.core()))
        self._direct.receive(now, message)
        from_push_pull = isinstance(message.body, States)
        for update in message.updates:
            if self._membership.sites.is_hearsay(sender.node, update.member.node):
                self._membership.apply_hearsay(now, update)
            else:
                self._membership.apply(now, update, from_push_pull=from_push_pull)
        self._handle_body(now, message)
        if was_alone and self._membership.table.peers():
            # This is the first contact with the cluster, so fetch the full member table.
            self._start_push_pull(sender.address)

    def _handle_body(self, now: float, message: Message) -> None:
        """Handle a step of a probe, or of a push-pull (see `gossip.push_pull` for their order)."""
        sender, table = message.sender, self._membership.table
        match message.body:
            case Ping(sequence, target):
                self._detector.on_ping(sender, sequence, target)
            case Ack(sequence):
                self._membership.congestion.record_ack(now, sender.node, sequence)
                self._detector_awaiting(sequence).on_ack(sender.node, sequence)
                self._prompt_refutation(sender)
            case Nack(sequence):
                self._detector_awaiting(sequence).on_nack(sender.node, sequence)
            case PingRequest():
                self._detector_of(message.body.target).on_ping_request(now, sender, message.body)
            case TableSummary(summary):
                if summary != self._membership.summary():
                    self._outbox.send(sender.address, first_answer(table), to=sender.node)
            case RangeDigests(entries):
                for low, high in differing_ranges(table, entries):
                    for page in digest_pages(table, low, high):
                        self._outbox.send(sender.address, page, to=sender.node)
            case Digests():
                to_send, to_ask = differences(table, message.body)
                self._send_states(sender, to_send, to_ask)
            case States(wanted):
                self._send_states(sender, wanted, ())
            case Gossip():
                self._prompt_refutation(sender)

    def _prompt_refutation(self, sender: Member) -> None:
        """Tell ``sender`` if this node does not consider it alive, so that it can refute that.

        This is used for messages that would otherwise get no reply. One message is enough, because
        the sender then refutes with a higher incarnation.
        """
        known = self._membership.table.get(sender.node)
        if known is None or known.precedence() <= sender.precedence():
            # The sender's own record would win a merge, so it has nothing to refute.
            return
        if self._membership.buddy_update(sender.node, sender.address) is not None:
            # The outbox attaches that update to the empty message.
            self._outbox.send(sender.address, Gossip(), to=sender.node)

    # --- sent messages ------------------------------------------------------------------

    def _leave(self, now: float) -> None:
        """Stop probing, and tell a few partners that this node has left."""
        self._membership.leave(now)
        for detector in self._detectors:
            detector.stop()
        peers = self._membership.partners()
        for peer in self._random.sample(peers, min(LEAVE_MESSAGES_MAX, len(peers))):
            self._outbox.send(peer.address, Gossip(), to=peer.node)

    def _start_push_pull(self, address: str) -> None:
        self._counters.syncs += 1
        # Attach no queued updates, because there may be no node at this address.
        self._outbox.send_with(address, TableSummary(self._membership.summary()))

    def _send_states(self, to: Member, to_send: Iterable[bytes], to_ask: Iterable[bytes]) -> None:
        """Send ``to`` the records of the nodes in ``to_send``, and request those in ``to_ask``."""
        wanted = tuple(to_ask)
        if wanted:
            # Send the request separately, because it may not fit into one message with the records.
            self._outbox.send_with(to.address, States(wanted))
        known = [self._membership.full_update(node) for node in to_send]
        bytes_max = MESSAGE_BYTES_MAX - OVERHEAD_BYTES_MAX
        for group in split([update for update in known if update is not None], bytes_max):
            self._outbox.send_with(to.address, States(), group)

    # --- changes ------------------------------------------------------------------------

    def _take_changes(self, now: float) -> list[Change]:
        """Return the changes to report, and update the probe order and the timers for them."""
        changes = self._membership.take_changes()
        for change in changes:
            if isinstance(change, MemberChanged):
                # The cache of `_unreached_addresses` depends on each member's address and liveness.
                if _reached_at(change.before) != _reached_at(change.after):
                    self._unreached = None
                if change.after is not None:
                    self._update_probe_order(change.before, change.after)
                    self._schedule_payload_sync(now, change.before, change.after)
                    if change.after.state is not State.ALIVE:
                        self._direct.release(now, change.after.node)
        if not changes:
            return changes
        return changes + self._membership.take_changes()  # `release` may have added changes.

    def _schedule_payload_sync(self, now: float, before: Member | None, after: Member) -> None:
        """Schedule a push-pull if a member has just become live and its payloads are unknown.

        This applies only if this node has published payloads itself.
        """
        is_back = after.is_live and (before is None or not before.is_live)
        if is_back and self.me.payloads and not after.payloads:
            self._payload_backoff_s = self._config.period_s
            self._payload_sync_at = min(self._payload_sync_at, now + self._payload_backoff_s)

    def _update_probe_order(self, before: Member | None, after: Member) -> None:
        """Add a member that has become live to the probe order. Give a suspect an extra probe."""
        if after.node == self._membership.me.node or not after.is_live:
            return
        if after.state is State.SUSPECT:
            # Only about `SUSPECT_PROBERS` of the nodes that probe the member give it that extra
            # probe.
            probers = min(self._membership.table.live_count, self._config.partners or math.inf)
            if self._random.random() * probers < SUSPECT_PROBERS:
                self._detector_of(after.node).order.add_suspect(after.node)
        elif before is None or not before.is_live:
            self._detector_of(after.node).order.add(after.node)

    def _check(self) -> None:
        """Assert the invariants of all components."""
        self._membership._check()
        for detector in self._detectors:
            detector._check()


def _reached_at(member: Member | None) -> tuple[str, bool] | None:
    return None if member is None else (member.address, member.is_live)


def _checked(me: Member) -> Member:
    """Return ``me`` without payloads. Raises `GossipError` if other nodes would reject the
    record."""
    try:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(me.core()), type=Member)
    except msgspec.MsgspecError as error:
        raise GossipError(f"this node's own record is out of bounds: {error}") from error
