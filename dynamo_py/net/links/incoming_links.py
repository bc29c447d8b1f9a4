"""The links that other nodes have made to this one, in the order of their handshakes.

A node whose link is lost on its side dials again. What it had sent on the old link may still lie
unread here, for as long as this process was stopped. `close_older` makes sure that it is never
handled.

That is done on request, not at each new handshake: a node that knows this one by two addresses
keeps two links here, and each would close the other in turn.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.trio_link import Link


class IncomingLinks:
    """The live links from other nodes, each with the id of its node."""

    def __init__(self) -> None:
        self._nodes: dict[Link, bytes] = {}

    def add(self, link: Link, node: bytes) -> None:
        """Add ``link``, on which ``node`` was just accepted."""
        self._nodes[link] = node

    def remove(self, link: Link) -> None:
        """Remove ``link``, which has ended. Does nothing if it is not here."""
        self._nodes.pop(link, None)

    def node_of(self, link: Link) -> bytes | None:
        """The node that has made ``link``; None if that is not here."""
        return self._nodes.get(link)

    def close_older(self, link: Link) -> None:
        """Close the links that the same node made before ``link``: their frames are not handled.

        Does nothing if ``link`` is not here. O(links).
        """
        node = self._nodes.get(link)
        for older, its_node in list(self._nodes.items()):
            if older is link:
                break
            if its_node == node:
                older.close(NodeUnavailable("the node has made a newer link"))

    def close_if(self, condition: Callable[[bytes], bool], reason: DynamoError) -> list[bytes]:
        """Close the links of all nodes whose id fulfils ``condition``; returns these nodes.

        Their frames are not handled any more. O(links).
        """
        closed = {node: link for link, node in self._nodes.items() if condition(node)}
        for link, node in list(self._nodes.items()):
            if node in closed and link.lost is None:
                link.close(reason)
        return sorted(closed)
