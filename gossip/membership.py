"""This node's view of all members. `Membership` takes updates and produces change events.

    an update from another node ---+                     +--> the member table
    an unanswered probe -----------+--> merge, refute ---+--> the queue of updates to gossip
    an expired suspicion ----------+                     +--> the changes to report

`gossip.swim` decides which nodes to contact, and when. A member is *near* if it is at this node's
site, and otherwise *far* (see `gossip.sites`). A cluster is *sparse* if it is so large that each
node contacts only some members, its *partners* (see `gossip.partners`).

Invariants:

- A member has a `Suspicion` if and only if its state is suspect.
- Only this node increases its own incarnation.
- This node's payloads come from `set_payload`, or from other nodes after a restart.

Sources: Das et al. 2002 (SWIM), section 4.2 (suspicion and refutation); Dadgar et al. 2018
(Lifeguard), IV.B (confirmations). As in memberlist, a "down" record that arrives in a push-pull
only makes a live member suspect. Otherwise, after a network partition heals, each side would
declare the other side's members down.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec

from .config import GossipConfig
from .congestion import Congestion
from .dissemination import CORE, Key, UpdateQueue, retransmissions
from .errors import GossipError
from .events import Change, MemberChanged, PayloadChanged
from .machines import Machines
from .members import (
    INCARNATION_MAX,
    PAYLOAD_BYTES_MAX,
    TOPIC_MAX,
    VERSION_MAX,
    Member,
    Payload,
    State,
    merge,
)
from .messages import Update
from .partners import Partners, choose_partners
from .sites import Sites, far_config
from .suspicion import LocalHealth, Suspicion
from .table import MemberTable

FAR_SENDS = 1
"""Number of times that a node sends an update about its own site to each other site. Its neighbours
send the update too, and the receiver spreads it within the other site."""
EAGER_MEMBERS_MAX = 32
"""Maximum number of live members among which every update is relayed the full number of times."""
LAZY_SENDS = 4
"""Number of times that a node of a larger cluster relays a payload of a lazy topic."""


class Membership:
    """The member table, the suspicions, and the queue of updates to disseminate."""

    def __init__(self, config: GossipConfig, me: Member, health: LocalHealth) -> None:
        self._config = config
        self._health = health
        self._suspicions: dict[bytes, Suspicion] = {}
        self._next_expiry: float | None = None
        """The earliest deadline of any suspicion, or None if it must be recomputed."""
        self._changes: list[Change] = []
        self.table = MemberTable(me, members_max=config.members_max)
        self.queue = UpdateQueue(config.queue_max)
        self.sites = Sites(me.node, {})
        self.machines = Machines({})
        self.removed: Container[bytes] = ()
        """The nodes that will never be members again (see `Agent.set_removed`)."""
        self.optional: Container[bytes] = ()
        """The nodes that a member table need not have (see `Agent.set_optional`)."""
        self._partners = Partners(self.table, config.partners)
        self.congestion = Congestion(config)
        self._far_config = far_config(config)
        self._far_queues: dict[str | None, UpdateQueue] = {}
        """A queue for each other site, so that messages to a lost site cannot use up `queue`."""
        self.me = me.core()
        """This node's record without its payloads, which is included in every message."""
        self.refutations = 0
        self.not_admitted = 0
        self.queue.put((me.node, CORE))

    def take_changes(self) -> list[Change]:
        """Return the changes since the previous call, in order."""
        if not self._changes:
            return []
        changes, self._changes = self._changes, []
        return changes

    def report(self, change: Change) -> None:
        """Report a change that does not affect the table."""
        self._changes.append(change)

    def set_sites(self, by_node: Mapping[bytes, str]) -> None:
        """Replace the sites of all members."""
        self.sites, self._next_expiry = Sites(self.me.node, by_node), None
        self._far_queues = {
            site: self._far_queues.get(site) or UpdateQueue(self._config.queue_max)
            for site in self.sites.others
        }

    def set_machines(self, by_node: Mapping[bytes, str]) -> None:
        """Replace the machines of all members."""
        self.machines, self._next_expiry = Machines(by_node), None

    def near_peers(self) -> list[Member]:
        """Return the other live members at this node's site. Do not modify the result."""
        return self.sites.near(self.table.peers())

    @property
    def is_sparse(self) -> bool:
        """Whether there are more members than partners. Members that seem to be down count too."""
        return 0 < self._config.partners < len(self.table) - 1

    def slowdown(self, now: float) -> float:
        """Return the multiplier for the intervals of gossip and push-pulls."""
        if not self.is_sparse:
            return 1
        # Stalls and local health react first, before the late acks have arrived.
        congestion = self.congestion
        return max(congestion.factor(now), congestion.stall_factor(now), self._health.multiplier)

    def partners(self) -> list[Member]:
        """Return the live members that this node contacts regularly. Do not modify the result."""
        return self._partners.at(self.sites)

    def is_partner(self, node: bytes) -> bool:
        """Return whether a live member is among the `partners`."""
        partners = self.partners()
        # If all live members are partners, both are the same list, and no search is needed.
        return partners is self.table.peers() or any(each.node == node for each in partners)

    def near_partners(self) -> list[Member]:
        """Return the partners at this node's site. Do not modify the result."""
        return self.sites.near(self.partners())

    def far_partners(self) -> list[Member]:
        """Return the partners at other sites."""
        return self.sites.far(self.partners())

    def summary(self) -> int:
        """Return the table's summary without the `optional` nodes that are down or have left.

        O(n) if any member is down or has left, and otherwise O(1).
        """
        table, summary = self.table, self.table.summary
        if table.live_count < len(table):
            for member in table:
                if not member.is_live and member.node in self.optional:
                    summary ^= table.fingerprint(member.node)
        return summary

    # --- updates about other members ----------------------------------------------------

    def apply(self, now: float, update: Update, *, from_push_pull: bool = False) -> None:
        """Merge a received update into the member table. O(1).

        ``from_push_pull`` says that the update comes from a comparison of member tables, so it may
        be much older than gossip.
        """
        member = update.member
        if member.node == self.me.node:
            # Being suspected is a sign that this node itself is slow or cut off.
            if member.state is State.SUSPECT and _must_be_refuted(self.me, member):
                self._health.worse()
            self._apply_to_me(now, member)
            return
        known = self.table.get(member.node)
        if known is None and not self._try_admit(now, member):
            return
        # A doubtful report that a live member is down only makes it suspect, so it can refute.
        is_newly_down = member.state is State.DOWN and known is not None and known.is_live
        if is_newly_down and (from_push_pull or self._may_still_refute(now, member)):
            member = msgspec.structs.replace(member, state=State.SUSPECT)
        merged = member if known is None else merge(known, member)
        self._store(now, known, merged, from_push_pull=from_push_pull)
        # If the reported suspicion is the current one, its accusers count as confirmations.
        if member.state is State.SUSPECT and merged.precedence() == member.precedence():
            self._confirm(merged.node, update.accusers)

    def _may_still_refute(self, now: float, member: Member) -> bool:
        """Return whether it is too early to believe a report that ``member`` is down.

        A node that is cut off from a large cluster declares one partner after another down, and is
        still gossiping about them when it returns. They have never heard of its suspicion.
        """
        if not self.is_sparse:
            return False
        known, suspicion = self.table.get(member.node), self._suspicions.get(member.node)
        # Believe the report only once this node has itself suspected this incarnation for the base
        # time of a suspicion.
        if known is None or suspicion is None or known.incarnation != member.incarnation:
            return True
        return now < suspicion.started_at + self._config.suspicion_periods * self._config.period_s

    def apply_hearsay(self, now: float, update: Update) -> None:
        """Handle an update whose sender is at neither this node's site nor the member's site.

        Such an update may only show that an unknown or failed member is alive, or make this node
        refute a claim about itself. See `Sites.is_hearsay`.
        """
        member = update.member
        known = self.table.get(member.node)
        if member.node == self.me.node:
            self._apply_to_me(now, member)
        elif member.state is State.ALIVE and (known is None or known.state is not State.ALIVE):
            self.apply(now, update)

    def suspect(self, now: float, node: bytes) -> None:
        """Mark a live member as suspect, because this node could not reach it."""
        known = self.table.get(node)
        if known is None or not known.is_live:
            return
        self._store(now, known, msgspec.structs.replace(known, state=State.SUSPECT))
        self._confirm(node, (self.me.node,))

    def expire_suspicions(self, now: float) -> None:
        """Mark a suspect member as down if it has not refuted the suspicion in time."""
        for node in [node for node in self._suspicions if self._deadline_of(node) <= now]:
            known = self.table.get(node)
            assert known is not None
            self._store(now, known, msgspec.structs.replace(known, state=State.DOWN))

    def next_expiry(self) -> float:
        """Return the time at which the next suspicion expires. There must be at least one
        suspect."""
        if self._next_expiry is None:
            self._next_expiry = min(self._deadline_of(node) for node in self._suspicions)
        return self._next_expiry

    def postpone(self, seconds: float) -> None:
        """Extend all suspicions after this process was paused and could not receive refutations."""
        self._next_expiry = None
        for suspicion in self._suspicions.values():
            suspicion.started_at += seconds

    def forget_gone(self, now: float) -> None:
        """Remove the members that went down or left at least ``forget_after_s`` ago. O(n).

        The members in `removed` do not have to wait that long.
        """
        overdue = set(self.table.gone_before(now - self._config.forget_after_s))
        for node in self.table.gone_before(now):
            # The addresses of another site are needed to find it again, however long that takes.
            if (node in overdue or node in self.removed) and not self.sites.is_far(node):
                self._forget(node)
        self.table.drop_forgotten(self.removed)

    # --- this node ----------------------------------------------------------------------

    def set_payload(self, now: float, topic: int, version: int, data: bytes) -> None:
        """Publish a payload of this node. Raises `GossipError` like `check_payload`."""
        self.check_payload(topic, version, data)
        me = self.table.me
        # Merging a record that has only the new payload keeps the state and the other payloads.
        published = Member(me.node, me.name, me.address, payloads={topic: Payload(version, data)})
        self.table.put(merge(me, published), now=now)
        self._enqueue((me.node, topic))

    def check_payload(self, topic: int, version: int, data: bytes) -> None:
        """Check a payload that this node is about to publish.

        Raises `GossipError` if an argument is out of range, or if ``version`` is not higher than
        the topic's previous version.
        """
        if not 0 <= topic <= TOPIC_MAX:
            raise GossipError(f"topic {topic}; it must be from 0 to {TOPIC_MAX}")
        if not 0 <= version <= VERSION_MAX:
            raise GossipError(f"version {version}; it must be from 0 to {VERSION_MAX}")
        if len(data) > PAYLOAD_BYTES_MAX:
            raise GossipError(f"{len(data)} bytes; a payload has at most {PAYLOAD_BYTES_MAX}")
        known = self.table.me.payloads.get(topic)
        if known is not None and version <= known.version:
            raise GossipError(
                f"version {version} of topic {topic}; it must be above {known.version}"
            )

    def set_address(self, now: float, address: str) -> None:
        """Publish a new address, with a higher incarnation so that other nodes accept it."""
        me = self.table.me
        if address != me.address:
            incarnation = min(me.incarnation + 1, INCARNATION_MAX)
            after = msgspec.structs.replace(me, address=address, incarnation=incarnation)
            self._store(now, me, after)

    def leave(self, now: float) -> None:
        """Set this node's state to left."""
        me = self.table.me
        self._store(now, me, msgspec.structs.replace(me, state=State.LEFT))

    def _apply_to_me(self, now: float, member: Member) -> None:
        """Handle a record about this node: refute it if necessary, and adopt newer payloads."""
        me = self.table.me
        if _must_be_refuted(me, member):
            self.refutations += 1
            incarnation = min(member.incarnation + 1, INCARNATION_MAX)
            self._store(now, me, msgspec.structs.replace(me, incarnation=incarnation))
            me = self.table.me
        # Newer payloads date from before a restart. This node must continue from their versions.
        published = Member(me.node, me.name, me.address, payloads=member.payloads)
        self._store(now, me, merge(me, published))

    # --- updates to send ----------------------------------------------------------------

    def full_update(self, node: bytes) -> Update | None:
        """Return an update with a node's complete record, or None if the node is unknown."""
        member = self.table.get(node)
        return None if member is None else self._update(member, member.payloads)

    def next_updates(self, to: bytes = b"") -> tuple[Update, ...]:
        """Return the queued updates for a message to the node ``to``, and count them as sent."""
        # Each other site has its own queue. All other receivers share `queue`.
        queue = self._far_queues.get(self.sites.of(to), self.queue)
        if not queue:
            return ()
        updates: dict[Key, Update] = {}  # Built to measure their size, and reused below.

        def bytes_of(key: Key) -> int:
            node, topic = key
            updates[key] = self._update_on(node, (topic,))
            return updates[key].bytes_max()

        # An update is repeated several times within this site, but rarely to another site.
        near_sends = retransmissions(self.table.live_count, self._config.retransmit_factor)
        keys = queue.take(
            bytes_max=self._config.piggyback_bytes_max,
            sends_max=near_sends if queue is self.queue else FAR_SENDS,
            bytes_of=bytes_of,
        )
        # Combine the keys of one node into a single update.
        topics_by_node: dict[bytes, list[int]] = {}
        for node, topic in keys:
            topics_by_node.setdefault(node, []).append(topic)
        return tuple(
            updates[node, topics[0]] if len(topics) == 1 else self._update_on(node, topics)
            for node, topics in topics_by_node.items()
        )

    def buddy_update(self, node: bytes, address: str) -> Update | None:
        """Return the update that tells ``node`` that it is not considered alive at ``address``.

        Returns None if the member is unknown, or is alive at that address. The update goes first in
        any message to the member, so that a suspect learns of the suspicion as early as possible
        and can refute it (Lifeguard's "buddy system").
        """
        known = self.table.get(node)
        if known is None or (known.state is State.ALIVE and known.address == address):
            return None
        return self._update(known, {})

    def _update_on(self, node: bytes, topics: Sequence[int]) -> Update:
        """Return an update with the record of ``node``, and only the payloads of ``topics``."""
        member = self.table.get(node)
        assert member is not None
        payloads = {topic: member.payloads[topic] for topic in topics if topic != CORE}
        update = self._update(member, payloads)
        if member.state is State.DOWN and CORE not in topics:
            # Only the payload is new. The "down" state may be outdated, for example after a network
            # partition, and must not override "alive" on nodes that can reach the member.
            return Update(msgspec.structs.replace(update.member, state=State.SUSPECT))
        return update

    def _update(self, member: Member, payloads: Mapping[int, Payload]) -> Update:
        suspicion = self._suspicions.get(member.node)
        accusers = () if suspicion is None else tuple(suspicion.accusers)
        # Send only the selected payloads instead of all the member's payloads.
        if member.payloads and payloads is not member.payloads:
            member = msgspec.structs.replace(member, payloads=payloads)
        return Update(member, accusers)

    # --- keeping table, suspicions, queue and changes consistent ------------------------

    def _store(
        self, now: float, before: Member | None, after: Member, *, from_push_pull: bool = False
    ) -> None:
        """Store a record in the table, queue its changes for gossip, and report them."""
        if after is before or after == before:
            return
        self._next_expiry = None
        self.table.put(after, now=now)
        if before is None or before.precedence() != after.precedence():
            self._start_or_end_suspicion(now, before, after)
            self._relay((after.node, CORE), is_old=from_push_pull and before is None)
            self._changes.append(MemberChanged(before, after))
        known = {} if before is None else before.payloads
        for topic, payload in after.payloads.items():
            if known.get(topic) != payload:
                # A first payload, or one of a lazy topic, is probably old news if a push-pull
                # brought it.
                is_routine = topic not in known or topic in self._config.lazy_topics
                self._relay((after.node, topic), is_old=from_push_pull and is_routine)
                self._changes.append(PayloadChanged(after.node, topic, *payload))
        if after.node == self.me.node:
            self.me = after.core()

    def _relay(self, key: Key, *, is_old: bool) -> None:
        """Queue a change for gossip. ``is_old`` means that most members probably know it.

        With more than `EAGER_MEMBERS_MAX` live members, an old change is not queued. A node that
        starts among 1,000 members would otherwise repeat their records for minutes.
        """
        count = self.table.live_count
        if count <= EAGER_MEMBERS_MAX:
            self._enqueue(key)
        elif not is_old:
            _, topic = key
            if topic in self._config.lazy_topics:
                # Queue it as if it had been sent often already, so that only `LAZY_SENDS` sends
                # remain.
                sends_max = retransmissions(count, self._config.retransmit_factor)
                self._enqueue(key, sent=max(0, sends_max - LAZY_SENDS))
            else:
                self._enqueue(key)

    def _enqueue(self, key: Key, sent: int = 0) -> None:
        self.queue.put(key, sent)
        # Other sites are told only about the members at this site.
        if not self.sites.is_far(key[0]):
            for queue in self._far_queues.values():
                queue.put(key)

    def _start_or_end_suspicion(self, now: float, before: Member | None, after: Member) -> None:
        """Start a suspicion if the member is newly suspect, and end it in any other state."""
        if after.state is not State.SUSPECT:
            self._suspicions.pop(after.node, None)
        elif (
            before is None or before.state != after.state or before.incarnation != after.incarnation
        ):
            probers = self._probers_of(after.node) if self.machines.are_few else None
            factor = self.congestion.factor(now)
            self._suspicions[after.node] = Suspicion(now, factor=factor, probers=probers)

    def _probers_of(self, node: bytes) -> set[bytes]:
        """Return the members at this site that probe ``node``, which are its partners."""
        others = [each.node for each in (self.me, *self.near_peers()) if each.node != node]
        return choose_partners(node, others, self._config.partners or len(others))

    def _confirm(self, node: bytes, accusers: Iterable[bytes]) -> None:
        """Add ``accusers`` to the suspicion of ``node``, and gossip it again if any is new."""
        suspicion = self._suspicions[node]
        # The first accuser starts the suspicion, and only the others are confirmations.
        accusers_max = self._config.confirmations + 1
        machine_of, has_new = self.machines.of, False
        for accuser in accusers:
            if machine_of(accuser) not in map(machine_of, suspicion.accusers):
                has_new |= suspicion.confirm(accuser, accusers_max)
        if has_new:
            self._next_expiry = None
            self.queue.put((node, CORE))

    def _deadline_of(self, node: bytes) -> float:
        """Return the time at which the suspect ``node`` will be declared down."""
        return self._suspicions[node].deadline(
            self._far_config if self.sites.is_far(node) else self._config,
            members=self.table.live_count,
            confirmers=self._confirmers_of(node),
        )

    def _confirmers_of(self, node: bytes) -> int:
        """Return the number of members or machines at this site that could confirm a suspicion.

        Suspects do not count, because a node that does not reply cannot confirm anything.
        """
        if (probers := self._suspicions[node].probers) is not None:
            members = filter(None, map(self.table.get, probers))
            machines = {self.machines.of(m.node) for m in members if m.state is State.ALIVE}
            # The suspect's machine may have failed as a whole. Another one is the first accuser.
            return max(0, len(machines - {self.machines.of(node)}) - 1)
        if self.sites:
            return sum(peer.state is State.ALIVE for peer in self.near_peers())
        return self.table.count(State.ALIVE) - 1

    def _try_admit(self, now: float, member: Member) -> bool:
        """Return whether a new member can be added, evicting a down or left member if necessary."""
        if self.table.is_forgotten(member):
            return False
        if member.state is not State.ALIVE and member.node in self.removed:
            return False
        if self.table.is_full:
            gone = self.table.gone_before(now)
            if not gone:
                self.not_admitted += 1
                return False
            self._forget(gone[0])
        return True

    def _forget(self, node: bytes) -> None:
        for queue in (self.queue, *self._far_queues.values()):
            queue.discard_node(node)
        self.congestion.forget(node)
        self.congestion.forget_pings(node)
        self._changes.append(MemberChanged(self.table.forget(node), None))

    def _check(self) -> None:
        """Assert the invariants of this class, of the table and of the queue."""
        self.table._check()
        self.queue._check()
        suspects = {member.node for member in self.table if member.state is State.SUSPECT}
        assert suspects == self._suspicions.keys()
        if suspects and self._next_expiry is not None:
            assert self._next_expiry == min(map(self._deadline_of, suspects))
        assert self.me == self.table.me.core()
        assert self.me.state in (State.ALIVE, State.LEFT)
        for node in suspects:
            assert len(self._suspicions[node].accusers) <= self._config.confirmations + 1


def _must_be_refuted(me: Member, other: Member) -> bool:
    """Return whether other nodes might prefer ``other`` to this node's own record, ``me``."""
    if other.incarnation != me.incarnation:
        return other.incarnation > me.incarnation
    # With equal incarnations, a wrong address or name can win a merge (see `gossip.members`).
    if (other.address, other.name) != (me.address, me.name):
        return True
    return other.state > me.state
