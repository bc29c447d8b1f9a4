"""Keeps the node's answers for a moment, so that several open pages cost no more than one."""

from __future__ import annotations

from typing import TypeVar

from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.http.serving.node_api import NodeApi
from dynamo_py.http.serving.resource import Resource
from dynamo_py.http.serving.server import HttpServer
from dynamo_py.wire.messages import Message

KEPT_MAX = 64

M = TypeVar("M", bound=Message)


class ConsolePage(Resource):
    """A page that asks the same again and again, for each user by itself."""

    tag = "console"

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        super().__init__(node, server)
        self._kept: dict[tuple[str | None, str], tuple[float, Message]] = {}

    async def ask_lately(
        self, request: HttpRequest, message: Message, kind: type[M], *, age_s: float
    ) -> M:
        """As `ask`; the answer may be ``age_s`` old."""
        key, now_s = (request.user, repr(message)), self.node.environment.clock.monotonic()
        at_s, answer = self._kept.pop(key, (0.0, None))
        if not isinstance(answer, kind) or now_s - at_s >= age_s:
            at_s, answer = now_s, await self.ask(request, message, kind)
        while len(self._kept) >= KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        self._kept[key] = at_s, answer
        return answer
