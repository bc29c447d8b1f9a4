"""The member map, which lists the cluster's nodes with their weight, zone and machine.

Operators can change the map on any node (see `dynamo_py.cluster.changes.staging`), and nodes merge
their maps member by member. The map does not record whether a member is up. It does record which
rule the cluster uses to place replicas in zones (see
`dynamo_py.background.ownership_transfer.compat.zone_switch`), and whether the cluster has used
transactions (see `dynamo_py.requests.strong.transactions.compat`) or neighbourhoods.

With neighbourhoods, the *roster* lists the partitions of which each member may have records (see
`dynamo_py.storage.replica.roster`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

import mmh3
import msgspec

from dynamo_py import ring
from dynamo_py.cluster.maps.regions import ONE_REGION, RegionMap, stored_regions
from dynamo_py.errors import WrongState
from dynamo_py.wire.peer.membership import MemberEntry
from dynamo_py.wire.region_entries import RegionEntry

JOINING = "joining"
MEMBER = "member"
LEAVING = "leaving"
REMOVED = "removed"
_STATES = (JOINING, MEMBER, LEAVING, REMOVED)
"""The membership states, in the order in which a node passes through them.

The only step back is from `LEAVING` to `MEMBER`. `MemberEntry.taken_back` counts these steps.
"""

_encode = msgspec.msgpack.Encoder().encode


class Named(Protocol):
    """Any object that has a member's id and name."""

    @property
    def node(self) -> bytes:
        """The member's node id."""

    @property
    def name(self) -> str:
        """The member's name."""


class MemberMap:
    """An immutable map from node id to `MemberEntry`. Every change produces a new map."""

    __slots__ = (
        "_by_node",
        "digest",
        "has_neighbourhoods",
        "has_shared_holds",
        "has_transactions",
        "regions",
        "removed",
        "spreads_over_zones",
    )

    def __init__(
        self,
        entries: Iterable[MemberEntry] = (),
        *,
        spreads_over_zones: bool = False,
        regions: RegionMap = ONE_REGION,
        has_transactions: bool = False,
        has_shared_holds: bool = False,
        has_neighbourhoods: bool = False,
    ) -> None:
        self._by_node: Mapping[bytes, MemberEntry] = {
            entry.node: entry for entry in sorted(entries)
        }
        self.removed = frozenset(n for n, entry in self._by_node.items() if entry.state == REMOVED)
        """The ids of the removed nodes."""
        self.spreads_over_zones = spreads_over_zones
        self.regions = regions
        self.has_transactions = has_transactions
        self.has_shared_holds = has_shared_holds
        self.has_neighbourhoods = has_neighbourhoods
        # Under the old rule for zones, the digest must match the digest that earlier releases
        # compute.
        encoded = _encode(stored_entries(self.entries)) + (b"\x01" if spreads_over_zones else b"")
        if regions.entries:
            encoded += _encode(stored_regions(regions.entries))
        # A flag adds a byte only if it is set, for the same reason.
        if has_transactions:
            encoded += b"\x02"
        if has_neighbourhoods:
            encoded += b"\x03"
        if has_shared_holds:
            encoded += b"\x04"
        self.digest = mmh3.hash64(encoded, signed=False)[0]

    @property
    def entries(self) -> list[MemberEntry]:
        """All entries, including the entries of removed nodes, sorted by node id."""
        return list(self._by_node.values())

    @property
    def present(self) -> list[MemberEntry]:
        """The entries of the nodes that have not been removed."""
        return [entry for entry in self._by_node.values() if entry.state != REMOVED]

    @property
    def old_members(self) -> list[bytes]:
        """The nodes that may have run without neighbourhoods, including removed nodes."""
        return [node for node, entry in self._by_node.items() if not entry.joined_with_roster]

    @property
    def machines(self) -> dict[bytes, str]:
        """The machine name of each node. Empty if no member has configured a machine name.

        If a node has no machine name, its own name is used. Other nodes can then use that name to
        declare that they share its machine.
        """
        if not any(entry.machine for entry in self._by_node.values()):
            return {}
        return {entry.node: entry.machine or entry.name for entry in self._by_node.values()}

    def in_region(self, region: str) -> MemberMap:
        """Return a map with only the members and the entry of the region with this id."""
        if not self.regions.entries:
            return self
        return MemberMap(
            (entry for entry in self._by_node.values() if entry.region == region),
            spreads_over_zones=self.spreads_over_zones,
            regions=RegionMap(self.regions.founding_replicas, [self.regions[region]]),
            has_transactions=self.has_transactions,
            has_shared_holds=self.has_shared_holds,
            has_neighbourhoods=self.has_neighbourhoods,
        )

    def ring(self, owners: Sequence[bytes], replicas: int) -> ring.Ring:
        """Return the ring for these token owners, with the members' zones and machines."""
        zones = {entry.node: entry.zone for entry in self._by_node.values() if entry.zone}
        rules = self.spreads_over_zones, self.machines_expected(owners)
        return ring.Ring(tuple(owners), replicas, zones, self.machines, *rules)

    def machines_expected(self, owners: Iterable[bytes]) -> int:
        """Return `RegionEntry.machines_expected` of the region that has these token owners."""
        if not self.regions.has_lost_machines:
            return 0
        known = next(filter(None, map(self.get, owners)), None)
        return 0 if known is None else self.regions[known.region].machines_expected

    def get(self, node: bytes) -> MemberEntry | None:
        """Return the entry for ``node``, or None if it has never been a member."""
        return self._by_node.get(node)

    def name_of(self, node: bytes) -> str:
        """Return the node's name, or its id in hex if it has no entry."""
        entry = self.get(node)
        return node.hex() if entry is None else entry.name

    def is_removed(self, node: bytes) -> bool:
        """Return whether ``node`` was removed. False for an unknown node, which may be new."""
        return node in self.removed

    def without_removed[V](self, by_node: Mapping[bytes, V]) -> dict[bytes, V]:
        """Return a copy of ``by_node`` without the entries of removed nodes."""
        return {node: value for node, value in by_node.items() if node not in self.removed}

    def named(self, name: str) -> MemberEntry | None:
        """Return the member with this name or hex id, or None. Removed nodes are ignored.

        Raises `WrongState` if several members have the name.
        """
        return find_by_name_or_id(self.present, name)

    def duplicate_names(self) -> list[list[MemberEntry]]:
        """Return the groups of members that share a name.

        See `dynamo_py.cluster.changes.duplicate_names`.
        """
        by_name = defaultdict(list)
        for entry in self.present:
            by_name[entry.name].append(entry)
        return [entries for entries in by_name.values() if len(entries) > 1]

    def merged(
        self,
        entries: Iterable[MemberEntry],
        *,
        spreads_over_zones: bool = False,
        regions: Iterable[RegionEntry] = (),
        has_transactions: bool = False,
        has_shared_holds: bool = False,
        has_neighbourhoods: bool = False,
    ) -> MemberMap:
        """Return the map merged with ``entries``, or this same object if nothing changes.

        For each member, the entry with the higher precedence wins. Each of the flags can be
        switched on, but never off. Removing a region removes all its members, even the members that
        it admitted while it was cut off. Members of an unknown region are ignored for now.
        """
        spreads_over_zones |= self.spreads_over_zones
        has_transactions |= self.has_transactions
        has_shared_holds |= self.has_shared_holds
        has_neighbourhoods |= self.has_neighbourhoods
        merged_regions = self.regions.merged(regions)
        merged = dict(self._by_node)
        for entry in entries:
            held = merged.get(entry.node)
            # A member that joined with a roster shows that the cluster has neighbourhoods.
            has_neighbourhoods |= entry.joined_with_roster
            if entry != held and entry.region in merged_regions:
                merged[entry.node] = entry if held is None else _merged(held, entry)
        removed_regions = {each.id for each in merged_regions.entries if each.state == REMOVED}
        if removed_regions:
            for entry in list(merged.values()):
                if entry.region in removed_regions:
                    merged[entry.node] = entry._replace(state=REMOVED, staged="")
        has_same_flags = (
            spreads_over_zones == self.spreads_over_zones
            and has_transactions == self.has_transactions
            and has_shared_holds == self.has_shared_holds
            and has_neighbourhoods == self.has_neighbourhoods
        )
        if merged == self._by_node and has_same_flags and merged_regions is self.regions:
            return self
        return MemberMap(
            merged.values(),
            spreads_over_zones=spreads_over_zones,
            regions=merged_regions,
            has_transactions=has_transactions,
            has_shared_holds=has_shared_holds,
            has_neighbourhoods=has_neighbourhoods,
        )


