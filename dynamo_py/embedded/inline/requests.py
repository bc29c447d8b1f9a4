"""The clients' part in inline reads: which gets may skip the node, and when other tasks run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import islice

from dynamo_py.client.routing.many_gets import GETS_IN_FLIGHT_MAX, KeyReply, ManyGets, WantedKey
from dynamo_py.client.transport.interfaces import RequestPath
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.embedded.inline.interpreter_lock import ReaderPauses
from dynamo_py.embedded.inline.sources import RecordSource
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Fetched, Get, Quorum
from dynamo_py.wire.messages import Message

GETS_BETWEEN_YIELDS = 16
"""Number of inline gets after which other tasks run. A loop that polls a key would otherwise starve
them, and yielding after each get would cost several times as much as the get."""

_DEFAULT = Quorum()
_NUMBERS = (float, int)


def fetch_inline(source: RecordSource, get: Get, timeout_s: object) -> Fetched | None:
    """Return the reply to ``get``, or None if it must be sent to the node."""
    if (
        get.quorum == _DEFAULT
        and get.only is None
        # A strong key also depends on proposals, intents and leases.
        and not get.key.startswith(STRONG_KEYS)
        and isinstance(timeout_s, _NUMBERS)
        and timeout_s > 0
    ):
        return source.fetch(get.key, get.ring)
    return None


async def fetch_many_inline(
    source: RecordSource,
    gets: ManyGets,
    ring_digest: int,
    let_others_run: Callable[[], Awaitable[None]],
) -> ManyGets:
    """Answer as many of ``gets`` as possible, and return the rest."""
    rest: list[WantedKey] = []
    while keys := list(islice(gets.keys, GETS_IN_FLIGHT_MAX)):
        await let_others_run()
        timeout_s = gets.left()
        replies: list[KeyReply] = []
        for key, routing_key in keys:
            reply = fetch_inline(source, Get(routing_key, gets.quorum, ring_digest), timeout_s)
            if reply is None:
                rest.append((key, routing_key))
            else:
                replies.append((key, reply))
        gets.take(replies)
    return gets._replace(keys=iter(rest))


class InlineReader:
    """A `RequestPath` that reads from ``source``, and passes all other requests to ``node``."""

    def __init__(
        self, source: RecordSource | None, session: ClientSession, node: RequestPath
    ) -> None:
        self._source = source
        self._session = session
        self._runtime = session.runtime
        self._node = node
        self._pauses = ReaderPauses()
        self._inline_gets = 0

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """See `Asker.ask`."""
        if type(message) is Get and self._source and not self._session.is_closed:
            self._inline_gets += 1
            if self._runtime.must_yield() or not self._inline_gets % GETS_BETWEEN_YIELDS:
                await self._yield()
            if (reply := fetch_inline(self._source, message, timeout_s)) is not None:
                return reply
        self._pauses.on_request()
        answer = await self._node.ask(message, timeout_s=timeout_s)
        self._pauses.on_reply()
        return answer

    async def _yield(self) -> None:
        """Let other threads and other tasks run."""
        self._pauses.pause_if_busy()
        if self._runtime.has_event_loop:
            await self._runtime.sleep(0)

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""
        if self._source and not self._session.is_closed:
            self._runtime.must_yield()
            ring = self._session.router.digest
            gets = await fetch_many_inline(self._source, gets, ring, self._yield)
        await self._node.get_each(gets)
