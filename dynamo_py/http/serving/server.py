"""Serves routes over HTTP: accepts connections, and bounds what unauthenticated clients use up.

Above `CONNECTIONS_MAX` connections the one that has answered no request for the longest time is
closed, so that silent connections do not keep probes waiting.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.http.protocol.connection import READ_BYTES, HttpConnection, Paused
from dynamo_py.http.protocol.exchange import Handler, HttpError, HttpRequest, HttpResponse
from dynamo_py.http.protocol.identification import RequestIds, log_request, path_of
from dynamo_py.http.protocol.responses import (
    COMPRESSED_BYTES_MIN,
    compressed,
    is_compressible,
    takes_gzip,
)
from dynamo_py.http.serving.failures import response_to
from dynamo_py.http.serving.logins import Logins
from dynamo_py.http.serving.routes import Routes
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Certificate, Clock, Connection, Listening, Offload
from dynamo_py.server.access.access_control import REMOTE
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.server.clients.workers import Workers

CONNECTIONS_MAX = 4096
SWEEP_S = 1.0
"""How often each connection is looked at, since its client may be slow."""
SWEPT_AT_ONCE = 32
"""How many connections are looked at in one go."""
COMPRESSED_HERE_BYTES_MAX = 64 * 1024
"""A larger body is compressed in a thread: this many bytes take a millisecond."""

log = logging.getLogger(__name__)


class Check(Protocol):
    """Says which requests are served."""

    def __call__(self, request: HttpRequest, connection: Connection, /) -> None:
        """Raise `HttpError` for one that is not."""
        ...


class _Job(NamedTuple):
    """A request that needs a task."""

    http: HttpConnection
    request: HttpRequest
    handler: Handler


class HttpServer:
    """One port. Serves while `run` runs."""

    _start: Callable[..., None]
    """Starts a task."""

    def __init__(
        self,
        routes: Routes,
        *,
        clock: Clock,
        offload: Offload,
        check: Check,
        logins: Logins | None,
        connections_max: int = CONNECTIONS_MAX,
        process: str = "",
        room: Callable[[], UploadQuota | None],
    ) -> None:
        """``logins`` is for nodes with users, ``room`` for large bodies.

        ``process`` begins the ids of requests, and differs for each start of a server.
        """
        self._logins = logins
        self._room = room
        self._ids = RequestIds(process)
        self.routes = routes
        self._clock = clock
        self._offload = offload
        self._check_request = check
        self._connections_max = connections_max
        self._workers = Workers(self._carry_out)
        self._open: dict[HttpConnection, int] = {}
        """The connections, and how many requests each had answered when it was last looked at."""
        self._closed = 0
        """Connections closed because of a bound."""

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "http_connections": len(self._open),
            "http_connection_bytes": sum(each.held_bytes for each in self._open),
            "http_connections_closed_total": self._closed,
        }

    def bound_bytes(self, bytes_max: int) -> None:
        """Close the connections that hold most, until all together hold at most ``bytes_max``."""
        held_bytes = sum(each.held_bytes for each in self._open)
        while held_bytes > bytes_max:
            largest = max(self._open, key=lambda each: each.held_bytes)
            held_bytes -= largest.held_bytes
            self._closed += 1
            largest.close()

    def close_refused(self, why_refused: Callable[[Certificate], str]) -> None:
        """Close the connections whose clients have shown a certificate that counts no more."""
        for http in list(self._open):
            shown = http.connection.certificate
            if shown is not None and why_refused(shown):
                http.close()

    async def run(self, listening: Listening) -> None:
        """Serve at ``listening``, which the caller closes, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._start = nursery.start_soon
            await nursery.start(self._workers.run)
            nursery.start_soon(self._sweep)
            while True:
                connection = await listening.accept()
                try:
                    arrived = connection.receive_now(READ_BYTES)
                except HandshakeRefused:
                    self._closed += 1
                    await connection.aclose()
                    continue
                if len(self._open) >= self._connections_max:
                    self._make_room()
                scope = trio.CancelScope()
                http = HttpConnection(
                    connection,
                    serve=self._serve,
                    clock=self._clock,
                    start=nursery.start_soon,
                    on_close=scope.cancel,
                    room=self._room,
                )
                self._open[http] = 0
                nursery.start_soon(self._read, http, arrived, scope)

    async def _read(self, http: HttpConnection, arrived: bytes, scope: trio.CancelScope) -> None:
        """Read one connection, of which some bytes have ``arrived`` already, until it is closed."""
        try:
            with scope:
                while True:
                    try:
                        if arrived:
                            data, arrived = arrived, b""
                            http.receive(data)
                        await http.connection.receive_each(http.receive, READ_BYTES)
                    except Paused:
                        await http.resumed.wait()
                    else:
                        break
                http.client_ended()
                await trio.sleep_forever()  # `close` cancels it.
        except HandshakeRefused:
            self._closed += 1
        except NodeUnavailable:
            pass
        except Exception as error:  # A bug: it ends this connection, not the node.
            log.error("connection of %s failed", http.connection.remote, exc_info=error)
        finally:
            self._open.pop(http, None)
            http.close()
            with trio.CancelScope(shield=True):
                await http.connection.aclose()

    def _make_room(self) -> None:
        """Close the connection that has answered no request for longest, roughly.

        The oldest one gets a second chance for each request that it has answered meanwhile.
        """
        for _ in range(2 * len(self._open)):
            oldest = next(iter(self._open))
            before = self._open.pop(oldest)
            if oldest.answered == before:
                break
            self._open[oldest] = oldest.answered
        else:
            oldest = next(iter(self._open))
        self._closed += 1
        oldest.close()

    async def _sweep(self) -> None:
        while True:
            known = list(self._open)
            batches = [
                known[i : i + SWEPT_AT_ONCE] for i in range(0, len(known) or 1, SWEPT_AT_ONCE)
            ]
            for batch in batches:  # Spread, so that thousands of slow clients hold up nobody.
                await trio.sleep(SWEEP_S / len(batches))
                now_s = self._clock.monotonic()
                for http in batch:
                    if now_s >= http.sweep_at_s:
                        http.sweep(now_s)

    # --- requests ---------------------------------------------------------------------------------

    def _serve(self, http: HttpConnection, request: HttpRequest) -> None:
        """Begin with a request. Called by the event loop: must neither block nor raise."""
        request.id = self._ids.of(request)
        try:
            self._check_request(request, http.connection)
            if self._logins is None or self._logins.find(http, request):
                self._begin(http, request)
            else:
                self._start(self._log_in, http, request, self._logins)
        except Exception as error:
            self._respond(http, request, error)

    async def _log_in(self, http: HttpConnection, request: HttpRequest, logins: Logins) -> None:
        """Begin with a request whose client shows something new."""
        try:
            await logins.log_in(http, request)
            self._begin(http, request)
        except Exception as error:
            self._respond(http, request, error)

    def _begin(self, http: HttpConnection, request: HttpRequest) -> None:
        """Hand a request to its handler; raises what that raises at once."""
        route, request.parameters = self.routes.find(request.method, request.segments)
        if route.plain is not None:
            route.plain(request, partial(self._respond, http, request))
        elif route.handler is not None:
            self._workers.start(_Job(http, request, route.handler))

    async def _carry_out(self, job: _Job) -> None:
        http, request, handler = job
        REMOTE.set(request.remote)
        try:
            answer = await handler(request)
            if isinstance(answer.body, bytes):
                self._respond(http, request, answer)
            else:
                await http.respond_in_chunks(answer)
        except Exception as error:
            if http.is_streaming or http.is_idle:  # It is too late for another status.
                log_request("response broken off", request, reason=str(error))
                http.close()
            else:
                self._respond(http, request, error)

    def _respond(
        self, http: HttpConnection, request: HttpRequest, answer: HttpResponse | Exception
    ) -> None:
        """Answer a request, whatever has come of it."""
        response = answer if isinstance(answer, HttpResponse) else _response_to(answer, request)
        body = response.body
        assert isinstance(body, bytes), "whole"
        accepted = request.headers.get("accept-encoding", "")
        is_small = len(body) < COMPRESSED_BYTES_MIN
        if is_small or not is_compressible(response) or not takes_gzip(accepted):
            http.respond(response)
        elif len(body) <= COMPRESSED_HERE_BYTES_MAX or response.status == 304:
            http.respond(compressed(response))
        else:
            self._workers.start(_Job(http, request, partial(self._compress, response)))

    async def _compress(self, response: HttpResponse, request: HttpRequest) -> HttpResponse:
        return await self._offload(partial(compressed, response))


def _response_to(error: Exception, request: HttpRequest) -> HttpResponse:
    """The response for an error; the log has those that are the node's."""
    if not isinstance(error, HttpError | DynamoError):
        path = path_of(request)
        log.error("request %s failed: %s %s", request.id, request.method, path, exc_info=error)
        error = HttpError(500, "this request failed: the node's log says why")
    response = response_to(error)
    if response.status >= 500 and isinstance(error, DynamoError):
        log_request("request failed", request, status=response.status, reason=error.message)
    return response
