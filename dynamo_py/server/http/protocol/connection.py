"""One HTTP client connection, which receives requests and responds to them in order.

A request passes through these steps:

1. The event loop passes received bytes to `receive`, and `RequestParser` splits them into requests.
2. `_serve_waiting` passes one request to the ``serve`` callback, which must not block. The next
   request waits until this one has been answered, so responses keep the order of the requests.
3. The handler calls `respond`, immediately or later, which queues the response. `_flush` sends the
   queue after all received data has been processed.

None of these steps wakes a trio task. A task (`write_rest`) is started only for data that the
socket does not accept immediately. If a client sends requests without reading the responses, the
connection stops reading (see `PIPELINED_MAX`), so it buffers little more than one response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError, NodeUnavailable, without_frames
from dynamo_py.runtime.environment import Clock, Connection
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.server.http.protocol.exchange import TEXT, HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.protocol.identification import log_request
from dynamo_py.server.http.protocol.parser import ParsedRequest, RequestParser, Stage
from dynamo_py.server.http.protocol.responses import (
    CONTINUE,
    LAST_CHUNK,
    chunk,
    encoded_head,
    http_date,
)
from dynamo_py.wire.handshake import Login
from dynamo_py.wire.messages import Message

READ_BYTES = 64 * 1024
PIPELINED_MAX = 16
"""Maximum number of pipelined requests that may be queued before reading is paused."""
IDLE_S = 300.0
"""How long a connection may stay open without a request. This is longer than the minute for which
load balancers keep their idle connections."""
UNAUTHENTICATED_S = 9.0
"""The shorter idle timeout that applies before the first request, and after a 401 response."""
HEAD_S = 10.0
"""How long a client may take to send the request line and headers."""
BODY_BYTES_PER_S = 16 * 1024
"""Minimum average upload speed of a body, after a grace period of `HEAD_S`."""
WRITTEN_BYTES = 64 * 1024
WRITE_S = 30.0
"""How long a client may take to read `WRITTEN_BYTES` of a response."""
SLOW_S = 0.5
"""A request is logged as slow if more time than this passes between its last byte and the
response."""
QUOTA_WAIT_S = 60.0
"""How long a request with a large body may wait for upload quota."""
TRICKLE_S = 0.5
"""A request that is still arriving in small pieces after this time is treated as trickling.

