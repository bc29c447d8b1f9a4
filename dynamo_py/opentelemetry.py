"""OpenTelemetry tracing that follows a request from the client to the coordinator and replicas.

Call `instrument` before you connect. Programs and nodes that you start with
``opentelemetry-instrument`` do not need this call. A request produces these spans:

    client        ``get carts``         a child of the program's current span, if there is one
    coordinator   ``coordinate get``    on the node that received the client's request
    replica       ``replica get``       on each other node that the coordinator queries, and on
                                        each replica that a client reads directly

A transaction's ``coordinate commit`` has a child for each step, such as ``hold strong/accounts``.

The trace context travels with the request; over HTTP, it is in the ``traceparent`` header. Nodes
continue traces, but never start one. Spans contain bucket names, but never keys or values. A trace
that is not sampled is not sent, so it costs the nodes nothing.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import copy_context
from functools import partial
from itertools import groupby
from typing import Any, cast

from msgspec.structs import replace

from dynamo_py.client.routing.many_gets import ManyGets, get_separately
from dynamo_py.errors import DynamoError, WriteExpired
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.observability import tracing
from dynamo_py.server.clients.refusals import is_conflict
from dynamo_py.server.http.protocol.exchange import (
    Handler,
    HttpError,
    HttpRequest,
    HttpResponse,
    PlainHandler,
    Respond,
)
from dynamo_py.server.http.serving.failures import response_to
from dynamo_py.server.http.serving.routes import HttpRoute
from dynamo_py.wire.client.transactions import Commit
from dynamo_py.wire.client.values import Copy, Get, GetCopy, Put, Scan
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import NUMBERS, Message, Traced
from dynamo_py.wire.peer.replicas import ReplicaGets, ReplicaPuts
from dynamo_py.wire.peer.transactions import CommitStep

try:
    from opentelemetry import propagate, trace
    from opentelemetry.context import Context, attach, detach
    from opentelemetry.trace import Span, SpanKind, Status, StatusCode, Tracer
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ImportError(
        f"dynamo_py.opentelemetry needs {error.name}: pip install opentelemetry-distro",
        name=error.name,
    ) from None


SYSTEM = "dynamo-py"
WAITING_MAX = 10_000
"""Maximum number of trace contexts kept for requests that have not started yet. A bound is needed
because some requests time out and never start."""
_TRACED = NUMBERS[Traced]
_COORDINATED = (Get, Put, Scan, Commit)
_CONTINUED = (*_COORDINATED, GetCopy, ReplicaGets, ReplicaPuts)
"""The requests that carry a trace context. Nodes record spans only for these requests."""

_w3c = TraceContextTextMapPropagator()


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Enable tracing for all stores and nodes that this program opens from now on.

    ``tracer_provider`` defaults to OpenTelemetry's global tracer provider.
    """
    tracing.set_recorder(_Recorder(trace.get_tracer("dynamo_py", tracer_provider=tracer_provider)))


def uninstrument() -> None:
    """Disable tracing for stores and nodes that are opened from now on."""
    tracing.set_recorder(tracing.Recorder())


class Instrumentor:
    """The entry point of ``opentelemetry-instrument``."""

    def instrument(self, **options: Any) -> None:
        """Call the function `instrument`."""
        instrument(options.get("tracer_provider"))

    def uninstrument(self, **options: Any) -> None:
        """Call the function `uninstrument`."""
        uninstrument()


