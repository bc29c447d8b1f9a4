"""Briefly caches the node's replies, so that several open console tabs cost no more than one."""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.resource import Resource
from dynamo_py.server.http.serving.server import HttpServer
from dynamo_py.wire.messages import Message

CACHED_MAX = 64
NODES_PER_S = 50
"""A report costs a request to every node, so it is cached for a second per this many nodes."""
AGE_S_MAX = 8.0
"""The limit of that time. Vitals must be fetched again before their probes are discarded."""


class ConsolePage(Resource):
    """Base class for console views that poll the node. Replies are cached separately per user."""

    tag = "console"

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        super().__init__(node, server)
        self._cache: dict[tuple[str | None, str], tuple[float, Message]] = {}

    async def ask_cached[M: Message](
        self,
        request: HttpRequest,
        message: Message,
        kind: type[M],
        *,
        age_s: float,
        on_fresh: Callable[[M], None] | None = None,
    ) -> M:
        """Like `ask`, but may return a cached reply that is up to ``age_s`` seconds old.

        In a large cluster, the reply may be up to `AGE_S_MAX` old. ``on_fresh`` is called with a
        reply that does not come from the cache.
        """
        if self.node.has_cluster:
            age_s = max(age_s, min(AGE_S_MAX, len(self.node.view.nodes) / NODES_PER_S))
        key = (request.user, repr(message))
        now_s = self.node.environment.clock.monotonic()
        asked_at_s, answer = self._cache.pop(key, (0.0, None))
        if not isinstance(answer, kind) or now_s - asked_at_s >= age_s:
            asked_at_s = now_s
            answer = await self.ask(request, message, kind)
            if on_fresh is not None:
                on_fresh(answer)
        # Each use reinserts its reply, so the first entry is the least recently used.
        while len(self._cache) >= CACHED_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[key] = asked_at_s, answer
        return answer
