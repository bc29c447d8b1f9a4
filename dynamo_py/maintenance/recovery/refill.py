"""Lets a replica bootstrap from the other regions, if its own region has lost the partition.

Remote sources differ from local sources in three ways:

- They are chosen again whenever the cluster changes. Another region does not wait for this node
  before it moves or removes a replica, so an earlier source may have nothing left.
- A source that may be an old snapshot is not used until it has passed its `remote_check`.
- Nothing is sent to them, because this node may be an old snapshot too.

A refill starts as soon as a majority of the replicas *may* be lost. If a majority turns out to be
in sync, it replaces the remote sources, so that an isolated region recovers on its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dynamo_py.cluster.changes.majorities import must_catch_up
from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.anti_entropy.exchange import PAGE_ROWS, AntiEntropy
from dynamo_py.maintenance.peer_calls import ask, while_up
from dynamo_py.replica.store import OnCommit
from dynamo_py.replica.voting import InSyncReplicas
from dynamo_py.wire.peer.membership import AskProgress, Progress
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.replicas import ReplicaPut


def remote_sources(view: ClusterView, partition: int) -> list[bytes]:
    """Return the live primaries of each other region in which they are a majority.

    One region is not enough, because it may have lost the partition too. If no region has a
    majority, return primaries to wait for.
    """
    regions = [region for region in view.remote if view.regions.is_open(region)]
    # If none is open, a leaving region may have the only copy.
    regions = regions or [region for region in view.remote if region in view.regions.filled]
    if not (regions and view.regions.is_open(view.region)):
        return []
    lists = [view.remote[region].preference_list(partition).primaries for region in regions]
    sources = []
    for primaries in lists:
        up = list(filter(view.is_up, primaries))
        if len(up) >= majority(len(primaries)):
            sources += up
    return sources or list(lists[0])


def is_remote(view: ClusterView, node: bytes) -> bool:
    """Return whether ``node`` is or was a member of another region."""
    entry = view.members.get(node)
    return entry is not None and entry.region != view.region


def refilling(view: ClusterView, replicas: InSyncReplicas) -> list[int]:
    """Return the partitions whose replica on this node waits for another region."""
    return [
        partition
        for partition in replicas.incomplete()
        if any(is_remote(view, node) for node in replicas.sources(partition))
    ]


def needs_all(primaries: Sequence[bytes]) -> bool:
    """Return whether every quorum includes all primaries, so that one refill holds it back."""
    return majority(len(primaries)) == len(primaries)


def has_lost_majority(view: ClusterView, primaries: Sequence[bytes]) -> bool:
    """Return whether a removal may leave a write on none of these earlier primaries.

    Nodes that are down count as lost too, because operators remove lost nodes one at a time.
    """
    lost = [node for node in primaries if not view.is_up(node)]
    return len(lost) >= majority(len(primaries)) and any(map(view.members.is_removed, lost))


class Refill:
    """Keeps the remote sources of this node's replicas current, and fetches their records."""

    rows_max = PAGE_ROWS
    """See `Puller.rows_max`."""

    def __init__(self, in_sync_replicas: InSyncReplicas, anti_entropy: AntiEntropy) -> None:
        self._replicas = in_sync_replicas
        self._anti_entropy = anti_entropy
        self._view = anti_entropy.view
        self._chosen: dict[int, list[bytes]] = {}
        """The remote sources of each refilling partition, including the finished ones."""
        self._fellows: dict[int, set[bytes]] = {}
        """The primaries that a change of placement has made bootstrap along with each replica."""

    def on_primaries(
        self, partition: int, was: Sequence[bytes], now: Sequence[bytes]
    ) -> list[bytes]:
        """Record a change of primaries, and return the remote sources that it makes necessary."""
        view = self._view()
        fellows = self._fellows.setdefault(partition, set())
        fellows.update(now if must_catch_up(len(was), len(now)) else set(now) - set(was))
        if has_lost_majority(view, was) or self._has_lost_source(partition, was):
            return remote_sources(view, partition)
        return []

    def _has_lost_source(self, partition: int, primaries: Sequence[bytes]) -> bool:
        """Return whether one of ``primaries`` was removed before this replica could copy it."""
        pending = set(primaries).intersection(self._replicas.sources(partition))
        return any(map(self._view().members.is_removed, pending))

    def update_sources(self) -> None:
        """Start a refill if a local source is lost, and restart it if `remote_sources` change."""
        self._fellows = {p: each for p, each in self._fellows.items() if self._replicas.sources(p)}
        view, before, self._chosen = self._view(), self._chosen, {}
        for partition in self._replicas.incomplete() if len(view.regions) > 1 else ():
            sources = self._replicas.sources(partition)
            local = [node for node in sources if not is_remote(view, node)]
            primaries = view.preference_list(partition).primaries
            if len(local) < len(sources) or self._has_lost_source(partition, primaries):
                chosen = self._chosen[partition] = remote_sources(view, partition)
                if chosen != before.get(partition):
                    self._replicas.hold(partition, (*local, *chosen))

    async def check_source(self, source: bytes) -> None:
        """Refill the replicas that rely on ``source``, if it may have lost its records too.

        Raises `DynamoError`.
        """
        if not self._view().remote or is_remote(self._view(), source):
            return
        progress = await self._progress_of(source)
        for partition in sorted(progress.filling):
            view, sources = self._view(), self._replicas.sources(partition)
            primaries = view.preference_list(partition).primaries
            relied_on = set(sources).intersection(primaries) - self._fellows.get(partition, set())
            is_lost = source in relied_on and not needs_all(primaries)
            # The source may be removed before its own refill ends, and only it knows of the loss.
            is_inherited = source in sources and partition in progress.refilling
            remote = remote_sources(view, partition)  # A filling or leaving region has none.
            if (is_lost or is_inherited) and remote and partition not in self._chosen:
                self._replicas.hold(partition, (*sources, *remote))

    def stalled(self) -> list[int]:
        """Return the partitions that wait only for remote sources that are down."""
        view = self._view()
        return [
            partition
            for partition in self._replicas.incomplete()
            if all(
                is_remote(view, n) and not view.is_up(n) for n in self._replicas.sources(partition)
            )
        ]

    async def use_local_majorities(self) -> None:
        """Give each stalled replica local sources instead, if a majority is in sync."""
        view = self._view()
        in_sync: dict[int, list[bytes]] = {partition: [] for partition in self.stalled()}
        for node in sorted(view.local_up - {view.me}) if in_sync else ():
            if shared := view.placement.partitions_of(node).intersection(in_sync):
                with suppress(DynamoError):
                    for partition in shared.difference((await self._progress_of(node)).filling):
                        in_sync[partition].append(node)
        if self._view().placement is not view.placement:
            return
        for partition, nodes in in_sync.items():
            if len(nodes) >= majority(view.ring.replicas_in_force):
                # Copy them again, because they may not have been in sync at the first exchange.
                self._fellows.pop(partition, None)
                self._replicas.hold(partition, nodes)

    async def _progress_of(self, node: bytes) -> Progress:
        view = self._view()
        return await ask(self._anti_entropy.peers, view, node, AskProgress(view.me))

    async def pull(self, partition: int, source: bytes) -> None:
        """Fetch the records that this replica lacks from ``source``. Raises `DynamoError`."""
        async with while_up(self._view, source):
            view = self._view()
            if seen := view.nodes.get(source):  # It rejects this request while it `may_be_old`.
                await ask(self._anti_entropy.peers, view, source, GetDelivered(seen.region, 0))
            await self._anti_entropy.pull(partition, source, self)

    def on_fetched(self, took_s: float) -> None:
        """Keep the same pace. See `Puller.on_fetched`."""

    def store(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> None:
        """See `Puller.store`."""
        self._anti_entropy.replica.merge(puts, on_commit)
