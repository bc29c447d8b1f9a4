"""Assembles one node's part in the replication between regions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.recovery.rollback_detection import RollbackDetection
from dynamo_py.background.regions.backlog import RegionBacklog
from dynamo_py.background.regions.catch_up import CatchUp
from dynamo_py.background.regions.everywhere import MajorityWrite
from dynamo_py.background.regions.lifecycle import RegionLifecycle
from dynamo_py.background.regions.missed_writes import MissedWrites
from dynamo_py.background.regions.pulls import Pulls
from dynamo_py.background.regions.relay import Relay
from dynamo_py.background.regions.streaming import RegionStream
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.background.supervise import Supervisor
from dynamo_py.cluster.joining.waiting_nodes import WaitingNodes
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.planning import is_first_primary_up
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.regions import (
    STREAM_SUFFIX,
    Delivered,
    GetDelivered,
    PullPartition,
    RegionPuts,
    RegionReport,
)
from dynamo_py.wire.peer.replicas import ReplicaPut


class _Remote(NamedTuple):
    """The sending side for one other region."""

    backlog: RegionBacklog
    stream: RegionStream
    catch_up: CatchUp
    scope: trio.CancelScope


class RegionService:
    """Sends this node's records to the other regions, and receives theirs.

    It implements `dynamo_py.background.regions.replication.RegionReplication`.
    """

    _nursery: trio.Nursery

    def __init__(
        self,
        context: BackgroundContext,
        membership: Membership,
        anti_entropy: AntiEntropy,
        in_sync_replicas: InSyncReplicas,
        copies: StoredCopies,
        supervisor: Supervisor,
        *,
        interval_s: Callable[[], float],
        rollback_detection: RollbackDetection,
        check_may_move: Callable[[], None],
    ) -> None:
        self._check_may_move = check_may_move
        self._membership = membership
        self._context = context
        self._anti_entropy = anti_entropy
        self._peers, self._view = context.peers, context.view
        self._in_sync_replicas = in_sync_replicas
        self._change_log = copies.change_log
        self._trees = copies.trees
        self._supervise = supervisor.supervise
        self._interval_s = interval_s
        self._confirmed = rollback_detection.confirmed
        self._remote_check = rollback_detection.remote_check
        self._remotes: dict[str, _Remote] = {}
        self._has_had_remotes = False
        self._before = membership.view
        relay = Relay(context.replica, self._peers, self._view, in_sync_replicas.is_voting)
        self._pulls = Pulls(context, anti_entropy, relay)
        self._lifecycle = RegionLifecycle(membership, self._peers)
        self.partitions_to_fill = self._lifecycle.partitions_to_fill
        self.waiting_nodes = WaitingNodes(context.clock.monotonic)
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = {
            RegionPuts: relay.answer,
            PullPartition: self._pulls.answer,
            GetDelivered: self._delivered,
        }
        in_sync_replicas.on_in_sync.subscribe(self._on_in_sync)

    def start(self, nursery: trio.Nursery) -> None:
        """Run the background work in ``nursery``. A cluster with one region needs no tasks."""
        self._nursery = nursery
        self._membership.observe(self._on_view)

    def _on_view(self, view: ClusterView) -> None:
        """Start or stop the work for each other region, and record whether it is reachable."""
        if view.remote and not self._has_had_remotes:
            self._has_had_remotes = True
            self._nursery.start_soon(self._run)
        for region in sorted(self._remotes.keys() - view.remote.keys()):
            self._remotes.pop(region).scope.cancel()
        for region in view.remote:
            backlog, stream, *_ = self._remotes.get(region) or self._add_remote(region)
            stream.on_view(view)
            if view.is_reachable(region):
                # After an outage, each partition is compared by its first live primary. That shares
                # the work, whichever nodes have coordinated the writes.
                own = sorted(view.placement.partitions_of(view.me))
                first = filter(partial(is_first_primary_up, view), own)
                backlog.set_reachable(trio.current_time(), first)
            else:
                backlog.set_unreachable(trio.current_time())
        before, self._before = self._before, view
        if view.remote:
            self._inherit_backlogs(before, view)

    def _inherit_backlogs(self, before: ClusterView, view: ClusterView) -> None:
        """Compare the partitions whose writes a failed node or a removed region had yet to send."""
        partitions = view.placement.partitions_of(view.me)
        now_s = trio.current_time()
        has_all_regions = before.remote.keys() <= view.remote.keys()
        if has_all_regions:  # Otherwise, a removed region's writes may be in any partition.
            failed = before.local_up - view.up
            partitions &= {at for node in failed for at in before.placement.partitions_of(node)}
        for remote in self._remotes.values():
            for partition in sorted(partitions):
                remote.backlog.miss(partition, now_s, now_s)

    def _add_remote(self, region: str) -> _Remote:
        """Start sending to a region. All local replicas count as missed until they are compared."""
        backlog = RegionBacklog()
        stream = RegionStream(region, backlog, self._context.replica, self._peers, self._view)
        for partition in self._in_sync_replicas.held():
            backlog.reset(partition, trio.current_time())
        catch_up = CatchUp(
            region,
            backlog,
            self._context,
            self._anti_entropy,
            MissedWrites(self._context, self._change_log, self._trees),
            self._pulls,
            interval_s=self._interval_s,
        )
        remote = self._remotes[region] = _Remote(backlog, stream, catch_up, trio.CancelScope())
        self._nursery.start_soon(self._run_remote, remote)
        return remote

    def _on_in_sync(self, partition: int) -> None:
        for remote in self._remotes.values():
            remote.backlog.reset(partition, trio.current_time())

    async def _run(self) -> None:
        """Start the shared tasks, once this node has checked that its disk was not rolled back."""
        await self._confirmed.wait()
        self._nursery.start_soon(self._supervise, "pulls from other regions", self._pulls.run)
        self._nursery.start_soon(self._supervise, "region lifecycle", self._lifecycle.run)
        await self._remote_check.run()  # Its error stops the node.

    async def _run_remote(self, remote: _Remote) -> None:
        """Send records to one region, until that region is removed.

        A node whose disk was rolled back could bring deleted values back. So sending starts only
        after that was ruled out, first by this region and then by another region.
        """
        with remote.scope:
            await self._confirmed.wait()
            await self._remote_check.passed.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._supervise, "region stream", remote.stream.run)
                nursery.start_soon(self._supervise, "region catch-up", remote.catch_up.run)

    # --- writes -----------------------------------------------------------------------------------

    def send(self, puts: Sequence[ReplicaPut]) -> None:
        """See `OtherRegions.send`."""
        for remote in self._remotes.values():
            remote.stream.add(puts)

    def send_and_confirm(
        self, puts: Sequence[ReplicaPut], on_done: Callable[[str, bool], None], *, wait_s: float
    ) -> None:
        """See `OtherRegions.send_and_confirm`."""
        in_flight, started_s = self._peers.in_flight, trio.current_time()

        async def write(region: str, backlog: RegionBacklog, ticket: int) -> None:
            """Store the records on a majority in ``region``. After a failure, leave them to
            catch-up."""
            is_stored = False
            try:
                with trio.move_on_after(wait_s):
                    await self._remote_check.passed.wait()
                    majority_write = MajorityWrite(region, puts, self._peers, self._view)
                    is_stored = await majority_write.run(wait_s)
            finally:
                in_flight.end(ticket)
            if not is_stored:
                for put in puts:
                    backlog.miss(put.partition, started_s, started_s)
            on_done(region, is_stored)

        for region, remote in self._remotes.items():
            # The ticket makes tombstone collection wait until these records have been sent.
            self._nursery.start_soon(write, region, remote.backlog, in_flight.register(None))

    # --- reports ----------------------------------------------------------------------------------

    def _delivered(self, asked: GetDelivered, reply: OnReply) -> None:
        """Reply with the in-sync partitions whose older records have reached ``asked.region``.

        Records count as older if they were stored at least ``asked.age_ms`` ago. Every other
        in-sync partition is scheduled for a comparison, so a later request can find it delivered.
        """
        # Until another region has checked this node, its disk may have been rolled back.
        if self._remote_check.may_be_old:
            raise WrongState("has just started, and has not heard from another region yet")
        view, in_sync = self._view(), sorted(self._in_sync_replicas.voting())
        # A region has its own records already.
        if asked.region == view.region:
            reply(Delivered(view.placement.whole_digest, in_sync))
            return
        remote = self._remotes.get(asked.region)
        if remote is None:
            raise NodeUnavailable("this node does not know that region")
        # Raise `Damaged` if this node has lost records, because delivering the rest would hide
        # that.
        self._check_may_move()
        until_s = trio.current_time() - asked.age_ms / 1000
        is_delivered = partial(remote.backlog.require, until_s=until_s)
        reply(Delivered(view.placement.whole_digest, list(filter(is_delivered, in_sync))))

    def is_catching_up(self) -> bool:
        """Return whether this node is sending the writes that a region missed in an outage."""
        return any(
            remote.backlog.is_catching_up(trio.current_time()) for remote in self._remotes.values()
        )

    def lags_s(self) -> dict[str, float]:
        """Return the age of the oldest write that each other region may be missing."""
        lags_s = {}
        for region, remote in self._remotes.items():
            since_s = min(remote.backlog.behind_since_s, remote.stream.behind_since_s)
            lags_s[region] = max(0.0, trio.current_time() - since_s)
        return lags_s

    def report(self) -> RegionReport:
        """Return this node's contribution to the list of regions."""
        lags_ms = {region: int(lag_s * 1000) for region, lag_s in self.lags_s().items()}
        for region, remote in self._remotes.items():
            if (age_s := trio.current_time() - remote.stream.behind_since_s) > 0:
                lags_ms[region + STREAM_SUFFIX] = int(age_s * 1000)
        return RegionReport(lags_ms, self.waiting_nodes.requests(), dict(self._lifecycle.blocked))

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        # A region is expected to be behind while it is being filled, so that raises no alert.
        regions = self._view().regions
        lags_s = [lag_s for region, lag_s in self.lags_s().items() if region in regions.filled]
        return {"region_lag_seconds": max(lags_s, default=0.0)}

    def _check(self) -> None:
        assert self._remotes.keys() == self._view().remote.keys()
        assert self._has_had_remotes or not self._remotes
        for backlog, stream, catch_up, scope in self._remotes.values():
            assert not scope.cancel_called
            for each in (backlog, stream, catch_up):
                each._check()
        self._pulls._check()
        self._lifecycle._check()
