"""Constructs the handlers of the requests that read or change the replicas on this node."""

from __future__ import annotations

from functools import partial

from dynamo_py.background.purging.neighbourhoods.offered_records import answer_offer
from dynamo_py.background.purging.tombstones.barrier import Barriers
from dynamo_py.background.purging.tombstones.requests import TombstoneRequests
from dynamo_py.config import NodeConfig
from dynamo_py.node.background import Background
from dynamo_py.node.parts import LocalParts, MemberParts
from dynamo_py.requests.cuts.requests import SnapshotRequests
from dynamo_py.requests.feed.requests import LogRequests
from dynamo_py.requests.feed.watches import LogWatches
from dynamo_py.requests.strong.requests import AcceptorRequests
from dynamo_py.requests.strong.survey import holders_digest
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.server.peers.exchange_requests import ExchangeRequests
from dynamo_py.server.peers.replica_requests import ReplicaRequests
from dynamo_py.server.peers.transfer_requests import TransferRequests
from dynamo_py.wire.peer.change_log import OfferLogs
from dynamo_py.wire.peer.membership import ClaimActors
from dynamo_py.wire.peer.roster import OfferRecords, ShareRoster
from dynamo_py.wire.peer.transfers import AskLosses, GetHistories, ShareDisplaced


class ReplicaService:
    """Answers the coordinators and the background work of all nodes, including this one."""

    def __init__(
        self, config: NodeConfig, local: LocalParts, member: MemberParts, background: Background
    ) -> None:
        copies = local.copies
        in_sync_replicas = member.in_sync_replicas
        self.acceptors = AcceptorRequests(
            member.proposals,
            is_voting=in_sync_replicas.is_voting,
            holders_digest=lambda: holders_digest(member.view()),
            monotonic=local.clock.monotonic,
        )
        watches = LogWatches(copies.change_log, local.timers, member.view)
        exchanges = ExchangeRequests(
            copies.replica,
            copies.trees,
            background.leaf_reader,
            is_bootstrapping=background.bootstrap.is_bootstrapping,
        )
        tombstones = _tombstone_requests(local, member, background)
        transfers = TransferRequests(
            background.receiver, copies.trees, in_sync_replicas.held, background.transfers
        )
        self._logs = LogRequests(copies, in_sync_replicas, member.proposals, watches, member.view)
        self._snapshots = SnapshotRequests(
            copies,
            in_sync_replicas,
            member.proposals,
            local.gate,
            member.view,
            timers=local.timers,
            clock=local.clock,
        )
        self.requests = ReplicaRequests(
            copies.replica,
            in_sync_replicas,
            member.view,
            is_durable=config.durability == "commit",
            has_transactions=lambda: copies.has_transactions,
            exchanges=exchanges,
            ballots=self.acceptors,
            index=copies.index,
            snapshots=self._snapshots,
        )
        self.requests.include(
            tombstones.handlers,
            transfers.handlers,
            self._logs.handlers,
            _background_handlers(background),
        )

    def _check(self) -> None:
        self._logs._check()
        self._snapshots._check()


def _tombstone_requests(
    local: LocalParts, member: MemberParts, background: Background
) -> TombstoneRequests:
    """Construct the handlers for this node's part in other nodes' purges of tombstones."""
    copies = local.copies
    return TombstoneRequests(
        copies.replica,
        copies.inspections,
        copies.watermarks,
        member.proposals.floor,
        Barriers(member.peers, member.view),
        member.view,
        process=local.connections.process,
        sequence=lambda: local.progress.now,
        is_checked=background.rollback_detection.remote_check.passed.is_set,
    )


def _background_handlers(background: Background) -> NodeHandlers:
    context = background.context
    return {
        ClaimActors: background.actor_handover.answer,
        GetHistories: background.history.answer,
        ShareDisplaced: background.displaced.answer,
        AskLosses: background.losses.answer,
        OfferLogs: background.former_logs.answer,
        ShareRoster: background.neighbourhoods.answer,
        OfferRecords: partial(answer_offer, context.replica, context.peers, context.view),
    }
