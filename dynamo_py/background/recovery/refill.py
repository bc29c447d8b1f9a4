"""Lets a replica bootstrap from the other regions, if its own region has lost the partition.

Remote sources differ from local sources in three ways:

- They are chosen again whenever the cluster changes. Another region does not wait for this node
  before it moves or removes a replica, so an earlier source may have nothing left.
- A source that may be an old snapshot is not used until it has passed its `remote_check`.
- Nothing is sent to them, because this node may be an old snapshot too.

The node that discovers a loss starts a refill if a majority of the replicas *may* be lost. That
happens when it starts with an empty or old directory, finds a damaged record, or learns of a
removal. Every replica that bootstraps from a refilling replica refills too. If enough replicas turn
out to be in sync, they replace the remote sources, so that an isolated region recovers on its own.

A *source* is a node that a replica must copy before it is in sync. To *refill* is to use sources in
other regions. A region is *open* once it has been filled and serves clients.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.copying.remote_puller import is_remote
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.recovery.sources import (
    Nodes,
    ReplicaFacts,
    for_refill,
    overlap_every_majority,
)
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.cluster.maps.members import LEAVING
from dynamo_py.cluster.maps.regions import ACTIVE, FILLING
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.peer.membership import AskProgress, Progress


def may_refill(view: ClusterView) -> bool:
    """Return whether there are other regions, and this region takes lost partitions from them."""
    # A filling region refills too, because it may have been opened without knowing so yet.
    return bool(view.remote) and view.regions[view.region].state in (FILLING, ACTIVE)


def remote_primaries(view: ClusterView, partition: int) -> list[Nodes]:
    """Return the partition's primaries in each region from which this region can refill it."""
    if not may_refill(view):
        return []
    regions = [region for region in view.remote if view.regions.is_open(region)]
    # If none is open, a leaving region may have the only copy.
    regions = regions or [region for region in view.remote if region in view.regions.filled]
    return [view.remote[region].preference_list(partition).primaries for region in regions]


def remote_sources(view: ClusterView, partition: int) -> list[bytes]:
    """Return the live primaries of each other region in which they are a majority.

    One region is not enough, because it may have lost the partition too. If no region has a
    majority, return primaries to wait for.
    """
    primaries_by_region = remote_primaries(view, partition)
    if not primaries_by_region:
        return []
    sources = []
    for primaries in primaries_by_region:
        up = list(filter(view.is_up, primaries))
        if len(up) >= majority(len(primaries)):
            sources += up
    return sources or list(primaries_by_region[0])


def refilling(view: ClusterView, replicas: InSyncReplicas) -> list[int]:
    """Return the partitions whose replica on this node waits for another region."""
    return [
        partition
        for partition in replicas.incomplete()
        if any(is_remote(view, node) for node in replicas.sources(partition))
    ]


def replicas_per_write(view: ClusterView) -> int:
    """Return the number of primaries of which a majority has each acknowledged write."""
    # During a handover, a write may be only on a majority of the primaries before the step.
    if is_handing_over(view.regions[view.region].current):
        return view.ring.replicas_in_force + 1
    return view.ring.replicas_in_force


