"""Keeps a client in the region that it first connected to. Pure.

A handshake tells a node's id, but only a ring tells a region. A node that the client's ring does
not list is therefore *unverified*: it may have just joined, or belong to another region. Its
address gets only ring requests, until a ring shows that the node belongs to the client's region.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.wire.client.cluster import Ring

NEAR_CHECK_S = 0.4
"""Timeout for a given address that probably belongs to a dead node of the client's own region."""
FAR_CHECK_S = 2.0
"""Timeout for a given address that may be on another continent. TCP, TLS and the handshake take
at least three round trips."""


def check_timeout_s(ring: Ring) -> float:
    """Return how long connecting waits for given addresses that the ring does not list.

    A silent address delays every new client by this time. The wait is therefore short if a dead
    node explains the silence, and there is no wait in a cluster with one region.
    """
    if not ring.has_other_regions:
        return 0.0
    may_be_far = all(node.state == "up" for node in ring.nodes)
    return FAR_CHECK_S if may_be_far else NEAR_CHECK_S


class RegionGuard:
    """Tracks which addresses lead to the client's region. Threads may share it."""

    def __init__(self) -> None:
        self.required = ""
        """The region that the user asked for, or an empty string to accept any one region."""
        self.name = ""
        """The client's region, or an empty string until it has connected."""
        self.unverified: dict[str, bool] = {}
        """The unverified addresses, and whether each has since been asked for its ring."""
        self._node_at: dict[str, bytes] = {}
        self._local: frozenset[bytes] = frozenset()

    def node_at(self, address: str) -> bytes | None:
        """Return the id of the node that last completed a handshake at ``address``."""
        return self._node_at.get(address)

    def settle(self, ring: Ring, regions: Mapping[str, str]) -> None:
        """Adopt the region of the first ring. ``regions`` has the region of each given address.

        Raises `WrongState` if they differ from each other, or from the required region.
        """
        if {ring.region, *regions.values()} != {self.required or ring.region}:
            found = ", ".join(f"{address} is in {name}" for address, name in regions.items())
            wanted = f"region {self.required}" if self.required else "one region"
            raise WrongState(
                f"all nodes must be in {wanted}, but {found or f'one is in {ring.region}'}: correct"
                f" the addresses{', or region= or DYN_REGION' if self.required else ''}"
            )
        known = (node for address in regions if (node := self.node_at(address)))
        self._local = frozenset([*known, *(each.node for each in ring.nodes)])
        self.name = ring.region
        for address, node in self._node_at.copy().items():
            if node not in self._local:
                self.unverified[address] = False

    def on_welcome(self, address: str, node: bytes) -> None:
        """Record a handshake. Raises `NodeUnavailable` if the connection must not be used."""
        self._node_at[address] = node
        if not self.name or node in self._local:
            self.unverified.pop(address, None)
        elif not self.unverified.setdefault(address, False):
            # A request for a key may already be waiting for this connection.
            raise self.refusal(address)

    def on_ring_request(self, address: str) -> None:
        """Allow connections to an unverified address, so that it can tell its region."""
        if address in self.unverified:
            self.unverified[address] = True

    def checked(self, address: str, ring: Ring) -> Ring | NodeUnavailable:
        """Return the ring that ``address`` sent, or an error if it describes another region."""
        if ring.region != self.name:
            self.unverified[address] = True
            text = f"{address} is in region {ring.region}, but this client stays in {self.name}"
            return NodeUnavailable(text, outcome="not_applied")
        self._local |= {self._node_at.get(address, b""), *(each.node for each in ring.nodes)}
        for each in self.unverified.copy():
            if self.node_at(each) in self._local:
                self.unverified.pop(each, None)
        return ring

    def refusal(self, address: str) -> NodeUnavailable:
        """Return the error for a request that was not sent to an unverified address."""
        text = f"{address} is not a known node of region {self.name}, in which this client stays"
        return NodeUnavailable(text, outcome="not_applied")
