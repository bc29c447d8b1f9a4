"""The member map: which nodes belong to the cluster, with their weight, zone and machine.

Operators change it on any node (`dynamo_py.cluster.changes.staging`), and the nodes' maps are
merged member by member. Whether a member is up is not part of it. The map also holds the rule by
which the members' zones decide the placement
(`dynamo_py.maintenance.ownership_transfer.zone_switch`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol, TypeVar

import mmh3
import msgspec

from dynamo_py import ring
from dynamo_py.errors import WrongState
from dynamo_py.wire.peer.membership import MemberEntry

JOINING = "joining"
MEMBER = "member"
LEAVING = "leaving"
REMOVED = "removed"
_STATES = (JOINING, MEMBER, LEAVING, REMOVED)
"""In the order in which a node goes through them.

The only step back is from `LEAVING` to `MEMBER`, which `MemberEntry.taken_back` counts.
"""

_encode = msgspec.msgpack.Encoder().encode


class Named(Protocol):
    """A member's id and name."""

    @property
    def node(self) -> bytes:
        """The id."""

    @property
    def name(self) -> str:
        """The name."""


T = TypeVar("T", bound=Named)


class MemberMap:
    """An immutable map of node id to `MemberEntry`; a change makes another map."""

    __slots__ = ("_by_node", "digest", "spreads_over_zones")

    def __init__(
        self, entries: Iterable[MemberEntry] = (), *, spreads_over_zones: bool = False
    ) -> None:
        self._by_node: Mapping[bytes, MemberEntry] = {
            entry.node: entry for entry in sorted(entries)
        }
        self.spreads_over_zones = spreads_over_zones
        # Under the old rule the digest must be the one that earlier releases compute.
        encoded = _encode(stored_entries(self.entries)) + (b"\x01" if spreads_over_zones else b"")
        self.digest = mmh3.hash64(encoded, signed=False)[0]

    @property
    def entries(self) -> list[MemberEntry]:
        """All entries by node id, those of removed nodes too."""
        return list(self._by_node.values())

    @property
    def present(self) -> list[MemberEntry]:
        """The entries of nodes that are not removed."""
        return [entry for entry in self._by_node.values() if entry.state != REMOVED]

    @property
    def machines(self) -> dict[bytes, str]:
        """The machine of each node; empty while no member has named one.

        The machine of a node that names none has the node's own name. So others can say that they
        share it.
        """
        if not any(entry.machine for entry in self._by_node.values()):
            return {}
        return {entry.node: entry.machine or entry.name for entry in self._by_node.values()}

    def ring(self, owners: Sequence[bytes], replicas: int) -> ring.Ring:
        """The ring of these owners, with the members' zones and machines."""
        zones = {entry.node: entry.zone for entry in self._by_node.values() if entry.zone}
        return ring.Ring(tuple(owners), replicas, zones, self.machines, self.spreads_over_zones)

    def get(self, node: bytes) -> MemberEntry | None:
        """The entry of ``node``, if it was ever a member."""
        return self._by_node.get(node)

    def is_removed(self, node: bytes) -> bool:
        """Whether ``node`` was removed. A node that is not known may have just joined."""
        entry = self._by_node.get(node)
        return entry is not None and entry.state == REMOVED

    def named(self, name: str) -> MemberEntry | None:
        """The entry of the node that `one_called` finds, unless it is removed."""
        return one_called(self.present, name)

    def namesakes(self) -> list[list[MemberEntry]]:
        """The members that share a name, for each such name
        (`dynamo_py.cluster.changes.namesakes`)."""
        by_name = defaultdict(list)
        for entry in self.present:
            by_name[entry.name].append(entry)
        return [entries for entries in by_name.values() if len(entries) > 1]

    def merged(
        self, entries: Iterable[MemberEntry], *, spreads_over_zones: bool = False
    ) -> MemberMap:
        """The map with every entry that takes precedence over its own; itself if nothing changes.

        ``spreads_over_zones`` can be switched on, but never off.
        """
        spreads_over_zones |= self.spreads_over_zones
        merged = dict(self._by_node)
        for entry in entries:
            held = merged.get(entry.node)
            if held is None or _precedence(entry) > _precedence(held):
                merged[entry.node] = entry
        if merged == self._by_node and spreads_over_zones == self.spreads_over_zones:
            return self
        return MemberMap(merged.values(), spreads_over_zones=spreads_over_zones)


def is_called(member: Named, name: str) -> bool:
    """Whether an operator means this member by ``name``: its name, or its id in hex."""
    return name in (member.name, member.node.hex())


def one_called(members: Iterable[T], name: str) -> T | None:
    """The member that `is_called` so; raises `WrongState` if several are."""
    found = [member for member in members if is_called(member, name)]
    if len(found) > 1:
        ids = " or ".join(member.node.hex() for member in found)
        raise WrongState(
            f"{len(found)} members are called {name}: give {ids} in its place;"
            " `dyn-cli cluster status` shows which is which"
        )
    return found[0] if found else None


def zone_of(entry: MemberEntry) -> str:
    """The member's zone. Without one it is its machine, and without that its own name."""
    return entry.zone or entry.machine or entry.name


def stored_entries(entries: Iterable[MemberEntry]) -> list[MemberEntry]:
    """The entries without an empty ``machine``, as release 0.1 encodes them.

    So both releases compute the same digests, and 0.1 can read what this one has stored.
    """
    return [entry if entry.machine else entry[:-1] for entry in entries]  # type: ignore[misc]


def _precedence(entry: MemberEntry) -> tuple[bool, int, int, int, bytes]:
    """Sort key: removal is final; then the count of steps back, the state, the version, the rest.

    The state comes before the version, so that what was committed on one side of a network split
    is not undone by whatever was only staged on the other.
    """
    state = _STATES.index(entry.state) if entry.state in _STATES else 0
    is_removed = entry.state == REMOVED
    return (is_removed, entry.taken_back, state, entry.version, _encode(entry))
