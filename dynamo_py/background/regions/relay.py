"""Stores the records that arrive from another region, and passes them on within this region.

The gateway passes on its own merged record, never the record that it received. A delayed record may
be older than a tombstone that is being collected. The gateway's tombstone absorbs it, but another
primary may already have purged its own by the time that the record arrives there.

There are no fallbacks and no hints. A primary that is down catches up by anti-entropy.

The *gateway* is the primary that receives a record from the other region.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, StorageError
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.regions import RegionAcks, RegionPuts
from dynamo_py.wire.peer.replicas import BATCH_BYTES_MAX, ReplicaAcks, ReplicaPut, ReplicaPuts


def check_source(view: ClusterView, source: bytes) -> None:
    """Reject the records of an unknown node, whose region may have been removed long ago."""
    if source not in view.nodes:
        raise NodeUnavailable("the sender is not known as a member here", outcome="not_applied")


class _Majorities:
    """Counts acknowledgements until each record is on a majority, or all nodes have replied."""

    def __init__(self, required: int, on_done: Callable[[set[int]], None]) -> None:
        self._required = required
        self._on_done: Callable[[set[int]], None] | None = on_done
        self._acks: Counter[bytes] = Counter()
        self.left: dict[bytes, int] = {}
        """The partition of each key that is not on a majority yet."""
        self.pending = 0

    def on_reply(self, puts: Sequence[ReplicaPut], reply: Message | DynamoError) -> None:
        """Count one node's reply. Replicas that are not in sync do not count."""
        self.pending -= 1
        if self._on_done is None:
            return
        if isinstance(reply, ReplicaAcks):
            # `non_voting` has the indexes of the puts for whose partition the node is not in sync.
            unfit = {puts[at].partition for at in reply.non_voting}
            self._acks.update({put.key for put in puts if put.partition not in unfit})
            acks, required = self._acks, self._required
            self.left = {key: at for key, at in self.left.items() if acks[key] < required}
        if not self.left or self.pending == 0:
            on_done, self._on_done = self._on_done, None
            on_done(set(self.left.values()))


class Relay:
    """Writes records from other regions to this region's primaries."""

    def __init__(
        self,
        replica: Replica,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        is_voting: Callable[[int], bool],
    ) -> None:
        self._replica = replica
        self._peers = peers
        self._view = view
        self._is_voting = is_voting

    def answer(self, asked: RegionPuts, reply: OnReply) -> None:
        """Store the records of this node's partitions, and report which are not on a majority."""
        view = self._view()
        check_source(view, asked.source)
        own = view.placement.partitions_of(view.me)
        puts = [ReplicaPut(at, key, 0, record) for at, key, record in asked.rows if at in own]
        # This node is not a primary of these partitions, so it reports their records as missed.
        foreign = {partition for partition, _, _ in asked.rows} - own
        if puts:
            # This node's commit counts like the acknowledgement of any other primary.
            self.store(puts, ignore, lambda missed: reply(RegionAcks(sorted(missed | foreign))))
        else:
            reply(RegionAcks(sorted(foreign)))

    def store(
        self,
        puts: Sequence[ReplicaPut],
        on_commit: OnCommit,
        on_done: Callable[[set[int]], None],
        *,
        waits_for_all: bool = False,
    ) -> None:
        """Merge the records, and pass them on. Raises like `Replica.merge`.

        ``on_commit`` reports this node's own commit. ``on_done`` is called with the partitions
        whose records have not reached a majority, or all primaries if it ``waits_for_all``.
        """
        view = self._view()
        count = len(view.route(puts[0].partition).primaries)
        tally = _Majorities(count if waits_for_all else majority(count), on_done)
        tally.left = {put.key: put.partition for put in puts}
        # One pending reply is this node's commit. The other is a placeholder that lasts until all
        # requests have been sent.
        tally.pending = 2

        def on_own_commit(error: StorageError | None) -> None:
            unfit = [at for at, put in enumerate(puts) if not self._is_voting(put.partition)]
            on_commit(error)
            tally.on_reply(puts, error or ReplicaAcks(True, unfit))

        merged = self._replica.merge_many(puts, on_own_commit)
        # Pass on the result of the merge (`after`), not the record that was received.
        records = {(each.partition, each.key): each.after for each in merged if each.after}
        for node, batch in _batches(view, records):
            tally.pending += 1
            on_reply = partial(tally.on_reply, batch)
            self._peers.ask(view, node, ReplicaPuts(batch), wait_s=ANSWER_S, on_reply=on_reply)
        tally.on_reply((), ReplicaAcks(True, []))  # This answers the placeholder.


def _batches(
    view: ClusterView, records: dict[tuple[int, bytes], bytes]
) -> list[tuple[bytes, list[ReplicaPut]]]:
    """Return the puts for each other primary that is up, in batches that fit into a message."""
    batches: defaultdict[tuple[bytes, int], list[ReplicaPut]] = defaultdict(list)
    size_bytes = 0
    for (partition, key), record in records.items():
        route = view.route(partition)
        put = ReplicaPut(partition, key, route.placement_digest, record, is_repair=True)
        for node in route.primaries:
            if node != view.me and node in view.up:
                # The quotient numbers the batches, so a new one starts after every
                # `BATCH_BYTES_MAX`.
                batches[node, size_bytes // BATCH_BYTES_MAX].append(put)
        size_bytes += len(record)
    return [(node, puts) for (node, _), puts in batches.items()]
