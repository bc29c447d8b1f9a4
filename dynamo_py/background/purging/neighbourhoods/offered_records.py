"""Repairs this node's replica on behalf of a reader outside the partition's neighbourhood.

No barrier waits for such a reader, so the records that it offers may be older than a purged
tombstone. This node therefore reads the keys from the other primaries itself, and uses the offered
records only to tell when it has caught up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.get import REPAIR_S
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import (
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecords,
)
from dynamo_py.wire.peer.roster import OfferRecords


def answer_offer(
    replica: Replica,
    peers: PeerAsking,
    view: Callable[[], ClusterView],
    asked: OfferRecords,
    reply: OnReply,
) -> None:
    """Handle `OfferRecords`."""
    now = view()
    if not now.placement.partitions_of(now.me).issuperset(put.partition for put in asked.puts):
        raise NodeUnavailable("the ring is changing", outcome="not_applied")
    _OfferedRepair(replica, peers, now, asked.puts, reply).start()


class _OfferedRepair:
    """The state of one `OfferRecords` request."""

    def __init__(
        self,
        replica: Replica,
        peers: PeerAsking,
        view: ClusterView,
        puts: Sequence[ReplicaPut],
        reply: OnReply,
    ) -> None:
        self._replica = replica
        self._peers = peers
        self._view = view
        self._offered = [(put, decode_record(put.record)) for put in puts]
        self._reply: OnReply | None = reply
        self._pending = 0

    def start(self) -> None:
        """Ask the other live primaries for the offered keys, unless this replica has the writes."""
        view = self._view
        gets = defaultdict(list)
        for put, _ in self._offered:
            for node in view.route(put.partition).primaries:
                if node != view.me and view.is_up(node):
                    gets[node].append(ReplicaGet(put.partition, put.key, put.placement_digest))
        self._pending = len(gets)
        self._reply_if_settled()
        for node, its_gets in gets.items():
            self._fetch(node, its_gets)

    def _fetch(self, node: bytes, gets: list[ReplicaGet]) -> None:
        if self._reply is not None:
            on_reply = partial(self._on_reply, node, gets, self._peers.in_flight.register(None))
            self._peers.ask(self._view, node, ReplicaGets(gets), wait_s=REPAIR_S, on_reply=on_reply)

    def _on_reply(
        self, node: bytes, gets: list[ReplicaGet], ticket: int, reply: Message | DynamoError
    ) -> None:
        """Merge a primary's records, and ask it again if the reply covers only some of the keys.

        ``ticket`` marks this read as work in flight, for which a purge's barrier waits.
        """
        records = reply.records if isinstance(reply, ReplicaRecords) else []
        # The placement digest is 0, because a local merge does not check it.
        puts = [
            ReplicaPut(get.partition, get.key, 0, found.record)
            for get, found in zip(gets, records, strict=False)
            if found is not None and found.record is not None
        ]
        try:
            # If the merge fails, the offered writes stay missing, and the reply says so.
            with suppress(DynamoError):
                self._replica.merge(puts, None)
        finally:
            self._peers.in_flight.end(ticket)
        if 0 < len(records) < len(gets):
            self._fetch(node, gets[len(records) :])
        else:
            self._pending -= 1
            self._reply_if_settled()

    def _own_records(self) -> list[ReplicaPut] | None:
        """Return this node's records, or None if one of them lacks an offered write."""
        own = []
        for put, offered in self._offered:
            held = self._replica.record_or_none(put.partition, put.key)
            # Merging the offered record changes nothing if this record already has its writes.
            if held is None or (record := decode_record(held)).merge(offered) != record:
                return None
            own.append(ReplicaPut(put.partition, put.key, put.placement_digest, held))
        return own

    def _reply_if_settled(self) -> None:
        """Reply once this replica has all offered writes, or all primaries have answered."""
        if (reply := self._reply) is None:  # The reply has been sent already.
            return
        if (own := self._own_records()) is not None:
            self._reply = None
            # Reply by putting this node's own records to itself. That changes nothing, but checks
            # the placement, and waits for the commit and for any write mirror.
            self._peers.ask(
                self._view, self._view.me, ReplicaPuts(own), wait_s=REPAIR_S, on_reply=reply
            )
        elif not self._pending:
            self._reply = None
            reply(NodeUnavailable("no primary has answered with the offered writes"))
