"""Copies the records of a partition from another region, without sending any back."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.repair.anti_entropy.exchange import PAGE_ROWS, AntiEntropy
from dynamo_py.cluster.liveness import while_up
from dynamo_py.cluster.view import ClusterView
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.wire.peer.regions import GetDelivered
from dynamo_py.wire.peer.replicas import ReplicaPut


def is_remote(view: ClusterView, node: bytes) -> bool:
    """Return whether ``node`` is or was a member of another region."""
    entry = view.members.get(node)
    return entry is not None and entry.region != view.region


class RemotePuller:
    """Fetches records from another region into this node's replica alone."""

    rows_max = PAGE_ROWS
    """See `Puller.rows_max`."""

    def __init__(self, context: BackgroundContext, anti_entropy: AntiEntropy) -> None:
        self._context = context
        self._anti_entropy = anti_entropy
        self._view = context.view

    async def pull(self, partition: int, source: bytes) -> None:
        """Fetch the records that this replica lacks from ``source``. Raises `DynamoError`."""
        async with while_up(self._view, source):
            view = self._view()
            # This request is only a probe. A node rejects it while its own data may be an old copy
            # that no other region has checked yet (`may_be_old`).
            if seen := view.nodes.get(source):
                await ask(self._context.peers, view, source, GetDelivered(seen.region, age_ms=0))
            await self._anti_entropy.pull(partition, source, self)

    def on_fetched(self, took_s: float) -> None:
        """Keep the same pace. See `Puller.on_fetched`."""

    def store(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> None:
        """See `Puller.store`."""
        self._context.replica.merge_many(puts, on_commit)
