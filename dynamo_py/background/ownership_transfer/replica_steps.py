"""Moves this region's number of replicas (N) towards its target, one step at a time.

1. Every member stores the current and the target count, and prepares for the next transition
   (`StepPreparation`). It reports its remaining work in `NodeFacts`.
2. The member with the lowest id makes the transition when no member of the region has work left
   (`step_when_ready`).
3. Every member handles the new placement (`Bootstrap`, `Cleanup`), and returns to step 1.

`dynamo_py.cluster.changes.replica_count` defines the transitions.

A *step* raises or lowers N by one. In the *handover* after a step down, the remaining primaries
fetch any missing writes from the former primaries. The preparing methods return a description of
the remaining work, or "" if there is none.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.copying.copier import PartitionCopier
from dynamo_py.background.copying.departing_logs import CONCURRENT_LOGS, DepartingLogs
from dynamo_py.background.ownership_transfer.cleanup import Cleanup
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.changes import replica_count
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.peer.membership import GetNodeFacts, NodeFacts
from dynamo_py.wire.region_entries import VersionedCount

CHECK_S = 0.5
"""Interval between checks of the progress, while a change is unfinished."""
ANSWER_S = 2.0
"""Timeout for a member's report. It also limits the age of the reports that allow a step."""
PAXOS_AT_ONCE = 4
"""Maximum number of partitions whose Paxos state a handover requests in one round trip."""

log = get_logger("dynamo_py.ownership_transfer.replica_steps")


class StepPreparation:
    """The background loop that does this node's work before and after each step."""

    def __init__(
        self,
        membership: Membership,
        sender: TransferSender,
        receiver: TransferReceiver,
        copier: PartitionCopier,
        cleanup: Cleanup,
        logs: DepartingLogs,
    ) -> None:
        self._membership = membership
        self._sender = sender
        self._receiver = receiver
        self._copier = copier
        self._cleanup = cleanup
        self._logs = logs
        self.stored_counts: list[VersionedCount] = []
        """The current and the target count that are known to be on this node's disk."""
        view = membership.view
        self._finished = (
            [] if replica_count.is_changing(view.regions[view.region]) else _counts(view)
        )
        """The counts of the last change for which this node has done all its work."""
        self._work = ""
        self._checked: ClusterView | None = None
        """The view for which `_work` was determined."""
        self._fetched: set[tuple[bytes, int]] = set()
        """The (source, partition) pairs that the current handover has finished."""

    @property
    def work(self) -> str:
        """A description of this node's remaining work for a change of N, or "" if it has none."""
        view = self._membership.view
        if _counts(view) == self._finished:
            return ""
        return self._work if _is_same_step(self._checked, view) else "is comparing its replicas"

    async def run(self) -> None:
        """Prepare for each transition, until cancelled."""
        while True:
            view = self._membership.view
            if _counts(view) == self._finished:
                await self._membership.changed.wait()
                continue
            if not _is_same_step(self._checked, view):
                self._fetched.clear()
                self._logs.reset()
            try:
                self._work = await self._prepare(view)
            except DynamoError as error:
                self._work = _failure(error)
            self._checked = view
            if not (self._work or replica_count.is_changing(view.regions[view.region])):
                self._finished = _counts(view)
            await trio.sleep(CHECK_S)

    async def _prepare(self, view: ClusterView) -> str:
        """Advance this node's work, and return a description of the remainder."""
        counts = _counts(view)
        current, target = counts
        if self.stored_counts != counts:
            await self._membership.state.decide()  # Without new entries, this stores the state.
            self.stored_counts = counts
        if replica_count.is_handing_over(current):
            return await self._finish_handover(view, current)
        if not self._sender.is_settled:
            return "has tokens to give away"
        if target.replicas > current.replicas:
            self._sender.check_may_move()
            # Each move changes which partitions to copy, and an unneeded copy blocks purges.
            # The nodes that still have tokens to give away hold the step back meanwhile.
            if self._sender.is_ring_settled and (left := self._copy_ahead(view)):
                return left
        elif target.replicas < current.replicas and (left := await self._copy_logs(view)):
            return left
        return "has surplus replicas to remove" if await self._cleanup.has_surplus() else ""

    def _copy_ahead(self, view: ClusterView) -> str:
        """Copy the partitions that the next step up adds here, so that they bootstrap quickly."""
        after = replica_count.with_replicas(view.placement, view.ring.replicas + 1)
        added = after.partitions_of(view.me) - view.placement.partitions_of(view.me)
        problems = []  # One text for each unfinished copy. It is "" unless that copy has failed.
        for partition in sorted(added):
            progress = self._receiver.prefetch(partition, view.route(partition).nearest_first[0])
            if not progress.is_copied:
                problems.append(progress.problem)
        if not problems:
            return ""
        work = f"is copying partitions ({len(problems)} left)"
        problem = max(problems)  # Any text that is not empty will do.
        return f"{work}: {problem}" if problem else work

    async def _copy_logs(self, view: ClusterView) -> str:
        """Copy the change logs that the next step down drops, so that feed cursors stay valid."""
        after = replica_count.with_replicas(view.placement, view.ring.replicas - 1)
        mine = after.partitions_of(view.me) & view.placement.partitions_of(view.me)
        for source in sorted(view.local_nodes.keys() - {view.me}):
            dropped = view.placement.partitions_of(source) - after.partitions_of(source)
            if left := await self._copy_logs_from(view, source, sorted(mine & dropped)):
                return left
        return ""

    async def _copy_logs_from(self, view: ClusterView, source: bytes, partitions: list[int]) -> str:
        """Copy several of ``source``'s logs concurrently. Start no further copy after a failure."""
        left = ""

        async def copy(partition: int) -> None:
            nonlocal left
            if left:
                return
            if not (view.is_up(source) and _is_same_step(view, self._membership.view)):
                left = f"has to copy change logs from {view.name_of(source)}"
                return
            try:
                await self._logs.extend(partition, source)
            except DynamoError as error:
                # Raising would cancel the other copies. One of them may be waiting for the commit
                # of its new coverage, and the next attempt would take that log for finished.
                left = _failure(error)

        await for_each(partitions, copy, at_once=CONCURRENT_LOGS)
        return left

    async def _finish_handover(self, view: ClusterView, count: VersionedCount) -> str:
        """Fetch the records and the Paxos state of all primaries from before the step down."""
        before = replica_count.handover_placement(view.placement, count)
        mine = view.placement.partitions_of(view.me)
        missing = []
        for source in sorted(view.local_nodes.keys() - {view.me}):
            shared = sorted(mine & before.partitions_of(source))
            wanted = [partition for partition in shared if (source, partition) not in self._fetched]
            if wanted and view.is_up(source):
                on_fetched = partial(self._on_fetched, source)
                await self._copier.catch_up(source, wanted, on_fetched, paxos_at_once=PAXOS_AT_ONCE)
            if any((source, partition) not in self._fetched for partition in wanted):
                missing.append(view.name_of(source))
        return f"has to compare its replicas with {', '.join(missing)}" if missing else ""

    async def _on_fetched(self, source: bytes, partitions: list[int]) -> None:
        await self._copier.sync()
        self._fetched.update((source, partition) for partition in partitions)


