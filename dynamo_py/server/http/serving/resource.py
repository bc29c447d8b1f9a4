"""Resources: classes whose methods handle HTTP requests, and declare their routes with `route`.

To add a route, add a method to a subclass of `Resource`. A new subclass must also be listed in
`dynamo_py.server.http.application.RESOURCES`. For example:

    @route("GET", "/types/{type}/props", {200: PROPERTIES}, needs=to_read_the_bucket)
    async def get_type(self, request: HttpRequest) -> HttpResponse:
        '''Get the properties of a bucket type.'''
        return json_response({"props": properties_of(request.parameters["type"])})

``/openapi.json`` is generated from the method's name, the first line of its docstring, and the
arguments of `route`. The node checks the user's rights for every message that a handler sends to
it. A handler that reads the node's state directly must name the required right in ``needs``.

The server answers HEAD using the GET route, and generates 404 responses and 405 responses (with
``Allow``) itself. A handler may raise `HttpError`. A `DynamoError` is converted to the matching
response by `dynamo_py.server.http.serving.failures`.
"""

from __future__ import annotations

from base64 import b32encode
from collections.abc import Awaitable, Callable, Mapping
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from dynamo_py.client.problems.degraded import log_degraded
from dynamo_py.client.routing.requests import expected
from dynamo_py.errors import ConditionFailed, NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.server.http.serving.parameters import read_quorum, timeout_s_of, write_quorum
from dynamo_py.wire.client.buckets import KeyCounts
from dynamo_py.wire.client.regions import ConfirmEverywhere
from dynamo_py.wire.client.transactions import DoneDegraded
from dynamo_py.wire.client.values import Fetched, Get, Put, ScanPage, Stored
from dynamo_py.wire.messages import Done, Message, changes_state

if TYPE_CHECKING:
    from dynamo_py.server.http.serving.server import HttpServer

INLINE_DECODE_BYTES_MAX = 64 * 1024
"""Maximum size of a body that is decoded on the event loop. Larger bodies use a thread."""

Needs = Callable[[NodeApi, HttpRequest], None]
"""A check that raises `PermissionDenied` if the request's user lacks the right that the route
requires. See `dynamo_py.server.http.serving.rights`."""


class RouteDeclaration(NamedTuple):
    """The metadata that the `route` decorator attaches to a handler method."""

    methods: tuple[str, ...]
    paths: tuple[str, ...]
    """The path patterns. The first is the main path, and the others are alternatives."""
    answers: Mapping[int, dict[str, Any]]
    """The OpenAPI description of each response status (see `descriptions`)."""
    query: str
    """The names of the query parameters, separated by spaces."""
    headers: str
    body: Any
    """The request body: an OpenAPI content map, or the Python type that its JSON must match."""


def route[F: Callable[..., Any]](
    methods: str,
    paths: str,
    answers: Mapping[int, dict[str, Any]],
    *,
    query: str = "",
    headers: str = "",
    body: Any = None,
    needs: Needs | None = None,
) -> Callable[[F], F]:
    """Declare a method of a `Resource` as the handler for ``methods`` on ``paths``.

    Both arguments are space-separated lists. A handler is normally an async method that takes an
    `HttpRequest` and returns an `HttpResponse`. If a task per request would be too expensive, it
    can instead be a synchronous method that takes the request and a ``respond`` callback.
    """

    declaration = RouteDeclaration(
        tuple(methods.split()), tuple(paths.split()), answers, query, headers, body
    )

    def declare(handler: F) -> F:
        answering = handler if needs is None else _checked(handler, needs)
        vars(answering)["declaration"] = declaration
        return answering

    return declare


def _checked[F: Callable[..., Any]](handler: F, needs: Needs) -> F:
    @wraps(handler)
    async def check_and_answer(self: Resource, request: HttpRequest) -> HttpResponse:
        needs(self.node, request)
        response: Awaitable[HttpResponse] = handler(self, request)
        return await response

    return cast(F, check_and_answer)


def is_degraded(page: ScanPage | KeyCounts) -> bool:
    """Return whether a page of a listing may lack keys."""
    return page.degraded if isinstance(page, ScanPage) else not page.complete


