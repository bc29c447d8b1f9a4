"""Builds the cluster status: the members, their stats, and why the cluster has not settled yet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from dynamo_py.cluster.changes.duplicate_names import duplicate_name_waits
from dynamo_py.cluster.changes.replica_count import replica_count_waits
from dynamo_py.cluster.changes.staging import staged_waits
from dynamo_py.cluster.maps.members import LEAVING, MEMBER
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import DRAINED, ClusterView, NodeView
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.ring import NEIGHBOURS_MIN
from dynamo_py.server.admin.all_members import stats_of_all
from dynamo_py.server.admin.lost_majorities import lost_majorities
from dynamo_py.storage.replica.roster.masks import decode_mask
from dynamo_py.storage.replica.roster.roster import PLACEHOLDER
from dynamo_py.wire.client.cluster import NodeStatus, Reason, Status
from dynamo_py.wire.peer.membership import NodeFacts
from dynamo_py.wire.reasons import compat, sentences

UNKNOWN = -1
"""Stands in the status for each figure of a member that has sent no stats."""

Stats = Mapping[bytes, NodeFacts | None]

GOSSIP_MS = 5000
"""A member whose addresses gossip has not delivered within this time is really down."""


class ClusterStatus:
    """Reports the status of the cluster from one node's point of view."""

    def __init__(
        self, membership: Membership, peers: PeerAsking, *, monotonic: Callable[[], float]
    ) -> None:
        self._membership = membership
        self._peers = peers
        self._monotonic = monotonic
        self._states: dict[bytes, tuple[str, float]] = {}
        """The state of each member, and the time at which this node first saw it in that state."""
        membership.observe(self._record_states)

    async def status(self) -> Status:
        """Query all members for their stats, and return the status of the cluster."""
        view = self._membership.view
        stats = await stats_of_all(self._peers, view)
        answered = all(stats[seen.node] is not None for seen in view.others_up)
        is_agreed = answered and _is_agreed(view, stats) and _have_same_addresses(view, stats)
        is_agreed = is_agreed and not self._awaits_addresses(view)
        ahead_ms = self._membership.clocks_ahead_ms
        # Comparing the whole cluster state takes more requests, so the stats must agree first.
        is_converged = is_agreed and (await self._membership.agreement()).is_converged
        wait_reasons = waiting_for(view, stats, ahead_ms)
        warnings = _warnings(view, stats)
        return Status(
            view.cluster,
            view.table.version,
            f"{view.table.digest:016x}",
            is_converged,
            [
                self._node_status(view, seen, stats[seen.node], ahead_ms.get(seen.node, 0))
                for seen in sorted(view.nodes.values(), key=lambda seen: seen.name)
            ],
            [sentences.wait_line(each) for each in wait_reasons],
            view.ring.partitions,
            view.ring.replicas,
            view.oldest_release,
            [sentences.warning_line(each) for each in warnings],
            lost_majorities(view, stats),
            wait_reasons=wait_reasons,
            warning_reasons=warnings,
            machines_left=_machines_left(view),
        )

    def _awaits_addresses(self, view: ClusterView) -> bool:
        """Return whether a member may seem down only because gossip has not yet described it.

        A node that has just joined sees all others like that, so it has no member to compare with.
        """
        unknown = (node for node, seen in view.nodes.items() if not seen.client_address)
        return any(node not in view.up and self._state_ms(node) < GOSSIP_MS for node in unknown)

    def _record_states(self, view: ClusterView) -> None:
        """Remember since when each member has been in its current state, such as up or down."""
        now_s = self._monotonic()
        before = self._states
        self._states = {}
        for node, seen in view.nodes.items():
            known = before.get(node)
            is_unchanged = known is not None and known[0] == seen.state
            self._states[node] = before[node] if is_unchanged else (seen.state, now_s)

    def _state_ms(self, node: bytes) -> int:
        _, since_s = self._states.get(node, ("", self._monotonic()))
        return max(0, int((self._monotonic() - since_s) * 1000))

    def _node_status(
        self, view: ClusterView, seen: NodeView, found: NodeFacts | None, ahead_ms: int
    ) -> NodeStatus:
        """Return one member's row of the status. ``found`` is None if it has sent no stats."""
        return NodeStatus(
            seen.name,
            seen.node.hex(),
            seen.client_address,
            seen.zone,
            seen.weight,
            seen.membership,
            DRAINED if found and found.drained else seen.state,
            len(view.placement_of(seen.node).ring.tokens_of(seen.node)),
            found.bytes if found else UNKNOWN,
            found.keys if found else UNKNOWN,
            found.hints if found else UNKNOWN,
            found.incomplete if found else UNKNOWN,
            seen.http_address,
            found is not None and found.starting,
            seen.release,
            seen.machine,
            self._state_ms(seen.node),
            found is not None and found.disk_full,
            ahead_ms,
            view.regions[seen.region].name,
            found is not None and found.is_damaged,
            tuple(found.jobs) if found else (),
        )


def _machines_left(view: ClusterView) -> dict[str, int]:
    """Return `Ring.machines_left` by the region's name, unless it is 0."""
    rings = {each.name: view.placement_in(each.id).ring for each in view.regions.present}
    return {name: ring.machines_left for name, ring in rings.items() if ring.machines_left}


def _is_agreed(view: ClusterView, stats: Stats) -> bool:
    """Return whether all replies show the same members, and one ownership table per region."""
    tables = {
        (view.nodes[node].region, found.table_digest) for node, found in stats.items() if found
    }
    members = {found.members_digest for found in stats.values() if found}
    regions = {region for region, _ in tables}
    return len(members) == 1 and len(tables) == len(regions)


