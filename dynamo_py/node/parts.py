"""The two groups of parts on which all services of a node are built.

`LocalParts` exist as soon as the data directory is open. `MemberParts` need the cluster state, for
which a new node may have to wait. These groups are only for the assembly in this package. Any other
class takes the few parts that it uses, so that its constructor shows its dependencies.
"""

from __future__ import annotations

import msgspec

from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.cluster.cluster_clock import ClusterClock
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.node.connections import Connections
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.cuts.gate import ReplyGate
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.voting import InSyncReplicas


class LocalParts(msgspec.Struct, frozen=True, kw_only=True):
    """The parts that work without a cluster: a node's disk, its network and its clocks."""

    storage: NodeStorage
    copies: StoredCopies
    progress: OwnProgress
    connections: Connections
    clock: ClusterClock
    timers: Timers
    gate: ReplyGate
    """Delays replies while a cut is being taken."""
    on_unexpected: OnUnexpected


class MemberParts(msgspec.Struct, frozen=True, kw_only=True):
    """A node's state as a member of a cluster, and its way to reach the other members."""

    membership: Membership
    in_sync_replicas: InSyncReplicas
    proposals: Proposals
    peers: Peers

    def view(self) -> ClusterView:
        """Return the current view of the cluster, which can change at every `await`."""
        return self.membership.view

    def is_serving(self) -> bool:
        """Return whether the data directory is known to be current, rather than rolled back."""
        return not self.in_sync_replicas.is_suspended
