"""Makes a request for an arbiter wait briefly for that node's link, instead of skipping the node.

A new client sends requests as soon as it has one link, often a moment before the others open. Most
requests lose little by going to another node. But a request for an arbiter is only forwarded from
there, and if the arbiter then replies late, the other node competes with it as a coordinator.

In a large cluster, the links themselves make every request wait for a dial, for the same time.
"""

from __future__ import annotations

from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.client.transport.session import DIAL_POLL_S, ClientSession
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.on_demand import CLIENT_DIAL_S
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.messages import Message

WAIT_SHARE_MAX = 0.1
"""Maximum share of its timeout for which a request waits for one dial."""


class ArbiterDials:
    """Tracks the dials for which a client's requests wait. Threads may share it."""

    def __init__(self, session: ClientSession, nodes: NodeOrder) -> None:
        self._session = session
        self._nodes = nodes
        self._since_s: dict[str, float] = {}
        """When the first request began to wait for each dial, by address."""

    def was_too_early(self, address: str, message: Message, failure: DynamoError) -> bool:
        """Return whether ``message`` has failed only because its arbiter had no link yet."""
        links = self._session.links
        is_unsent = isinstance(failure, NodeUnavailable) and address in failure.reasons
        if not is_unsent or self._session.router.link_limits is not None:
            return False
        # The link may have opened since the failure, because a bulk call's retries start later.
        is_alive = links.is_new(address) or links.is_connected(address)
        return is_alive and address == self._nodes.arbiter(message)

    async def wait(self, address: str, timeout_s: float, deadline: float) -> None:
        """Wait until the dial ends, or until requests have waited for it for `CLIENT_DIAL_S`.

        All requests share that time, so that they do not each wait for a node that is silent.
        """
        session, now = self._session, self._session.monotonic()
        # An entry that has outlasted a handshake belongs to an earlier dial.
        recent = {a: s for a, s in self._since_s.copy().items() if now - s < HANDSHAKE_S}
        since_s = recent.setdefault(address, now)
        self._since_s = recent
        ends_s = min(since_s + CLIENT_DIAL_S, now + timeout_s * WAIT_SHARE_MAX, deadline)
        while session.links.is_new(address):
            if session.monotonic() >= ends_s:
                return
            await session.runtime.sleep(DIAL_POLL_S)
        self._since_s.pop(address, None)
