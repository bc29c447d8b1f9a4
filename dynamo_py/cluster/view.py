"""An immutable snapshot of the cluster: members, liveness, placement and bucket properties.

A request takes the current `ClusterView` when it starts, and uses that view until it finishes.

`Placement` derives each partition's preference list from the ownership table, along with a
placement digest. If two nodes have the same digest for a partition, they agree on its primaries.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import compress, islice
from operator import is_not
from typing import Literal

import msgspec

from dynamo_py.cluster.failure_units import FailureUnits, ReplicaMachines
from dynamo_py.cluster.maps.access import NOBODY, AccessMap
from dynamo_py.cluster.maps.buckets import NO_BUCKETS, BucketMap
from dynamo_py.cluster.maps.members import JOINING, MemberMap, find_by_name_or_id
from dynamo_py.cluster.maps.ownership import OwnershipTable, digest_of
from dynamo_py.cluster.maps.regions import FILLING, FIRST, RegionMap
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.ring import (
    Change,
    PreferenceList,
    PreferenceLists,
    Ring,
    change_of,
    changes,
    neighbourhood,
    partition_of,
    partitions_near,
    partitions_of,
    position_of,
)
from dynamo_py.storage.replica.roster.roster import NO_ROSTER, RosterSnapshot
from dynamo_py.wire.bitmaps import bitmap_of
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD, UNKNOWN_LEVEL, release_of
from dynamo_py.wire.peer.membership import TableEntry

UP = "up"
SUSPECT = "suspect"
DOWN = "down"
DRAINED = "drained"
"""The state of a node that still responds, but rejects clients until it is restarted."""
FALLBACKS_MAX = 16
"""Maximum number of fallbacks that a request can try. If all of them fail to respond, most of
the cluster is down anyway."""


class NodeView(msgspec.Struct, frozen=True):
    """One member, as this node sees it. Its addresses are empty until gossip delivers them."""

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
    """The member's protocol level (see `dynamo_py.wire.levels`), or `UNKNOWN_LEVEL`.

    If the cluster has locked older releases out, a member that has not reported its level has the
    lowest level that handshakes admit. Use the methods below instead of comparing this field.
    """
    machine: str = ""
    """The machine that the member runs on. Empty if no member has configured a machine name."""
    region: str = FIRST
    """The id of the member's region."""
    processes: int = 1
    """The member's ``processes`` setting, or 1 if it has not reported one."""

    def is_known_to_support(self, level: int) -> bool:
        """Return whether the member has at least ``level``. False if its level is unknown."""
        return self.level >= level

    def is_known_to_lack(self, level: int) -> bool:
        """Return whether the member is below ``level``. False if its level is unknown."""
        return UNKNOWN_LEVEL < self.level < level

    @property
    def machine_id(self) -> str:
        """Like `machine`, but unique among all regions, which may reuse the names of machines."""
        return f"{self.region}/{self.machine}" if self.machine else ""

    @property
    def release(self) -> str:
        """The name of the member's release, for display. Empty if its level is unknown."""
        return release_of(self.level)


