"""Combines the cluster state with gossip into a `ClusterView` of the members and their liveness.

A change of the cluster state reaches all nodes as follows:

1. The node that makes the change sends the new entries to every member that is up. In a large
   cluster, it sends them only to its gossip partners, and each node relays them to its own.
2. Gossip carries a digest of each node's state. Once the cluster uses neighbourhoods, gossip is
   *direct*: a node's digest reaches only the members that exchange probes with it, its *contacts*.
   These are mainly its partners (see `gossip.direct`).
3. If a partner's digest shows that a node has missed something (`FetchPolicy`), the node fetches
   that partner's state and merges it.

Users and rights are accepted only from nodes that have presented a node certificate. While security
is being enabled in a running cluster, a node can still join without a certificate, and such a node
must not be able to add admins.

Gossip also carries each node's addresses, the nodes for which it holds hints, the number of batches
that its store has committed, and the error of its clock. The gossip failure detector only decides
which nodes are up. It never causes data to move. Each region is a gossip *site*, so the nodes of a
region decide among themselves which of them are up.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, NamedTuple

import msgspec
import trio

from dynamo_py import gossip
from dynamo_py.cluster.fetch_policy import FetchPolicy
from dynamo_py.cluster.gossip_inbox import GossipInbox
from dynamo_py.cluster.maps.members import zone_of
from dynamo_py.cluster.progress_reports import ProgressReports
from dynamo_py.cluster.state import ClusterState
from dynamo_py.cluster.view import DOWN, DRAINED, SUSPECT, UP, ClusterView, NodeView, Placement
from dynamo_py.errors import UNREADABLE, DynamoError, StorageError
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.environment import Environment
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.replica.roster.roster import NO_ROSTER, RosterSnapshot
from dynamo_py.wire.levels import (
    LEVEL_WITH_LARGE_CLUSTERS,
    LEVEL_WITH_LOST_MACHINES,
    LEVEL_WITH_NEIGHBOURHOODS,
    LEVEL_WITH_OPTIONAL_MEMBERS,
    LEVEL_WITH_PURGING,
    LEVEL_WITH_REGIONS,
    LEVEL_WITH_SHARED_HOLDS,
    LEVEL_WITH_TRANSACTIONS,
    UNKNOWN_LEVEL,
)
from dynamo_py.wire.peer.membership import GetTable, GetTableDigests, Gossip, Table, TableDigests

CATCH_UP_S = 1.0
"""Maximum time for which a request waits for the state of other nodes."""
FETCH_S = 5.0
"""Timeout for fetching another member's cluster state."""
GOSSIP_PARTNERS = 12
"""Maximum number of members in each region to which gossip keeps a node's links open."""
HINT_TARGETS_MAX = 128
"""Maximum number of nodes that `HintTargets` lists. If there are more, it sets ``anybody``."""
POLL_S = 2.0
"""Timeout for asking a member for its digests."""
RECHECK_S = 5.0
"""Interval at which a cluster with neighbourhoods compares new partners and retries a purge."""
SOURCES_MAX = 2
"""Maximum number of members per region whose state a request fetches in a large cluster."""
SETTLE_S = 0.2
"""Delay before digests are compared, so that a change that was sent directly can arrive first."""
OLDER_AFTER_TURNS = 5
"""Number of attempts after which a node also fetches the state of remote nodes that seem older."""
RETRY_S = 1.0
"""Delay before the state is fetched again from members whose digest still differs."""

_STATES = {
    gossip.State.ALIVE: UP,
    gossip.State.SUSPECT: SUSPECT,
    gossip.State.DOWN: DOWN,
    gossip.State.LEFT: DOWN,
}

log = get_logger("dynamo_py.cluster.membership")


class Addresses(msgspec.Struct, frozen=True, array_like=True):
    """The addresses that a node publishes by gossip."""

    peer: str
    client: str
    http: str
    level: int = 0
    """The node's protocol level, which says which messages and formats it supports."""
    drained: bool = False
    """Whether clients should use other nodes until this node is restarted."""
    processes: int = 1
    """The number of nodes that are started together with this one, including itself."""


class StateDigest(msgspec.Struct, frozen=True, array_like=True):
    """The digests of a node's cluster state. Nodes with equal digests have equal states."""

    version: int
    table: int
    members: int
    buckets: int
    access: int = 0


class StateAgreement(NamedTuple):
    """The result of comparing this node's state with the states of all members that are up."""

    is_converged: bool
    """Whether they all have this node's state."""
    is_known_to_all: bool
    """Whether they all have this node's state, and no member is down."""
    has_current_users: bool
    """Whether they all have this node's users, and include a majority of this region."""


class HintTargets(msgspec.Struct, frozen=True, array_like=True):
    """The nodes for which a node holds hints, sorted by id.

    If there are too many to list, ``anybody`` is set instead.
    """

    targets: list[bytes]
    anybody: bool = False


