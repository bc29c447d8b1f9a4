"""Replicates the audit lines about membership and user changes to all other members.

Someone who can edit one node's log therefore cannot hide who became an admin. A member that is down
receives the lines when it returns, and a new member when it joins, unless this node has restarted
in the meantime.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.net.links.links import Links
from dynamo_py.wire.levels import LEVEL_WITH_AUDITED
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import Audited

LINES_MAX = 1000
"""Maximum number of lines that are kept for members that are down."""
ANSWER_S = 5.0
"""How long to wait for a member's reply."""
RETRY_S = 1.0
"""Delay before retrying the members that have not received all lines."""


class AuditSharing:
    """Sends shared audit lines to the other members while `run` is running."""

    def __init__(self, links: Links, view: Callable[[], ClusterView]) -> None:
        self._links = links
        self._view = view
        self._lines: list[bytes] = []
        self._count = 0
        """Total number of lines since the start. `_lines` holds only the most recent lines."""
        self._sent: dict[bytes, int] = {}
        """Number of lines that each member has acknowledged."""
        self._in_flight: set[bytes] = set()
        """The members with a request in flight."""
        self._wake = trio.Event()

    def add(self, line: bytes) -> None:
        """Queue a line for sending to all other members."""
        self._lines = [*self._lines, line][-LINES_MAX:]
        self._count += 1
        self._wake.set()

    def on_view(self, view: ClusterView) -> None:
        """Start sending the kept lines if ``view`` has a new member."""
        if self._lines and any(node != view.me and node not in self._sent for node in view.nodes):
            self._wake.set()

    async def run(self) -> None:
        """Send lines until cancelled. This sleeps while all members are up to date."""
        while True:
            self._wake = trio.Event()
            with trio.move_on_after(RETRY_S if self._send() else math.inf):
                await self._wake.wait()

    def _send(self) -> bool:
        """Send each reachable member its missing lines. Return whether any member is behind."""
        view = self._view()
        others = {node: seen for node, seen in view.nodes.items() if node != view.me}
        # Forget the members that are gone. A new member starts at 0, and gets all kept lines.
        self._sent = {node: self._sent.get(node, 0) for node in others}
        behind = [node for node, count in self._sent.items() if count < self._count]
        for node in behind:
            seen = others[node]
            accepts_lines = seen.is_known_to_support(LEVEL_WITH_AUDITED)
            if accepts_lines and node in view.up and node not in self._in_flight:
                self._in_flight.add(node)
                missing = self._count - self._sent[node]
                lines = self._lines[-missing:]
                on_reply = partial(self._on_reply, node, self._count)
                self._links.request(
                    seen.peer_address, Audited(lines), wait_s=ANSWER_S, on_reply=on_reply, node=node
                )
        return bool(behind)

    def _on_reply(self, node: bytes, count: int, reply: Message | DynamoError) -> None:
        self._in_flight.discard(node)
        if not isinstance(reply, DynamoError):
            self._sent[node] = count