class Resource:
    """Base class for a group of related HTTP routes on one node."""

    tag: str
    """The OpenAPI tag under which ``/openapi.json`` lists these routes."""

    def __init__(self, node: NodeApi, server: HttpServer) -> None:
        """``server`` is the HTTP server that dispatches requests to this resource."""
        self.node = node
        self.server = server

    async def ask[M: Message](
        self,
        request: HttpRequest,
        message: Message,
        kind: type[M],
        *,
        timeout_s: float | None = None,
    ) -> M:
        """Send ``message`` to the node as the request's user, and return the reply.

        Raises the `DynamoError` that the node replies with. If ``timeout_s`` is None, the request's
        ``timeout`` parameter applies.
        """
        reply = AwaitedReply()
        wait_s = timeout_s_of(request.query) if timeout_s is None else timeout_s
        self.node.take_request(message, timeout_s=wait_s, user=request.user, on_reply=reply)
        answer = await reply.wait()
        # If a later step of this request fails, its error must not claim that nothing was applied.
        request.has_changed_state |= changes_state(message)
        if (
            isinstance(message, Get | Put)
            and isinstance(answer, Fetched | Stored)
            and answer.degraded
        ):
            result = "HTTP read" if isinstance(message, Get) else "HTTP write"
            self.report_degraded(request, result, message.key)
        elif isinstance(answer, ScanPage | KeyCounts):
            request.is_degraded |= is_degraded(answer)
        elif isinstance(answer, DoneDegraded):
            request.is_degraded = True  # `Writes.commit` logs it.
        return expected(kind, answer, message)

    def report_degraded(self, request: HttpRequest, result: str, key: bytes) -> None:
        """Mark the response to ``request`` as degraded, and log the kind of ``result``."""
        request.is_degraded = True
        # Riak's clients ignore the header, and a streamed response may have sent its headers.
        log_degraded(result, key, self.node.environment.clock.monotonic())

    async def decode[T](self, request: HttpRequest, work: Callable[[], T]) -> T:
        """Run ``work``, which decodes the request's body, in a thread if the body is large."""
        if len(request.body) <= INLINE_DECODE_BYTES_MAX:
            return work()
        return await self.node.environment.offload(work)

    async def get(self, request: HttpRequest, key: bytes) -> Fetched:
        """Read the routing key ``key``, using the quorum in the request's query."""
        return await self.ask(request, Get(key, read_quorum(request.query), ring=0), Fetched)

    async def put(
        self,
        request: HttpRequest,
        key: bytes,
        value: bytes | None,
        context: bytes = b"",
        **more: Any,
    ) -> Stored:
        """Store ``value`` under the routing key ``key``. ``more`` sets other fields of `Put`."""
        quorum = write_quorum(request.query)
        # `writes.put` assigns the write id.
        put = Put(key, value, context, write_id=b"", attempt=0, quorum=quorum, ring=0, **more)
        ask = partial(self.ask, request, kind=Stored)
        try:
            return await self.node.writes.put(ask, put, timeout_s_of(request.query))
        except ConditionFailed as error:
            if error.outcome == "unknown":  # A 412 would wrongly promise that nothing was changed.
                raise NodeUnavailable(
                    "a node that was sent this write has not answered, and the key has been written"
                    " since: read it to see whether that was this write"
                ) from None
            raise

    async def not_found(self, request: HttpRequest, key: bytes) -> HttpError:
        """Return the 404 for a change of a key that has no value.

        With ``w=everywhere``, it first waits until the other regions have this region's record,
        because an earlier delete may have reached only this region.
        """
        asked = ConfirmEverywhere(key, is_key=True, w=write_quorum(request.query).answers)
        if self.node.view.remote:  # The cluster has other regions.
            await self.ask(request, asked, Done)
        return HttpError(404, "not found")

    def new_key(self) -> str:
        """Generate a unique random key."""
        number = self.node.environment.random.getrandbits(160)
        return b32encode(number.to_bytes(20, "big")).decode().lower()
