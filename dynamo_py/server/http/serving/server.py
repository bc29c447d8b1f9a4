"""The HTTP server, which accepts connections and dispatches their requests to routes.

It also limits the resources that unauthenticated clients can use. When `CONNECTIONS_MAX` is
reached, it closes the connection that has gone longest without a response, so that idle connections
cannot block health probes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

import trio

from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable, after_earlier_step
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Certificate, Clock, Connection, Listening, Offload, Phases
from dynamo_py.runtime.observability.deferred_log import deferring_logger
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.server.access.access_control import REMOTE
from dynamo_py.server.clients.recent_problems import ProblemSource
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.server.clients.workers import Workers
from dynamo_py.server.http.protocol.connection import READ_BYTES, HttpConnection, Paused
from dynamo_py.server.http.protocol.exchange import Handler, HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.protocol.identification import RequestIds, log_request, path_of
from dynamo_py.server.http.protocol.responses import (
    COMPRESSED_BYTES_MIN,
    compressed,
    is_compressible,
    takes_gzip,
)
from dynamo_py.server.http.serving.backlog import AcceptBacklog
from dynamo_py.server.http.serving.event_streams import (
    EventStreams,
    is_event_source,
    reconnect_response,
)
from dynamo_py.server.http.serving.failures import problem_of, response_to, slow_transfer_of
from dynamo_py.server.http.serving.logins import Logins
from dynamo_py.server.http.serving.routes import HttpRoute, Routes
from dynamo_py.server.http.serving.shedding import Shedding
from dynamo_py.wire.reasons.compat import has_cause
from dynamo_py.wire.reasons.kinds import Cause

CONNECTIONS_MAX = 4096
SWEEP_S = 1.0
"""Interval at which each connection is checked for timeouts."""
SWEEP_BATCH_SIZE = 32
"""Number of connections that are checked for timeouts in one batch."""
HANG_S = 0.25
"""The process counts as having hung if a sweep is this late."""
AFTER_HANG_S = 1.0
"""How long requests that have arrived during a hang may take to reach their handlers."""
INLINE_COMPRESSION_BYTES_MAX = 64 * 1024
"""Maximum size of a body that is compressed on the event loop, which takes about a millisecond.
Larger bodies are compressed in a thread."""

log = deferring_logger("dynamo_py.http.serving.server")


class Check(Protocol):
    """A filter that decides whether a request may be served."""

    def __call__(self, request: HttpRequest, connection: Connection, /) -> None:
        """Raise `HttpError` if the request must be rejected."""
        ...


class _Job(NamedTuple):
    """A request whose handler is asynchronous, and therefore runs in a worker task."""

    http: HttpConnection
    request: HttpRequest
    handler: Handler


class HttpServer:
    """The HTTP server for one port. It serves requests while `run` is running."""

    _start: Callable[..., None]
    """Starts a task in the server's nursery."""
    _shedding: Shedding
    _sweep_due_s = math.inf
    _resumed_s = -math.inf
    """The time at which the latest hang, or the backlog that it has caused, has ended."""

    def __init__(
        self,
        routes: Routes,
        *,
        clock: Clock,
        phases: Callable[[], Phases],
        offload: Offload,
        check: Check,
        logins: Logins | None,
        connections_max: int = CONNECTIONS_MAX,
        process: str = "",
        upload_quota: Callable[[], UploadQuota | None],
    ) -> None:
        """``logins`` is None on a node without security. ``upload_quota`` returns the quota that
        limits the memory for large bodies, or None if there is no quota.

        ``process`` is the prefix of generated request ids. It must differ each time a server
        starts.
        """
        self._logins = logins
        self._upload_quota = upload_quota
        self._ids = RequestIds(process)
        self.routes = routes
        self._clock = clock
        self._offload = offload
        self._check_request = check
        self._connections_max = connections_max
        self._workers = Workers(self._run_job)
        self.event_streams = EventStreams()
        self.on_failure: Subscribers[[ProblemSource, str]] = Subscribers()
        """Gets each failed request that no other part of the node records. See `problem_of`."""
        self.on_slow_transfer: Subscribers[[ProblemSource, float]] = Subscribers()
        """Gets each slow upload and download, with its duration in seconds."""
        self._phases = phases
        self.on_shed: Subscribers[[]] = Subscribers()
        """Is called for each request that is rejected because of overload without its handler."""
        self.bucket_used_s = -math.inf
        """The monotonic time of an application's latest request that has named a bucket."""
        self._open: dict[HttpConnection, int] = {}
        """The open connections, each with its response count when eviction last considered it."""
        self._closed = 0
        """Number of connections that were closed because of a limit."""

    @property
    def connections(self) -> list[Connection]:
        """The open connections."""
        return [each.connection for each in self._open]

    def metrics(self) -> dict[str, float]:
        """Return the server's metrics by name."""
        return {
            "http_connections": len(self._open),
            "http_connection_bytes": sum(each.held_bytes for each in self._open),
            "http_connections_closed_total": self._closed,
        }

    def limit_buffered_bytes(self, bytes_max: int) -> None:
        """Close the connections with the largest buffers until the total is within
        ``bytes_max``."""
        held_bytes = sum(each.held_bytes for each in self._open)
        while held_bytes > bytes_max:
            largest = max(self._open, key=lambda each: each.held_bytes)
            held_bytes -= largest.held_bytes
            self._closed += 1
            largest.close()

    def close_refused(self, why_refused: Callable[[Certificate], str]) -> None:
        """Close every connection whose client certificate is no longer accepted."""
        for http in list(self._open):
            shown = http.connection.certificate
            if shown is not None and why_refused(shown):
                http.close()

    async def run(self, listening: Listening) -> None:
        """Serve connections from ``listening`` until cancelled. The caller must close it."""
        async with trio.open_nursery() as nursery:
            self._start = nursery.start_soon
            self._shedding = Shedding(
                self._clock.monotonic,
                self._phases(),
                nursery.start_soon,
                resume=self._resume,
                on_shed=self.on_shed,
            )
            backlog = AcceptBacklog(listening, self._clock.monotonic, nursery.start_soon)
            await nursery.start(self._workers.run)
            nursery.start_soon(self._sweep)
            while True:
                await backlog.before_accept(is_overloaded=self._shedding.is_overloaded)
                connection = await listening.accept()
                if self._has_hung() and listening.waiting():  # The backlog dates from the hang.
                    self._resumed_s = self._clock.monotonic()
                try:
                    # Read before starting a task, so that refusing a TLS handshake costs little.
                    arrived = connection.receive_now(READ_BYTES)
                except HandshakeRefused:
                    self._closed += 1
                    await connection.aclose()
                    continue
                if len(self._open) >= self._connections_max:
                    self._evict_connection()
                scope = trio.CancelScope()
                http = HttpConnection(
                    connection,
                    serve=self._serve,
                    clock=self._clock,
                    start=nursery.start_soon,
                    on_close=scope.cancel,
                    upload_quota=self._upload_quota,
                    on_transfer=self._record_transfer,
                )
                # It has answered no requests yet. See `_evict_connection`.
                self._open[http] = 0
                nursery.start_soon(self._read, http, arrived, scope)

    async def _read(self, http: HttpConnection, arrived: bytes, scope: trio.CancelScope) -> None:
        """Read from a connection until it is closed, starting with the bytes in ``arrived``."""
        phases = self._phases()

        def receive(data: bytes | memoryview) -> None:
            phases.make_deferrable()  # Elsewhere, another connection may be the one being read.
            http.receive(data)

        try:
            with scope:
                while True:
                    try:
                        if arrived:
                            data, arrived = arrived, b""
                            http.receive(data)
                        await http.connection.receive_each(receive, READ_BYTES)
                    except Paused:
                        await http.resumed.wait()
                    else:
                        break
                # The client has closed its side, but may still be waiting for responses.
                http.client_ended()
                await trio.sleep_forever()  # `HttpConnection.close` cancels the scope.
        except HandshakeRefused:
            self._closed += 1
        except NodeUnavailable:  # The connection was lost.
            pass
        except Exception as error:  # A bug should end only this connection, not the node.
            log.error("connection of %s failed", http.connection.remote, exc_info=error)
        finally:
            if http.refusal is not None:
                request = HttpRequest("", (), remote=http.connection.remote)
                self._record_failure(request, http.refusal, is_login=False)
            self._open.pop(http, None)
            http.close()
            with trio.CancelScope(shield=True):
                await http.connection.aclose()

    def _evict_connection(self) -> None:
        """Close the connection that has gone approximately the longest without a response.

        This is second-chance eviction: if the oldest connection has answered a request since it was
        last considered, it moves to the back of the queue instead.
        """
        # The first round updates every count, so the second round finds a connection to close.
        for _ in range(2 * len(self._open)):
            oldest = next(iter(self._open))
            answered_before = self._open.pop(oldest)
            if oldest.answered == answered_before:
                break
            self._open[oldest] = oldest.answered
        else:
            oldest = next(iter(self._open))
        self._closed += 1
        oldest.close()

    async def _sweep(self) -> None:
        while True:
            self._closed += self.event_streams.close_stalled()
            connections = list(self._open)
            # There is at least one batch, so that the loop sleeps even without connections.
            starts = range(0, max(1, len(connections)), SWEEP_BATCH_SIZE)
            batches = [connections[start : start + SWEEP_BATCH_SIZE] for start in starts]
            # Spread the work, so that thousands of slow clients cause no stall.
            for batch in batches:
                self._sweep_due_s = self._clock.monotonic() + SWEEP_S / len(batches)
                await trio.sleep(SWEEP_S / len(batches))
                now_s = self._clock.monotonic()
                if now_s > self._sweep_due_s + HANG_S:
                    self._resumed_s = now_s
                for http in batch:
                    if now_s >= http.sweep_at_s:
                        http.sweep(now_s)

    # --- requests ---------------------------------------------------------------------------------

    def _serve(self, http: HttpConnection, request: HttpRequest) -> None:
        """Start handling a request. The event loop calls this, so it must not block or raise."""
        request.id = self._ids.of(request)
        try:
            self._check_request(request, http.connection)
            if self._logins is None or self._logins.find(http, request):
                self._dispatch(http, request)
            else:
                self._start(self._log_in, http, request, self._logins)
        except Exception as error:
            self._respond(http, request, error)

    async def _log_in(self, http: HttpConnection, request: HttpRequest, logins: Logins) -> None:
        """Verify a credential that is new on this connection, and then dispatch the request."""
        try:
            await logins.log_in(http, request)
            self._dispatch(http, request)
        except Exception as error:
            self._respond(http, request, error, is_login=request.login is None)

    def _dispatch(self, http: HttpConnection, request: HttpRequest) -> None:
        """Pass a request to its handler. Errors from routing or a synchronous handler propagate."""
        route, request.parameters = self.routes.find(request.method, request.segments)
        if "bucket" in request.parameters and request.segments[0] != "console":
            self.bucket_used_s = self._clock.monotonic()
            if not is_event_source(request) and self._shedding.holds(http, request):
                return
        self._start_handler(http, request, route)

    def _resume(self, http: HttpConnection, request: HttpRequest) -> None:
        """Pass a request that `Shedding` has held back to its handler."""
        try:
            route, _ = self.routes.find(request.method, request.segments)
            self._start_handler(http, request, route)
        except Exception as error:
            self._respond(http, request, error)

    def _start_handler(self, http: HttpConnection, request: HttpRequest, route: HttpRoute) -> None:
        if "ttl" in request.query and not route.takes_ttl:
            raise HttpError(
                400, "ttl has no effect here: only writes of a value, counter, set or map take it"
            )
        # The client may have retried elsewhere, so that this write would undo its later changes.
        if (
            request.method not in ("GET", "HEAD")
            and self._has_hung()
            and http.connection.has_ended()
        ):
            text = "this node has hung, and the client has closed its connection meanwhile"
            raise DeadlineExceeded(text, outcome="not_applied")
        # A plain handler is synchronous, and needs no task. `REMOTE` gives the audit log and the
        # statistics the client's address.
        if route.plain is not None:
            REMOTE.set(request.remote)
            route.plain(request, partial(self._respond, http, request))
        elif route.handler is not None:
            self._workers.start(_Job(http, request, route.handler))

    def _has_hung(self) -> bool:
        """Return whether this process has just resumed, even if `_sweep` has not noticed it yet."""
        now_s = self._clock.monotonic()
        return now_s > self._sweep_due_s + HANG_S or now_s < self._resumed_s + AFTER_HANG_S

    async def _run_job(self, job: _Job) -> None:
        """Run an asynchronous handler, and send its response whole or as a stream."""
        http, request, handler = job
        REMOTE.set(request.remote)
        try:
            answer = await handler(request)
            if isinstance(answer.body, bytes):
                self._respond(http, request, answer)
                return
            self._shedding.record_end(http, request, is_rejected=False)  # A stream may never end.
            if answer.is_event_stream:
                await self.event_streams.send(http, answer)
            else:
                await http.respond_in_chunks(answer)
        except Exception as error:
            if http.is_streaming or http.is_idle:  # The status line has already been sent.
                log_request("response broken off", request, reason=str(error))
                http.close()
            else:
                self._respond(http, request, error)

    def _respond(
        self,
        http: HttpConnection,
        request: HttpRequest,
        answer: HttpResponse | Exception,
        *,
        is_login: bool = False,
    ) -> None:
        """Send a handler's response or error to the client, compressing the body if possible."""
        if not isinstance(answer, HttpResponse):
            self._record_failure(request, answer, is_login=is_login)
        if self._shedding.is_active:
            is_busy = isinstance(answer, DynamoError) and has_cause(answer, Cause.BUSY)
            self._shedding.record_end(http, request, is_rejected=is_busy)
        response = answer if isinstance(answer, HttpResponse) else _response_to(answer, request)
        body = response.body
        assert isinstance(body, bytes), "whole"
        accepted = request.headers.get("accept-encoding", "")
        is_small = len(body) < COMPRESSED_BYTES_MIN
        if is_small or not is_compressible(response) or not takes_gzip(accepted):
            http.respond(response)
        # A 304 response sends no body, so only its ETag is changed, however large the body is.
        elif len(body) <= INLINE_COMPRESSION_BYTES_MAX or response.status == 304:
            http.respond(compressed(response))
        else:
            self._workers.start(_Job(http, request, partial(self._compress, response)))

    def _record_failure(self, request: HttpRequest, error: Exception, *, is_login: bool) -> None:
        if problem := problem_of(request, error, is_login=is_login):
            self.on_failure(*problem)

    def _record_transfer(self, request: HttpRequest, size_bytes: int, took_s: float) -> None:
        if source := slow_transfer_of(request, size_bytes, took_s):
            self.on_slow_transfer(source, took_s)

    async def _compress(self, response: HttpResponse, request: HttpRequest) -> HttpResponse:
        return await self._offload(partial(compressed, response))


def _response_to(error: Exception, request: HttpRequest) -> HttpResponse:
    """Convert an exception to an HTTP response, and log it if the node is at fault."""
    if not isinstance(error, HttpError | DynamoError):
        path = path_of(request)
        log.error("request %s failed: %s %s", request.id, request.method, path, exc_info=error)
        error = HttpError(500, "this request failed: the node's log says why")
    elif isinstance(error, DynamoError) and request.has_changed_state:
        error = after_earlier_step(error)
    response = response_to(error)
    if response.status >= 500 and isinstance(error, DynamoError):
        log_request("request failed", request, status=response.status, reason=error.message)
    if response.status == 503 and is_event_source(request):
        return reconnect_response(error, request)
    return response