class _Recorder(tracing.Recorder):
    """Wraps the components of clients and nodes in proxies that record spans."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def requests[T](self, requests: T) -> T:
        return cast(T, _Requests(requests, self._tracer))

    def links[T](self, links: T) -> T:
        return cast(T, _Links(links))

    def timers[T](self, timers: T) -> T:
        return cast(T, _Timers(timers))

    def handler[T](self, handler: T) -> T:
        return cast(T, partial(_handle, cast(Any, handler)))

    def coordinator[T](self, coordinator: T) -> T:
        return cast(T, _Coordinator(coordinator, self._tracer))

    def commits[T](self, commits: T, coordinator: object) -> T:
        return cast(T, _Commits(commits, cast(_Coordinator, coordinator)))

    def steps[T](self, coordinator: T) -> T:
        return cast(T, _Steps(coordinator, self._tracer))

    def replicas[T](self, replicas: T) -> T:
        return cast(T, _Replicas(replicas, self._tracer))

    def routes[T](self, routes: T) -> T:
        return cast(T, _Routes(routes, self._tracer))


class _Proxy:
    """A proxy that forwards every attribute that its subclass does not define to a wrapped
    object."""

    def __init__(self, observed: Any, tracer: Tracer | None = None) -> None:
        self._wrapped = observed
        self._tracer = cast(Tracer, tracer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


# --- clients --------------------------------------------------------------------------------------


class _Requests(_Proxy):
    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        with _request_span(self._tracer, message, SpanKind.CLIENT):
            return cast(Message, await self._wrapped.ask(message, timeout_s=timeout_s))

    async def get_each(self, gets: ManyGets) -> None:
        await get_separately(self, gets)  # Each get has its own span.


def _request_span(tracer: Tracer, message: Message, kind: SpanKind) -> AbstractContextManager[None]:
    """Return a span that is named after the operation and the bucket of ``message``."""
    operation, bucket = _operation_and_bucket(message)
    attributes = {"db.system.name": SYSTEM, "db.operation.name": operation}
    if bucket:
        attributes["db.collection.name"] = bucket
    name = f"{operation} {bucket}".strip()
    return _until_answered(tracer.start_span(name, kind=kind, attributes=attributes), message)


@contextmanager
def _until_answered(span: Span, message: Message) -> Iterator[None]:
    """Make ``span`` the current span, and end it with the outcome of ``message``."""
    # Spans must not contain keys, so omit the text of errors that name them.
    has_text = not isinstance(message, Commit | CommitStep)
    with trace.use_span(
        span, end_on_exit=True, record_exception=has_text, set_status_on_exception=has_text
    ):
        try:
            yield
        except Exception as error:
            _mark_error(span, message, error)
            raise


def _mark_error(span: Span, message: Message, error: Exception) -> None:
    """Set the status of a failed request's span. An expected rejection is not an error."""
    # An OK status is final, so the exception that leaves the span does not make it an error.
    if isinstance(error, DynamoError) and is_conflict(message, error):
        span.set_attribute("dynamo.conflict", True)
        span.set_status(Status(StatusCode.OK))
    elif isinstance(error, WriteExpired) and _operation(message) == "abort":
        span.set_status(Status(StatusCode.OK))  # This is the reply to a successful abort.
    else:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(Status(StatusCode.ERROR))


def _operation(message: Message) -> str:
    return message.kind if isinstance(message, CommitStep) else type(message).__name__.lower()


def _operation_and_bucket(message: Message) -> tuple[str, str]:
    """Return the operation's name and the bucket's name, which is empty if there is no bucket."""
    operation = _operation(message)
    if type(message) is Put and message.value is None:
        operation = "delete"
    key: object
    if isinstance(message, Scan):
        key = message.prefix
    elif isinstance(message, Commit):
        key = message.first_key
    else:
        key = getattr(message, "key", b"")
    # A routing key is the bucket's name, a zero byte and the user's key.
    bucket = key.partition(b"\0")[0] if isinstance(key, bytes) else b""
    return operation, bucket.decode(errors="replace")


# --- propagation between processes ----------------------------------------------------------------


class _Links(_Proxy):
    """Sends the current span with each request, and restores it when the reply arrives."""

    def request(self, address: str, message: Message, *, on_reply: OnReply, **others: Any) -> None:
        sent = _with_span(message)
        if sent is not message:
            on_reply = _in_this_context(on_reply)
        self._wrapped.request(address, sent, on_reply=on_reply, **others)

    async def ask(self, address: str, message: Message, *, wait_s: float) -> Message:
        reply = await self._wrapped.ask(address, _with_span(message), wait_s=wait_s)
        return cast(Message, reply)


def _with_span(message: Message) -> Message:
    """Wrap ``message`` with the current span's context, if the span is sampled."""
    if not isinstance(message, _CONTINUED) or not _is_sampled():
        return message
    headers: dict[str, str] = {}
    _w3c.inject(headers)
    return Traced(headers["traceparent"], *encode_body(message))