def is_called(member: Named, name: str) -> bool:
    """Return whether ``name`` is the member's name or its node id in hex."""
    return name in (member.name, member.node.hex())


def find_by_name_or_id[T: Named](members: Iterable[T], name: str) -> T | None:
    """Return the member with this name or hex id, or None. Raises `WrongState` if several match."""
    found = [member for member in members if is_called(member, name)]
    if len(found) > 1:
        ids = " or ".join(member.node.hex() for member in found)
        raise WrongState(
            f"{len(found)} members are called {name}: give {ids} in its place;"
            " `dyn-cli cluster status` shows which is which"
        )
    return found[0] if found else None


def zone_of(entry: MemberEntry) -> str:
    """Return the member's zone, which defaults to its machine name, and then to its own name."""
    return entry.zone or entry.machine or entry.name


def stored_entries(entries: Iterable[MemberEntry]) -> list[MemberEntry]:
    """Return the entries as earlier releases encode them, without unused trailing fields.

    All releases then compute the same digests, and can read the stored entries.
    """
    return [_without_unused_fields(entry) for entry in entries]  # type: ignore[misc]


def _without_unused_fields(entry: MemberEntry) -> tuple[object, ...]:
    # The last three fields are `machine`, `region` and `joined_with_roster`.
    if entry.joined_with_roster:
        return entry
    if entry.region:
        return entry[:-1]
    if entry.machine:
        return entry[:-2]
    return entry[:-3]


def _merged(held: MemberEntry, other: MemberEntry) -> MemberEntry:
    # A node that has missed a reply may have joined twice, once before the cluster had
    # neighbourhoods. It counts as having joined with a roster only if both entries say so.
    joined_with_roster = held.joined_with_roster and other.joined_with_roster
    return max(held, other, key=_precedence)._replace(joined_with_roster=joined_with_roster)


def _precedence(entry: MemberEntry) -> tuple[bool, int, int, int, bytes]:
    """Return the sort key that decides which of a member's entries wins a merge.

    A removal always wins. After that, the key compares the number of cancelled leaves, the state,
    the version, and finally the content. The state comes before the version, so that a change
    committed on one side of a network split is not undone by a change that was only staged on the
    other side.
    """
    state = _STATES.index(entry.state) if entry.state in _STATES else 0
    is_removed = entry.state == REMOVED
    return (is_removed, entry.taken_back, state, entry.version, _encode(entry))