class Refill:
    """Keeps the remote sources of this node's replicas current."""

    def __init__(self, context: BackgroundContext, in_sync_replicas: InSyncReplicas) -> None:
        self._replicas = in_sync_replicas
        self._peers = context.peers
        self._view = context.view
        self._chosen: dict[int, Nodes] = {}
        """The remote sources of each refilling partition, including the finished ones."""
        self._leavers: set[bytes] = set()
        """The nodes of this region that have been seen leaving, and are members or sources."""

    def facts(self, partition: int, was: Nodes = (), handover: Nodes = ()) -> ReplicaFacts:
        """Return the facts about a replica, including the state of the former primaries ``was``."""
        view = self._view()
        sources = self._replicas.sources(partition)
        primaries = view.preference_list(partition).primaries
        nodes = {*primaries, *sources, *was, *handover}
        return ReplicaFacts(
            me=view.me,
            primaries=primaries,
            sources=sources,
            handover=handover,
            remote=tuple(remote_sources(view, partition)),
            down={node for node in nodes if not view.is_up(node)},
            removed=set(filter(view.members.is_removed, nodes)),
            leavers=self._leavers & nodes,
            foreign={node for node in nodes if is_remote(view, node)},
            is_region_open=view.regions.is_open(view.region),
            is_lost=partition in self._replicas.lost,
        )

    def before_drop(self, partition: int) -> None:
        """Leave an unfinished refill to the nodes that will bootstrap from this former primary."""
        view = self._view()
        sources = self._replicas.sources(partition)
        # Such a source is remote, or was removed before this replica could copy it.
        if view.remote and any(node not in view.local_nodes for node in sources):
            self._replicas.mark_lost([partition])

    def update_sources(self) -> None:
        """Start a refill if a local source is lost, and restart it if `remote_sources` change."""
        view = self._view()
        chosen_before = self._chosen
        self._chosen = {}
        if len(view.regions) == 1:
            return
        self._update_leavers(view)
        for partition in self._replicas.incomplete():
            facts = self.facts(partition)
            if plan := for_refill(facts):
                self._chosen[partition] = facts.remote
                if facts.remote != chosen_before.get(partition):
                    self._replicas.hold(partition, plan.sources)

    def _update_leavers(self, view: ClusterView) -> None:
        """Note the members that are leaving, and forget the past members that are not sources.

        If a forgotten node became a source again, it would count as lost, as after a restart.
        """
        self._leavers.update(
            n for n, seen in view.local_nodes.items() if seen.membership == LEAVING
        )
        if past := self._leavers & view.members.removed:
            sources = map(self._replicas.sources, self._replicas.incomplete())
            self._leavers -= past.difference(*sources)

    async def check_source(self, source: bytes) -> None:
        """Refill each replica that relies on a refilling replica of ``source``.

        Raises `DynamoError`, also if that node does not know yet whether it has lost records.
        """
        if not self._view().remote or is_remote(self._view(), source):
            return
        progress = await self._progress_of(source)
        if progress.is_starting:
            raise NodeUnavailable(f"{self._view().name_of(source)} is still starting")
        # A former primary does not refill, so its successors have to do that in its place.
        former = set(progress.lost) - self._view().placement.partitions_of(source)
        incomplete_on_source = former.union(progress.refilling)
        # Add remote sources to each replica that needs this source, and is not refilling yet.
        for partition in sorted(incomplete_on_source - self._chosen.keys()):
            sources = self._replicas.sources(partition)
            if source in sources and (remote := remote_sources(self._view(), partition)):
                self._replicas.hold(partition, (*sources, *remote))

    def stalled(self) -> list[int]:
        """Return the partitions that wait only for remote sources.

        Call this after trying all sources that are up, because gossip also reports a node as up if
        it is still starting, or if only other nodes can reach it.
        """
        view = self._view()
        return [
            partition
            for partition in self._replicas.incomplete()
            if all(is_remote(view, node) for node in self._replicas.sources(partition))
        ]

    async def use_local_majorities(self) -> None:
        """Give each stalled replica local sources instead, if they overlap every majority."""
        view = self._view()
        for partition, nodes in (await self._in_sync_primaries(self.stalled())).items():
            if overlap_every_majority(len(nodes), replicas_per_write(view)):
                # Copy them again, because they may not have been in sync at the first exchange.
                self._replicas.hold(partition, nodes)

    def left_to_others(self) -> list[int]:
        """Return the lost partitions that this node no longer holds, if their primaries are up."""
        view = self._view()
        return [
            partition
            for partition in sorted(self._replicas.lost - view.placement.partitions_of(view.me))
            if all(map(view.is_up, view.preference_list(partition).primaries))
        ]

    async def clear_losses(self) -> None:
        """Unmark each lost partition that no replica can still need from this node."""
        in_sync = await self._in_sync_primaries(self.left_to_others())
        view = self._view()
        # During a handover, the primaries may still fetch from former primaries such as this node.
        if not in_sync or is_handing_over(view.regions[view.region].current):
            return
        primary_count = view.ring.replicas_in_force
        self._replicas.clear_lost(
            partition for partition, nodes in in_sync.items() if len(nodes) == primary_count
        )

    async def _in_sync_primaries(self, partitions: Sequence[int]) -> dict[int, list[bytes]]:
        """Ask which other primaries are in sync. Return nothing if the ring changes meanwhile."""
        if not partitions:
            return {}
        view = self._view()
        in_sync: dict[int, list[bytes]] = {partition: [] for partition in partitions}
        for node in sorted(view.local_up - {view.me}):
            shared = view.placement.partitions_of(node).intersection(partitions)
            if not shared:
                continue
            with suppress(DynamoError):
                progress = await self._progress_of(node)
                for partition in shared.intersection(progress.in_sync):
                    in_sync[partition].append(node)
        return in_sync if self._view().placement is view.placement else {}

    async def _progress_of(self, node: bytes) -> Progress:
        view = self._view()
        return await ask(self._peers, view, node, AskProgress(view.me))

    def _check(self) -> None:
        view = self._view()
        assert self._replicas.lost.isdisjoint(self._replicas.voting())
        assert not any(node in view.local_nodes for its in self._chosen.values() for node in its)
