"""Lets a short-lived client do without all but one link, because a TLS handshake costs many gets.

A new client dials its first address, and the others only if that fails or takes `HEAD_START_S`. Any
node can coordinate any request, so the first gets and puts use that link. The client opens its
usual links as soon as it does more, or lives longer.
"""

from __future__ import annotations

from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.client.transport.session import DIAL_POLL_S, ClientSession
from dynamo_py.wire.messages import DECLARED, Message

REQUESTS_MAX = 2
"""Number of gets and puts that use the first link. That is enough for one update."""
WAIT_S_MAX, WAIT_SHARE = 0.25, 0.1
"""Maximum time, and share of its timeout, for which one synchronous call waits for the links."""


class FirstLink:
    """Routes requests while `ClientSession.defers_links` is set."""

    def __init__(self, session: ClientSession, nodes: NodeOrder) -> None:
        self._session = session
        self._nodes = nodes
        self._requests = 0

    async def order(self, message: Message, timeout_s: float) -> list[str] | None:
        """Return the addresses with the linked ones first, or open all links and return None."""
        session = self._session
        linked = session.links.connected()
        if session.ring is not None:  # Otherwise, this is the request for the first ring.
            self._requests += 1
            is_early = self._requests <= REQUESTS_MAX and session.monotonic() < session.links_due_s
            linked = list(filter(session.router.is_healthy, linked))
            if not (is_early and linked) or DECLARED[type(message)].delivery.to != "nearest":
                await self.open_others(timeout_s)
                return None
            # If the first attempt fails, any node but the arbiter would only forward the retry.
            if arbiter := self._nodes.arbiter(message):
                linked.append(arbiter)
        return list(dict.fromkeys([*linked, *session.router.addresses]))

    async def open_others(self, timeout_s: float) -> None:
        """Open the usual links, on behalf of a call that has the timeout ``timeout_s``."""
        session, runtime = self._session, self._session.runtime
        runtime.must_yield()  # Raises an error in another event loop or process.
        await session.open_links()
        if runtime.has_event_loop:
            return
        # Let the dialing threads finish, because the program may fork next.
        ends_s = session.monotonic() + min(WAIT_S_MAX, timeout_s * WAIT_SHARE)
        others = session.connector.addresses[1:]
        while any(map(session.links.is_new, others)) and session.monotonic() < ends_s:
            await runtime.sleep(DIAL_POLL_S)
