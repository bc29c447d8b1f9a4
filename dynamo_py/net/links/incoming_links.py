"""Tracks the links that other nodes have opened to this node, in the order of their handshakes.

A node that loses a link dials again. Requests that it sent on the old link may still be unread
here, for as long as this process is paused. `close_older` ensures that those stale requests are
never handled. `close_other_processes` does the same for a node that has restarted, and needs no new
link from that node.

Older links are closed only on request, not at every new handshake. A node that knows this node
under two addresses keeps two links to it, and otherwise the two links would keep closing each
other.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.intake import Intake
from dynamo_py.net.links.trio_link import Link


class IncomingLinks:
    """The open links from other nodes, each with the id of the node that opened it."""

    def __init__(self) -> None:
        self.intake = Intake()
        self._nodes: dict[Link, bytes] = {}
        self._echoes: dict[Link, int] = {}
        self._far: Set[bytes] = frozenset()

    def add(self, link: Link, node: bytes) -> None:
        """Add ``link``, on which the handshake of ``node`` has just been accepted."""
        self._nodes[link] = node
        if node in self._far:
            link.connection.tolerate_stalls()

    def set_far(self, nodes: Set[bytes]) -> None:
        """Set the nodes in other regions, whose links then tolerate long stalls.

        Such a node may receive its replies very slowly. Outgoing links keep the short timeout,
        because they detect outages. If an outgoing link is lost while it sends a large record, the
        other region requests that record, which then travels as a reply on an incoming link.
        """
        for link, node in self._nodes.items():
            if node in nodes and node not in self._far:
                link.connection.tolerate_stalls()
        self._far = nodes

    def remove(self, link: Link) -> None:
        """Remove ``link``, which has been closed. Do nothing if the link is unknown."""
        self._nodes.pop(link, None)
        self._echoes.pop(link, None)

    def set_echo(self, link: Link, number: int) -> None:
        """Record that the peer has echoed a challenge on ``link``.

        A *challenge* is a number that a peer must repeat before this node accepts its records again
        (see `dynamo_py.background.purging.neighbourhoods.fresh_links`).
        """
        if link in self._nodes:
            self._echoes[link] = number

    def echo_of(self, link: Link) -> int:
        """Return the number of the last echo on ``link``, or 0."""
        return self._echoes.get(link, 0)

    @property
    def links(self) -> list[Link]:
        """The links of all nodes."""
        return list(self._nodes)

    def node_of(self, link: Link) -> bytes | None:
        """Return the id of the node that opened ``link``, or None if the link is unknown."""
        return self._nodes.get(link)

    def record_slow_input(self, link: Link) -> None:
        """Tell `intake` about a transfer on an incoming link, or on this node's own bulk link.

        The writes of clients and of other regions never end, so they must not defer repairs. A
        node sends the former on its main link, which is its oldest.
        """
        node = self._nodes.get(link, link.node)
        main = next((each for each, its_node in self._nodes.items() if its_node == node), None)
        if link is not main and node not in self._far:
            self.intake.record(node)

    def would_send_twice(self, link: Link) -> bool:
        """Return whether a repair by the node of ``link`` might repeat another node's transfer."""
        node = self._nodes.get(link, b"")
        # The repairs of another region only fetch records.
        return node not in self._far and self.intake.has_other_source(node)

    def close_older(self, link: Link) -> None:
        """Close all links that the same node opened before ``link``, and discard their unread
        frames.

        Do nothing if ``link`` is unknown. O(links).
        """
        node = self._nodes.get(link)
        # The dict is in the order of the handshakes, so the links before ``link`` are older.
        for older, its_node in list(self._nodes.items()):
            if older is link:
                break
            if its_node == node:
                older.close(NodeUnavailable("the node has made a newer link"))

    def close_other_processes(self, processes: Mapping[bytes, str]) -> None:
        """Close the links that the nodes in ``processes`` have opened from any other process.

        Unread frames on these links are discarded. O(links).
        """
        for link, node in list(self._nodes.items()):
            # ``processes`` maps a node's id to its current process. Unlisted nodes keep their
            # links.
            if processes.get(node, link.process) != link.process:
                link.close(NodeUnavailable("the node has restarted"))

    def close_if(self, condition: Callable[[bytes], bool], reason: DynamoError) -> list[bytes]:
        """Close the links of all nodes whose id satisfies ``condition``, and return those ids.

        Unread frames on these links are discarded. O(links).
        """
        closed = {node: link for link, node in self._nodes.items() if condition(node)}
        for link, node in list(self._nodes.items()):
            if node in closed and link.lost is None:
                link.close(reason)
        return sorted(closed)