class Topic[T](msgspec.Struct, frozen=True):
    """One kind of gossip payload, with its number and its decoder."""

    number: int
    decoder: msgspec.msgpack.Decoder[T]
    absent: T
    """The value to assume for a member that has not published this payload."""
    unreadable: T
    """The value to assume if this release cannot decode the payload."""

    def read(self, data: bytes) -> T:
        """Decode a payload. Return `unreadable` if that fails."""
        try:
            return self.decoder.decode(data)
        except UNREADABLE:
            return self.unreadable

    def of(self, member: gossip.Member | None) -> T:
        """Return the latest value that ``member`` has published for this topic."""
        payload = None if member is None else member.payloads.get(self.number)
        return self.absent if payload is None else self.read(payload.data)


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder
NO_ADDRESSES = Addresses("", "", "", UNKNOWN_LEVEL)
ADDRESSES = Topic(1, _decoder(Addresses), NO_ADDRESSES, NO_ADDRESSES)
STATE_DIGEST = Topic[StateDigest | None](2, _decoder(StateDigest | None), None, None)
HINT_TARGETS = Topic(3, _decoder(HintTargets), HintTargets([]), HintTargets([], anybody=True))
PROGRESS = Topic[int](4, _decoder(Annotated[int, msgspec.Meta(ge=0)]), 0, 0)
CLOCK = Topic(5, _decoder(int), 0, 0)
"""The number of milliseconds by which a member's clock is ahead of the cluster time."""
LAZY_TOPICS = frozenset((STATE_DIGEST.number, PROGRESS.number))
"""The payloads that all members publish after each change of the state."""


