"""Tracks the size of a majority in each region, which varies while N changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from dynamo_py.cluster.maps.regions import ACTIVE, LEAVING, REMOVED
from dynamo_py.cluster.view import ClusterView
from dynamo_py.node.node import Node
from dynamo_py.requests.coordinator.replicas.quorum import majority


def replicas_in(view: ClusterView) -> int:
    """Return the N that a node must use. A raised N can exceed the number of remaining nodes."""
    # ``regions.entries`` is empty until the cluster has a named region or a changed N.
    # ``replicas_in_force`` is N, limited to the number of nodes that own tokens.
    return view.ring.replicas_in_force if view.regions.entries else view.ring.replicas


class QuorumHistory:
    """The majorities that the nodes of each region have used, and the regions that are active."""

    def __init__(self) -> None:
        self._used_s: defaultdict[str, dict[int, float]] = defaultdict(dict)
        """For each region, the last time at which each size of a majority was in use."""
        self._current: dict[str, set[int]] = {}
        self._states: set[tuple[str, str]] = set()
        """Each (region, state) that any node has seen."""

    def observe(self, members: Mapping[str, Sequence[Node]], now_s: float) -> None:
        """Record the state of each region's running nodes."""
        for region, nodes in members.items():
            views = [node.view for node in nodes]
            before = self._current.get(region, set())
            self._current[region] = {majority(replicas_in(view)) for view in views}
            # The previous sizes count as used until now, because they may have only just changed.
            self._used_s[region] |= dict.fromkeys(before | self._current[region], now_s)
            # ``entries`` may omit the first region, so each node's own region is added separately.
            self._states |= {(e.name, e.state) for view in views for e in view.regions.entries}
            self._states |= {(region, view.regions[view.region].state) for view in views}

    def least(self, region: str, since_s: float) -> int:
        """Return the smallest majority that the region has used since a time."""
        used = [size for size, at_s in self._used_s[region].items() if at_s >= since_s]
        return min((*used, *self._current.get(region, ())), default=0)

    @property
    def active(self) -> list[str]:
        """The regions that have been filled, and have not started to leave."""
        gone = {region for region, state in self._states if state in (LEAVING, REMOVED)}
        return sorted({region for region, state in self._states if state == ACTIVE} - gone)
