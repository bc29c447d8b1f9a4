"""Constructs a node's two coordinators, for eventually consistent and for strong buckets."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from dynamo_py.causality import HybridClock
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.coordinator.batch import CoordinatorDependencies
from dynamo_py.coordinator.coordinator import Coordinator
from dynamo_py.net.links.links import Links
from dynamo_py.observability.tracing import recorder
from dynamo_py.replica.replica import Replica
from dynamo_py.server.peers.replica_requests import ReplicaRequests
from dynamo_py.strong.coordinator import StrongCoordinator
from dynamo_py.strong.proposals import Proposals
from dynamo_py.strong.requests import AcceptorRequests
from dynamo_py.strong.rivals import Rivals
from dynamo_py.strong.terms import BallotTerms


class Coordinators:
    """The two coordinators of a node.

    `main` receives every request, and passes requests for strong buckets on to `strong`.
    """

    def __init__(
        self,
        config: NodeConfig,
        replica: Replica,
        replica_requests: ReplicaRequests,
        proposals: Proposals,
        acceptors: AcceptorRequests,
        dependencies: CoordinatorDependencies,
        links: Links,
        view: Callable[[], ClusterView],
        *,
        is_voting: Callable[[int], bool],
        timestamps: HybridClock,
        latest_ms: Callable[[], int],
        random: Random,
    ) -> None:
        peers, clock = dependencies.peers, dependencies.clock
        rivals = Rivals(
            acceptors, peers, is_connected=links.is_connected, monotonic=clock.monotonic
        )
        terms = BallotTerms(
            proposals, rivals, peers, view, is_voting=is_voting, clock=clock, random_=random
        )
        self.strong = StrongCoordinator(
            terms,
            proposals,
            replica,
            dependencies,
            view,
            timestamps=timestamps,
            is_voting=is_voting,
            config=config.coordinator,
        )
        self.main = Coordinator(
            config,
            replica,
            replica_requests.read,
            dependencies,
            recorder().links(links),
            view,
            strong=self.strong,
            is_voting=is_voting,
            latest_ms=latest_ms,
        )

    def configure(self, config: NodeConfig) -> None:
        """Apply changed settings to both coordinators."""
        self.main.configure(config.coordinator)
        self.main.home.requests_max = config.server.client_requests_max
        self.strong.config = config.coordinator

    async def settle(self) -> None:
        """Complete any Paxos proposals in strong buckets that were left undecided, until
        cancelled."""
        await self.strong.settle(self.main.settle)
