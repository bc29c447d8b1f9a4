"""One frozen snapshot of the cluster: members, who is up, placement, properties of buckets.

A request takes the `ClusterView` of its start, and uses it to the end. `Placement` derives the
preference lists from the ownership table, and a digest for each: two nodes that have the same
placement digest for a partition agree on its primaries.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice

import msgspec

from dynamo_py.cluster.maps.access import NOBODY, AccessMap
from dynamo_py.cluster.maps.buckets import NO_BUCKETS, BucketMap
from dynamo_py.cluster.maps.members import MemberMap, one_called
from dynamo_py.cluster.maps.ownership import OwnershipTable, digest_of
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.ring import (
    Change,
    PreferenceList,
    PreferenceLists,
    Ring,
    change_of,
    changes,
    partition_of,
    position_of,
)
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD, release_of
from dynamo_py.wire.peer.membership import TableEntry

UP = "up"
SUSPECT = "suspect"
DOWN = "down"
DRAINED = "drained"
"""It answers, but refuses clients until it is restarted."""
FALLBACKS_MAX = 16
"""Fallbacks that a request can turn to. If none of them answers, most of the cluster is gone."""


class NodeView(msgspec.Struct, frozen=True):
    """One member, as this node sees it. Addresses are empty until gossip has brought them."""

    node: bytes
    name: str
    zone: str
    weight: int
    membership: str
    state: str = DOWN
    peer_address: str = ""
    client_address: str = ""
    http_address: str = ""
    level: int = 0
    """The level of its messages and formats (`dynamo_py.wire.levels`), or `UNKNOWN_LEVEL`."""
    machine: str = ""
    """Empty while no member has named its machine."""


class Placement:
    """Preference lists and placement digests of one ownership table, computed when first needed."""

    def __init__(self, table: OwnershipTable, placed: Ring) -> None:
        self.table = table
        self.ring = placed
        self.partitions = placed.partitions
        self._lists = PreferenceLists(placed)
        self._digests: dict[int, int] = {}
        self._partitions: dict[bytes, frozenset[int]] = {}

    def after(self, table: OwnershipTable, placed: Ring) -> Placement:
        """The placement of a later table. What the changed entries do not affect is reused."""
        later = Placement(table, placed)
        later._lists = self._lists.after(placed)
        changed = {
            mine.token
            for mine, now in zip(self.table.entries, table.entries, strict=True)
            if mine is not now
        }
        mine, theirs = self.preference_lists, later.preference_lists
        later._digests = {
            partition: placement_digest
            for partition, placement_digest in self._digests.items()
            if mine[partition] is theirs[partition] and changed.isdisjoint(mine[partition].walked)
        }
        return later

    def changes_to(self, after: Placement) -> tuple[Change, ...]:
        """The primaries that each partition gains and loses if ``after`` replaces this. O(Q)."""
        pairs = zip(self.preference_lists, after.preference_lists, strict=True)
        return tuple(
            change
            for partition, (old, new) in enumerate(pairs)
            if old is not new and (change := change_of(partition, old, new)) is not None
        )

    @property
    def preference_lists(self) -> Sequence[PreferenceList]:
        """The lists of all partitions. A later placement reuses the object if nothing changed."""
        return self._lists.all()

    def preference_list(self, partition: int) -> PreferenceList:
        """The primaries of ``partition``, and the tokens that decide them."""
        return self._lists.of_partition(partition)

    def fallbacks(self, partition: int) -> Iterator[bytes]:
        """The nodes that stand in for the primaries, in order."""
        return self._lists.fallbacks(partition)

    def deciding_entries(self, partition: int) -> list[TableEntry]:
        """The table entries that decide who the primaries of ``partition`` are."""
        return [self.table.entries[token] for token in self._lists.of_partition(partition).walked]

    def digest(self, partition: int) -> int:
        """The digest of the deciding entries and the primaries of ``partition``; never 0.

        The primaries are part of it because zones and N, which are not in the table, also decide
        who they are.
        """
        found = self._digests.get(partition)
        if found is None:
            primaries = self.preference_list(partition).primaries
            found = digest_of(self.deciding_entries(partition), b"".join(primaries)) or 1
            self._digests[partition] = found
        return found

    @cached_property
    def whole_digest(self) -> int:
        """The digest of the placement of all partitions."""
        digests = map(self.digest, range(self.ring.partitions))
        return digest_of((), b"".join(each.to_bytes(8, "big") for each in digests))

    @cached_property
    def unspread_partitions(self) -> tuple[int, ...]:
        """The partitions that would get other primaries by `Ring.spreads_over_zones`."""
        ring = self.ring
        if ring.spreads_over_zones or not ring.has_few_zones:
            return ()
        spread = replace(ring, spreads_over_zones=True)
        return tuple(change.partition for change in changes(ring, spread))

    def partitions_of(self, node: bytes) -> frozenset[int]:
        """The partitions of which ``node`` is a primary."""
        found = self._partitions.get(node)
        if found is None:
            lists = enumerate(self.preference_lists)
            found = frozenset(partition for partition, each in lists if node in each.primaries)
            self._partitions[node] = found
        return found


class Route(msgspec.Struct, frozen=True):
    """The replicas of one partition, in the orders in which requests need them."""

    primaries: tuple[bytes, ...]
    nearest_first: tuple[bytes, ...]
    """The primaries: this node first, then those that are up, drained ones, those that are down."""
    replicas: tuple[bytes, ...]
    """The primaries by id: equal for all partitions with the same primaries."""
    fallbacks_up: tuple[bytes, ...]
    """The first `FALLBACKS_MAX` fallbacks that are up, in order; drained ones last."""
    placement_digest: int
    """`Placement.digest` of the partition."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """A snapshot of the cluster, replaced by another one at every change."""

    me: bytes
    cluster: str
    cluster_id: bytes
    placement: Placement
    members: MemberMap
    nodes: Mapping[bytes, NodeView]
    up: frozenset[bytes] = field(default_factory=frozenset)
    hinted: frozenset[bytes] = field(default_factory=frozenset)
    """Nodes for which some other node keeps hints: they may lack acknowledged writes."""
    buckets: BucketMap = NO_BUCKETS
    drained: frozenset[bytes] = field(default_factory=frozenset)
    """Nodes that may be stopped at any moment, and are asked last."""
    access: AccessMap = NOBODY
    _routes: dict[int, Route] = field(default_factory=dict, init=False, compare=False, repr=False)
    """Routes by partition, computed when first needed."""
    _client_digest: list[int] = field(default_factory=list, init=False, compare=False, repr=False)
    """Holds `client_digest` once it is computed, because every reply needs it."""

    @property
    def table(self) -> OwnershipTable:
        """The ownership table."""
        return self.placement.table

    @property
    def client_digest(self) -> int:
        """A digest of what clients get with the ring: owners, buckets, which nodes are drained."""
        if not self._client_digest:
            self._client_digest.append(self._compute_client_digest())
        return self._client_digest[0]

    def _compute_client_digest(self) -> int:
        digest = self.placement.table.digest ^ self.buckets.digest
        if self.ring.spreads_over_zones:
            digest ^= digest_of((), b"spreads over zones")
        if self.drained:  # So that clients hear of it by their next request to any node.
            digest ^= digest_of((), b"".join(sorted(self.drained)))
        return digest

    @property
    def ring(self) -> Ring:
        """The ring of the present owners."""
        return self.placement.ring

    def names_below(self, level: int) -> list[str]:
        """The names of the members that do not know what came with ``level``."""
        return sorted(member.name for member in self.nodes.values() if member.level < level)

    def check_level(self, level: int, what: str) -> None:
        """Raise unless all members know ``what``, which came with ``level``.

        `WrongState`, or `NodeUnavailable` where a member has not said yet which release it runs:
        one that has just joined soon does.
        """
        if older := self.names_below(level):
            kind = WrongState if self.level < level else NodeUnavailable
            raise kind(
                f"{what} need release {release_of(level)} on every node: upgrade"
                f" {', '.join(older)}, or start it if it is down",
                outcome="not_applied",
            )

    def partition_of(self, routing_key: bytes) -> int:
        """The partition of a key."""
        return partition_of(position_of(routing_key), self.placement.partitions)

    def preference_list(self, partition: int) -> PreferenceList:
        """The primaries of ``partition``, and the tokens that decide them."""
        return self.placement.preference_list(partition)

    def route(self, partition: int) -> Route:
        """The `Route` to the replicas of ``partition``."""
        found = self._routes.get(partition)
        if found is None:
            found = self._routes[partition] = self._make_route(partition)
        return found

    def _make_route(self, partition: int) -> Route:
        primaries = self.preference_list(partition).primaries
        fallbacks_up = (node for node in self.placement.fallbacks(partition) if node in self.up)
        drained = self.drained
        return Route(
            primaries,
            tuple(sorted(primaries, key=lambda n: (n != self.me, n not in self.up, n in drained))),
            tuple(sorted(primaries)),
            tuple(sorted(islice(fallbacks_up, FALLBACKS_MAX), key=drained.__contains__)),
            self.placement.digest(partition),
        )

    def lacking_hints(self, prefix: bytes) -> frozenset[bytes]:
        """The nodes that may lack what hints hold of such keys. Strong keys are in no hint."""
        return frozenset() if is_strong(prefix) else self.hinted

    def is_up(self, node: bytes) -> bool:
        """Whether ``node`` is not believed to be down. This node always is up."""
        return node in self.up

    @property
    def level(self) -> int:
        """The lowest level of a member, as far as they are known."""
        return min((n.level for n in self.nodes.values() if n.level >= 0), default=0)

    @property
    def others_up(self) -> list[NodeView]:
        """The other members that are not down, by node id."""
        return [seen for node, seen in self.nodes.items() if node in self.up and node != self.me]

    @property
    def peer_addresses(self) -> dict[bytes, str]:
        """The known peer addresses of the other members, by node id."""
        others = (seen for node, seen in self.nodes.items() if node != self.me)
        return {seen.node: seen.peer_address for seen in others if seen.peer_address}

    def node_at(self, peer_address: str) -> bytes | None:
        """The only member with this peer address; None if there is none, or more than one."""
        found = [node for node, seen in self.nodes.items() if seen.peer_address == peer_address]
        return found[0] if len(found) == 1 else None

    def is_primary(self, partition: int, node: bytes) -> bool:
        """Whether ``node`` is one of the primaries of ``partition``."""
        return node in self.placement.preference_list(partition).primaries

    def shared_places(self) -> list[str]:
        """Warnings about replicas of a key that share a machine or a zone."""
        ring = self.ring
        warnings = self._zone_rule_warnings()
        replicas, lists = ring.replicas_in_force, self.placement.preference_lists
        for kind, labels, domain_of in (
            ("machine", ring.machines, ring.machine_of),
            ("zone", ring.zones, ring.zone_of),
        ):
            if kind == "zone" and self.placement.unspread_partitions:
                break  # The warning about the pending switch says more.
            counts = {len(set(map(domain_of, each.primaries))) for each in lists}
            if labels and (count := min(counts)) < replicas:
                keys = "each key" if len(counts) == 1 else "some keys"
                domains = f"1 {kind}" if count == 1 else f"{count} {kind}s"
                advice = "add nodes on others, so that the loss of one takes one replica"
                return [f"the {replicas} replicas of {keys} are on {domains}: {advice}", *warnings]
        return warnings

    def _zone_rule_warnings(self) -> list[str]:
        """A warning if the switch to spreading over zones is pending, or locks a member out."""
        release = release_of(LEVEL_WITH_ZONE_SPREAD)
        older = sorted(n.name for n in self.nodes.values() if 0 <= n.level < LEVEL_WITH_ZONE_SPREAD)
        upgrade = f": upgrade {', '.join(older)}" if older else ""
        if count := len(self.placement.unspread_partitions):
            return [
                f"{count} of {self.ring.partitions} partitions have too many replicas in one zone;"
                f" they are spread once every member is up and runs release {release}{upgrade}"
            ]
        if older and self.ring.spreads_over_zones:
            return [f"replicas are spread over zones, which needs release {release}{upgrade}"]
        return []

    def name_of(self, node: bytes) -> str:
        """The node's name, or its id in hex if it is not a member."""
        found = self.nodes.get(node)
        return found.name if found is not None else node.hex()

    def address_of(self, node: bytes) -> str:
        """The peer address of ``node``; empty if it is not known."""
        found = self.nodes.get(node)
        return found.peer_address if found is not None else ""

    def named(self, name: str) -> NodeView | None:
        """The member that `one_called` finds."""
        return one_called(self.nodes.values(), name)

    def member_named(self, name: str) -> NodeView:
        """As `named`, but raises `InvalidRequest` if there is none."""
        seen = self.named(name)
        if seen is None:
            names = ", ".join(sorted(each.name for each in self.nodes.values()))
            raise InvalidRequest(f"the cluster has no node {name!r}: its nodes are {names}")
        return seen
