"""A node's interface to the replication between regions, and its form for a standalone node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio

from dynamo_py.cluster.joining.waiting_nodes import WaitingNodes
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.other_regions import OtherRegions
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.home import AdoptReplica, FenceReplica
from dynamo_py.wire.peer.regions import GetDelivered, PullPartition, RegionPuts, RegionReport
from dynamo_py.wire.peer.replicas import ReplicaPut


def may_have_regions(config: NodeConfig, view: ClusterView) -> bool:
    """Return whether the cluster has had a second region, or may get one while this node runs.

    The nodes of a new region join through the peer port of this node or of another member.
    """
    return config.peer_listen is not None or not view.is_single_node or len(view.regions) > 1


class RegionReplication(OtherRegions, Protocol):
    """A node's part in the replication: `RegionService`, or `SingleRegion`."""

    waiting_nodes: WaitingNodes
    handlers: dict[type[Message], Callable[[Any, OnReply], None]]

    def start(self, nursery: trio.Nursery) -> None:
        """Run the background work in ``nursery``."""
        ...

    def lags_s(self) -> dict[str, float]:
        """Return the age of the oldest write that each other region may be missing."""
        ...

    def report(self) -> RegionReport:
        """Return this node's contribution to the list of regions."""
        ...

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        ...

    def _check(self) -> None: ...


class SingleRegion:
    """The `RegionReplication` of a node for which `may_have_regions` is false.

    Its region is always the home, so the node needs no `HomeService` either.
    """

    def __init__(self, view: Callable[[], ClusterView], monotonic: Callable[[], float]) -> None:
        self._view = view
        self.waiting_nodes = WaitingNodes(monotonic)
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = dict.fromkeys(
            (RegionPuts, PullPartition, GetDelivered, FenceReplica, AdoptReplica),
            lambda asked, reply: reply(NodeUnavailable("knows no other region")),
        )

    def start(self, nursery: trio.Nursery) -> None:
        """See `RegionReplication.start`. There is no background work."""

    def send(self, puts: Sequence[ReplicaPut]) -> None:
        """See `OtherRegions.send`."""
        self._check()

    def send_and_confirm(
        self, puts: Sequence[ReplicaPut], on_done: Callable[[str, bool], None], *, wait_s: float
    ) -> None:
        """See `OtherRegions.send_and_confirm`."""
        self._check()

    def lags_s(self) -> dict[str, float]:
        """See `RegionReplication.lags_s`."""
        return {}

    def report(self) -> RegionReport:
        """See `RegionReplication.report`."""
        return RegionReport({}, self.waiting_nodes.requests(), {})

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {"region_lag_seconds": 0.0}

    def _check(self) -> None:
        assert not self._view().remote, "no region can join a standalone node"
