"""Ends this node when it is removed from the cluster, and keeps other removed nodes out.

A removal is final for a node's id. The removed node learns of it from its own disk, from a table
that it receives, or from a peer that refuses its handshake, if it was down meanwhile. It must not
serve after that. The other nodes refuse its handshake and close its links: without it they may have
collected tombstones that its old records would undo (docs/design/tombstones.md).

A node that has left by itself (`maintenance.ownership_transfer.leave`) ends without an error.

During a network split, operators on each side may remove the nodes of the other. When the split
heals, each side refuses the other one, and without a rule all nodes would end. So each node has a
*standing* (`standing_of`), which it states when it refuses another node. Of two nodes that have
removed each other, the one with the lower standing ends. The other one goes on, and states its own
standing in its next handshake.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import trio

from dynamo_py.cluster.maps.members import LEAVING, REMOVED, MemberMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeRemoved, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.links import Links
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.peer.membership import Table

ANNOUNCE_S = 10.0
"""How long a node that has left waits for another member to know it, before it ends anyway."""
RETRY_S = 0.2

log = get_logger(__name__)


class Removal:
    """Watches the members for removed nodes, this one included."""

    def __init__(self, name: str, incoming_links: IncomingLinks) -> None:
        """``name`` is this node's; ``incoming_links`` are those that other nodes made to it."""
        self._name = name
        self._incoming_links = incoming_links
        self._members = MemberMap()
        self._cluster = ""
        self._state = ""
        self._has_left = False
        self._error: NodeRemoved | None = None
        self._removed = trio.Event()
        self._refusals: dict[str, str] = {}
        """The last refusal by each address, so that each is logged once."""
        self._overruled: set[str] = set()
        """The addresses of removed nodes that have refused this one and have a lower standing."""
        self.standing = ""
        self.on_final_refusal: Subscribers[[]] = Subscribers()
        """Called when another node has refused this one as removed, so that this is stored."""
        self.left = trio.Event()
        """Set when this node has left the cluster by itself, and its process can end."""

    def is_removed(self, node: bytes) -> bool:
        """Whether ``node`` was a member and was removed."""
        return self._members.is_removed(node)

    def on_view(self, view: ClusterView) -> None:
        """Close the links of nodes that are removed in the new view; notice if this node is one."""
        if view.members is self._members:
            return
        self._members, self._cluster = view.members, view.cluster
        for node in self._incoming_links.close_if(
            self.is_removed, WrongState("its node is removed")
        ):
            log.warning("link of a removed node closed", node=_name_of(view.members, node))
        self.standing = standing_of(view.members, view.me)
        mine = view.members.get(view.me)
        before, self._state = self._state, "" if mine is None else mine.state
        if self._state == REMOVED and before != REMOVED:
            self._has_left = before == LEAVING and not view.ring.tokens_of(view.me)
            if not self._has_left:
                self._error = removed_error(self._cluster, self._name)
            self._removed.set()

    def on_refused(self, address: str, error: DynamoError) -> None:
        """The node at ``address`` has refused this node's handshake."""
        if isinstance(error, NodeRemoved) and self._has_left:
            self.on_left()  # The other node knows that this one has left.
            return
        if self._refusals.get(address) != error.message:
            self._refusals[address] = error.message
            log.warning("turned away by a node", address=address, reason=error.message)
        if isinstance(error, NodeRemoved):
            if self._has_removed(error.standing) and error.standing < self.standing:
                self._overruled.add(address)
                return
            self._end(error)

    def keep(self, addresses: Collection[str]) -> None:
        """Forget what was refused at other ``addresses`` than those to which there are links."""
        self._refusals = {at: why for at, why in self._refusals.items() if at in addresses}
        self._overruled.intersection_update(addresses)

    def standing_for(self, address: str) -> str:
        """This node's standing if the node at ``address`` has to end because of it; else empty."""
        return self.standing if address in self._overruled else ""

    def on_hello(self, node: bytes, standing: str) -> None:
        """``node`` has connected. It states a ``standing`` if it has removed this node."""
        if self.is_removed(node) and standing > self.standing:
            self._end(removed_error(self._cluster, self._name, standing))

    def _has_removed(self, standing: str) -> bool:
        """Whether the node with this ``standing`` is removed itself, as far as is known here."""
        return any(
            entry.state == REMOVED and standing.endswith(entry.node.hex())
            for entry in self._members.entries
        )

    def _end(self, error: NodeRemoved) -> None:
        self.on_final_refusal()
        self._error = error
        self._removed.set()

    def on_left(self) -> None:
        """This node has left, and another member knows."""
        if not self.left.is_set():
            log.info("left the cluster", node=self._name, cluster=self._cluster)
            self.left.set()

    async def run(self) -> None:
        """Wait until this node is removed, and raise `NodeRemoved`.

        If it has left by itself, set `left` instead, and never return.
        """
        await self._removed.wait()
        if self._error is not None:
            log.error("removed from the cluster", node=self._name, reason=self._error.message)
            raise self._error
        with trio.move_on_after(ANNOUNCE_S):
            await self.left.wait()
        self.on_left()
        await trio.sleep_forever()


def standing_of(members: MemberMap, me: bytes) -> str:
    """The standing of the node ``me``, a text to compare; it ends with the node's id.

    Nodes of the side with more members have the higher one. Between sides of equal size the side
    without the lowest id has it.
    """
    present = [entry.node for entry in members.present]
    return f"{len(present):08x}-{min(present, default=me).hex()}-{me.hex()}"


async def announce_removal(links: Links, addresses: Iterable[str], table: Table) -> None:
    """Send ``table``, by which this node is removed, until a node at one of ``addresses`` has it.

    Needed when a node starts that had left the cluster and was killed before another member knew. A
    member that knows refuses its handshake. Gives up after `ANNOUNCE_S`.
    """

    async def announce(address: str) -> None:
        while not await _announce(links, address, table):  # noqa: ASYNC110
            await trio.sleep(RETRY_S)
        nursery.cancel_scope.cancel()

    with trio.move_on_after(ANNOUNCE_S):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(announce, address)


async def _announce(links: Links, address: str, table: Table) -> bool:
    try:
        await links.wait_connected(address)
        await links.ask(address, table, wait_s=ANNOUNCE_S)
    except DynamoError:
        return isinstance(links.refusal(address), NodeRemoved)
    return True


def removal_in(table: Table, node: bytes) -> NodeRemoved | None:
    """The error for ``node`` if it is removed in ``table``."""
    members = MemberMap(table.members)
    if not members.is_removed(node):
        return None
    return removed_error(table.cluster, _name_of(members, node))


def _name_of(members: MemberMap, node: bytes) -> str:
    entry = members.get(node)
    return node.hex() if entry is None else entry.name
