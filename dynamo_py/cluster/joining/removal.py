"""Stops this node when it is removed from the cluster, and keeps other removed nodes out.

The removal of a node id is permanent. A node learns of its removal from its own disk, or from a
cluster state that it receives. If it was down at the time, it learns of it when a peer rejects its
handshake. It must not serve requests after that. The other nodes reject its handshakes and close
its links, because they may have collected tombstones without it, and its old records would bring
the deleted values back (see docs/design/tombstones.md).

A node that has left voluntarily (see `ownership_transfer.leave`) exits without an
error. So does a node of a region that was leaving, unless it was cut off from the other regions.
They could not confirm that they have its data then, so the removal must have been forced.

During a network split, operators on each side may remove the nodes on the other side. When the
split heals, each side rejects the other, and all nodes would exit unless a rule decided between
them. Each node therefore has a rank, called its *standing* (see `standing_of`), which it sends when
it rejects another node. If two nodes have removed each other, the node with the lower standing
exits. The other node keeps running, and sends its own standing in its next handshake.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import trio

from dynamo_py.cluster.maps.members import LEAVING, REMOVED, MemberMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeRemoved, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.peer.membership import Table

ANNOUNCE_S = 10.0
"""How long a node that has left waits for another member to learn of that, before it exits
anyway."""
RETRY_S = 0.2

log = get_logger("dynamo_py.cluster.joining.removal")


class Removal:
    """Watches the member map for removed nodes, including this node."""

    def __init__(self, name: str, incoming_links: IncomingLinks) -> None:
        """``name`` is this node's name. ``incoming_links`` are the links that peers opened to
        it."""
        self._name = name
        self._incoming_links = incoming_links
        self._members = MemberMap()
        self._cluster = ""
        self._state = ""
        self._has_left = False
        self._is_region_leaving = False
        """Whether this node's region is leaving, and can reach a region that takes its data."""
        self._error: NodeRemoved | None = None
        self._removed = trio.Event()
        self._refusals: dict[str, str] = {}
        """The latest rejection message from each address, so that each message is logged once."""
        self._outranked: set[str] = set()
        """The addresses of removed nodes that have rejected this node, but rank lower than it."""
        self.standing = ""
        self.on_final_refusal: Subscribers[[]] = Subscribers()
        """Called when another node has rejected this node as removed, so that this can be
        stored."""
        self.left = trio.Event()
        """Set when this node has voluntarily left the cluster, and its process can exit."""

    def is_removed(self, node: bytes) -> bool:
        """Return whether ``node`` has been removed from the cluster."""
        return self._members.is_removed(node)

    def on_view(self, view: ClusterView) -> None:
        """Close the links from nodes that the new view lists as removed.

        If this node itself is removed, wake up `run`.
        """
        # Once the region is removed, keep the last value, which tells whether the removal was
        # orderly.
        if (state := view.regions[view.region].state) != REMOVED:
            self._is_region_leaving = state == LEAVING and any(map(view.is_reachable, view.remote))
        if view.members is self._members:
            return
        self._members, self._cluster = view.members, view.cluster
        for node in self._incoming_links.close_if(
            self.is_removed, WrongState("its node is removed")
        ):
            log.warning("link of a removed node closed", node=view.members.name_of(node))
        self.standing = standing_of(view.members, view.me)
        mine = view.members.get(view.me)
        state_before = self._state
        self._state = "" if mine is None else mine.state
        if self._state == REMOVED and state_before != REMOVED:
            has_given_up_tokens = state_before == LEAVING and not view.ring.tokens_of(view.me)
            self._has_left = has_given_up_tokens or self._is_region_leaving
            if not self._has_left:
                self._error = removed_error(self._cluster, self._name)
            self._removed.set()

    def on_refused(self, address: str, error: DynamoError) -> None:
        """Handle the rejection of this node's handshake by the node at ``address``."""
        if isinstance(error, NodeRemoved) and self._is_region_leaving:
            # A node of a leaving region is expected to be removed, so it exits without an error.
            self.on_final_refusal()
            self._has_left = True
        if isinstance(error, NodeRemoved) and self._has_left:
            self.on_left()  # The rejection shows that the other node knows that this node has left.
            return
        if self._refusals.get(address) != error.message:
            self._refusals[address] = error.message
            log.warning("turned away by a node", address=address, reason=error.message)
        if isinstance(error, NodeRemoved):
            if self._has_removed(error.standing) and error.standing < self.standing:
                # The two nodes have removed each other, and this node ranks higher, so it keeps
                # running.
                self._outranked.add(address)
                return
            self._stop_as_removed(error)

    def keep(self, addresses: Collection[str]) -> None:
        """Discard the recorded rejections for all addresses except ``addresses``, which have
        links."""
        self._refusals = {at: why for at, why in self._refusals.items() if at in addresses}
        self._outranked.intersection_update(addresses)

    def standing_for(self, address: str) -> str:
        """Return this node's rank if it obliges the node at ``address`` to exit, otherwise ""."""
        return self.standing if address in self._outranked else ""

    def on_hello(self, node: bytes, standing: str) -> None:
        """Handle a connection from ``node``, which sends a ``standing`` if it has removed this
        node.

        If the two nodes have removed each other and ``node`` ranks higher, this node exits.
        """
        # A node that has not removed this node sends an empty standing, which ranks lowest.
        if self.is_removed(node) and standing > self.standing:
            self._stop_as_removed(removed_error(self._cluster, self._name, standing))

    def _has_removed(self, standing: str) -> bool:
        """Return whether this node's member map lists the sender of ``standing`` as removed.

        The sender may be unknown here, if a removed region has admitted it during a split.
        """
        # A standing ends with the tag of its sender's region and the sender's id (see
        # `standing_of`).
        for region in self._members.regions.entries:
            if region.state == REMOVED and _region_tag(region.id) in standing:
                return True
        return any(
            entry.state == REMOVED and standing.endswith(entry.node.hex())
            for entry in self._members.entries
        )

    def _stop_as_removed(self, error: NodeRemoved) -> None:
        self.on_final_refusal()
        self._error = error
        self._removed.set()

    def on_left(self) -> None:
        """Record that this node has left the cluster, and that another member knows it."""
        if not self.left.is_set():
            log.info("left the cluster", node=self._name, cluster=self._cluster)
            self.left.set()

    async def run(self) -> None:
        """Wait until this node is removed, and then raise `NodeRemoved`.

        If the node has left voluntarily, set `left` instead, and never return.
        """
        await self._removed.wait()
        if self._error is not None:
            log.error("removed from the cluster", node=self._name, reason=self._error.message)
            raise self._error
        # This node has left. `on_left` sets the event once another member knows that.
        with trio.move_on_after(ANNOUNCE_S):
            await self.left.wait()
        self.on_left()
        await trio.sleep_forever()