class Placement:
    """The preference lists and placement digests for one ownership table, computed lazily."""

    def __init__(self, table: OwnershipTable, placed: Ring) -> None:
        self.table = table
        self.ring = placed
        self.partitions = placed.partitions
        self._lists = PreferenceLists(placed)
        self.known_digests: dict[int, int] = {}
        """The results of `digest` so far, by partition. Do not change them."""
        self._bitmaps: dict[bytes, int] = {}
        self._partitions: dict[bytes, frozenset[int]] = {}

    def after(self, table: OwnershipTable, placed: Ring) -> Placement:
        """Return the placement for a newer table, reusing the results that have not changed."""
        later = Placement(table, placed)
        later._lists = self._lists.after(placed)
        # An unchanged entry is the same object in both tables, so comparing identities is enough.
        is_changed = map(is_not, self.table.entries, table.entries)
        changed = list(compress(range(self.partitions), is_changed))
        later.known_digests = self.known_digests.copy()
        # A digest also covers the versions of entries whose owner has stayed the same.
        for partition in (*self._lists.may_differ(later._lists), *self._lists.reaching(changed)):
            later.known_digests.pop(partition, None)
        return later

    def changes_to(self, after: Placement) -> tuple[Change, ...]:
        """Return the primaries that each partition gains and loses in the placement ``after``."""
        found = (
            change_of(partition, self.preference_list(partition), after.preference_list(partition))
            for partition in self._lists.may_differ(after._lists)
        )
        return tuple(change for change in found if change is not None)

    def changes_of_move(self, token: int, receiver: bytes) -> list[Change]:
        """Like `changes_to`, for the placement in which ``receiver`` has got one more token."""
        lists = self._lists.flipped(token, receiver).items()
        found = (change_of(at, self.preference_list(at), after) for at, after in lists)
        return [change for change in found if change is not None]

    @property
    def preference_lists(self) -> Sequence[PreferenceList]:
        """The preference lists of all partitions. The first use is slow if there are many."""
        return self._lists.all()

    def preference_list(self, partition: int) -> PreferenceList:
        """Return the primaries of ``partition``, and the tokens that determine them."""
        return self._lists.of_partition(partition)

    def fallbacks(self, partition: int) -> Iterator[bytes]:
        """Iterate over the nodes that can stand in for the partition's primaries, in order."""
        return self._lists.fallbacks(partition)

    def neighbourhood(self, partition: int) -> tuple[bytes, ...]:
        """Return the primaries of ``partition``, followed by its first fallbacks."""
        return neighbourhood(self._lists, partition)

    def partitions_near(self, node: bytes) -> set[int]:
        """Return the partitions whose neighbourhood has ``node``."""
        return partitions_near(self._lists, node)

    def deciding_entries(self, partition: int) -> list[TableEntry]:
        """Return the ownership table entries that determine the primaries of ``partition``."""
        return [self.table.entries[token] for token in self._lists.of_partition(partition).walked]

    def digest(self, partition: int) -> int:
        """Return a digest of the partition's primaries and the table entries that determine them.

        The digest is never 0. It includes the primaries themselves, because they also depend on the
        zones and the number of replicas, which are not in the table.
        """
        found = self.known_digests.get(partition)
        if found is None:
            primaries = self.preference_list(partition).primaries
            found = digest_of(self.deciding_entries(partition), b"".join(primaries)) or 1
            self.known_digests[partition] = found
        return found

    @cached_property
    def whole_digest(self) -> int:
        """A digest that covers the placement of all partitions."""
        digests = map(self.digest, range(self.ring.partitions))
        return digest_of((), b"".join(each.to_bytes(8, "big") for each in digests))

    @cached_property
    def ring_digest(self) -> int:
        """A digest of the inputs of the placement. It is much cheaper than `whole_digest`.

        Nodes with the same value agree on the `digest` of every partition.
        """
        ring = self.ring
        labels = sorted(ring.zones.items()), sorted(ring.machines.items())
        inputs = self.table.digest, ring.owners, ring.replicas, ring.spreads_over_zones, labels
        # Earlier releases compare this digest too, so add the number only if it has an effect.
        left = (ring.machines_left,) if ring.machines_left else ()
        return digest_of((), msgspec.msgpack.encode(inputs + left))

    def bitmap(self, node: bytes) -> int:
        """Return one node's entry of `bitmaps`, or 0, without computing all preference lists."""
        are_all_cached = "bitmaps" in vars(self)  # `cached_property` stores its result there.
        # With at most N nodes, each holds all partitions, so `bitmaps` needs only one list.
        if len(self.ring.nodes) <= self.ring.replicas or are_all_cached:
            return self.bitmaps.get(node, 0)
        if node not in self._bitmaps:
            self._bitmaps[node] = bitmap_of(self.partitions_of(node))
        return self._bitmaps[node]

    @cached_property
    def bitmaps(self) -> Mapping[bytes, int]:
        """The result of `partitions_of` for each primary, as in `dynamo_py.wire.bitmaps`."""
        held: dict[bytes, list[int]] = {node: [] for node in self.ring.nodes}
        if len(held) == len(self.preference_list(0).primaries):
            # Every node is a primary of every partition.
            return dict.fromkeys(held, bitmap_of(range(self.partitions)))
        for partition, each in enumerate(self.preference_lists):
            for node in each.primaries:
                held[node].append(partition)
        return {node: bitmap_of(partitions) for node, partitions in held.items()}

    @cached_property
    def unspread_partitions(self) -> tuple[int, ...]:
        """The partitions whose primaries would change if `Ring.spreads_over_zones` were enabled."""
        ring = self.ring
        if ring.spreads_over_zones or not ring.has_few_zones:
            return ()
        spread = replace(ring, spreads_over_zones=True)
        return tuple(change.partition for change in changes(ring, spread))

    def partitions_of(self, node: bytes) -> frozenset[int]:
        """Return the partitions for which ``node`` is a primary."""
        found = self._partitions.get(node)
        if found is None:
            found = self._partitions[node] = frozenset(self._lists.partitions_of(node))
        return found


