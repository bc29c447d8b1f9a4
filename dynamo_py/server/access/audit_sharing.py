"""Brings lines of the audit log to the other members: who has changed members and users.

So whoever can change one node's log does not hide who became an admin. A member that is down gets
the lines once it is back, unless this node has been restarted meanwhile.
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
"""How many lines are kept for members that are down."""
ANSWER_S = 5.0
"""How long a member may take to answer."""
AGAIN_S = 1.0
"""Pause before members that have not got every line are looked at again."""


class AuditSharing:
    """Sends lines while `run` runs."""

    def __init__(self, links: Links, view: Callable[[], ClusterView]) -> None:
        self._links = links
        self._view = view
        self._lines: list[bytes] = []
        self._count = 0
        """How many lines there were since the start; those in `_lines` are the last ones."""
        self._sent: dict[bytes, int] = {}
        """How many of them each member has got."""
        self._asked: set[bytes] = set()
        """The members whose answer is awaited."""
        self._wake = trio.Event()

    def add(self, line: bytes) -> None:
        """Send a line to all other members."""
        self._lines = [*self._lines, line][-LINES_MAX:]
        self._count += 1
        self._wake.set()

    async def run(self) -> None:
        """Send until cancelled. Sleeps while every member has got all."""
        while True:
            self._wake = trio.Event()
            with trio.move_on_after(AGAIN_S if self._send() else math.inf):
                await self._wake.wait()

    def _send(self) -> bool:
        """Send each member what it lacks, if it is up; returns whether any lacks something."""
        view = self._view()
        others = {node: seen for node, seen in view.nodes.items() if node != view.me}
        self._sent = {node: self._sent.get(node, 0) for node in others}
        lacking = [node for node, count in self._sent.items() if count < self._count]
        for node in lacking:
            seen = others[node]
            if node in view.up and node not in self._asked and seen.level >= LEVEL_WITH_AUDITED:
                self._asked.add(node)
                lines = self._lines[-(self._count - self._sent[node]) :]
                on_reply = partial(self._on_reply, node, self._count)
                self._links.request(
                    seen.peer_address, Audited(lines), wait_s=ANSWER_S, on_reply=on_reply, node=node
                )
        return bool(lacking)

    def _on_reply(self, node: bytes, count: int, reply: Message | DynamoError) -> None:
        self._asked.discard(node)
        if not isinstance(reply, DynamoError):
            self._sent[node] = count
