"""A second link to a node, for the records that background work moves.

A connection delivers its frames in order, and a value of 1 MB occupies a line of 5 Mbit/s for
1.6 s. On the node's *main* link, gossip and the requests of clients would wait behind it.

A bulk link leads to the same process as its main link, and ends with it. So every reason to close
a main link also applies to the bulk link, and only the main link reports failures to gossip.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import SILENCE_STEP_S, OnReply
from dynamo_py.net.links.on_demand import IDLE_S, LinkUsage
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.lifetimes import background
from dynamo_py.wire.messages import Message

UPLOAD_BYTES_PER_S_MIN = 16 * 1024
"""The slowest upload that timeouts allow for. Progress alone cannot extend the timeout of an
upload, because the receiver rejects a request that arrives after the timeout in its frame."""


class BulkLink:
    """A link whose requests wait for as long as bytes keep moving."""

    def __init__(self, link: Link, main: Link) -> None:
        self.link = link
        self.main = main
        self._unanswered_bytes = 0
        self._idle_s = 0.0

    def request(
        self, message: Message, size_bytes: int, *, wait_s: float, on_reply: OnReply
    ) -> None:
        """Send a request that has ``size_bytes`` of records. See `LinkCore.request`."""

        def answered(reply: Message | DynamoError) -> None:
            self._unanswered_bytes -= size_bytes
            # The node may have been removed just now, and its replies must then not count.
            on_reply(self.main.lost or reply)

        self._idle_s = 0.0
        self._unanswered_bytes += size_bytes
        wait_s += self._unanswered_bytes / UPLOAD_BYTES_PER_S_MIN
        self.link.request(message, wait_s=wait_s, on_reply=answered, until_s=math.inf)

    async def run(self, monotonic: Callable[[], float], main_usage: LinkUsage) -> None:
        """Send and receive until the link is lost, or has been idle for `IDLE_S`."""

        async def sweep() -> None:
            while self._idle_s < IDLE_S:
                await trio.sleep(SILENCE_STEP_S)
                self.link.sweep(monotonic())
                self._idle_s += SILENCE_STEP_S
                if not self.link.is_idle:
                    self._idle_s, main_usage.is_used = 0.0, True
            self.link.close(NodeUnavailable("the link was idle"))

        self.link.connection.tolerate_stalls()  # The main link detects outages.
        async with background() as nursery:
            nursery.start_soon(sweep)
            await self.link.run()