class Route(msgspec.Struct, frozen=True):
    """The nodes that hold one partition, sorted in the different ways that requests need."""

    primaries: tuple[bytes, ...]
    nearest_first: tuple[bytes, ...]
    """The primaries, ordered as: this node, nodes that are up, drained nodes, nodes that are
    down."""
    replicas: tuple[bytes, ...]
    """The primaries sorted by id, so partitions with the same primaries have equal tuples."""
    fallbacks_up: tuple[bytes, ...]
    """The first `FALLBACKS_MAX` fallbacks that are up, in order, but with drained nodes last."""
    placement_digest: int
    """The partition's `Placement.digest`."""
    machines: ReplicaMachines


def _upgrade_message(level: int, feature: str, names: Sequence[str]) -> str:
    return f"{feature} need release {release_of(level)} on every node: upgrade {', '.join(names)}"


@dataclass(frozen=True, slots=True)
class ClusterView:
    """An immutable snapshot of the cluster. Every change produces a new snapshot."""

    me: bytes
    cluster: str
    cluster_id: bytes
    placement: Placement
    """The placement in this node's region."""
    members: MemberMap
    nodes: Mapping[bytes, NodeView]
    """The members of all regions. See also `local_nodes`."""
    up: frozenset[bytes] = field(default_factory=frozenset)
    hinted: frozenset[bytes] = field(default_factory=frozenset)
    """The nodes for which another node holds hints. They may be missing acknowledged writes."""
    buckets: BucketMap = NO_BUCKETS
    drained: frozenset[bytes] = field(default_factory=frozenset)
    """The drained nodes. Requests try them last, because they may be stopped at any moment."""
    access: AccessMap = NOBODY
    region: str = FIRST
    """The id of this node's region."""
    remote: Mapping[str, Placement] = field(default_factory=dict)
    """The placement in each other region, by region id."""
    roster: RosterSnapshot = NO_ROSTER
    last_levels: Mapping[bytes, int] = field(default_factory=dict, compare=False)
    """The last known protocol level of each member, which gossip may have forgotten."""
    _holders: dict[int | None, frozenset[bytes]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """A cache of `holders`. None has the nodes that count everywhere for lack of a listing."""
    _gateways: dict[tuple[str, int], list[bytes]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """A cache of `gateways`."""
    _routes: dict[int, Route] = field(default_factory=dict, init=False, compare=False, repr=False)
    """A cache of `route`, by partition."""
    _client_digest: list[int] = field(default_factory=list, init=False, compare=False, repr=False)
    """A cache of `client_digest`, which every reply needs."""
    is_single_node: bool = field(init=False, compare=False, repr=False)
    """Whether the cluster has no other member in any region, which allows many shortcuts."""
    standalone_replicas: int = field(init=False, compare=False, repr=False)
    """The configured N if this is the only node and has no port for peers, and otherwise 0."""
    quorum_max: int = field(init=False, compare=False, repr=False)
    """The configured N if a quorum above the replicas in force means all of them, and otherwise 0.
    That is so on a standalone node, and in a region that has lost machines."""
    _lowest_level: int = field(init=False, compare=False, repr=False)
    """The lowest protocol level of any member, which is `UNKNOWN_LEVEL` if one is unknown."""
    _lowest_known_level: int = field(init=False, compare=False, repr=False)
    """The lowest of the known protocol levels, or 0 if none is known."""
    _by_region: dict[str, Mapping[bytes, NodeView]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """A cache of `nodes_in`."""
    _units: dict[str, FailureUnits[bytes]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """A cache of `units_in`."""
    _by_address: dict[str, bytes | None] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """A cache of `node_at`."""

    def __post_init__(self) -> None:
        # Many requests ask about levels, and should not have to visit every member.
        levels = {seen.level for seen in self.nodes.values()}
        object.__setattr__(self, "_lowest_level", min(levels, default=0))
        object.__setattr__(self, "_lowest_known_level", min(levels - {UNKNOWN_LEVEL}, default=0))
        object.__setattr__(self, "is_single_node", len(self.nodes) == 1)
        own = self.nodes.get(self.me) if self.is_single_node else None
        is_standalone = own is not None and own.peer_address == f"{own.name}:0"
        object.__setattr__(self, "standalone_replicas", self.ring.replicas if is_standalone else 0)
        is_capped = is_standalone or self.ring.machines_left
        object.__setattr__(self, "quorum_max", self.ring.replicas if is_capped else 0)

    @property
    def table(self) -> OwnershipTable:
        """The ownership table."""
        return self.placement.table

    @property
    def client_digest(self) -> int:
        """A digest of the data that clients cache with the ring.

        It covers the token owners, the bucket properties and the set of drained nodes.
        """
        if not self._client_digest:
            self._client_digest.append(self._compute_client_digest())
        return self._client_digest[0]

    def _compute_client_digest(self) -> int:
        digest = self.placement.table.digest ^ self.buckets.digest
        if self.ring.spreads_over_zones:
            digest ^= digest_of((), b"spreads over zones")
        # N can have changed only if the cluster has region entries.
        if self.regions.entries:
            digest ^= digest_of((), b"%d replicas" % self.client_replicas)
        # A client then learns of a drained node from its next request to any node.
        if self.drained:
            digest ^= digest_of((), b"".join(sorted(self.drained)))
        return digest

    @property
    def client_replicas(self) -> int:
        """The N from which a client of any release computes this region's primaries."""
        return self.ring.machines_left or self.ring.replicas

    @property
    def ring(self) -> Ring:
        """The ring with the current token owners."""
        return self.placement.ring

    @property
    def regions(self) -> RegionMap:
        """The regions of the cluster."""
        return self.members.regions

    def nodes_in(self, region: str) -> Mapping[bytes, NodeView]:
        """Return the members of the region with this id."""
        if region not in self._by_region:
            found = {node: seen for node, seen in self.nodes.items() if seen.region == region}
            self._by_region[region] = found
        return self._by_region[region]

    @property
    def local_nodes(self) -> Mapping[bytes, NodeView]:
        """The members of this node's region."""
        return self.nodes_in(self.region) if self.remote else self.nodes

    @property
    def local_up(self) -> frozenset[bytes]:
        """The members of this node's region that are not down."""
        return self.up.intersection(self.local_nodes) if self.remote else self.up

    def units_in(self, region: str) -> FailureUnits[bytes]:
        """Return the members of the region with this id, grouped into units of failure."""
        if region not in self._units:
            nodes = self.nodes_in(region)
            machines = {node: seen.machine for node, seen in nodes.items()}
            staged = {node for node, seen in nodes.items() if seen.membership == JOINING}
            replicas = self.remote.get(region, self.placement).ring.replicas
            self._units[region] = FailureUnits(machines, replicas, staged=staged)
        return self._units[region]

    @property
    def units(self) -> FailureUnits[bytes]:
        """The members of this node's region, grouped into units of failure."""
        return self.units_in(self.region)

    @property
    def why_closed(self) -> str:
        """The reason that this node's region serves no clients, or an empty string."""
        if self.regions.is_open(self.region):
            return ""
        entry = self.regions[self.region]
        doing = "is still copying the data" if entry.state == FILLING else "is being removed"
        return f"region {entry.name} {doing}, and serves no clients: see `dyn-cli region list`"

    def check_open(self) -> None:
        """Raise `NodeUnavailable` unless this node's region has all data and serves clients."""
        if reason := self.why_closed:
            raise NodeUnavailable(reason, outcome="not_applied")

    def is_reachable(self, region: str) -> bool:
        """Return whether any member of the region is up."""
        return not self.up.isdisjoint(self.nodes_in(region))

    def placement_in(self, region: str) -> Placement:
        """Return the placement in a present region."""
        return self.placement if region == self.region else self.remote[region]

    def placement_of(self, node: bytes) -> Placement:
        """Return the placement in the region of ``node``, or the local one if it is no member."""
        seen = self.nodes.get(node)
        return self.placement if seen is None else self.placement_in(seen.region)

    def gateways(self, region: str, partition: int) -> Sequence[bytes]:
        """Return the partition's live primaries in a region, in this node's preferred order.

        Each node prefers the same remote nodes for all partitions, so that its batches are large.
        Different nodes prefer different remote nodes, so that the load is even.
        """
        found = self._gateways.get((region, partition))
        if found is None:
            found = self._gateways[region, partition] = self._compute_gateways(region, partition)
        return found

    def _compute_gateways(self, region: str, partition: int) -> list[bytes]:
        nodes = sorted(self.nodes_in(region))
        if not nodes:
            return []
        # Rotate the remote nodes by this node's position in its own region.
        own_rank = sum(node < self.me for node in self.local_nodes)
        first = own_rank % len(nodes)
        preferred_first = nodes[first:] + nodes[:first]
        primaries = self.placement_in(region).preference_list(partition).primaries
        gateways = [node for node in preferred_first if node in primaries and node in self.up]
        # Try suspect and drained nodes last. The sort is stable, so it keeps the order otherwise.
        gateways.sort(key=lambda node: self.nodes[node].state != UP)
        return gateways

    def members_known_to_lack(self, level: int) -> list[str]:
        """Return the sorted names of the members below ``level``, without those of unknown level.

        Ask this if a member that is down must not block a feature, and if it does no lasting harm
        should that member turn out to be older.
        """
        if self._lowest_known_level >= level:
            return []
        return sorted(seen.name for seen in self.nodes.values() if seen.is_known_to_lack(level))

    def members_that_may_lack(self, level: int) -> list[str]:
        """Return the sorted names of the members below ``level``, and of those of unknown level.

        Ask this before a step that an older member could not follow, such as storing a new format.
        A member that is down is not listed if it supported ``level`` when it was last seen,
        provided that this node can reach a majority of its region.
        """
        if self._lowest_level >= level:
            return []
        return sorted(seen.name for seen in self.nodes.values() if self._may_lack(seen, level))

    def members_last_seen_below(self, level: int) -> list[str]:
        """Return the sorted names of the members whose last reported level is below ``level``.

        Ask this if the answer must not change when a member joins, fails or is cut off.
        """
        if self._lowest_level >= level:
            return []
        older = (node for node in self.nodes if self.last_levels.get(node, level) < level)
        return sorted(map(self.name_of, older))

    def has_reported_below(self, node: bytes, level: int) -> bool:
        """Return whether ``node`` is a member that has itself reported a level below ``level``.

        Ask this before skipping a safety check for an older member. `NodeView.is_known_to_lack` is
        also true if the member's level is only assumed, because gossip has yet to deliver it.
        """
        seen = self.nodes.get(node)
        if seen is None or not seen.is_known_to_lack(level):
            return False
        return node == self.me or self.last_levels.get(node, level) < level

    def _may_lack(self, seen: NodeView, level: int) -> bool:
        return seen.level < level and self._last_level(seen) < level

    def _last_level(self, seen: NodeView) -> int:
        """Return the member's level, or its last known level if it is down."""
        # A node that reaches no majority of its region must not trust the remembered levels,
        # because the other members may have been downgraded while it was cut off.
        if seen.node in self.up or not self.units.is_majority(self.up):
            return seen.level
        return self.last_levels.get(seen.node, seen.level)

    def require_support(
        self, level: int, feature: str, *, if_unknown: Literal["allow", "allow_if_down", "reject"]
    ) -> None:
        """Raise `WrongState` if a member is below ``level``, which ``feature`` (a plural) needs.

        ``if_unknown`` says how to treat a member of unknown level: "allow" asks
        `members_known_to_lack`, and the other two ask `members_that_may_lack`. If only such members
        are in the way, the error is `NodeUnavailable`, which clients retry, because a node that
        has just joined will report its level soon.
        """
        if if_unknown == "allow":
            if names := self.members_known_to_lack(level):
                raise WrongState(_upgrade_message(level, feature, names))
            return
        if not self.members_that_may_lack(level):
            return
        older = self.members_known_to_lack(level)
        # Sort out the members that have not reported a level, by their last known level if any.
        unknown = []
        for seen in self.nodes.values():
            is_excused = if_unknown == "allow_if_down" and seen.node not in self.up
            if seen.level != UNKNOWN_LEVEL or is_excused:
                continue
            last_level = self._last_level(seen)
            if last_level == UNKNOWN_LEVEL:
                unknown.append(seen.name)
            elif last_level < level:
                older.append(seen.name)
        if older or unknown:
            kind = WrongState if older else NodeUnavailable
            message = _upgrade_message(level, feature, sorted(older + unknown))
            raise kind(f"{message}, or start it if it is down", outcome="not_applied")

    def partition_of(self, routing_key: bytes) -> int:
        """Return the partition that a routing key belongs to."""
        return partition_of(position_of(routing_key), self.placement.partitions)

    def partitions_of_keys(self, routing_keys: Iterable[bytes]) -> list[int]:
        """Return the partition of each routing key."""
        return partitions_of(routing_keys, self.placement.partitions)

    def preference_list(self, partition: int) -> PreferenceList:
        """Return the primaries of ``partition``, and the tokens that determine them."""
        return self.placement.preference_list(partition)

    def route(self, partition: int) -> Route:
        """Return the `Route` to the replicas of ``partition``."""
        found = self._routes.get(partition)
        if found is None:
            found = self._routes[partition] = self._compute_route(partition)
        return found

    def fallbacks(self, partition: int) -> Iterable[bytes]:
        """Return the nodes that may stand in for the partition's primaries, in order."""
        if not self.members.has_neighbourhoods:
            return self.placement.fallbacks(partition)
        return self.placement.neighbourhood(partition)[self.ring.replicas_in_force :]

    def holders(self, partition: int) -> frozenset[bytes]:
        """Return the members of all regions that may have records of ``partition``.

        These are the partition's neighbours, and the members whose *listing* in the roster names
        the partition. An *old* member, which joined before the cluster had a roster, counts as
        listed until it writes a listing. If a removed node still lists the partition, it may have
        admitted any member to it, so all members count.
        """
        # Without a roster, any member may have records of any partition.
        if not self.roster.listings:
            return frozenset(self.nodes)
        cache = self._holders
        if None not in cache:  # This key holds the old members without a listing.
            cache[None] = frozenset(self.members.old_members).difference(self.roster.listings)
        if partition not in cache:
            near = (at.neighbourhood(partition) for at in (self.placement, *self.remote.values()))
            listed = self.roster.nodes_listing(partition) | cache[None]
            are_all_members = listed <= self.nodes.keys()  # False if a removed node is listed.
            candidates = listed.union(*near) if are_all_members else self.nodes
            cache[partition] = frozenset(node for node in candidates if node in self.nodes)
        return cache[partition]

    def unsettled_removals(self) -> list[bytes]:
        """Return the removed nodes whose listings still have to be cleared."""
        # A listing names the partitions whose records a node may have. It is cleared by emptying
        # it.
        listings = self.roster.listings
        removed = (entry.node for entry in self.members.entries if entry.node not in self.nodes)
        return [node for node in removed if node not in listings or listings[node].partitions]

    def _compute_route(self, partition: int) -> Route:
        primaries = self.preference_list(partition).primaries
        fallbacks_up = (node for node in self.fallbacks(partition) if node in self.up)
        drained = self.drained
        # False sorts first: this node, then nodes that are up, and among them those not drained.
        nearest_first = sorted(
            primaries, key=lambda node: (node != self.me, node not in self.up, node in drained)
        )
        drained_last = sorted(islice(fallbacks_up, FALLBACKS_MAX), key=drained.__contains__)
        return Route(
            primaries=primaries,
            nearest_first=tuple(nearest_first),
            replicas=tuple(sorted(primaries)),
            fallbacks_up=tuple(drained_last),
            placement_digest=self.placement.digest(partition),
            machines=ReplicaMachines.of(primaries, self.ring.machines),
        )

    def nodes_with_pending_hints(self, prefix: bytes) -> frozenset[bytes]:
        """Return the nodes that may be missing writes under ``prefix`` because of pending hints.

        The result is empty for strong buckets, which never use hints.
        """
        return frozenset() if is_strong(prefix) else self.hinted

    def has_one_replica(self, partition: int) -> bool:
        """Return whether no second replica, in any region, could repair a damaged partition."""
        return not self.remote and len(self.route(partition).primaries) == 1

    def is_up(self, node: bytes) -> bool:
        """Return True unless ``node`` is believed to be down. This node itself is always up."""
        return node in self.up

    @property
    def oldest_release(self) -> str:
        """The name of the oldest release that a member is known to run, for display."""
        return release_of(self._lowest_known_level)

    @property
    def others_up(self) -> list[NodeView]:
        """The other members that are not down, sorted by node id."""
        return [seen for node, seen in self.nodes.items() if node in self.up and node != self.me]

    @property
    def peer_addresses(self) -> dict[bytes, str]:
        """The known peer addresses of the other members, by node id."""
        others = (seen for node, seen in self.nodes.items() if node != self.me)
        return {seen.node: seen.peer_address for seen in others if seen.peer_address}

    def node_at(self, peer_address: str) -> bytes | None:
        """Return the member with this peer address, or None unless there is exactly one."""
        found = self._by_address
        if not found:
            for node, seen in self.nodes.items():
                # An address that several members share maps to None.
                found[seen.peer_address] = None if seen.peer_address in found else node
        return found.get(peer_address)

    def is_primary(self, partition: int, node: bytes) -> bool:
        """Return whether ``node`` is one of the primaries of ``partition``."""
        return node in self.placement.preference_list(partition).primaries

    def placement_warnings(self) -> list[str]:
        """Return warnings if a key has too few replicas, or several on one machine or zone."""
        ring = self.ring
        warnings = self._zone_rule_warnings()
        replicas = ring.replicas_in_force
        if ring.machines_left:
            missing = min(ring.machines_expected, ring.replicas) - replicas
            advice = "add 1 machine" if missing == 1 else f"add {missing} machines"
            facts = f"each key has only {replicas} of its {ring.replicas} replicas"
            return [f"{facts}, because machines have been removed: {advice}", *warnings]
        for kind, labels, domain_of in (
            ("machine", ring.machines, ring.machine_of),
            ("zone", ring.zones, ring.zone_of),
        ):
            if kind == "zone" and self.placement.unspread_partitions:
                break  # The warning about the pending switch of the zone rule is more specific.
            if not labels:
                continue
            lists = {each.primaries for each in self.placement.preference_lists}
            # For each set of primaries, the number of different machines or zones that it spans.
            domain_counts = {len(set(map(domain_of, primaries))) for primaries in lists}
            count = min(domain_counts)
            if count < replicas:
                keys = "each key" if len(domain_counts) == 1 else "some keys"
                domains = f"1 {kind}" if count == 1 else f"{count} {kind}s"
                advice = "add nodes on others, so that the loss of one takes one replica"
                return [f"the {replicas} replicas of {keys} are on {domains}: {advice}", *warnings]
        return warnings

    def _zone_rule_warnings(self) -> list[str]:
        """Return a warning if the rule that spreads replicas over zones needs attention.

        Either the switch to that rule is still pending, or the rule is in force and locks out a
        member that runs an older release.
        """
        release = release_of(LEVEL_WITH_ZONE_SPREAD)
        older = self.members_known_to_lack(LEVEL_WITH_ZONE_SPREAD)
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
        """Return the node's name, or its id in hex if it is not a member."""
        found = self.nodes.get(node)
        return found.name if found is not None else node.hex()

    def address_of(self, node: bytes) -> str:
        """Return the peer address of ``node``, or an empty string if it is unknown."""
        found = self.nodes.get(node)
        return found.peer_address if found is not None else ""

    def named(self, name: str) -> NodeView | None:
        """Return the member with this name or hex id, or None. See `find_by_name_or_id`."""
        return find_by_name_or_id(self.nodes.values(), name)

    def member_named(self, name: str) -> NodeView:
        """Return the member with this name or hex id.

        Raises `InvalidRequest` if there is no such member, and `WrongState` if there are several.
        """
        seen = self.named(name)
        if seen is None:
            names = ", ".join(sorted(each.name for each in self.nodes.values()))
            raise InvalidRequest(f"the cluster has no node {name!r}: its nodes are {names}")
        return seen