A trickling request is read only when it may be complete, or when `TRICKLE_BYTES` have accumulated.
Otherwise every piece would wake the event loop, and a thousand clients that each send one byte per
second would use an eighth of a core.
"""
TRICKLE_BYTES = 64
TRICKLE_CHECK_S = 3.0
"""Interval at which a trickling request is checked for being complete."""
LINGER_S = 2.0
"""How long to keep discarding input after rejecting a request, unless the client closes the
connection first. Closing a socket with unread data resets the connection, so the client might never
see the error response."""

OnTransfer = Callable[[HttpRequest, int, float], None]
"""Gets the request, the number of bytes and the seconds of each upload or download that has had to
wait for the client. Streamed responses are left out, because their readers set their own pace."""


class Paused(Exception):
    """Raised by `HttpConnection.receive` to pause reading until `HttpConnection.resumed` is set."""


class HttpConnection:
    """The state of one HTTP connection. It lasts until `close`, which calls ``on_close`` once."""

    sweep_at_s = 0.0
    """The earliest monotonic time at which `sweep` could have something to do."""
    chunk_bytes = 0
    """The size of the latest chunk of a streamed response."""
    _blocked_since_s: float | None = None
    _is_trickling = False
    """Whether the socket accumulates data before a read, because of `TRICKLE_S`."""
    _download_for: HttpRequest | None = None
    """The request whose large response is queued, until `_flush` or `write_rest` handles it."""

    refusal: HttpError | None = None
    """The error for a request that could not be read, after which the connection closes."""

    def __init__(
        self,
        connection: Connection,
        *,
        serve: Callable[[HttpConnection, HttpRequest], None],
        clock: Clock,
        start: Callable[..., Any],
        on_close: Callable[[], None],
        upload_quota: Callable[[], UploadQuota | None],
        on_transfer: OnTransfer,
    ) -> None:
        """``start`` starts a task. ``upload_quota`` returns the quota for large bodies, if any."""
        self.connection = connection
        self.resumed = Signal()
        self.is_closed = False
        self.login: tuple[str, Login | None] = "", None
        """The most recent ``Authorization`` header, and the login that resulted from it."""
        self.answered = 0
        """Number of requests answered on this connection."""
        self._serve = serve
        self._monotonic = clock.monotonic
        self._wall_ms = clock.wall_ms
        self._start = start
        self._on_close = on_close
        self._on_transfer = on_transfer
        self._token = trio.lowlevel.current_trio_token()
        self._parser = RequestParser(connection.remote)
        self._waiting: deque[ParsedRequest | HttpError] = deque()
        self._current: ParsedRequest | None = None
        """The request that is currently being handled."""
        self._is_serving = False
        """Whether `_serve_waiting` is running."""
        self._is_full = False
        """Whether too many pipelined requests are queued."""
        self._is_paused = False
        """Whether reading is paused until `resumed` is set."""
        self._upload_quota = upload_quota
        self._is_quota_requested = False
        """Whether upload quota has been requested for the body that is arriving."""
        self._waits_for_quota = False
        self._quota_bytes = 0
        """The upload quota that the current request holds."""
        self._idle_s = UNAUTHENTICATED_S
        self.has_client_ended = False
        """Whether the client has closed its sending side."""
        self._is_ending = False
        """Whether to close the connection once all queued data has been sent."""
        self._streaming: trio.CancelScope | None = None
        """The cancel scope of the response that is being streamed, if any."""
        self._outbound: deque[bytes | memoryview] = deque()
        self._outbound_bytes = 0
        self._is_scheduled = False
        """Whether a call of `_flush` is scheduled."""
        self._is_writing = False
        """Whether `write_rest` is sending. `_flush` does nothing during that time."""
        self._written = Signal()
        """Set when `write_rest` has sent everything."""
        self._since_s = clock.monotonic()
        """When the connection became idle, or when the current request started to arrive."""
        self._closes_at_s: float | None = None  # Set once a request has been refused.

    @property
    def held_bytes(self) -> int:
        """Number of bytes buffered for an incomplete request and for unsent responses."""
        return self._parser.held_bytes + self._outbound_bytes

    @property
    def lost(self) -> object:
        """None while the connection is open, and otherwise True, as `UploadQuota` expects."""
        return self.is_closed or None

    @property
    def is_idle(self) -> bool:
        """Whether no request is queued or being handled, and no response is waiting to be sent."""
        return self._current is None and not self._waiting and not self._outbound

    @property
    def is_streaming(self) -> bool:
        """Whether a streamed response is in progress."""
        return self._streaming is not None

    @property
    def blocked_s(self) -> float:
        """How long the current write has waited for the client to read, or 0."""
        return 0.0 if self._blocked_since_s is None else self._monotonic() - self._blocked_since_s

    # --- requests ---------------------------------------------------------------------------------

    def receive(self, data: bytes | memoryview) -> None:
        """Process received bytes, and start serving the requests that they complete.

        Raises `Paused` if the caller must stop reading. All of ``data`` is consumed even then.
        """
        parser = self._parser
        # The timeout restarts when a request begins or ends, but not with each piece of it.
        was_between = parser.stage is Stage.BETWEEN
        completed = parser.feed(data)
        if completed or was_between:
            now_s = self._monotonic()
            if not was_between and isinstance(completed[0], ParsedRequest):
                completed[0].upload_s = now_s - self._since_s
            self._since_s = now_s
            if self._is_trickling:
                self._stop_gathering()
        # `_closes_at_s` is set after a request has been rejected, when input is only discarded.
        elif len(data) < TRICKLE_BYTES and self._closes_at_s is None:
            self._gather_if_trickling()
        self._waiting += completed
        if parser.stage is Stage.BODY and not self._is_quota_requested:
            self._request_quota(parser.body_bytes)
        self._serve_waiting()
        self._is_full = len(self._waiting) > PIPELINED_MAX
        if self._is_full or self._waits_for_quota:
            self._is_paused = True
            raise Paused

    def _gather_if_trickling(self) -> None:
        """Let the socket accumulate data before the next read, if `TRICKLE_S` has passed."""
        now_s = self._monotonic()
        if now_s - self._since_s > TRICKLE_S:
            self._is_trickling = True
            missing_bytes = self._parser.missing_bytes or TRICKLE_BYTES
            self.connection.gather(min(missing_bytes, TRICKLE_BYTES))
            self.sweep_at_s = min(self.sweep_at_s, now_s + TRICKLE_CHECK_S)

    def _stop_gathering(self) -> None:
        """Read every byte as soon as it arrives again."""
        self._is_trickling = False
        self.connection.gather(1)

    def _request_quota(self, size_bytes: int) -> None:
        """If the body is large, request upload quota and stop reading until it is granted."""
        upload_quota = self._upload_quota() if size_bytes >= LARGE_VALUE_BYTES else None
        if upload_quota is not None:
            self._is_quota_requested = self._waits_for_quota = True
            upload_quota.ask(self, size_bytes, self._monotonic() + QUOTA_WAIT_S, self._on_quota)

    def _on_quota(self, reply: Message | DynamoError) -> None:
        """Resume reading once the upload quota is granted, or reject the request with 503."""
        self._waits_for_quota = False
        self._since_s = self._monotonic()
        if isinstance(reply, DynamoError):
            self._waiting.append(HttpError(503, reply.message, {"Retry-After": "1"}))
        self._serve_waiting()
        self._resume_reading()

    def _serve_waiting(self) -> None:
        """Start the next queued request, unless a request is still being handled."""
        if self._is_serving:  # Re-entered through `respond`. The outer call's loop continues.
            return
        self._is_serving = True
        while self._waiting and self._current is None and not (self._is_writing or self._is_ending):
            received = self._waiting.popleft()
            if isinstance(received, HttpError):
                self._refuse(received)
            else:
                self._current = received
                if len(received.request.body) >= LARGE_VALUE_BYTES:
                    self._take_quota()
                self._serve(self, received.request)
        self._is_serving = False
        is_free = self._current is None and not (self._waiting or self._waits_for_quota)
        # Invite the body with `100 Continue` only after all earlier responses, and with quota.
        if self._parser.is_continue_awaited and is_free:
            self._parser.is_continue_awaited = False
            self._send(CONTINUE)
        # Resume only when the queue is half empty, so that reading does not pause again at once.
        if self._is_full and len(self._waiting) <= PIPELINED_MAX // 2:
            self._is_full = False
            self._resume_reading()

    def _resume_reading(self) -> None:
        if self._is_paused and not (self._is_full or self._waits_for_quota):
            self._is_paused = False
            self.resumed.set()

    def _take_quota(self) -> None:
        self._is_quota_requested = False
        if (upload_quota := self._upload_quota()) is not None:
            self._quota_bytes = upload_quota.take(self)

    def _refuse(self, error: HttpError) -> None:
        """Respond with ``error`` to a request that cannot be read, and ignore all further input."""
        self.refusal = without_frames(error)
        self._parser.is_ended = True
        self._waiting.clear()
        self._closes_at_s = self.sweep_at_s = self._monotonic() + LINGER_S
        # If the client has already stopped sending, there is no input to wait for.
        self._is_ending = self.has_client_ended
        body = f"{error.text}\n".encode()
        response = HttpResponse(error.status, body, {"Content-Type": TEXT})
        # No request was parsed, so use an empty one that gives the response `Connection: close`.
        last = ParsedRequest(HttpRequest("", ()), is_last=True, takes_chunks=True)
        self._send(self._head(last, response, len(body)) + body)

    # --- responses --------------------------------------------------------------------------------

    def end_after_rejection(self) -> None:
        """Make the current request the last one, and do not log it as slow."""
        assert self._current is not None, "asked"
        # Pipelined requests still get their responses, so that their outcome is known.
        self._current.is_last |= not self._waiting
        self._since_s = self._monotonic()

    def respond(self, response: HttpResponse) -> None:
        """Send the response to the current request. The response's body must be ``bytes``."""
        current, body = self._current, response.body
        assert current is not None, "asked"
        assert isinstance(body, bytes), "whole"
        self._idle_s = UNAUTHENTICATED_S if response.status == 401 else IDLE_S
        current.is_last |= response.status == 426  # TLS is required, so close the plain connection.
        head = self._head(current, response, len(body))
        if current.request.method == "HEAD" or response.status in (204, 304) or not body:
            self._send(head)
        # Send a small body together with its head, but do not copy a large one for that.
        elif len(body) < WRITTEN_BYTES:
            self._send(head + body)
        else:
            self._send(head)
            self._download_for = current.request
            self._send(body)
        self._finish(current)

    async def respond_in_chunks(self, response: HttpResponse) -> None:
        """Stream the response to the current request, sending each chunk as it is produced."""
        current, body = self._current, response.body
        assert current is not None, "asked"
        assert not isinstance(body, bytes), "in pieces"
        takes_chunks = current.takes_chunks
        self._idle_s = IDLE_S
        self._send(self._head(current, response, None))
        # An event stream may never end, so the client's EOF is taken to mean that it has left.
        if response.is_event_stream and self.has_client_ended:
            self.close()
        with trio.CancelScope() as self._streaming:
            if self.is_closed:
                return
            if current.request.method != "HEAD":
                async for piece in body:
                    if piece:
                        self._send(chunk(piece) if takes_chunks else piece)
                        self.chunk_bytes = len(piece)
                        del piece  # Do not hold a second copy while a slow client reads.
                        await self._wait_written()
                if takes_chunks:
                    self._send(LAST_CHUNK)
        self._streaming = None
        self._since_s = self._monotonic()  # Do not log the time spent streaming as a slow request.
        current.is_last |= not takes_chunks  # Without chunks, only closing marks the body's end.
        self._finish(current)

    def _head(self, current: ParsedRequest, response: HttpResponse, length: int | None) -> bytes:
        """Encode a response's status line and headers. ``length`` is None for a streamed body."""
        request_id = current.request.id
        further = f"X-Request-Id: {request_id}\r\n" if request_id else ""
        if current.request.is_degraded:
            further += "X-Dynamo-Degraded: true\r\n"
        elif response.status == 304:  # A cache keeps the stored headers that a 304 omits.
            further += "X-Dynamo-Degraded: false\r\n"
        if length is None and current.takes_chunks:
            further += "Transfer-Encoding: chunked\r\n"
        if current.is_last or (length is None and not current.takes_chunks):
            further += "Connection: close\r\n"
        elif not current.takes_chunks:  # An HTTP/1.0 client would assume that it is closed.
            further += "Connection: keep-alive\r\n"
        date = http_date(self._wall_ms() // 1000)
        return encoded_head(response, date, length=length, further=further)

    def _finish(self, current: ParsedRequest) -> None:
        """End a request whose response is queued, and start the next one or end the connection."""
        self._current = None
        if self._quota_bytes and (upload_quota := self._upload_quota()) is not None:
            upload_quota.free(self._quota_bytes)
            self._quota_bytes = 0
        self.answered += 1
        if current.upload_s:  # Only now does the request have its user and its bucket.
            self._on_transfer(current.request, len(current.request.body), current.upload_s)
        if current.is_last or (self.has_client_ended and not self._waiting):
            self._is_ending = True
            self._waiting.clear()
            if not self._outbound:
                self._end_soon()
        now_s = self._monotonic()
        if now_s - self._since_s > SLOW_S:
            log_request("slow request", current.request, seconds=round(now_s - self._since_s, 3))
        self._since_s = now_s
        self._serve_waiting()

    # --- sending ----------------------------------------------------------------------------------

    def _send(self, data: bytes) -> None:
        """Queue ``data``, and make sure that `_flush` or a task will send it."""
        if self.is_closed:
            return
        self._outbound.append(data)
        self._outbound_bytes += len(data)
        if not self._is_scheduled:
            self._is_scheduled = True
            # If the connection cannot call `_flush` from the event loop, a task sends the data.
            if not self.connection.send_later(self._flush):
                self._is_writing = True
                self._start(self.write_rest)

    def _flush(self) -> None:
        """Send as much queued data as the socket accepts without blocking.

        The event loop calls this at a point where trio tasks must not be woken.
        """
        outbound = self._outbound
        while outbound and not (self._is_writing or self.is_closed):
            data = outbound[0]
            sent = self.connection.send_now(data)
            self._outbound_bytes -= sent
            if sent == len(data):
                outbound.popleft()
            else:
                # The socket is full, so leave the rest to a task.
                outbound[0] = memoryview(data)[sent:]
                self._is_writing = True
                self._token.run_sync_soon(self._start_writing)
        if not self._is_writing:
            self._is_scheduled = False
            self._download_for = None
            self._end_if_refused()
            if self._is_ending:
                self._end_soon()

    def _end_soon(self) -> None:
        if not self.is_closed:
            self.connection.end_sending()  # Signal EOF now, instead of when trio runs `close`.
            self._token.run_sync_soon(self.close)

    def _end_if_refused(self) -> None:
        """Signal EOF once the response to a rejected request has been sent. See `LINGER_S`."""
        if self._closes_at_s is not None and not self.is_closed:
            self.connection.end_sending()

    def _start_writing(self) -> None:
        if not self.is_closed:
            self._start(self.write_rest)

    async def write_rest(self) -> None:
        """Send all queued data, waiting whenever the socket's send buffer is full."""
        request, self._download_for = self._download_for, None
        size_bytes, started_s = self._outbound_bytes, self._monotonic()
        try:
            while self._outbound:
                data = memoryview(self._outbound.popleft())
                while data:
                    self._blocked_since_s = self._monotonic()
                    with trio.fail_after(WRITE_S):
                        await self.connection.send_all(data[:WRITTEN_BYTES])
                    self._outbound_bytes -= len(data[:WRITTEN_BYTES])
                    data = data[WRITTEN_BYTES:]
        except NodeUnavailable, trio.TooSlowError:
            self.close()
        if request is not None:
            self._on_transfer(request, size_bytes, self._monotonic() - started_s)
        self._is_writing = self._is_scheduled = False
        self._blocked_since_s = None
        self._end_if_refused()
        self._written.set()
        if self._is_ending:
            self.close()
        else:
            self._serve_waiting()

    async def _wait_written(self) -> None:
        """Wait until all queued data has been sent, or the connection is closed."""
        self._flush()
        while self._is_writing and not self.is_closed:
            await self._written.wait()

    # --- timeouts and closing ---------------------------------------------------------------------

    def sweep(self, now_s: float) -> None:
        """Close the connection if the client has exceeded a timeout.

        Call this periodically, whenever `sweep_at_s` has passed.
        """
        if self._closes_at_s is not None:  # A request was rejected, and input is being discarded.
            if now_s >= self._closes_at_s:
                self.close()
            return
        # A timeout that starts after this call lasts about `HEAD_S` or longer, so the next sweep
        # can wait that long. A trickling request is checked sooner.
        self.sweep_at_s = now_s + (TRICKLE_CHECK_S if self._is_trickling else HEAD_S)
        # Headers and chunked bodies end with a newline, so the request may be complete now.
        if self._is_trickling and self.connection.may_contain(b"\n"):
            self._stop_gathering()
        if self.is_idle and not self._waits_for_quota:
            is_between = self._parser.stage is Stage.BETWEEN
            if is_between:
                timeout_s = self._idle_s
            else:
                # Each byte that has arrived extends the time, at the minimum upload speed.
                timeout_s = HEAD_S + self._parser.held_bytes / BODY_BYTES_PER_S
            deadline_s = max(self._since_s, self.connection.handshake_began_s) + timeout_s
            if now_s <= deadline_s:
                self.sweep_at_s = min(self.sweep_at_s, deadline_s)
            elif is_between:
                self.close()
            else:
                self._refuse(HttpError(408, "the request did not arrive in time"))

    def client_ended(self) -> None:
        """Handle EOF from the client: close the connection once its requests have been answered."""
        self.has_client_ended = True
        if self.is_idle or self._streaming is not None:
            self.close()
        elif self._current is None and not self._waiting:
            self._is_ending = True

    def close(self) -> None:
        """Close the connection. Safe to call more than once."""
        if not self.is_closed:
            self.is_closed = True
            self._report_unfinished_upload()
            if self._streaming is not None:
                self._streaming.cancel()
            self._outbound.clear()
            self._waiting.clear()
            self._parser.close()
            self._outbound_bytes = 0
            self._written.set()
            self.resumed.set()
            self._on_close()

    def _report_unfinished_upload(self) -> None:
        """Report a body that was still arriving, because its client may have timed out."""
        is_reading = self.is_idle and not self._waits_for_quota and self.refusal is None
        if is_reading and self._parser.stage is Stage.BODY:
            request = HttpRequest("", (), remote=self.connection.remote)
            self._on_transfer(request, self._parser.held_bytes, self._monotonic() - self._since_s)