def _have_same_addresses(view: ClusterView, stats: Stats) -> bool:
    """Return whether gossip has told all nodes the addresses of the same live members.

    A node learns of a new member before gossip delivers its addresses, and takes it to be down
    until then.
    """
    lists = (found.without_address for found in stats.values() if found)
    return len({view.up.intersection(each) for each in lists if each is not None}) <= 1


def _warnings(view: ClusterView, stats: Stats) -> list[Reason]:
    """Return the warnings about the whole cluster, followed by each member's own warnings."""
    warnings = [sentences.other(text) for text in view.placement_warnings()]
    for found in filter(None, stats.values()):
        warnings += [each._replace(node=found.name) for each in compat.own_warnings_of(found)]
    return warnings


def waiting_for(view: ClusterView, stats: Stats, ahead_ms: Mapping[bytes, int]) -> list[Reason]:
    """Return each reason why the cluster is not yet stable and healthy.

    ``ahead_ms`` contains the clock offset of each node whose clock is wrong.
    """
    return [
        *(
            reason._replace(node=seen.name)
            for seen in sorted(view.nodes.values(), key=lambda seen: seen.name)
            for reason in _node_waits(view, seen, stats[seen.node], ahead_ms.get(seen.node, 0))
        ),
        *map(sentences.other, duplicate_name_waits(view)),
        *staged_waits(view.members),
        *replica_count_waits(view, stats),
        *_tombstone_waits(stats),
        *map(sentences.all_purging_blocked, _blocking_all_purges(view)),
    ]


def _blocking_all_purges(view: ClusterView) -> list[str]:
    """Return the names of the members that are down and may have records of any partition.

    Every purge of tombstones has to wait for such a member. In a large region, a member normally
    stores only the partitions that its *listing* in the roster names. In a small region, all
    members may have all partitions, so that is not worth reporting.
    """
    old_members = frozenset(view.members.old_members)

    def is_everywhere(seen: NodeView) -> bool:
        if (listing := view.roster.listings.get(seen.node)) is None:
            # Without a listing, only a member from before neighbourhoods can have records.
            return seen.node in old_members
        if listing.version == PLACEHOLDER:  # Such a member has not written its own listing yet.
            return True
        lists_all = decode_mask(listing.partitions).bit_count() == view.ring.partitions
        return lists_all and len(view.nodes_in(seen.region)) > NEIGHBOURS_MIN

    # A region of up to `NEIGHBOURS_MIN` members counts as small.
    if not view.members.has_neighbourhoods and len(view.local_nodes) <= NEIGHBOURS_MIN:
        return []
    return sorted(n.name for n in view.nodes.values() if n.node not in view.up and is_everywhere(n))


def _node_waits(
    view: ClusterView, seen: NodeView, found: NodeFacts | None, ahead_ms: int
) -> Iterator[Reason]:
    """Yield each problem or unfinished change on one node."""
    yield from map(sentences.other, _health_waits(view, seen, found, ahead_ms))
    if found is not None and seen.state in ("up", DRAINED):
        # The reasons why the node cannot hand tokens over. Older releases send only text.
        yield from compat.blocked_tokens_of(found)
    yield from map(sentences.other, _membership_waits(view, seen, found))


def _health_waits(
    view: ClusterView, seen: NodeView, found: NodeFacts | None, ahead_ms: int
) -> Iterator[str]:
    """Yield each problem with one member's health, as a phrase that follows its name.

    ``found`` is None if the member has sent no stats. ``ahead_ms`` is 0 unless its clock is wrong.
    """
    if found is not None and found.drained:
        yield "is drained: it serves clients again once it is restarted"
    if seen.state not in ("up", DRAINED):
        yield f"is {seen.state}"
    elif found is None:
        yield "does not answer"
    else:
        if found.table_digest != f"{view.placement_of(seen.node).table.digest:016x}":
            yield "has another ownership table"
        if found.starting:
            yield "is starting: it checks whether its data is up to date"
        elif found.incomplete:
            yield f"has {counted(found.incomplete, 'incomplete copy', 'incomplete copies')}"
        if ahead_ms:
            side = "ahead" if ahead_ms > 0 else "behind"
            yield f"has a wrong clock, {abs(ahead_ms) // 1000} s {side}: set it"
        if found.disk_full:
            yield "takes only deletes: its disk is full, free some space"
        if found.hints:
            yield f"keeps {counted(found.hints, 'hint', 'hints')} for others"


def _membership_waits(view: ClusterView, seen: NodeView, found: NodeFacts | None) -> Iterator[str]:
    """Yield a phrase if the member is still leaving, or still waits for its first token.

    A member of weight 0 never gets a token. Neither does a *spare*, whose share is too small.
    """
    tokens = len(view.placement_of(seen.node).ring.tokens_of(seen.node))
    if seen.membership == LEAVING:
        left = counted(tokens, "token", "tokens") if tokens else "copies or hints"
        yield f"is leaving: it has {left} to give away"
    elif seen.membership == MEMBER and seen.weight and not tokens and not (found and found.spare):
        yield "owns no token yet"


def spare_warning(partitions: int) -> str:
    """Return the warning for a node whose share of the ring is too small for a single token."""
    return (
        f"gets no token, because its share of the {partitions} partitions is less than one: it"
        " serves requests, but stores no replicas until another node leaves"
    )


def _tombstone_waits(stats: Stats) -> list[Reason]:
    """Return each reason that blocks tombstone collection, with the number of keys."""
    keys: Counter[str] = Counter()
    for found in filter(None, stats.values()):
        for count, reason in found.forgetting:  # The keys that cannot be purged yet, by reason.
            keys[reason] += count
    return [sentences.tombstones_blocked(count, reason) for reason, count in sorted(keys.items())]


def counted(count: int, one: str, several: str) -> str:
    """Format a count with the singular or plural form of its noun."""
    return f"{count} {one if count == 1 else several}"
