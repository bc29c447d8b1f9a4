"""Lets a replica bootstrap from the other regions, if its own region has lost the partition.

Remote sources differ from local sources in three ways:

- They are chosen again whenever the cluster changes. Another region does not wait for this node
  before it moves or removes a replica, so an earlier source may have nothing left.
- A source that may be an old snapshot is not used until it has passed its `remote_check`.
- Nothing is sent to them, because this node may be an old snapshot too.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.maintenance.anti_entropy.exchange import PAGE_ROWS, AntiEntropy
from dynamo_py.maintenance.peer_calls import ask, while_up
from dynamo_py.replica.store import OnCommit
from dynamo_py.replica.voting import InSyncReplicas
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

    def update_sources(self) -> None:
        """Restart the refill of each partition whose `remote_sources` have changed."""
        view, before, self._chosen = self._view(), self._chosen, {}
        for partition in self._replicas.incomplete() if len(view.regions) > 1 else ():
            sources = self._replicas.sources(partition)
            local = [node for node in sources if not is_remote(view, node)]
            if len(local) < len(sources):
                chosen = self._chosen[partition] = remote_sources(view, partition)
                if chosen != before.get(partition):
                    self._replicas.hold(partition, (*local, *chosen))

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