class Membership:
    """Maintains this node's view of the cluster. `run` keeps the view up to date."""

    def __init__(
        self,
        state: ClusterState,
        environment: Environment,
        links: Links,
        *,
        me: bytes,
        name: str,
        addresses: Addresses,
        seeds: tuple[str, ...],
        remembered: Mapping[bytes, str],
        levels: Mapping[bytes, int],
    ) -> None:
        """``remembered`` and ``levels`` hold the members' last known peer addresses and levels."""
        self._last_levels = dict(levels)
        self.state, self._links = state, links
        self._wall_ms, self._monotonic = environment.clock.wall_ms, environment.clock.monotonic
        self._payload_version = 0
        self._published: dict[int, bytes] = {}
        """The last payload that this process has published, by topic."""
        self._remembered = dict(remembered)
        self._handshake_addresses: dict[bytes, tuple[str, int]] = {}
        """For each node, the address from `record_address`, and the version of the addresses that
        the node had published at that time."""
        self._hint_targets, self._roster = HINT_TARGETS.absent, NO_ROSTER
        self._is_view_outdated = False
        self._work, self._changed = Signal(), trio.Event()
        self._on_view: Subscribers[[ClusterView]] = Subscribers()
        self.on_placement: Subscribers[[Placement]] = Subscribers()
        """Called with the previous placement whenever the view gets a new placement."""
        self.is_placing = False
        """Whether a new placement is still being announced to the other parts of this node."""
        config = gossip.GossipConfig()
        self._agent = gossip.Agent(
            cluster=state.cluster_id,
            me=gossip.Member(me, name, addresses.peer),
            seeds=tuple(seed for seed in seeds if seed != addresses.peer),
            send=self._send,
            clock=environment.clock.monotonic,
            generator=random.Random(environment.random.getrandbits(64)),
            config=replace(config, lazy_topics=LAZY_TOPICS, partners=GOSSIP_PARTNERS),
        )
        self._inbox, self._fetches = GossipInbox(self._agent.receive), FetchPolicy()
        self.reports = ProgressReports(self._agent, PROGRESS.number, config, self._monotonic)
        self._agent.subscribe(self._on_gossip)
        self._agent.after_changes(self._rebuild_if_outdated)
        self._publish(ADDRESSES, addresses)
        # Replace any clock error that an earlier process of this node has published.
        self._publish(CLOCK, 0)
        self._me, self._name, self._addresses = me, name, addresses
        self._sites: dict[bytes, str] = {}
        self._catch_ups, self._catch_up_lock = 0, trio.Lock()
        self._is_fetching_remote = False
        self._on_members()
        self.view = self._build()
        self._set_machines()
        self._set_optional()
        state.on_change.subscribe(self._on_state)
        state.on_decided.subscribe(self._on_decided)
        self._publish_digest()

    # --- the view -----------------------------------------------------------------------------

    def observe(self, observer: Callable[[ClusterView], None]) -> None:
        """Call ``observer`` with the current view now, and later with each new view."""
        self._on_view.subscribe(observer)
        observer(self.view)

    @property
    def changed(self) -> trio.Event:
        """An event that is set when the view next changes."""
        return self._changed

    @property
    def is_large(self) -> bool:
        """Whether there are too many members for all of them to be gossip partners."""
        return len(self.view.nodes) > GOSSIP_PARTNERS + 1

    @property
    def is_gossip_direct(self) -> bool:
        """Whether digests and progress reach only a node's partners, instead of all members."""
        return self.state.members.has_neighbourhoods

    @property
    def is_converged(self) -> bool:
        """Whether gossip shows no live member with another state. See also `agreement`."""
        mine = self._own_digest()
        # With direct gossip, compare only the partners. Any other member may have sent its digest
        # once, with a single probe, and none of its later digests.
        others = self._partners() if self.is_gossip_direct else self.view.others_up
        return all(self._digest_of(n.node) == mine for n in others if self._is_heard(n.node))

    async def agreement(self, wait_s: float = POLL_S) -> StateAgreement:
        """Compare states with all members that are up. With direct gossip, ask each for its digest.

        A member that does not answer within ``wait_s`` counts as having a different state.
        """
        found: dict[bytes, StateDigest | None] = {}

        async def poll(seen: NodeView) -> None:
            with suppress(DynamoError):
                reply = await self._links.ask(
                    seen.peer_address, GetTableDigests(), wait_s=wait_s, node=seen.node
                )
                if isinstance(reply, TableDigests):
                    found[seen.node] = self._comparable(seen.node, STATE_DIGEST.read(reply.payload))

        if self.is_gossip_direct:
            await fan_out(poll, self.view.others_up)
        else:
            found.update((seen.node, self._digest_of(seen.node)) for seen in self.view.others_up)
        view, mine = self.view, self._own_digest()
        # A member whose digest is unknown adds None, which differs from every digest.
        digests = {found.get(seen.node) for seen in view.others_up}
        has_majority = view.units.is_majority(view.up)
        is_converged = digests <= {mine}
        have_same_users = all(each and each.access == mine.access for each in digests)
        return StateAgreement(
            is_converged=is_converged,
            is_known_to_all=is_converged and len(view.up) == len(view.nodes),
            has_current_users=has_majority and have_same_users,
        )

    def digests(self) -> TableDigests:
        """Return the reply to `GetTableDigests`."""
        return TableDigests(_encode(self._own_digest()))

    def slowdown(self) -> float:
        """See `gossip.Agent.slowdown`."""
        return self._agent.slowdown()

    def regular_partners(self) -> set[bytes]:
        """Return the partners that this node has in its region while all members are up.

        Partners on this node's machine are left out, because a rollback hits them too.
        """
        others = [node for node in self.view.local_nodes if node != self._me]
        partners = gossip.choose_partners(self._me, others, GOSSIP_PARTNERS)
        return set(self.view.units.apart_from(self._me, partners))

    def report_receivers(self) -> set[bytes]:
        """Return the members on this region's other machines that get this node's reports.

        This includes the likely partners of which a starting node has no gossip record yet.
        """
        partners = (each.node for each in self._agent.partners())
        unknown = {node for node in self.regular_partners() if self._agent.member(node) is None}
        return unknown.union(self.view.units.apart_from(self._me, partners))

    def has_announced_stop(self, node: bytes) -> bool:
        """Return whether ``node`` is down because it has stopped gracefully."""
        member = self._agent.member(node)
        return member is not None and member.state is gossip.State.LEFT

    def progress_of(self, node: bytes) -> int:
        """Return the count of committed batches that ``node`` last published, or 0.

        The count may come from a process that has since been restarted.
        """
        return max(self._latest(PROGRESS, node), self.reports.stored.get(node, 0))

    def _latest[T](self, topic: Topic[T], node: bytes) -> T:
        payload = self._agent.payload(node, topic.number)
        return topic.absent if payload is None else topic.read(payload.data)

    @property
    def clocks_ahead_ms(self) -> dict[bytes, int]:
        """The nodes whose clocks are wrong, and how far each is ahead (negative if behind)."""
        found = {member.node: CLOCK.of(member) for member in self._agent.members()}
        return {node: ahead_ms for node, ahead_ms in found.items() if ahead_ms}

    # --- input from other nodes ---------------------------------------------------------------

    def receive(self, payload: bytes) -> None:
        """Process a gossip message from a peer."""
        self._inbox.receive(payload)

    def receive_table(self, table: Table, *, is_authenticated: bool) -> bool:
        """Merge a peer's state if it belongs to this cluster. Return whether anything changed.

        ``is_authenticated`` is False if nodes use certificates and the peer has not presented a
        node certificate. The peer's users and rights are then ignored.
        """
        if not is_authenticated:
            table = msgspec.structs.replace(table, access=[])
        if not self.state.members.regions.merged(table.regions).present:
            # The two sides of a network split have removed each other's regions, so merging would
            # leave no region and stop both. Learn only the other side's members, so that `Removal`
            # rejects them and decides which side stays.
            regions = self.state.members.regions
            ours = {entry.id for entry in regions.present}
            theirs = [entry for entry in table.members if entry.region not in ours]
            return table.cluster_id == self.state.cluster_id and self.state.merge((), theirs)
        is_new = table.cluster_id == self.state.cluster_id and self.state.merge_table(table)
        if is_new and self._is_relayed(table):
            self._on_decided(table)  # Pass the news on to this node's own partners.
        return is_new

    def link_lost(self, address: str, *, has_moved_there: bool = False) -> None:
        """Ask the failure detector to check the peer at ``address``, whose link was lost.

        ``has_moved_there`` means that a different member than expected answered at that address.
        """
        self._agent.link_lost(address)
        if has_moved_there:
            return
        # Discard the addresses that were learned in a handshake and lead to this link.
        lost = [node for node, (at, _) in self._handshake_addresses.items() if at == address]
        for node in lost:
            # The address may have belonged to a process on a duplicate of the member's data
            # directory, and that process has now stopped.
            del self._handshake_addresses[node]
        if lost:
            self._rebuild()

    def link_made(self, address: str) -> None:
        """Tell gossip to contact the newly linked peer, unless the peer is known to be up."""
        self._agent.link_made(address)
        # The new link may be authenticated, in which case the peer's users and rights now count.
        self._work.set()

    def remember(self, node: bytes, address: str) -> None:
        """Use this peer address for ``node`` until the node publishes its own."""
        self._remembered[node] = address
        self._rebuild()

    def set_roster(self, roster: RosterSnapshot) -> None:
        """Put a new roster into the view immediately, because purges compare it."""
        self._roster = roster
        self.view = replace(self.view, roster=roster)

    def set_seeds(self, seeds: Sequence[str]) -> None:
        """Tell gossip to look for members at these addresses too."""
        self._agent.set_seeds(seeds)

    def set_removed(self, nodes: Container[bytes]) -> None:
        """Tell gossip to forget these removed nodes for good."""
        self._agent.set_removed(nodes)

    def set_addresses(self, addresses: Addresses) -> None:
        """Publish new addresses for this node."""
        self._addresses = addresses
        self._agent.set_address(addresses.peer)
        self._publish(ADDRESSES, addresses)
        self._rebuild()

    def record_address(self, node: bytes, address: str) -> None:
        """Use a peer address learned in a handshake, until ``node`` next publishes its addresses.

        Waiting for gossip is not enough. If this node expects a different member at that address,
        it refuses to connect there, so the published address might never arrive.
        """
        self._handshake_addresses[node] = (address, _address_version(self._agent.member(node)))
        self._rebuild()

    # --- what this node publishes -------------------------------------------------------------

    def publish_hint_targets(self, targets: tuple[bytes, ...]) -> None:
        """Publish the nodes for which this node holds hints. ``targets`` are sorted node ids."""
        can_be_listed = len(targets) <= HINT_TARGETS_MAX
        self._hint_targets = (
            HintTargets(list(targets)) if can_be_listed else HintTargets([], anybody=True)
        )
        self._publish(HINT_TARGETS, self._hint_targets)
        self._rebuild()

    def publish_progress(self, sequence: int) -> None:
        """Publish the number of batches that this node's store has committed."""
        # The first payload of a process goes to all members, and only later ones go directly to
        # the partners (see `_publish`). So the first report is published twice.
        if self.is_gossip_direct and PROGRESS.number not in self._published:
            self._publish(PROGRESS, sequence)
        self._publish(PROGRESS, sequence)

    def send_progress_if_cut_off(self) -> bool:
        """Send the last progress report to other members if the gossip partners are silent.

        Return whether it was sent. `ProgressReports.substitutes` chooses the receivers.
        """
        if substitutes := self.reports.substitutes(self.view):
            report = gossip.Payload(self._next_version(), self._published[PROGRESS.number])
            self._agent.send_direct_payload(substitutes, PROGRESS.number, report)
        return bool(substitutes)

    def publish_clock(self, ahead_ms: int) -> None:
        """Publish how far this node's clock is ahead of the cluster time; 0 if it is right."""
        if ahead_ms:
            log.error("this node's clock is wrong", node=self._name, ahead_s=ahead_ms // 1000)
        else:
            log.info("this node's clock is right again", node=self._name)
        self._publish(CLOCK, ahead_ms)

    def _publish_digest(self) -> None:
        self._fetches.add(self._own_digest(), self._monotonic())
        self._publish(STATE_DIGEST, self._own_digest())

    def _publish[T](self, topic: Topic[T], payload: T) -> None:
        """Publish a payload by gossip. A *direct* payload reaches only this node's contacts."""
        number, version, data = topic.number, self._next_version(), _encode(payload)
        # The first payload of each process goes to all members, to replace its predecessor's.
        is_direct = self.is_gossip_direct and number in LAZY_TOPICS and number in self._published
        self._published[number] = data
        if is_direct:
            self._agent.set_direct_payload(number, version, data, is_urgent=topic is STATE_DIGEST)
        else:
            self._agent.set_payload(number, version, data)

    def _next_version(self) -> int:
        """Return a payload version higher than any that this node has used, even before a
        restart."""
        # The gossip agent may already hold a payload from an earlier process, for which
        # `_republish` has not been called yet.
        known = max((payload.version for payload in self._agent.me.payloads.values()), default=0)
        self._payload_version = max(self._payload_version + 1, known + 1, self._wall_ms())
        return self._payload_version

    def _republish(self, other: gossip.PayloadChanged) -> None:
        """Publish a payload again if another process with this node's id has overwritten it.

        That process is either an earlier process whose clock was ahead, or a process that runs on a
        duplicate of the data directory.
        """
        mine = self._published.get(other.topic)
        if mine not in (None, other.data):
            self._agent.set_payload(other.topic, self._next_version(), mine)

    # --- background tasks -------------------------------------------------------------------------

    async def run(self) -> None:
        """Run gossip, and keep the cluster state in sync with the other members, until
        cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._agent.run)
            nursery.start_soon(self._inbox.run)
            nursery.start_soon(self._synchronise, nursery)

    async def announce_stop(self) -> None:
        """Announce that this node is shutting down, so that other nodes do not wait for it."""
        await self._agent.leave()

    async def _synchronise(self, nursery: trio.Nursery) -> None:
        """Keep fetching the state of partners whose digest differs, until cancelled."""
        while True:
            await trio.sleep(SETTLE_S)
            # Partners in other regions are handled by a separate task.
            remote = self._nodes_with_other_state(is_remote=True, includes_older=True)
            if remote and not self._is_fetching_remote:
                self._is_fetching_remote = True
                nursery.start_soon(self._synchronise_remote)
            differing = self._nodes_with_other_state(is_remote=False)
            for partner in differing:
                await self._synchronise_if_due(partner)
            await self.purge_deleted()
            # The wait needs a timeout, because no event tells this node that it has a new contact,
            # or that the members beyond its partners are ready for a purge.
            with trio.move_on_after(self._pause_s(is_differing=bool(differing))):
                await self._work.wait()

    def _pause_s(self, *, is_differing: bool) -> float:
        """Return how long `_synchronise` waits for an event before it compares states anyway."""
        if is_differing:
            return RETRY_S
        if not self.is_gossip_direct:
            return math.inf
        # Until the first digest of a partner has arrived, check again soon.
        has_compared = any(self._is_heard(each.node) for each in self._agent.partners())
        return RECHECK_S if has_compared else SETTLE_S

    async def _synchronise_remote(self) -> None:
        """Fetch from other regions in a separate task, so that timeouts delay no local fetch."""
        try:
            for turn in itertools.count():
                await trio.sleep(RETRY_S)
                differing = self._nodes_with_other_state(is_remote=True, includes_older=True)
                if not differing:
                    return
                # At first, skip the nodes with an older table, because they should fetch from this
                # node. They cannot if a removed region has admitted this node, so later attempts
                # include them.
                if turn < OLDER_AFTER_TURNS:
                    differing = self._nodes_with_other_state(is_remote=True)
                if due := list(filter(self._is_due, differing)):
                    # Fetch from only one partner per attempt, and from a different one each time.
                    await self._synchronise_if_due(due[turn % len(due)])
        finally:
            self._is_fetching_remote = False

    async def purge_deleted(self) -> None:
        """Purge the entries of deleted users, rights and bucket properties, if that is safe.

        Only one node does this: of the members that are up and support purging, the member with the
        lowest id. It waits until all members are up and have the same state. If any member runs a
        release that cannot purge, it disables purging instead.
        """
        view = self.view
        # A mixed cluster has a member whose release cannot purge.
        is_mixed = bool(view.members_known_to_lack(LEVEL_WITH_PURGING))
        # `view.nodes` is sorted by id, so its first member has the lowest id.
        if not is_mixed and next(iter(view.nodes), None) != self._me:
            return  # The usual case, which needs no walk over the members.
        can_purge = (n for n in view.up if view.nodes[n].is_known_to_support(LEVEL_WITH_PURGING))
        if min(can_purge, default=None) != self._me:
            return
        if not (is_mixed or await self._is_ready_to_purge()):
            return
        try:
            await self.state.purge_deleted(is_allowed=not is_mixed)
        except StorageError as error:
            log.debug("entries of what is gone are not dropped yet", reason=error.message)

    async def _is_ready_to_purge(self) -> bool:
        """Return whether enough deleted entries have piled up, and all members have this state."""
        maps = (self.state.buckets, self.state.access)
        # Check the cheap conditions first, because `agreement` may have to ask every member.
        seems_agreed = len(self.view.up) == len(self.view.nodes) and self.is_converged
        # `with_floor` returns the same map if it has too few deleted entries to purge.
        if not seems_agreed or all(each.with_floor(is_raised=True) is each for each in maps):
            return False
        return (await self.agreement()).is_known_to_all

    def _nodes_with_other_state(
        self, *, is_remote: bool, includes_older: bool = False
    ) -> list[gossip.Member]:
        """Return the gossip partners that are up and have a different state.

        Nodes with an older ownership table are omitted by default, because by the same rule they
        will fetch the state from this node. ``is_remote`` selects the nodes that are not known to
        be in this region, instead of the nodes that are.
        """
        mine = self._own_digest()
        own_site = self._sites.get(self._me)
        differing = []
        for partner in self._agent.partners():
            # Include members that this node knows only from gossip, because all the members in its
            # own state may be gone.
            is_unlisted = self.state.members.get(partner.node) is None
            is_alive = partner.state is gossip.State.ALIVE
            if not (partner.node in self.view.up or (is_unlisted and is_alive)):
                continue
            theirs = self._digest_of(partner.node)
            if theirs is None or theirs == mine:
                continue
            if theirs.version < mine.version and not includes_older:
                continue
            is_at_other_site = self._sites.get(partner.node) != own_site
            if is_at_other_site == is_remote:
                differing.append(partner)
        return differing

    def _is_heard(self, node: bytes) -> bool:
        """Return whether gossip keeps this node informed of the digest of ``node``."""
        return not self.is_gossip_direct or self._agent.is_contact(node)

    def _digest_of(self, node: bytes) -> StateDigest | None:
        is_heard = self._is_heard(node)
        return self._comparable(node, self._latest(STATE_DIGEST, node)) if is_heard else None

    def _comparable(self, node: bytes, digest: StateDigest | None) -> StateDigest | None:
        """Return a node's digest, but with this node's users and rights if it is unauthenticated.

        Its users and rights are then never merged, so fetching its state again would not help.
        """
        if digest and self._links.is_unauthenticated(self.view.address_of(node)):
            return msgspec.structs.replace(digest, access=self.state.access.digest)
        return digest

    def _is_due(self, partner: gossip.Member) -> bool:
        """Return whether the partner's digest differs, and `FetchPolicy` allows a fetch now."""
        theirs = self._digest_of(partner.node)
        is_due = self._fetches.is_due(theirs, self._monotonic(), members=len(self.view.nodes))
        return is_due and theirs not in (None, self._own_digest())

    async def _synchronise_if_due(self, partner: gossip.Member) -> None:
        theirs = self._digest_of(partner.node)
        address = self.view.address_of(partner.node) or partner.address
        if self._is_due(partner) and await self._synchronise_with(partner.name, address):
            self._fetches.add(theirs, self._monotonic())

    def _partners(self) -> list[NodeView]:
        view = self.view
        return [view.nodes[each.node] for each in self._agent.partners() if each.node in view.up]

    def state_sources(self) -> list[NodeView]:
        """Return the members from which a request should fetch the latest state.

        These are all members that are up, or a few partners in each region of a large cluster.
        """
        if not self.is_large:
            return self.view.others_up
        due = {each.node for each in self._agent.partners() if self._is_due(each)}
        by_region: dict[str, list[NodeView]] = {}
        # Prefer the partners that are neither suspect nor drained, and then those due for a fetch.
        for seen in sorted(self._partners(), key=lambda n: (n.state != UP, n.node not in due)):
            by_region.setdefault(seen.region, []).append(seen)
        return [seen for nodes in by_region.values() for seen in nodes[:SOURCES_MAX]]

    async def fetch_state(self) -> None:
        """Fetch and merge the states of the `state_sources`, without waiting for gossip."""
        async with trio.open_nursery() as nursery:
            for seen in self.state_sources():
                nursery.start_soon(self._synchronise_with, seen.name, seen.peer_address)

    async def catch_up(self, wait_s: float) -> None:
        """Run `fetch_state` for a request, for at most ``wait_s`` and `CATCH_UP_S`.

        All requests that arrive during one fetch share the next fetch.
        """
        started = self._catch_ups
        with trio.move_on_after(max(0.0, min(wait_s, CATCH_UP_S))):
            async with self._catch_up_lock:
                # If the count has changed, a fetch has started since this request arrived, and
                # covers it.
                if self._catch_ups == started:
                    self._catch_ups += 1
                    await self.fetch_state()

    async def _synchronise_with(self, name: str, address: str) -> bool:
        """Fetch and merge another node's state, and return whether that node has answered.

        Send the result back if that node is behind.
        """
        try:
            reply = await self._links.ask(address, GetTable(), wait_s=FETCH_S)
        except DynamoError as error:
            log.debug("state not fetched", node=name, reason=error.message)
            return False
        if isinstance(reply, Table):
            before = self.state.table.version
            is_authenticated = not self._links.is_unauthenticated(address)
            if self.receive_table(reply, is_authenticated=is_authenticated):
                log.info("newer state of the cluster received", node=name, before=before)
            if reply != self.state.message():
                log.info("newer state of the cluster sent", node=name)
                self._links.tell(address, self.state.message())
        return True

    # --- changes ------------------------------------------------------------------------------

    def _on_state(self, before: Placement) -> None:
        self.is_placing = self.state.placement is not before
        has_other_members = self.state.members is not self.view.members
        if has_other_members:
            self._on_members()
        self._publish_digest()
        self._rebuild()
        if self.is_placing:
            self.on_placement(before)
        self.is_placing = False
        if has_other_members:
            self._set_machines()

    def _on_members(self) -> None:
        """Pass a new member map to gossip, and discard what is known about removed nodes."""
        self._set_sites()
        members = self.state.members
        self._remembered = members.without_removed(self._remembered)
        self._handshake_addresses = members.without_removed(self._handshake_addresses)
        self._last_levels = members.without_removed(self._last_levels)

    def _set_machines(self) -> None:
        """Tell gossip which members of this region fail together."""
        view = self.view
        if not view.ring.machines:
            return
        shared = (nodes for nodes in view.units.grouped(view.local_nodes) if len(nodes) > 1)
        self._agent.set_machines({n: view.nodes[n].machine for nodes in shared for n in nodes})

    def _set_optional(self) -> None:
        """Tell gossip that member tables may differ in the records of removed nodes.

        A node that joins after a removal never takes that record, and the others keep it for a day.
        """
        # An older release counts every record, and would find even an equal table different.
        is_mixed = self.view.members_known_to_lack(LEVEL_WITH_OPTIONAL_MEMBERS)
        self._agent.set_optional(() if is_mixed else self.view.members.removed)

    def _set_sites(self) -> None:
        """Tell gossip each member's region as its site, if the cluster has several regions."""
        members, region = self.state.members, self.state.region
        # A removed region counts too, because nodes that it has admitted may still send gossip.
        if any(entry.region != region for entry in members.entries):
            sites = {entry.node: entry.region for entry in members.present} | {self._me: region}
            if sites != self._sites:
                self._sites = sites
                self._agent.set_sites(sites)

    def _is_relayed(self, news: Table) -> bool:
        """Return whether ``news`` travels from partner to partner. A whole state never does."""
        # News with regions, or with every token, is taken to be a whole state.
        is_whole = bool(news.regions) or len(news.entries) == news.partitions
        if is_whole or not self.is_large:
            return False
        return not self.view.members_known_to_lack(LEVEL_WITH_LARGE_CLUSTERS)

    def _on_decided(self, news: Table) -> None:
        """Send new entries to all members that are up, either directly or through partners.

        A member that misses them notices later that its digest differs, and fetches the state.
        """
        for seen in self._partners() if self._is_relayed(news) else self.view.others_up:
            self._links.tell(seen.peer_address, news)

    def _on_gossip(self, event: gossip.MemberChanged | gossip.PayloadChanged) -> None:
        """Handle a change that gossip reports. The view is rebuilt once, after all changes."""
        match event:
            case gossip.PayloadChanged(self._me):
                # A payload of this node's own id, which another process has published.
                self._republish(event)
            case gossip.PayloadChanged(topic=STATE_DIGEST.number):
                # Fetch that node's state, or purge deleted entries if all members now agree.
                self._work.set()
            case gossip.PayloadChanged(topic=PROGRESS.number | CLOCK.number):
                pass  # `progress_of` and `clocks_ahead_ms` read these payloads on demand.
            case gossip.PayloadChanged():
                self._is_view_outdated = True
            case gossip.MemberChanged(before, after):
                if after is not None:
                    self._log_change(before, after)
                    self._remembered.pop(after.node, None)
                elif before is not None and (address := self.view.address_of(before.node)):
                    # Gossip has forgotten the member.
                    # The member may still return with an empty disk, and is known by its address.
                    self._remembered[before.node] = address
                self._is_view_outdated = True

    def _log_change(self, before: gossip.Member | None, after: gossip.Member) -> None:
        was = None if before is None else before.state
        if was != after.state and after.node != self._me:
            log.info("member " + _STATES[after.state], node=after.name, address=after.address)
            if after.state is gossip.State.ALIVE:
                # The member is back, so dial it without waiting for the backoff.
                self._links.hurry(after.address)

    def _own_digest(self) -> StateDigest:
        return StateDigest(self.state.version, *self.state.digest())

    def _rebuild_if_outdated(self) -> None:
        if self._is_view_outdated:
            self._rebuild()

    def _rebuild(self) -> None:
        self._is_view_outdated = False
        self.view = self._build()
        self._set_optional()
        self._work.set()
        self._changed.set()
        self._changed = trio.Event()
        self._on_view(self.view)

    def _build(self) -> ClusterView:
        state = self.state
        known = {member.node: member for member in self._agent.members()}
        nodes = self._node_views(known)
        return ClusterView(
            me=self._me,
            cluster=state.cluster,
            cluster_id=state.cluster_id,
            placement=state.placement,
            members=state.members,
            nodes=nodes,
            up=frozenset(node for node, seen in nodes.items() if seen.state != DOWN),
            hinted=self._nodes_with_pending_hints(nodes, known),
            buckets=state.buckets,
            drained=frozenset(node for node, seen in nodes.items() if seen.state == DRAINED),
            access=state.access,
            region=state.region,
            remote=state.remote,
            roster=self._roster,
            last_levels=self._last_levels,
        )

    def _node_views(self, known: dict[bytes, gossip.Member]) -> dict[bytes, NodeView]:
        """Combine each member's entry with its gossip record, and update `_last_levels`."""
        # An address from a handshake counts until its node publishes addresses again.
        handshake_addresses = {
            node: address
            for node, (address, version) in self._handshake_addresses.items()
            if version == _address_version(known.get(node))
        }
        nodes = {}
        machines = self.state.members.machines
        for entry in self.state.members.present:
            member = known.get(entry.node)
            remembered = self._remembered.get(entry.node, "")
            if entry.node == self._me:
                addresses, liveness = self._addresses, UP
            else:
                addresses = ADDRESSES.of(member)
                liveness = DOWN if member is None else _STATES[member.state]
                if addresses.level != UNKNOWN_LEVEL:
                    self._last_levels[entry.node] = addresses.level
            # Prefer the published address, then the gossip record's, then the remembered one.
            peer = addresses.peer or (remembered if member is None else member.address)
            if handshake_addresses and entry.node != self._me:
                if entry.node in handshake_addresses:
                    peer = handshake_addresses[entry.node]
                elif peer in handshake_addresses.values():
                    peer = ""  # Another member has moved to this address.
                # A member without an address cannot be reached, whatever gossip says.
                if not peer:
                    liveness = DOWN
            if addresses.drained and liveness == UP:
                liveness = DRAINED
            nodes[entry.node] = NodeView(
                entry.node,
                entry.name,
                zone_of(entry),
                entry.weight,
                entry.state,
                liveness,
                peer,
                addresses.client,
                addresses.http,
                self._level_of(addresses),
                machines.get(entry.node, ""),
                entry.region,
                addresses.processes,
            )
        return nodes

    def _level_of(self, addresses: Addresses) -> int:
        """Return a member's level. If it is unknown, assume the level that handshakes demand."""
        if addresses.level != UNKNOWN_LEVEL:
            return addresses.level
        members = self.state.members
        if members.regions.has_lost_machines:
            return LEVEL_WITH_LOST_MACHINES
        if members.has_shared_holds:
            return LEVEL_WITH_SHARED_HOLDS
        if members.has_transactions:
            return LEVEL_WITH_TRANSACTIONS
        if members.has_neighbourhoods:
            return LEVEL_WITH_NEIGHBOURHOODS
        if members.regions.entries:
            return LEVEL_WITH_REGIONS
        return UNKNOWN_LEVEL

    def _nodes_with_pending_hints(
        self, nodes: dict[bytes, NodeView], known: dict[bytes, gossip.Member]
    ) -> frozenset[bytes]:
        """Return the nodes for which any member holds hints, even if that member is down."""
        hinted: set[bytes] = set()
        for node, seen in nodes.items():
            published = self._hint_targets if node == self._me else HINT_TARGETS.of(known.get(node))
            hinted.update(published.targets)
            if published.anybody:
                # The member has too many targets to list, so any other node of its region may be
                # one.
                unlisted = nodes.keys() - hinted - {node}
                hinted.update(other for other in unlisted if nodes[other].region == seen.region)
        return frozenset(hinted)

    def _send(self, address: str, payload: bytes) -> None:
        self._links.tell(address, Gossip(payload))


def _address_version(member: gossip.Member | None) -> int:
    """Return the version of the addresses that a member has published, or 0 if it has none."""
    payload = None if member is None else member.payloads.get(ADDRESSES.number)
    return 0 if payload is None else payload.version
