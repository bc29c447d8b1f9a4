"""What answers the requests to a node: of clients, of other nodes, of administrators."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from dynamo_py.cluster.joining.joining import Admissions
from dynamo_py.cluster.joining.lasting_settings import settings_in_force
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.coordinator.batch import Surroundings
from dynamo_py.coordinator.coordinator import Coordinator
from dynamo_py.coordinator.multi_key.find import FindCoordinator
from dynamo_py.coordinator.replicas.peers import Peers
from dynamo_py.errors import NodeUnavailable
from dynamo_py.maintenance.tombstones.barrier import Barriers
from dynamo_py.net.links.trio_link import Link
from dynamo_py.observability.histogram import Histogram
from dynamo_py.observability.tracing import recorder
from dynamo_py.replica.tombstones.watermarks import Watermarks
from dynamo_py.server.access.audit_sharing import AuditSharing
from dynamo_py.server.admin.administration import Administration
from dynamo_py.server.admin.cluster_status import spare_warning
from dynamo_py.server.admin.config_requests import ConfigRequests, RunningConfig
from dynamo_py.server.admin.metrics import metrics_of
from dynamo_py.server.clients.activity import ActivityMeter
from dynamo_py.server.clients.client_requests import ClientRequests
from dynamo_py.server.clients.lock_requests import LockRequests
from dynamo_py.server.peers.exchange_requests import ExchangeRequests
from dynamo_py.server.peers.peer_requests import PeerRequests
from dynamo_py.server.peers.replica_requests import ReplicaRequests, not_serving_yet
from dynamo_py.server.peers.tombstone_requests import TombstoneRequests
from dynamo_py.server.peers.transfer_requests import TransferRequests
from dynamo_py.strong.coordinator import StrongCoordinator
from dynamo_py.strong.requests import AcceptorRequests
from dynamo_py.strong.rivals import Rivals
from dynamo_py.strong.terms import BallotTerms
from dynamo_py.wire.client.activity import PAST_STEP_S, Activity, GetActivity
from dynamo_py.wire.client.cluster import GetHints, GetSync
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import CLIENT, PEER
from dynamo_py.wire.peer.membership import GetNodeFacts, Join, NodeFacts

if TYPE_CHECKING:
    from dynamo_py.node.node import Node


class RequestHandlers:
    """The handlers of all requests to one node that has a cluster."""

    def __init__(self, node: Node, peers: Peers, warnings: Sequence[str]) -> None:
        """``warnings`` are about settings that do not hold."""
        self._node = node
        self._peers = peers
        self._warnings = warnings
        self._on_unexpected = node.unexpected_errors.note
        self.nursery: trio.Nursery
        """Runs tasks until the node stops; set by `start`."""
        self._settings = RunningConfig(
            node.config, in_force=self._settings_in_force, apply=node.configure
        )
        self._activity = ActivityMeter(
            node.clock.monotonic,
            lambda member: node.view.name_of(member),
            node.replica.conflicts.values,
            node.copies.trees.largest_groups,
        )
        self._view: Callable[[], ClusterView] = lambda: node.membership.view
        self._acceptors = AcceptorRequests(
            node.proposals, is_voting=node.voting_copies.is_voting, monotonic=node.clock.monotonic
        )
        self._replicas = self._replica_requests()
        self.strong = self._strong_coordinator()
        self.coordinator = self._coordinator()
        self.administration = self._administration()
        self.clients = self._client_requests()
        self.nodes = self._peer_requests()

    def is_serving(self) -> bool:
        """Whether this node's copies are known to be current."""
        return not self._node.voting_copies.is_suspended

    # --- construction ---------------------------------------------------------------------------

    def _surroundings(self) -> Surroundings:
        node, peers = self._node, self._peers
        timers, slow = recorder().timers(node.timers), self._activity.slow
        pace, phases = node.background.throttle, node.environment.phases
        return Surroundings(peers, node.clock, timers, slow, self._on_unexpected, pace, phases)

    def _strong_coordinator(self) -> StrongCoordinator:
        node = self._node
        rivals = Rivals(
            self._acceptors,
            self._peers,
            is_connected=node.connections.links.is_connected,
            monotonic=node.clock.monotonic,
        )
        terms = BallotTerms(
            node.proposals,
            rivals,
            self._peers,
            self._view,
            is_voting=node.voting_copies.is_voting,
            clock=node.clock,
            random_=random.Random(node.environment.random.getrandbits(64)),
        )
        return StrongCoordinator(
            terms,
            node.proposals,
            node.copies.replica,
            self._surroundings(),
            self._view,
            timestamps=node.connections.timestamps,
            is_voting=node.voting_copies.is_voting,
            config=node.config.coordinator,
        )

    def _coordinator(self) -> Coordinator:
        return Coordinator(
            self._node.config,
            self._node.copies.replica,
            self._replicas.read,
            self._surroundings(),
            recorder().links(self._node.connections.links),
            self._view,
            strong=self.strong,
            is_voting=self._node.voting_copies.is_voting,
            latest_ms=self._node.clock.latest_ms,
        )

    def _administration(self) -> Administration:
        clock, links = self._node.clock, self._node.connections.links
        return Administration(
            self._node.membership,
            links,
            self._peers,
            hints=self._node.background.hint_delivery.report,
            slow=self._activity.slow,
            wall_ms=clock.wall_ms,
            monotonic=clock.monotonic,
            offload=self._node.connections.environment.offload,
            is_serving=self.is_serving,
            config=ConfigRequests(self._settings, self._view, links),
            on_drained=self._on_drained,
            access_control=self._node.connections.access_control,
        )

    def _client_requests(self) -> ClientRequests:
        return ClientRequests(
            recorder().coordinator(self.coordinator),
            monotonic=self._node.clock.monotonic,
            ring_digest=lambda: self._node.membership.view.client_digest,
            administration=self.administration.answer,
            requests_max=self._node.config.server.client_requests_max,
            timers=self._node.timers,
            locks=LockRequests(
                self._node.copies.lease_ages,
                partition_of=lambda key: self._view().partition_of(key),
                monotonic=self._node.clock.monotonic,
            ),
            on_latency=self._node.background.throttle.record_latency,
            in_flight=self._peers.in_flight,
            is_serving=self.is_serving,
            not_serving=lambda: not_serving_yet(self._view()),
            phases=self._node.connections.environment.phases,
            activity=self._activity,
            on_unexpected=self._on_unexpected,
            access_control=self._node.connections.access_control,
            finder=FindCoordinator(self._peers, self.coordinator),
        )

    def _peer_requests(self) -> PeerRequests:
        background, control = self._node.background, self._node.connections.access_control
        return PeerRequests(
            recorder().replicas(self._replicas),
            self._node.membership,
            reports={
                GetNodeFacts: lambda asked: self.stats(),
                GetHints: lambda asked: background.hint_delivery.report(),
                GetSync: lambda asked: background.exchange_scheduler.report(asked.compare),
                GetActivity: lambda asked: self._report_activity(),
            },
            config=self._settings.answer,
            admit=self._admitting(),
            forwarded=self.clients.handle_forwarded,
            filling=self._node.voting_copies.incomplete,
            monotonic=self._node.clock.monotonic,
            on_latency=background.throttle.record_latency,
            incoming_links=self._node.connections.incoming_links,
            on_time=self._node.clock.compare,
            shows_node=self._node.connections.security.shows_node,
            on_audited=_ignore if control is None else control.audit.add_lines,
        )

    def _replica_requests(self) -> ReplicaRequests:
        copies, background = self._node.copies, self._node.background
        replica, trees = copies.replica, copies.trees
        return ReplicaRequests(
            replica,
            self._node.voting_copies,
            self._view,
            is_durable=self._node.config.durability == "commit",
            exchanges=ExchangeRequests(
                replica,
                trees,
                background.leaf_reader,
                is_bootstrapping=background.bootstrap.is_bootstrapping,
            ),
            tombstones=TombstoneRequests(
                replica,
                copies.inspections,
                Watermarks(copies.store),
                self._node.proposals.floor,
                Barriers(self._peers, self._view),
                self._view,
                sequence=lambda: self._node.progress.now,
            ),
            transfers=TransferRequests(
                background.receiver, trees, self._node.voting_copies.held, background.transfers
            ),
            ballots=self._acceptors,
            index=copies.index,
        )

    def _admitting(self) -> Callable[[Link, Frame, Join], None]:
        control = self._node.connections.access_control
        admissions = Admissions(
            self._node.membership,
            is_serving=self.is_serving,
            on_admitted=_ignore if control is None else control.note_joined,
            on_unexpected=self._on_unexpected,
        )

        def admit(link: Link, frame: Frame, join: Join) -> None:
            self.nursery.start_soon(admissions.answer, link, frame, join)

        return admit

    # --- running --------------------------------------------------------------------------------

    async def start(self, nursery: trio.Nursery) -> None:
        """Answer requests at the node's ports, in tasks of ``nursery``."""
        self.nursery = nursery
        await nursery.start(self.clients.run)
        connections, control = self._node.connections, self._node.connections.access_control
        # Nodes that had no cluster when they made these links may have joined another one since.
        reason = NodeUnavailable("this node had no cluster when the link was made")
        connections.incoming_links.close_if(lambda node: True, reason)
        connections.listen(nursery, PEER, self.nodes.handle)
        if control is not None:
            sharing = AuditSharing(connections.links, self._view)
            control.audit.on_shared.subscribe(sharing.add)
            nursery.start_soon(sharing.run)
            nursery.start_soon(control.audit.run)
        connections.listen(nursery, CLIENT, self.clients.handle, self.clients.refusal)
        self._node.timers.set(PAST_STEP_S, self._note_answered_periodically)

    def configure(self, config: NodeConfig) -> None:
        """Go on with other settings of requests."""
        self.coordinator.configure(config.coordinator)
        self.strong.config = config.coordinator
        self.clients.set_requests_max(config.server.client_requests_max)

    async def _on_drained(self) -> None:
        self._node.connections.ports.is_drained = True
        self._node.membership.set_addresses(self._node.connections.ports.published)
        reason = f"node {self._node.config.name} is drained, to be restarted: ask another one"
        await self.clients.close_to_clients(reason)

    def _note_answered_periodically(self) -> None:
        self._node.timers.set(PAST_STEP_S, self._note_answered_periodically)
        latencies = self.clients.latencies
        self._activity.note_answered(latencies[Get].total, latencies[Put].total)

    # --- reports --------------------------------------------------------------------------------

    def _report_activity(self) -> Activity:
        return self._activity.report(self._node.config.name, self.clients.in_flight)

    def _settings_in_force(self) -> dict[str, Any]:
        """What has been decided in place of the configuration."""
        bound = self._node.connections.ports.addresses
        view = self._view()
        return {
            "data_dir": str(Path(self._node.config.data_dir).absolute()),
            "listen": bound.get("client"),
            "peer_listen": bound.get("peer"),
            "http_listen": bound.get("http"),
            "security.mode": self._node.connections.security.mode,
            **settings_in_force(self._node.membership.state, view.me),
        }

    def stats(self) -> NodeFacts:
        """This node's own stats."""
        view, store, connections = self._view(), self._node.copies.store, self._node.connections
        stored, is_spare = store.stats(), self._node.background.target_ring.is_spare
        return NodeFacts(
            self._node.config.name,
            view.table.version,
            f"{view.table.digest:016x}",
            f"{view.members.digest:016x}",
            len(view.ring.tokens_of(view.me)),
            stored.bytes,
            stored.records,
            stored.hints,
            self._node.voting_copies.non_voting(),
            self._node.background.tombstone_collector.blocked(),
            not self.is_serving(),
            self._node.background.blocked_transfers(),
            store.disk.is_full,
            [
                *self._warnings,
                *([spare_warning(view.ring.partitions)] if is_spare else []),
                *connections.security.warnings(connections.ports.addresses),
                *filter(None, [store.disk.why_broken]),
            ],
            self.administration.draining.is_asked,
            is_spare,
        )

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        commits, nodes_up = self._node.copies.store.statistics(), len(self._view().up)
        alarms = self._node.connections.timestamps.refused
        return {
            **metrics_of(self.stats(), commits, nodes_up=nodes_up, clock_alarms=alarms),
            **self.clients.metrics(),
            **self._activity.metrics(),
            **self._node.copies.replica.records.sibling_warnings.metrics(),
        }

    def histograms(self) -> dict[str, dict[str, Histogram]]:
        """Durations since the start: by metric name, then by operation, which may be empty."""
        latencies = self.clients.latencies.items()
        return {
            "request_duration_seconds": {kind.__name__.lower(): each for kind, each in latencies},
            "commit_duration_seconds": {"": self._node.copies.store.durations},
        }


def _ignore(*event: object) -> None:
    """For what only a node with users has to know."""