def standing_of(members: MemberMap, me: bytes) -> str:
    """Return the rank of node ``me``, as a string that is compared with other nodes' ranks.

    After a network split, the nodes on the side with more members rank higher. If the sides are
    equal in size, the side that contains the lowest node id ranks lower. The string ends with the
    node's region, if the cluster has region entries, and its id.
    """
    present = [entry.node for entry in members.present]
    mine = members.get(me)
    region = _region_tag(mine.region) if mine and members.regions.entries else ""
    # The count has a fixed width, so that comparing the strings compares the counts first.
    return f"{len(present):08x}-{min(present, default=me).hex()}-{region}{me.hex()}"


def _region_tag(region: str) -> str:
    return f"r{region.encode().hex()}-"


async def announce_removal(links: Links, addresses: Iterable[str], table: Table) -> None:
    """Send ``table``, which lists this node as removed, until a node at ``addresses`` has it.

    A starting node needs this if it had left the cluster, but was killed before any other member
    found out. A member that already knows rejects the handshake, which also counts as success.
    Gives up after `ANNOUNCE_S`.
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
    """Send ``table`` to ``address`` once. Return whether that node now knows of the removal."""
    try:
        await links.wait_connected(address)
        await links.ask(address, table, wait_s=ANNOUNCE_S)
    except DynamoError:
        return isinstance(links.refusal(address), NodeRemoved)
    return True


def removal_in(table: Table, node: bytes) -> NodeRemoved | None:
    """Return the error to raise if ``table`` lists ``node`` as removed, otherwise None."""
    members = MemberMap(table.members)
    if not members.is_removed(node):
        return None
    return removed_error(table.cluster, members.name_of(node))
