"""Resources: classes whose methods answer requests, each declared with its route.

To add a route, write a method of a `Resource`; a new class also goes into `RESOURCES` of
`dynamo_py.http.application`:

    @route("GET", "/types/{type}/props", {200: PROPERTIES}, needs=to_read_the_bucket)
    async def get_type(self, request: Request) -> Response:
        ''The properties of a bucket type.''
        return json_response({"props": properties_of(request.parameters["type"])})

``/openapi.json`` has all of it: the name of the method, the first line of its docstring, and what
the declaration says. What a method asks the node for, the node grants by the rights of the user; a
method that reads the node itself names the right that this takes in ``needs``.

The server answers HEAD by the route for GET, and sends 404, and 405 with ``Allow``, by itself. A
method may raise an `HttpError`; a `DynamoError` becomes the response that fits
(`dynamo_py.http.serving.failures`).
"""

from __future__ import annotations

from base64 import b32encode
from collections.abc import Awaitable, Callable, Mapping
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from dynamo_py.client.routing.requests import expected
from dynamo_py.errors import ConditionFailed, NodeUnavailable
from dynamo_py.http.protocol.exchange import HttpRequest, HttpResponse
from dynamo_py.http.serving.node_api import NodeApi
from dynamo_py.http.serving.parameters import read_quorum, timeout_s_of, write_quorum
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored
from dynamo_py.wire.messages import Message

if TYPE_CHECKING:
    from dynamo_py.http.serving.server import HttpServer

M = TypeVar("M", bound=Message)
F = TypeVar("F", bound=Callable[..., Any])
Needs = Callable[[NodeApi, HttpRequest], None]
"""Raises `PermissionDenied` for a request whose user may not send it
(`dynamo_py.http.serving.rights`)."""


class RouteDeclaration(NamedTuple):
    """What is declared of a method that answers requests."""

    methods: tuple[str, ...]
    paths: tuple[str, ...]
    """The first is the usual one."""
    answers: Mapping[int, dict[str, Any]]
    """By status, what the response is (`dynamo_py.http.serving.descriptions`)."""
    query: str
    """The names of its parameters."""
    headers: str
    body: Any
    """Its contents by their types, or the type that is expected as JSON."""


def route(
    methods: str,
    paths: str,
    answers: Mapping[int, dict[str, Any]],
    *,
    query: str = "",
    headers: str = "",
    body: Any = None,
    needs: Needs | None = None,
) -> Callable[[F], F]:
    """Has a method of a `Resource` answer ``methods`` at ``paths``, each with spaces between.

    It takes an `HttpRequest` and returns an `HttpResponse`. One that is asked for so often that a
    task for each request would cost too much is a plain function, and also takes what it responds
    with.
    """

    declaration = RouteDeclaration(
        tuple(methods.split()), tuple(paths.split()), answers, query, headers, body
    )

    def declare(handler: F) -> F:
        answering = handler if needs is None else _checked(handler, needs)
        vars(answering)["declaration"] = declaration
        return answering

    return declare


def _checked(handler: F, needs: Needs) -> F:
    @wraps(handler)
    async def check_and_answer(self: Resource, request: HttpRequest) -> HttpResponse:
        needs(self.node, request)
        response: Awaitable[HttpResponse] = handler(self, request)
        return await response

    return cast(F, check_and_answer)


class Resource:
    """Answers requests about one thing, for one node."""

    tag: str
    """Its section in ``/openapi.json``."""

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        """``server`` is the one that passes requests on."""
        self.node = node
        self.server = server

    async def ask(
        self,
        request: HttpRequest,
        message: Message,
        kind: type[M],
        *,
        timeout_s: float | None = None,
    ) -> M:
        """The node's answer to ``message``, as a native client of this user would get it.

        Raises its `DynamoError`. The request may say how long it waits.
        """
        reply = AwaitedReply()
        wait_s = timeout_s_of(request.query) if timeout_s is None else timeout_s
        self.node.take_request(message, timeout_s=wait_s, user=request.user, on_reply=reply)
        return expected(kind, await reply.wait(), message)

    async def get(self, request: HttpRequest, key: bytes) -> Fetched:
        """What a routing key holds."""
        return await self.ask(request, Get(key, read_quorum(request.query), 0), Fetched)

    async def put(
        self,
        request: HttpRequest,
        key: bytes,
        value: bytes | None,
        context: bytes = b"",
        **more: Any,
    ) -> Stored:
        """Stores ``value`` under a routing key; ``more`` are further fields of a `Put`."""
        quorum = write_quorum(request.query)
        put = Put(key, value, context, b"", 0, quorum, 0, **more)
        ask = partial(self.ask, request, kind=Stored)
        try:
            return await self.node.writes.put(ask, put, timeout_s_of(request.query))
        except ConditionFailed as error:
            if error.outcome == "unknown":  # A 412 would say that nothing was changed.
                raise NodeUnavailable(
                    "a node that was sent this write has not answered, and the key has been written"
                    " since: read it to see whether that was this write"
                ) from None
            raise

    def new_key(self) -> str:
        """A key that nobody has."""
        number = self.node.environment.random.getrandbits(160)
        return b32encode(number.to_bytes(20, "big")).decode().lower()
