"""Keeps a client in the region that it first connected to. Pure.

A node states its region in the handshake, and the client rejects the connection if the region is
wrong. Checking each address once would not be enough, because a host name or a load balancer can
lead to a different region with every connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.wire.client.cluster import Ring
from dynamo_py.wire.reasons.advice import advised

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
    """Checks the region in each of a client's handshakes. Threads may share it."""

    def __init__(self, required: str = "") -> None:
        """``required`` is the region that the user asked for, or empty to accept any one region."""
        self._required = required
        self._names = [required] if required else []
        """The first element is the client's region. Appending lets concurrent handshakes agree on
        it without a lock, which a forked process could inherit in the locked state."""
        self._accepted: set[str] = set()
        self._rejected: dict[str, str] = {}
        """The region of the last node that was rejected at each address."""

    @property
    def name(self) -> str:
        """The client's region, or an empty string while it is unknown."""
        return self._names[0] if self._names else ""

    def on_welcome(self, address: str, region: str) -> None:
        """Record a handshake. Raises `NodeUnavailable` if the connection must not be used."""
        if not self._names:
            self._names.append(region)
        if region != self.name:
            self._rejected[address] = region
            text = f"{address} is in region {region}, but this client stays in {self.name}"
            raise NodeUnavailable(text, outcome="not_applied")
        self._accepted.add(address)

    def keep(self, addresses: Set[str]) -> None:
        """Discard the handshakes of all other addresses."""
        # Change both in place, because another thread may be recording a handshake.
        self._accepted.difference_update(self._accepted - addresses)
        for address in set(self._rejected) - addresses:
            self._rejected.pop(address, None)

    def mismatch(self, addresses: Iterable[str]) -> WrongState | None:
        """Return an error if one of the addresses has only led to another region."""
        # An address that was accepted once counts as being in this client's region. An address
        # without any handshake is left out.
        regions = {}
        for address in addresses:
            region = self.name if address in self._accepted else self._rejected.get(address)
            if region:
                regions[address] = region
        if set(regions.values()) <= {self.name}:
            return None
        found = ", ".join(f"{address} is in {name}" for address, name in regions.items())
        wanted = f"region {self._required}" if self._required else "one region"
        error = WrongState(f"all nodes must be in {wanted}, but {found}: correct the addresses")
        if not self._required:
            return error
        return advised(error, python=", or region= or DYN_REGION", shell=", or DYN_REGION")