def _in_this_context[C: Callable[..., object]](call: C) -> C:
    """Wrap ``call`` so that, whenever it runs, it runs within the span that is current now."""
    return cast(C, partial(copy_context().run, call))


def _is_sampled() -> bool:
    span = trace.get_current_span().get_span_context()
    return span.is_valid and span.trace_flags.sampled


class _Timers(_Proxy):
    def schedule(self, steps: Sequence[tuple[float, Callable[[], None]]]) -> Any:
        if _is_sampled():
            steps = [(after_s, _in_this_context(call)) for after_s, call in steps]
        return self._wrapped.schedule(steps)


def _handle(
    handler: Callable[[Any, Sequence[Frame]], None], link: Any, frames: Sequence[Frame]
) -> None:
    """Pass requests to ``handler``. A traced request is passed alone, within its trace context.

    A traced request arrives in a `Traced` frame, which holds the trace context and the original
    request's message number and body.
    """
    for is_traced, run in groupby(frames, key=lambda frame: frame.number == _TRACED):
        if not is_traced:
            handler(link, list(run))
            continue
        for frame in run:
            traced = decode_body(frame.number, frame.body)
            assert isinstance(traced, Traced)
            with _within(_w3c.extract({"traceparent": traced.traceparent})):
                handler(link, [replace(frame, number=traced.number, body=traced.body)])


@contextmanager
def _within(context: Context) -> Iterator[None]:
    token = attach(context)
    try:
        yield
    finally:
        detach(token)


# --- nodes ----------------------------------------------------------------------------------------


class _Coordinator(_Proxy):
    """Runs each traced request in its own task and span, instead of in a batch."""

    def __init__(self, observed: Any, tracer: Tracer) -> None:
        super().__init__(observed, tracer)
        self._waiting: OrderedDict[Hashable, tuple[Message, Context]] = OrderedDict()

    def can_batch(self, message: Message) -> bool:
        """Return False for a traced request, and keep its trace context for `continue_trace`."""
        if not isinstance(message, _COORDINATED) or not _is_sampled():
            return cast(bool, self._wrapped.can_batch(message))
        # Keep a reference to the message, so that no other object can reuse its `id`.
        self._waiting[_identity(message)] = (
            message,
            trace.set_span_in_context(trace.get_current_span()),
        )
        # Drop the oldest context. If its request still starts, it runs without a span.
        if len(self._waiting) > WAITING_MAX:
            self._waiting.popitem(last=False)
        return False

    def own_copy(self, asked: GetCopy, **options: Any) -> Copy:
        """Read this node's own replica for a client, in a span if the request is traced."""
        if not _is_sampled():
            return cast(Copy, self._wrapped.own_copy(asked, **options))
        with self._tracer.start_as_current_span("replica get", kind=SpanKind.SERVER):
            return cast(Copy, self._wrapped.own_copy(asked, **options))

    async def carry_out(self, message: Message, **options: Any) -> Message:
        return await self.continue_trace(message, self._wrapped.carry_out(message, **options))

    async def continue_trace(self, message: Message, reply: Awaitable[Message]) -> Message:
        """Await ``reply``, in a span if ``message`` has arrived with a trace context."""
        _, context = self._waiting.pop(_identity(message), (None, None))
        if context is None:
            return await reply
        operation = _operation(message)
        span = self._tracer.start_span(
            f"coordinate {operation}",
            context,
            kind=SpanKind.SERVER,
            attributes={"db.system.name": SYSTEM, "db.operation.name": operation},
        )
        with _until_answered(span, message):
            return await reply


def _identity(message: Message) -> Hashable:
    """Return a key that identifies a waiting request.

    A write is identified by its write id, because the message may be copied before it starts. The
    steps of a transaction all have the write id of their commit.
    """
    if isinstance(message, CommitStep):
        return message.write_id, message.key, message.kind
    return message.write_id if isinstance(message, Put | Commit) else id(message)


