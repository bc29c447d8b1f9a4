"""Tells a node that copies a partition whether its source has lost that partition's data.

- A replica is *blank* if it began empty, and has copied only other blank replicas. If all primaries
  of a partition are lost, their replacements get in sync, but stay blank. They then cannot replace
  an old replica from before the loss (`dynamo_py.background.recovery.last_replicas`).
- A source that was wiped or rolled back has also forgotten its successors, so the bootstrap has to
  look for them (`dynamo_py.background.copying.displaced`).

A node of an older release counts as having lost nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ANSWER_S, send, wait_reply
from dynamo_py.cluster.view import ClusterView
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.levels import LEVEL_WITH_LOSSES
from dynamo_py.wire.peer.transfers import AskLosses, Losses


def ask_losses(
    peers: PeerAsking, view: ClusterView, node: bytes, partitions: Collection[int]
) -> Callable[[], Awaitable[Losses]]:
    """Ask ``node`` now, and return a function that awaits its reply or raises `DynamoError`."""
    reply = None
    # A skipped request makes blank replicas count as real ones, so an assumed level is not enough.
    has_older = any(view.has_reported_below(each, LEVEL_WITH_LOSSES) for each in (view.me, node))
    if partitions and not has_older:
        reply = send(peers, view, node, AskLosses(sorted(partitions)), wait_s=ANSWER_S)

    async def finish() -> Losses:
        return Losses([], []) if reply is None else await wait_reply(reply, Losses)

    return finish


class ReplicaLosses:
    """Passes the consequences of a loss from each source to the replicas that copy it."""

    def __init__(self, context: BackgroundContext, in_sync_replicas: InSyncReplicas) -> None:
        self._context = context
        self._replicas = in_sync_replicas

    def answer(self, request: AskLosses, reply: OnReply) -> None:
        """Report this node's losses among the requested partitions."""
        replicas = self._replicas
        lost = [at for at in request.partitions if at in replicas.lost]
        # A wiped node has no marks for the partitions of which it was a former primary.
        gone = replicas.without_records([at for at in lost if not replicas.is_held(at)])
        blank = [at for at in request.partitions if replicas.is_blank(at) or at in gone]
        reply(Losses(blank, lost))

    def ask(self, source: bytes, partitions: Collection[int]) -> Callable[[], Awaitable[Losses]]:
        """See `ask_losses`. Call this before the records are copied."""
        return ask_losses(self._context.peers, self._context.view(), source, partitions)

    def on_taken_over(self, partition: int, giver: Losses) -> None:
        """Make a replica blank if, and only if, the replica of its giver is blank."""
        self._replicas.set_blank([partition], is_blank=partition in giver.blank)

    def on_source(self, source: Losses) -> None:
        """Record which replicas bootstrap from a node that has lost their partitions."""
        for partition in source.lost:
            self._replicas.mark_source_lost(partition)

    def on_copied(self, partitions: Collection[int], source: Losses) -> None:
        """Record that the replicas have all records of a source."""
        self._replicas.set_blank(set(partitions).difference(source.blank), is_blank=False)
