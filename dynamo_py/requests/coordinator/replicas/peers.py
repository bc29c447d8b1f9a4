"""Sends requests to other nodes' replicas, and resolves disagreements about the placement.

Each request carries a digest of the placement that its sender used to find the primaries. A replica
that knows a different placement does nothing, and replies with `OtherPlacement`. If this node's
placement is the newer one, this node sends it to the replica and repeats the request once.
Otherwise, it adopts the newer placement, and the caller restarts the request.

`OtherPlacement` does not carry the number of replicas. If the repeated request is rejected too,
this node therefore fetches the replica's cluster state before the caller restarts.

Records leave this node only if it is admitted to their partitions. Otherwise a repair becomes an
`OfferRecords`, and any other request fails (docs/design/neighbourhoods.md).

Large records for which no client waits use a `BulkLink` (docs/design/timeouts.md).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

import mmh3
from msgspec.msgpack import encode
from msgspec.structs import replace

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.bulk_link import BulkLink
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.links import Links
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import GetRecords
from dynamo_py.wire.peer.home import AdoptReplica, FenceReplica
from dynamo_py.wire.peer.membership import GetTable, Table, TableEntry
from dynamo_py.wire.peer.regions import RegionPuts
from dynamo_py.wire.peer.replicas import GetPage, HandOff, OtherPlacement, ReplicaPuts
from dynamo_py.wire.peer.roster import LinkChallenge, LinkEcho, OfferRecords
from dynamo_py.wire.peer.tombstones import Flush

STATE_S = 1.0
"""Timeout for fetching the cluster state of a replica that knows a newer placement."""
BULK_BYTES_MIN = 8 * 1024
"""Minimum size of the records in a request for which a bulk link is used."""
ECHOES_MAX = 3
"""Maximum number of challenges after which a request is repeated."""


class Tables(Protocol):
    """The part of the cluster's state that `Peers` needs: the ownership table."""

    def merge_entries(self, entries: Iterable[TableEntry], source: bytes) -> bool:
        """Merge entries of the table of the region of ``source``. Return whether any were new."""
        ...

    def merge_table(self, news: Table) -> bool:
        """Merge another node's cluster state. Return whether anything changed."""
        ...

    def message(self) -> Table:
        """Return this node's whole table as a message for another node."""
        ...


class PeerAsking(Protocol):
    """The part of `Peers` that background work uses."""

    in_flight: InFlight

    def ask(
        self,
        view: ClusterView,
        node: bytes,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
    ) -> None:
        """Send ``message`` to ``node``, and call ``on_reply`` with the reply or an error."""
        ...

    def watch_process(self, view: ClusterView, node: bytes) -> Callable[[ClusterView], bool] | None:
        """Like `Links.watch_process`. The result also checks the node's address in a later view."""
        ...


class _Asked(NamedTuple):
    """A request that was sent to a node, kept so that it can be repeated."""

    address: str
    message: Message
    wait_s: float
    node: bytes
    on_reply: OnReply
    ticket: int | None
    """If the message carries records, the `InFlight` ticket that it holds until the reply."""
    echoes: int = 0
    bulk: BulkLink | None = None


