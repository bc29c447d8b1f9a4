"""`Ring`: which node owns which token, as an immutable value.

Token t is the start of partition t. Each token has one owner; the pair is a virtual node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from .hashing import check_partitions

Node = bytes
"""A node's id. Its bytes have no meaning here; nodes are ordered by them."""

Zone = str | Node
"""A label of nodes that fail together (a rack, a data centre), or else the node's machine."""

Machine = str | Node
"""A label of the nodes that run on one machine, or the id of an unlabelled node."""


@dataclass(frozen=True, slots=True)
class Ring:
    """The owner of each token, the configured number of replicas (N), and where the nodes are.

    ``owners[t]`` owns token t. ``zones`` and ``machines`` may lack owners, and may name nodes that
    own nothing. With ``spreads_over_zones``, replicas are spread evenly over the zones even if
    there are fewer zones than replicas; without it, zones are ignored in that case.

    Raises `ValueError` when the number of owners is not a power of two in 1..65536, or when
    ``replicas`` is below 1. Not hashable.
    """

    owners: tuple[Node, ...]
    replicas: int
    zones: Mapping[Node, str] = field(default_factory=dict)
    machines: Mapping[Node, str] = field(default_factory=dict)
    spreads_over_zones: bool = False

    def __post_init__(self) -> None:
        check_partitions(len(self.owners))
        if self.replicas < 1:
            raise ValueError(f"the number of replicas must be at least 1, not {self.replicas}")
        # Read-only copies: the caller may change its mappings later.
        object.__setattr__(self, "zones", MappingProxyType(dict(self.zones)))
        object.__setattr__(self, "machines", MappingProxyType(dict(self.machines)))

    @property
    def partitions(self) -> int:
        """Q, the number of partitions and of tokens. O(1)."""
        return len(self.owners)

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The distinct owners, sorted. O(Q)."""
        return tuple(sorted(set(self.owners)))

    @property
    def replicas_in_force(self) -> int:
        """How many primaries each partition has: N, or the number of owners if it is less. O(Q)."""
        return min(self.replicas, len(set(self.owners)))

    @property
    def zones_in_force(self) -> bool:
        """Whether a partition's primaries are in distinct zones. O(Q).

        They are when the owners have at least as many zones as a partition has primaries.
        """
        nodes = set(self.owners)
        return len({self.zone_of(node) for node in nodes}) >= min(self.replicas, len(nodes))

    @property
    def has_few_zones(self) -> bool:
        """Whether the owners are in several zones, but in fewer than there are primaries. O(Q).

        Only then does ``spreads_over_zones`` have an effect.
        """
        return 1 < len(set(map(self.zone_of, set(self.owners)))) < self.replicas_in_force

    def tokens_of(self, node: Node) -> tuple[int, ...]:
        """The tokens that ``node`` owns, ascending. O(Q)."""
        return tuple(token for token, owner in enumerate(self.owners) if owner == node)

    def zone_of(self, node: Node) -> Zone:
        """The node's zone, or its machine if it has no zone. O(1)."""
        return self.zones[node] if node in self.zones else self.machine_of(node)

    def machine_of(self, node: Node) -> Machine:
        """The node's machine, or its own id if it has none. O(1)."""
        return self.machines.get(node, node)

    def flip(self, token: int, receiver: Node) -> Ring:
        """A copy of this ring in which ``receiver`` owns ``token``. O(Q).

        Raises `IndexError` when there is no such token.
        """
        if not 0 <= token < len(self.owners):
            raise IndexError(f"no token {token} in a ring of {len(self.owners)}")
        owners = (*self.owners[:token], receiver, *self.owners[token + 1 :])
        return replace(self, owners=owners)