class _Commits(_Proxy):
    def __init__(self, observed: Any, coordinator: _Coordinator) -> None:
        super().__init__(observed)
        self._coordinator = coordinator

    async def commit(self, commit: Commit, **options: Any) -> Message:
        reply = self._wrapped.commit(commit, **options)
        return await self._coordinator.continue_trace(commit, reply)


class _Steps(_Proxy):
    async def carry_out(self, step: CommitStep, **options: Any) -> Message:
        if not _is_sampled():
            return cast(Message, await self._wrapped.carry_out(step, **options))
        with _request_span(self._tracer, step, SpanKind.INTERNAL):
            return cast(Message, await self._wrapped.carry_out(step, **options))


class _Replicas(_Proxy):
    def answer(self, message: Message, reply: OnReply) -> None:
        """Handle a request to this replica. If it is traced, a span lasts until the reply."""
        if not isinstance(message, _CONTINUED) or not _is_sampled():
            self._wrapped.answer(message, reply)
            return
        operation = "put" if isinstance(message, ReplicaPuts) else "get"
        span = self._tracer.start_span(f"replica {operation}", kind=SpanKind.SERVER)

        def answered(answer: Message | DynamoError) -> None:
            _end(span, answer)
            reply(answer)

        with trace.use_span(span):
            self._wrapped.answer(message, answered)


def _end(span: Span, answer: Message | DynamoError) -> None:
    if isinstance(answer, DynamoError):
        span.set_attribute("error.type", type(answer).__name__)
        span.set_status(Status(StatusCode.ERROR, answer.message))
    span.end()


# --- HTTP -----------------------------------------------------------------------------------------


class _Routes(_Proxy):
    """Continues the trace that an HTTP request specifies in its headers."""

    def find(self, method: str, segments: Sequence[str]) -> tuple[HttpRoute, dict[str, str]]:
        """Return the matching route, with spans around its handlers, and the path parameters."""
        route, parameters = self._wrapped.find(method, segments)
        handler, plain = route.handler, route.plain
        # A route has only one of the two handlers. The other stays None.
        observed = route._replace(
            handler=handler and partial(self._handle, route, handler),
            plain=plain and partial(self._handle_plain, route, plain),
        )
        return observed, parameters

    async def _handle(
        self, route: HttpRoute, handler: Handler, request: HttpRequest
    ) -> HttpResponse:
        """Run an async handler, within a span if the request carries a trace context."""
        span = self._span(route, request)
        if span is None:
            return await handler(request)
        # This answer remains only if the handler is cancelled.
        answer: HttpResponse | Exception = HttpError(503, "cancelled")
        try:
            with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                answer = await handler(request)
                return answer
        except Exception as error:
            answer = error
            raise
        finally:
            _end_http(span, answer)

    def _handle_plain(
        self, route: HttpRoute, handler: PlainHandler, request: HttpRequest, respond: Respond
    ) -> None:
        """Like `_handle`, for a handler that answers through the callback ``respond``."""
        span = self._span(route, request)
        if span is None:
            handler(request, respond)
            return

        def responded(answer: HttpResponse | Exception) -> None:
            _end_http(span, answer)
            respond(answer)

        with trace.use_span(span):
            handler(request, responded)

    def _span(self, route: HttpRoute, request: HttpRequest) -> Span | None:
        """Start a span in the trace that the request's headers name, if they name one."""
        if "traceparent" not in request.headers:
            return None
        return self._tracer.start_span(
            f"{request.method} {route.pattern}",
            propagate.extract(request.headers),
            kind=SpanKind.SERVER,
            attributes={"http.request.method": request.method, "http.route": route.pattern},
        )


def _end_http(span: Span, answer: HttpResponse | Exception) -> None:
    """End the span of an HTTP request. Only a 5xx status marks the span as an error."""
    if isinstance(answer, DynamoError | HttpError):
        status = response_to(answer).status
    else:
        status = answer.status if isinstance(answer, HttpResponse) else 500
    span.set_attribute("http.response.status_code", status)
    if status >= 500:
        span.set_attribute("error.type", str(status))
        span.set_status(Status(StatusCode.ERROR))
    span.end()