class Peers:
    """Sends this node's requests to the replicas on any node of the cluster."""

    background_s = math.inf
    """Minimum timeout that marks a request as one for which no client waits."""

    def __init__(
        self,
        links: Links,
        tables: Tables,
        local: Callable[[Message, OnReply], None],
        *,
        gate: PartitionGate,
        in_flight: InFlight | None = None,
    ) -> None:
        """``local`` handles the requests that this node sends to itself."""
        self._links = links
        self._tables = tables
        self._local = local
        self.gate = gate
        self.in_flight = in_flight or InFlight()
        self._told_state: int | None = None
        """A hash of the state that was sent last. The state itself can take megabytes."""
        self._told: dict[str, object] = {}
        """The links on which that state has been sent, by address."""
        self._rejected: dict[bytes, list[tuple[_Asked, OtherPlacement]]] = {}
        """For each node whose state is being fetched, the requests that wait for that state."""

    def ask(
        self,
        view: ClusterView,
        node: bytes,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
    ) -> None:
        """Send ``message`` to ``node``, and call ``on_reply`` with the reply or an error.

        ``on_reply`` may be called before this method returns. It receives `OtherPlacement` if the
        other node's placement was newer, or if the placements still differ after one retry.
        """
        if node == view.me:
            self._local(message, on_reply)
            return
        # A message with records holds a ticket, so that tombstone collection waits for its reply. A
        # ticket for None covers all partitions.
        ticket, is_background = None, wait_s >= self.background_s
        if isinstance(message, ReplicaPuts):
            put, *others = message.puts
            is_background |= put.is_repair
            ticket = self.in_flight.register(None if others else put.partition)
        elif isinstance(message, HandOff):
            ticket = self.in_flight.register(message.partition)
        elif isinstance(message, RegionPuts):
            ticket = self.in_flight.register(None)
        elif type(message) is FenceReplica:
            is_background = True
        elif type(message) is AdoptReplica:
            ticket, is_background = self.in_flight.register(message.partition), True
        elif type(message) is Flush:
            link = self._links.link_to(view.address_of(node))
            if link and not self.in_flight.can_flush(link):
                # This flush fails, and the next one uses a new link.
                link.close(NodeUnavailable("a flush needs a new link"))
        asked = _Asked(view.address_of(node), message, wait_s, node, on_reply, ticket)
        if is_background and _is_bulky(message):
            self._links.with_bulk_link(asked.address, partial(self._request_in_bulk, asked))
        else:
            self._request(asked, is_repeated=False)

    def _request_in_bulk(self, asked: _Asked, bulk: BulkLink | None) -> None:
        if bulk and bulk.link.node == asked.node:
            asked = asked._replace(bulk=bulk)
        self._request(asked, is_repeated=False)

    def _request(self, asked: _Asked, *, is_repeated: bool) -> None:
        """Send a request, unless it has records of a partition to which this node is not admitted.

        Such a request fails. A read repair instead becomes an `OfferRecords`, which asks the
        receiver to fetch the records from the other primaries.
        """
        address, message, wait_s, node, _, ticket, _, bulk = asked
        # Only a message with a ticket carries records, and so has to pass the gate.
        is_gated = self.gate.is_active and ticket is not None
        if is_gated and (unadmitted := self.gate.lacking(_keys_in(message))):
            if not (isinstance(message, ReplicaPuts) and message.puts[0].is_repair):
                self._finish(asked, self.gate.refuse(unadmitted))
                return
            message = OfferRecords(message.puts)
            # A repetition must be an offer too, even if this node is admitted meanwhile.
            asked = asked._replace(message=message)
        on_reply = partial(self._answered, asked, is_repeated)
        if bulk is None:
            self._links.request(address, message, wait_s=wait_s, on_reply=on_reply, node=node)
        else:
            bulk.request(message, _record_bytes(message), wait_s=wait_s, on_reply=on_reply)

    def _tell_before(self, asked: _Asked, message: Message) -> None:
        """Send a one-way message on the link that will carry the repetition of ``asked``."""
        if asked.bulk is None:
            self._links.tell(asked.address, message)
        else:
            asked.bulk.link.tell(message)

    def _answered(self, asked: _Asked, is_repeated: bool, reply: Message | DynamoError) -> None:
        """Pass a reply to the caller, unless the request has to be sent again.

        A `LinkChallenge` means that the records may have been sent before a change of the roster.
        The receiver accepts them once this node has echoed the challenge's number.
        """
        if isinstance(reply, OtherPlacement) and self._resolve(asked, reply, is_repeated):
            return
        if type(reply) is not LinkChallenge:
            self._finish(asked, reply)
        elif asked.echoes < ECHOES_MAX:
            self._tell_before(asked, LinkEcho(reply.number))
            self._request(asked._replace(echoes=asked.echoes + 1), is_repeated=is_repeated)
        else:
            self._finish(asked, NodeUnavailable("the roster is changing", outcome="not_applied"))

    def _resolve(self, asked: _Asked, reply: OtherPlacement, is_repeated: bool) -> bool:
        """Update the node that is behind, after ``reply`` has shown that the placements differ.

        Return True if the request now awaits another reply, and False if the caller gets ``reply``.
        """
        # If the reply had new entries, this node was behind, and the caller has to restart.
        if self._tables.merge_entries(reply.entries, asked.node):
            return False
        if not is_repeated:
            # Otherwise the other node may be behind, so send it this node's state and try once
            # more.
            self._tell_state(asked)
            self._request(asked, is_repeated=True)
        # The repeated request was rejected too, so the nodes may disagree on the number of
        # replicas. Fetch the other node's state, unless that is already under way.
        elif asked.node in self._rejected:
            self._rejected[asked.node].append((asked, reply))
        # Each region's entry holds its number of replicas (N). The state has no such entries until
        # a region is added or changed, and until then N is the same on all nodes.
        elif self._tables.message().regions:
            self._rejected[asked.node] = [(asked, reply)]
            on_reply = partial(self._on_state, asked.node)
            wait_s = min(asked.wait_s, STATE_S)
            self._links.request(
                asked.address, GetTable(), wait_s=wait_s, on_reply=on_reply, node=asked.node
            )
        else:
            return False  # No change of N has ever been requested.
        return True

    def _tell_state(self, asked: _Asked) -> None:
        """Send the whole state only once per link, however many requests the node has rejected."""
        state, address = self._tables.message(), asked.address
        link = asked.bulk or self._links.link_to(address)
        # `_told` has the link on which each address got `_told_state`. A newer state has to be sent
        # again, and so does the same state after a reconnection.
        if (hashed := mmh3.hash128(encode(state))) != self._told_state:
            self._told_state, self._told = hashed, {}
        if link is None or self._told.get(address) is not link:
            self._told[address] = link
            self._tell_before(asked, state)

    def _on_state(self, node: bytes, state: Message | DynamoError) -> None:
        """Merge the cluster state of ``node``, and finish the requests that have waited for it."""
        rejected = self._rejected.pop(node)
        if isinstance(state, Table) and state.cluster_id == self._tables.message().cluster_id:
            # Only `Membership` merges users, because it checks the sender's certificate.
            self._tables.merge_table(replace(state, access=[]))
        for asked, reply in rejected:
            self._finish(asked, reply)

    def _finish(self, asked: _Asked, reply: Message | DynamoError) -> None:
        """Pass the final reply to the caller, and then release the request's ticket, if any."""
        if asked.ticket is None:
            asked.on_reply(reply)
            return
        self.in_flight.record_reply(asked.node, reply, asked.bulk and asked.bulk.main)
        try:
            asked.on_reply(reply)
        finally:
            self.in_flight.end(asked.ticket)

    def watch_process(self, view: ClusterView, node: bytes) -> Callable[[ClusterView], bool] | None:
        """See `PeerAsking.watch_process`."""
        if node == view.me:
            return lambda later: True
        address = view.address_of(node)
        if (is_same := self._links.watch_process(address)) is None:
            return None
        return lambda later: later.address_of(node) == address and is_same()

    def tell(self, view: ClusterView, node: bytes, message: Message) -> None:
        """Send ``node`` a message without waiting for a reply. The message may be lost."""
        self._links.tell(view.address_of(node), message)


def _is_bulky(message: Message) -> bool:
    """Return whether a request has large records, or its reply may have them."""
    if isinstance(message, GetPage):
        return not message.bare
    is_fetch = isinstance(message, GetRecords | FenceReplica)
    return is_fetch or _record_bytes(message) >= BULK_BYTES_MIN


def _record_bytes(message: Message) -> int:
    """Return the size of the records that a request would store."""
    if isinstance(message, ReplicaPuts):
        return sum(len(put.record) for put in message.puts)
    if isinstance(message, RegionPuts):
        return sum(len(record) for _, _, record in message.rows)
    if isinstance(message, AdoptReplica):
        return sum(len(record) for _, record in message.page.records + message.page.proposals)
    return len(message.record) if isinstance(message, HandOff) else 0


def _keys_in(message: Message) -> list[tuple[int, bytes]]:
    """Return the partition and the key of each record that a request would store."""
    if isinstance(message, ReplicaPuts):
        return [(put.partition, put.key) for put in message.puts]
    if isinstance(message, HandOff):
        return [(message.partition, message.key)]
    if isinstance(message, RegionPuts):
        return [(partition, key) for partition, key, _ in message.rows]
    return []