async def step_when_ready(membership: Membership, peers: PeerAsking) -> None:
    """Make each transition when the region is ready, if this node has the lowest id."""
    while True:
        view = membership.view
        region = view.regions[view.region]
        if not replica_count.is_changing(region) or min(view.local_nodes, default=None) != view.me:
            await membership.changed.wait()
            continue
        stats = await _local_stats(peers, view)
        now = membership.view
        if _needs_zone_switch(now):
            # Switch to the new zone rule before any step. Do it here only if it moves no replica.
            # Otherwise `switch_when_due` chooses the moment.
            if not now.placement.unspread_partitions:
                await membership.state.spread_over_zones()
        elif _is_same_step(view, now) and not any(replica_count.obstacles(now, region, stats)):
            count = replica_count.next_count(region.current, region.target.replicas)
            if count.replicas != region.current.replicas:
                log.info("number of replicas changed", replicas=count.replicas)
            # Apply the step before storing it. It then reaches the disk together with the new
            # bootstrap sources, and no other target can arrive between the check and the step.
            entries = [region._replace(current=count)]
            membership.state.merge((), (), regions=entries)
            await membership.state.decide(regions=entries)
        await trio.sleep(CHECK_S)


def _needs_zone_switch(view: ClusterView) -> bool:
    """Return whether the cluster must adopt the new zone rule before the next step.

    Under the old rule (see zone_switch.py), a step can replace primaries, instead of only adding or
    dropping one.
    """
    is_handing_over = replica_count.is_handing_over(view.regions[view.region].current)
    return bool(view.ring.zones) and not (view.ring.spreads_over_zones or is_handing_over)


async def _local_stats(peers: PeerAsking, view: ClusterView) -> dict[bytes, NodeFacts]:
    """Return the reports of this region's members. A member that does not answer is left out."""
    stats = {}

    async def ask_one(node: bytes) -> None:
        with suppress(DynamoError):
            stats[node] = await ask(peers, view, node, GetNodeFacts(), wait_s=ANSWER_S)

    await for_each(sorted(view.local_up), ask_one, at_once=len(view.local_nodes))
    return stats


def _failure(error: DynamoError) -> str:
    return f"cannot continue: {error.message}"


def _counts(view: ClusterView) -> list[VersionedCount]:
    region = view.regions[view.region]
    return [region.current, region.target]


def _is_same_step(before: ClusterView | None, now: ClusterView) -> bool:
    """Return whether the preparations made under ``before`` are still valid."""
    return (
        before is not None
        and _counts(before) == _counts(now)
        and before.placement.whole_digest == now.placement.whole_digest
    )
