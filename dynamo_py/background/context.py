"""The collaborators that most parts of a node's background work need."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dynamo_py.background.throttle import Throttle
from dynamo_py.cluster.view import ClusterView
from dynamo_py.net.links.intake import Intake
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.environment import Clock
from dynamo_py.storage.replica.replica import Replica


class BackgroundContext(msgspec.Struct, frozen=True, kw_only=True):
    """Gives background work access to this node's records, the other nodes, and the throttle.

    A node has one context. A collaborator that only a few parts need does not belong here: those
    parts take it as an argument, so that their constructors show the dependency.
    """

    replica: Replica
    peers: PeerAsking
    view: Callable[[], ClusterView]
    """Returns the current view of the cluster, which can change at every `await`."""
    throttle: Throttle
    intake: Intake
    clock: Clock
    slowdown: Callable[[], float]
    """Returns the factor by which gossip has extended its timeouts because nodes are slow."""
