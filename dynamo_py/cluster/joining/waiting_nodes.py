"""Decides which region a new node joins, and lists the nodes whose region does not exist yet.

Such a node is not a member. It keeps asking its seeds, which remember it only in memory. A misspelt
region therefore leaves no trace, and the node can be restarted with the right name.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.cluster.maps.regions import RegionMap
from dynamo_py.errors import NodeUnavailable, with_cause
from dynamo_py.runtime.observability.shell import command
from dynamo_py.wire.peer.membership import Join
from dynamo_py.wire.reasons.kinds import Cause

WAITING_S = 15.0
"""How long a node counts as waiting after its last request, if its connection stays open."""
WAITING_MAX = 1024
"""Maximum number of waiting nodes that a seed remembers."""


def region_to_join(regions: RegionMap, join: Join) -> str:
    """Return the id of the node's region. Raises `NodeUnavailable` if the node has to wait."""
    if not join.region and len(regions.present) == 1:
        return regions.present[0].id
    if entry := regions.named(join.region):
        return entry.id
    problem = (
        f"the cluster has no region {join.region!r}, only {regions.names}: run"
        f" {command('region add', join.region)} to create it, or restart this node with another"
        " --region"
        if join.region
        else f"the cluster has the regions {regions.names}: restart this node with --region"
    )
    raise with_cause(NodeUnavailable(problem, outcome="not_applied"), Cause.REGION_UNDECIDED)


class WaitingNodes:
    """The nodes that have recently asked this node to admit them to an unknown region."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._by_node: dict[bytes, tuple[Join, float, Callable[[], bool]]] = {}

    def add(self, join: Join, is_connected: Callable[[], bool]) -> None:
        """Remember a node's latest request, for as long as it stays connected."""
        self._by_node.pop(join.node, None)
        self._by_node[join.node] = join, self._monotonic(), is_connected
        if len(self._by_node) > WAITING_MAX:
            del self._by_node[next(iter(self._by_node))]

    def discard(self, node: bytes) -> bool:
        """Remove a node that has been admitted. Return whether it was waiting."""
        return self._by_node.pop(node, None) is not None

    def requests(self) -> list[Join]:
        """Return the requests of the nodes that are still waiting."""
        oldest_s = self._monotonic() - WAITING_S
        self._by_node = {
            node: (join, asked_s, is_connected)
            for node, (join, asked_s, is_connected) in self._by_node.items()
            if asked_s >= oldest_s and is_connected()
        }
        return [join for join, _, _ in self._by_node.values()]
