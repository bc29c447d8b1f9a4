"""Asks the replicas of other nodes, and settles which node knows the newer placement.

A request names the digest of the placement by which its sender found the primaries. A replica that
knows another placement does nothing and answers `OtherPlacement`. Where this node's is the newer
one, it is sent to the other node, which is asked once more; else the request is begun again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.in_flight import InFlight
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.links import Links
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import Table, TableEntry
from dynamo_py.wire.peer.replicas import HandOff, OtherPlacement, ReplicaPuts


class Tables(Protocol):
    """The part of the cluster's state that is needed here."""

    def merge_entries(self, entries: Iterable[TableEntry]) -> bool:
        """Take in the entries that are newer; returns whether there were any."""
        ...

    def message(self) -> Table:
        """All that this node knows, to be sent to another."""
        ...


class PeerAsking(Protocol):
    """What maintenance needs of `Peers`."""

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
        """Ask ``node``; ``on_reply`` gets its answer or an error."""
        ...


class _Asked(NamedTuple):
    """What a node was asked."""

    address: str
    message: Message
    wait_s: float
    node: bytes
    on_reply: OnReply
    ticket: int | None
    """That of a record, which is in flight until the answer."""


class Peers:
    """The replicas of the cluster, as this node asks them."""

    def __init__(
        self,
        links: Links,
        tables: Tables,
        local: Callable[[Message, OnReply], None],
        *,
        in_flight: InFlight | None = None,
    ) -> None:
        """``local`` answers what this node asks itself."""
        self._links = links
        self._tables = tables
        self._local = local
        self.in_flight = in_flight or InFlight()

    def ask(
        self,
        view: ClusterView,
        node: bytes,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
    ) -> None:
        """Ask ``node``; ``on_reply`` gets its answer or an error, perhaps before this returns.

        `OtherPlacement` arrives only where the other node's placement was the newer one.
        """
        if node == view.me:
            self._local(message, on_reply)
            return
        ticket = None
        if isinstance(message, ReplicaPuts):
            put, *others = message.puts
            ticket = self.in_flight.register(None if others else put.partition)
        elif isinstance(message, HandOff):
            ticket = self.in_flight.register(message.partition)
        asked = _Asked(view.address_of(node), message, wait_s, node, on_reply, ticket)
        self._request(asked, is_repeated=False)

    def _request(self, asked: _Asked, *, is_repeated: bool) -> None:
        address, message, wait_s, node, _, _ = asked
        on_reply = partial(self._answered, asked, is_repeated)
        self._links.request(address, message, wait_s=wait_s, on_reply=on_reply, node=node)

    def _answered(self, asked: _Asked, is_repeated: bool, reply: Message | DynamoError) -> None:
        if (
            isinstance(reply, OtherPlacement)
            and not is_repeated
            and not self._tables.merge_entries(reply.entries)
        ):
            self._links.tell(asked.address, self._tables.message())
            self._request(asked, is_repeated=True)
            return
        if asked.ticket is None:
            asked.on_reply(reply)
            return
        self.in_flight.note_answer(asked.node, reply)
        try:
            asked.on_reply(reply)
        finally:
            self.in_flight.end(asked.ticket)

    def tell(self, view: ClusterView, node: bytes, message: Message) -> None:
        """Send ``node`` a message without waiting for an answer. It may be lost."""
        self._links.tell(view.address_of(node), message)
