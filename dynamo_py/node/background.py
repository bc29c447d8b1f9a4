"""Builds the parts of a node's background work, runs their loops, and forwards events to them.

All loops share one throttle. Work that moves records between nodes is registered in
`Peers.in_flight`, so that tombstone collection can wait for it to finish.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.background.copying.displaced import DisplacedPrimaries
from dynamo_py.background.copying.former_logs import FormerLogs
from dynamo_py.background.copying.history import PlacementHistory
from dynamo_py.background.copying.log_handover import LogHandover
from dynamo_py.background.copying.losses import ReplicaLosses
from dynamo_py.background.copying.proposal_handover import ProposalHandover
from dynamo_py.background.long_jobs import LongJobs
from dynamo_py.background.ownership_transfer.cleanup import Cleanup
from dynamo_py.background.ownership_transfer.compat.regrouping import Regrouping
from dynamo_py.background.ownership_transfer.compat.zone_switch import switch_when_due
from dynamo_py.background.ownership_transfer.leave import Departure
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.ownership_transfer.replica_steps import StepPreparation, step_when_ready
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.ownership_transfer.takeover import Takeover
from dynamo_py.background.ownership_transfer.target_ring import TargetRing
from dynamo_py.background.ownership_transfer.turns import TurnArbiter
from dynamo_py.background.purging.neighbourhoods.local_data import LocalData
from dynamo_py.background.purging.neighbourhoods.service import NeighbourhoodService
from dynamo_py.background.purging.scheduling.due_builder import DueIndexBuilder
from dynamo_py.background.purging.tombstones.collector import TombstoneCollector
from dynamo_py.background.recovery.bootstrap import Bootstrap
from dynamo_py.background.recovery.discard import discard_all
from dynamo_py.background.recovery.progress import OwnProgress
from dynamo_py.background.recovery.revived_proposals import RevivedProposals
from dynamo_py.background.recovery.rollback_detection import (
    DirectoryState,
    RecoveryActions,
    RollbackDetection,
)
from dynamo_py.background.recovery.stored_reports import StoredReports
from dynamo_py.background.recovery.witnesses import WitnessedBootstrap
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.background.repair.anti_entropy.leaf_reader import LeafReader
from dynamo_py.background.repair.anti_entropy.scheduler import ExchangeScheduler
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder, save_trees
from dynamo_py.background.repair.hinted_handoff.delivery import HintDelivery
from dynamo_py.background.roll_call import DamageTimes
from dynamo_py.background.scrub.damage import KnownDamage
from dynamo_py.background.scrub.scrubber import Scrubber
from dynamo_py.background.supervise import Supervisor
from dynamo_py.background.throttle import Throttle
from dynamo_py.background.upkeep.actor_handover import ActorHandover
from dynamo_py.background.upkeep.index_builder import IndexBuilder
from dynamo_py.background.upkeep.log_trimming import LogTrimmer
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.config import NodeConfig
from dynamo_py.node.connections import Connections
from dynamo_py.node.parts import LocalParts, MemberParts
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.runtime.environment import Clock, Environment
from dynamo_py.storage.engine import Space
from dynamo_py.storage.node_storage import directory_of
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.client.cluster import Reason, Transfers
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.reasons import sentences


class Background:
    """The background work of one node."""

    def __init__(
        self, config: NodeConfig, local: LocalParts, member: MemberParts, peers: Peers
    ) -> None:
        """Build the parts. No replica counts as in sync until rollback detection has finished.

        The parts send their requests through ``peers``, and not through ``member.peers``.
        """
        self._copies = local.copies
        self._membership = member.membership
        self._up = frozenset[bytes]()
        self.throttle = Throttle(config.background_budget_ms)
        self.context = BackgroundContext(
            replica=local.copies.replica,
            peers=peers,
            intake=local.connections.incoming_links.intake,
            view=self._view,
            throttle=self.throttle,
            clock=local.clock,
            slowdown=member.membership.slowdown,
        )
        environment = local.connections.environment
        # Each step uses the parts of earlier steps.
        self._construct_builders_and_repair(local)
        self._construct_handovers(member.proposals, member.in_sync_replicas, peers)
        self._construct_upkeep(config, member.in_sync_replicas, environment, local.clock)
        self._construct_schedulers(config, member.proposals, peers, environment)
        self._construct_ring_changes(member.in_sync_replicas, local.connections)
        self._construct_checks(member.proposals, member.in_sync_replicas, peers, local.progress)
        self.actor_handover = ActorHandover(
            self.context,
            local.copies.store,
            directory_of(local.storage),
            environment.clock,
            opened_sequence=local.copies.opened_sequence,
            view_changed=lambda: member.membership.changed,
        )

    def _construct_builders_and_repair(self, local: LocalParts) -> None:
        """Construct the parts that build Merkle trees and indexes, and that repair replicas."""
        copies = self._copies
        throttle = self.throttle
        self.tree_builder = TreeBuilder(copies.trees, throttle)
        self.leaf_reader = LeafReader(copies.replica, throttle, local.on_unexpected)
        self.anti_entropy = AntiEntropy(self.context, self.tree_builder)
        self.index_builder = IndexBuilder(copies, throttle.deferrable_permit, self._view)
        self.due_builder = DueIndexBuilder(
            copies.due, copies.store, throttle.permit, self._view, local.clock.wall_ms
        )
        self.hint_delivery = HintDelivery(
            self.context, publish_targets=self._membership.publish_hint_targets
        )

    def _construct_handovers(
        self, proposals: Proposals, in_sync_replicas: InSyncReplicas, peers: Peers
    ) -> None:
        """Construct the parts that fill new replicas and delete old ones."""
        context = self.context
        copies = self._copies
        # A replica's Paxos proposals and its change log are handed over along with its records.
        self._handover = handover = ProposalHandover(proposals, peers, self._view)
        log = copies.change_log
        self._departing_logs = departing = DepartingLogs(context, self.anti_entropy, log)
        self._logs = logs = LogHandover(log, peers, self._view, self.throttle.permit, departing)
        self.displaced = DisplacedPrimaries(context, copies.store)
        self.losses = ReplicaLosses(context, in_sync_replicas)
        self._copier = PartitionCopier(
            context, self.anti_entropy, copies.store, handover, logs, self.displaced, self.losses
        )
        self.receiver = TransferReceiver(context, self._copier, copies.trees)
        self.history = PlacementHistory(context, in_sync_replicas, copies.store)
        self._membership.state.on_deciding.subscribe(self._on_deciding)
        self.cleanup = Cleanup(
            context,
            self.anti_entropy,
            self.tree_builder,
            self.receiver,
            handover,
            copies.eraser(),
            logged=log.coverage,
            history=self.history,
        )
        self.former_logs = FormerLogs(
            context, log, departing, is_receiving=self.receiver.is_receiving
        )
        self.receiver.on_abandoned.subscribe(self.former_logs.notify)
        self.former_logs.on_stopped.subscribe(self.cleanup.notify)
        self.damage_times = DamageTimes()
        self.bootstrap = Bootstrap(
            context, in_sync_replicas, copies.trees, self._copier, self.receiver, self.displaced
        )
        self._witnessed = WitnessedBootstrap(context, self.bootstrap, self._copier, self.displaced)

    def _construct_upkeep(
        self, config: NodeConfig, replicas: InSyncReplicas, environment: Environment, clock: Clock
    ) -> None:
        """Construct the parts that trim and verify the local store."""
        self.log_trimmer = LogTrimmer(
            self._copies.change_log,
            config,
            self._membership.state.partitions,
            permit=self.throttle.permit,
            wall_ms=clock.wall_ms,
            is_disk_full=lambda: self._copies.store.disk.is_full,
        )
        self.scrubber = Scrubber(
            self._copies.store,
            KnownDamage(self._copies, replicas, self.index_builder, self._view),
            offload=environment.offload,
            permit=self.throttle.permit,
            wall_ms=clock.wall_ms,
        )
        replicas.on_in_sync.subscribe(self.scrubber.on_in_sync)
        self._watch_jobs(replicas, clock)

    def _watch_jobs(self, replicas: InSyncReplicas, clock: Clock) -> None:
        """Register the long jobs whose progress the status shows.

        Each has a name, a unit, and a function that returns the number of units left. Some also
        have a function that names the members that are down and block the job.
        """

        def down_among(nodes: Iterable[bytes]) -> list[str]:
            view = self._view()
            down = view.nodes.keys() - view.up
            return list(map(view.name_of, down.intersection(nodes))) if down else []

        def down_for_transfers() -> list[str]:
            names = {name for each in self.sender.blocked().values() for name in each.down}
            return [name for name in down_among(self._view().nodes) if name in names]

        def down_for_cleanup() -> list[str]:
            return down_among(self.cleanup.awaited())

        def down_for_refills() -> list[str]:
            return down_among(n for each in replicas.incomplete() for n in replicas.sources(each))

        self.jobs = jobs = LongJobs(clock.monotonic)
        jobs.watch("transfer", "token", lambda: self.sender.tokens_left, down_for_transfers)
        jobs.watch("cleanup", "partition", lambda: self.cleanup.partitions_left, down_for_cleanup)
        jobs.watch("refill", "partition", lambda: len(replicas.incomplete()), down_for_refills)
        jobs.watch("index build", "partition", self.index_builder.partitions_left)
        jobs.watch("tree build", "partition", lambda: len(self._copies.trees.unbuilt()))
        jobs.watch("scrub", "row", lambda: self.scrubber.rows_left)

    def _construct_schedulers(
        self, config: NodeConfig, proposals: Proposals, peers: Peers, environment: Environment
    ) -> None:
        """Construct the parts that decide when replicas are compared and tombstones are purged."""
        self.exchange_scheduler = ExchangeScheduler(
            self.anti_entropy,
            self._view,
            is_bootstrapping=self.bootstrap.is_bootstrapping,
            interval_s=config.exchange_interval_s,
            slowdown=self.context.slowdown,
        )
        self.tombstone_collector = TombstoneCollector(
            self._copies.replica,
            self._copies.due,
            proposals.floor,
            peers,
            self._view,
            self.throttle,
            clock=self.context.clock,
            random_=random.Random(environment.random.getrandbits(64)),
        )

    def _construct_ring_changes(
        self, in_sync_replicas: InSyncReplicas, connections: Connections
    ) -> None:
        """Construct the parts that move tokens, change the number of replicas, and leave."""
        self.target_ring = TargetRing(
            self._membership,
            connections.environment.offload,
            monotonic=self.context.clock.monotonic,
        )
        self.turn_arbiter = TurnArbiter(self._membership, self.context.clock.monotonic)
        self.regrouping = Regrouping(self._copies, self.throttle, self._view)
        self.sender = TransferSender(
            self.context,
            self._membership,
            self.target_ring,
            self.tree_builder,
            in_sync_replicas,
            is_empty=self._may_skip_transfers,
            check_may_move=self.scrubber.damage.check_may_move,
            on_replaced=self._on_replaced,
        )
        logs = self._departing_logs
        self.step_preparation = StepPreparation(
            self._membership, self.sender, self.receiver, self._copier, self.cleanup, logs
        )
        self._takeover = Takeover(
            self._membership, self.target_ring, connections.handshakes.answering_at
        )
        self._departure = Departure(
            self._membership,
            connections.links,
            self._copies.replica.hints,
            is_empty=self._may_leave,
            is_needed=self.history.is_needed,
            on_left=connections.removal.on_left,
        )

    def _construct_checks(
        self,
        proposals: Proposals,
        in_sync_replicas: InSyncReplicas,
        peers: Peers,
        progress: OwnProgress,
    ) -> None:
        """Construct the parts that keep this node from bringing purged values back.

        The neighbourhood service tracks which partitions each member may have records of. Rollback
        detection finds out whether the data directory is an older copy of itself. Its *remote
        check* asks the other regions.
        """
        copies = self._copies
        membership = self._membership

        def is_trusted() -> bool:
            is_checked = self.rollback_detection.remote_check.passed.is_set()
            return is_checked and not self.scrubber.damage.exists

        def raise_own_watermark() -> None:
            # A data directory with fewer commits than the watermark counts as too old. Include the
            # next commit, because the write that is being trimmed may itself replace a value that a
            # disk snapshot still has.
            copies.watermarks.raise_own(self._view().me, progress.now + 1)

        # A node that is the only member purges without a round of requests, so it has to raise its
        # own watermark.
        copies.replica.records.before_forgetting.subscribe(raise_own_watermark)
        self.neighbourhoods = NeighbourhoodService(
            copies,
            membership,
            peers,
            LocalData(copies, proposals, progress, self.receiver.partitions, is_trusted),
            target_owners=self.target_ring.latest,
            is_starting=lambda: in_sync_replicas.is_suspended,
            # Unlike `passed.is_set()`, this is false if the check was never needed.
            is_cleared=lambda: self.rollback_detection.remote_check.passed.event.is_set(),
            wall_ms=self.context.clock.wall_ms,
        )
        revived = RevivedProposals(proposals, copies.replica, peers, self._view)
        self.rollback_detection: RollbackDetection = RollbackDetection(
            DirectoryState(progress, in_sync_replicas, copies.watermarks),
            membership,
            peers,
            self.neighbourhoods.sponsors,
            RecoveryActions(
                restart_bootstrap=self._on_rollback,
                discard=partial(discard_all, copies, proposals, membership.state.partitions),
                follow_clocks=self._logs.follow_all_clocks,
                drop_revived_proposals=revived.drop,
            ),
            StoredReports(copies.store, membership),
        )

    def _on_rollback(self) -> None:
        """Handle a rolled-back data directory: stop its change logs, and bootstrap again."""
        self._copies.change_log.stop_all()
        # Readers of the feed may hold cursors from the lost period, which after a restart are ahead
        # of the wall clock. Advance the log's clock, so that no new log claims to cover them. All
        # partitions have equally many primaries, so partition 0 stands for all.
        has_source = len(self._view().route(0).primaries) > 1
        self._copies.change_log.clock.skip_lost_promises(has_source=has_source)
        self.bootstrap.restart_all()
        self.history.on_rollback()
        self.actor_handover.abandon()

    def _is_empty(self) -> bool:
        return self._copies.is_empty() and self._handover.is_empty()

    def _may_skip_transfers(self) -> bool:
        """Return whether this node may give its tokens away without a transfer of data."""
        # Without a transfer, the readers of a change log would have to wait until all primaries
        # of its partition are up. So a log that may have readers needs one while a node is down.
        view = self._view()
        log = self._copies.change_log
        could_wait = log.may_have_readers and len(view.local_up) < len(view.local_nodes)
        return self._is_empty() and not could_wait

    def _may_leave(self) -> bool:
        """Return whether this leaving node has handed over everything, and may stop."""
        if not self.neighbourhoods.may_leave():
            return False
        # `coverage` lists the partitions whose change logs this node still keeps.
        return self._is_empty() and not self._copies.change_log.coverage

    def _on_deciding(self, entries: list[TableEntry]) -> None:
        """Record the placement that a transfer is about to store, if it has any successors."""
        mirror = self._copies.replica.mirror
        if replaced := list(filter(mirror.is_replaced, mirror.partitions)):
            after = self._membership.state.placement_with(entries)
            self.history.on_handover(after, replaced)
            self.displaced.on_handover(after, replaced)

    def _on_replaced(self, partition: int, successor: bytes) -> None:
        self.former_logs.on_replaced(partition)
        self.cleanup.on_replaced(partition, successor)

    def _view(self) -> ClusterView:
        return self._membership.view

    async def run(self, supervisor: Supervisor) -> None:
        """Run all background loops until cancelled.

        The node first claims its CRDT actors, so that it has them when it begins to serve. Rollback
        detection follows. The other loops start when it has finished checking the data directory.
        """
        loops = (
            ("transfer sender", self.sender.run),
            ("takeover", self._takeover.run),
            ("zone switch", partial(switch_when_due, self._membership, self.context.peers)),
            ("replica step preparation", self.step_preparation.run),
            ("replica steps", partial(step_when_ready, self._membership, self.context.peers)),
            ("leave", self._departure.run),
            ("bootstrap", self.bootstrap.run),
            ("bootstrap from witnesses", self._witnessed.run),
            ("displaced primaries", self.displaced.run),
            ("expiry of histories", self.history.expire),
            ("hash trees", self.tree_builder.run),
            ("renewal of hash trees", self.tree_builder.renew),
            ("saving of hash trees", partial(save_trees, self._copies.saved_trees)),
            ("digests of ranges", self.tree_builder.read_ranges),
            ("leaf reader", self.leaf_reader.run),
            ("anti-entropy", self.exchange_scheduler.run),
            ("hinted handoff", self.hint_delivery.run),
            ("tombstone collection", self.tombstone_collector.run),
            ("due index builder", self.due_builder.run),
            ("transfer receiver", self.receiver.run),
            ("cleanup", self.cleanup.run),
            ("offering of change logs", self.former_logs.offer),
            ("taking of change logs", self.former_logs.take),
            ("regrouping", self.regrouping.run),
            ("index builder", self.index_builder.run),
            ("change log trimming", self.log_trimmer.run),
        )
        async with trio.open_nursery() as nursery:
            run = supervisor.supervise
            if not self.scrubber.damage.exists:
                await self.actor_handover.start_claim(nursery)
            nursery.start_soon(run, "rollback detection", self.rollback_detection.run)
            nursery.start_soon(
                self.neighbourhoods.run, supervisor, self.rollback_detection.confirmed
            )
            await self.rollback_detection.confirmed.wait()
            for name, loop in loops:
                nursery.start_soon(run, name, loop)
            if self.scrubber.has_files:
                nursery.start_soon(run, "scrub", self.scrubber.run)

    def configure(self, config: NodeConfig) -> None:
        """Apply new settings to the throttle and the background loops."""
        self.throttle.set_budget(config.background_budget_ms)
        self.log_trimmer.config = config
        self.exchange_scheduler.set_interval(config.exchange_interval_s)
        self._copies.due.set_age(config.forget_after_s)

    def transfers(self) -> Transfers:
        """Report the partitions being received, and the tokens and replicas still to give up."""
        name = self._view().name_of(self._view().me)
        to_give, to_delete = self.sender.tokens_left, self.cleanup.partitions_pending
        return Transfers(
            self.receiver.transfers(),
            left=[(name, to_give)] if to_give else [],
            cleaning=[(name, to_delete)] if to_delete else [],
            silent=[],
            planning=[name] if self.sender.is_planning else [],
        )

    def blocked_transfers(self) -> list[Reason]:
        """Return each reason that is blocking transfers. The one with the most tokens is last."""
        # `blocked` maps each waiting token to its obstacle. Count the tokens of each obstacle.
        waits = Counter(self.sender.blocked().values())
        return [
            sentences.tokens_blocked(tokens, obstacle.text, obstacle.down)
            for tokens, obstacle in sorted((tokens, each) for each, tokens in waits.items())
        ]

    def commit_failed(self) -> None:
        """Handle a failed commit, which may have lost the latest writes to the store.

        This node may have confirmed to other nodes that it has received their replicas. Those
        confirmations no longer hold, and neither do other results that relied on the lost writes.
        """
        self.receiver.discard_confirmations()
        self.former_logs.notify()
        self.cleanup.recheck_all()
        self.scrubber.on_commit_failure()
        self.index_builder.on_commit_failure()

    def on_damage(self, partition: int) -> None:
        """Handle the discovery of a damaged record in ``partition``."""
        self.damage_times.add(partition)
        self.receiver.discard_confirmation(partition)
        self.history.on_loss(partition)
        self.bootstrap.on_damage(partition)
        self.scrubber.on_damage(Space.RECORDS, partition)

    def on_view(self, view: ClusterView) -> None:
        """Tell the background loops that this node's view of the cluster has changed."""
        self.neighbourhoods.on_view(view)
        self.turn_arbiter.on_view(view)
        self.bootstrap.notify()
        self.regrouping.notify()
        # Deleting an old replica waits for its new primaries, one of which may have come back.
        if view.up != self._up:
            self._up = view.up
            self.cleanup.notify()
        self.exchange_scheduler.on_view(view)
        self.index_builder.on_view(view)
        self.scrubber.on_view(view)
        self.hint_delivery.notify()

    def on_placement(self, before: Placement) -> None:
        """Handle a change of the ownership table. ``before`` is the previous placement."""
        view = self._view()
        gained = view.placement.partitions_of(view.me) - before.partitions_of(view.me)
        former = (before.preference_list(partition).primaries for partition in gained)
        # If all former primaries of a gained partition have been removed, none can tell how far the
        # feed's cursors reach. Advance the log's clock beyond any time that they can have used.
        if any(nodes and view.nodes.keys().isdisjoint(nodes) for nodes in former):
            self._copies.change_log.clock.skip_lost_promises(has_source=False)
        self.history.on_placement(before)
        self.bootstrap.on_placement(before)
        self.displaced.on_placement(before)
        self._witnessed.notify()
        # This must come after `bootstrap`, which asks the receiver for its confirmed replicas.
        self.receiver.on_placement()
        self._departing_logs.on_placement(before)
        self.former_logs.on_placement(before)
        self.cleanup.on_placement()
        self.hint_delivery.on_placement()

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {
            **self.throttle.metrics(),
            **self.anti_entropy.metrics(),
            **self.exchange_scheduler.metrics(),
            **self.hint_delivery.metrics(),
            **self.tombstone_collector.metrics(),
            **self.scrubber.metrics(),
            **self.neighbourhoods.metrics(),
            "change_log_bytes": self._copies.change_log.entries.size_bytes,
        }

    def _check(self) -> None:
        for each in (self._logs, self.former_logs, self.bootstrap, self.rollback_detection):
            each._check()
        self.exchange_scheduler._check()
        self.hint_delivery._check()
        self.throttle._check()
        self.neighbourhoods._check()
        self.context.peers.in_flight._check()
