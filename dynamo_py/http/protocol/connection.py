"""One connection of an HTTP client: requests come in, and are answered in their order.

What happens to a request:

1. The event loop gives the received bytes to `receive`, and `RequestParser` cuts the requests out.
2. `_serve_waiting` hands one of them to ``serve``, a plain call that must not block. The next one
   has to wait until this one is answered, so that answers keep the order of the requests.
3. `respond`, called then or later, queues the response. `_flush` sends it once all that has arrived
   was handled.

No task is woken for any of this. Only what the connection does not take at once is left to one:
`write_rest`. A client that sends requests and reads no answers is not read any further
(`PIPELINED_MAX`), so it holds little more than one answer here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.http.protocol.exchange import TEXT, HttpError, HttpRequest, HttpResponse
from dynamo_py.http.protocol.identification import log_request
from dynamo_py.http.protocol.parser import ParsedRequest, RequestParser, Stage
from dynamo_py.http.protocol.responses import CONTINUE, LAST_CHUNK, chunk, encoded_head, http_date
from dynamo_py.runtime.environment import Clock, Connection
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.wire.handshake import Login
from dynamo_py.wire.messages import Message

READ_BYTES = 64 * 1024
PIPELINED_MAX = 16
"""How many requests may wait for the answer to an earlier one before no more is read."""
IDLE_S = 300.0
"""How long a connection may be open without a request. Load balancers keep theirs for a minute."""
UNAUTHENTICATED_S = 9.0
"""The same before the first request, and where the last one was refused for lack of a login."""
HEAD_S = 10.0
"""How long the head of a request may take."""
BODY_BYTES_PER_S = 16 * 1024
"""How fast the body must arrive after `HEAD_S`, on average."""
WRITTEN_BYTES = 64 * 1024
WRITE_S = 30.0
"""How long a client may take to read `WRITTEN_BYTES`."""
SLOW_S = 0.5
"""A request that takes longer, from its last byte to its answer, is logged."""
ROOM_S = 60.0
"""How long a client may wait until there is room for its large value."""
TRICKLE_S = 0.5
"""A request that takes longer, and comes in small pieces, is read once it may be whole, or once
`TRICKLE_BYTES` have gathered. Each piece wakes the event loop: for a thousand clients that send a
byte a second that would take an eighth of a core."""
TRICKLE_BYTES = 64
TRICKLE_LOOK_S = 3.0
"""How often a slow request is looked at, in case it is whole."""
LINGER_S = 2.0
"""How long what arrives is ignored after a refusal, unless the client closes the connection. One
that is closed here with unread bytes would be reset, and the client might never see why."""


class Paused(Exception):
    """Raised by `HttpConnection.receive` to have reading paused until `HttpConnection.resumed`."""


class HttpConnection:
    """Lives until `close`, which ``on_close`` reports once."""

    sweep_at_s = 0.0
    """Before this moment `sweep` would find nothing to do."""

    def __init__(
        self,
        connection: Connection,
        *,
        serve: Callable[[HttpConnection, HttpRequest], None],
        clock: Clock,
        start: Callable[..., Any],
        on_close: Callable[[], None],
        room: Callable[[], UploadQuota | None],
    ) -> None:
        """``start`` starts a task, as `trio.Nursery.start_soon`; ``room`` is for large bodies."""
        self.connection = connection
        self.resumed = Signal()
        self.is_closed = False
        self.login: tuple[str, Login | None] = "", None
        """The last ``Authorization`` header, and the login that it led to."""
        self.answered = 0
        """How many requests were answered."""
        self._serve = serve
        self._monotonic = clock.monotonic
        self._wall_ms = clock.wall_ms
        self._start = start
        self._on_close = on_close
        self._token = trio.lowlevel.current_trio_token()
        self._parser = RequestParser(connection.remote)
        self._waiting: deque[ParsedRequest | HttpError] = deque()
        self._current: ParsedRequest | None = None
        """The request that is being answered."""
        self._is_serving = False
        """Whether `_serve_waiting` runs."""
        self._is_full = False
        """Whether too many requests wait."""
        self._is_paused = False
        """Whether nothing is read until `resumed`."""
        self._room = room
        self._asks_room = False
        """Whether room was asked for, for the body that is arriving."""
        self._waits_for_room = False
        self._room_bytes = 0
        """The room that the present request uses."""
        self._idle_s = UNAUTHENTICATED_S
        self._has_client_ended = False
        """Whether the client sends no more."""
        self._is_ending = False
        """Whether the connection is closed once everything is sent."""
        self._streaming: trio.CancelScope | None = None
        """Cancels the response that is being sent in pieces, if there is one."""
        self._outbound: deque[bytes | memoryview] = deque()
        self._outbound_bytes = 0
        self._is_scheduled = False
        """Whether `_flush` will be called."""
        self._is_writing = False
        """Whether `write_rest` sends, and `_flush` does nothing."""
        self._written = Signal()
        """Set when `write_rest` has sent everything."""
        self._since_s = clock.monotonic()
        """Since when the client has sent no request, or has been sending the present one."""
        self._is_slow = False
        """Whether the connection gathers what arrives."""
        self._closes_at_s: float | None = None

    @property
    def held_bytes(self) -> int:
        """How many bytes wait here: a request that has begun to arrive, and what is to be sent."""
        return self._parser.held_bytes + self._outbound_bytes

    @property
    def lost(self) -> object:
        """None while the connection lives."""
        return self.is_closed or None

    @property
    def is_idle(self) -> bool:
        """Whether no request is being answered."""
        return self._current is None and not self._waiting and not self._outbound

    @property
    def is_streaming(self) -> bool:
        """Whether a response that comes in pieces has begun."""
        return self._streaming is not None

    # --- requests ---------------------------------------------------------------------------------

    def receive(self, data: bytes | memoryview) -> None:
        """Take what has arrived; raises `Paused` once all of it was taken."""
        parser = self._parser
        was_between = parser.stage is Stage.BETWEEN
        found = parser.feed(data)
        if found or was_between:
            self._since_s = self._monotonic()
            if self._is_slow:
                self._is_slow = False
                self.connection.gather(1)
        elif len(data) < TRICKLE_BYTES and self._closes_at_s is None:
            now_s = self._monotonic()
            if now_s - self._since_s > TRICKLE_S:
                self._is_slow = True
                self.connection.gather(min(parser.missing_bytes or TRICKLE_BYTES, TRICKLE_BYTES))
                self.sweep_at_s = min(self.sweep_at_s, now_s + TRICKLE_LOOK_S)
        self._waiting += found
        if parser.stage is Stage.BODY and not self._asks_room:
            self._ask_room(parser.body_bytes)
        self._serve_waiting()
        self._is_full = len(self._waiting) > PIPELINED_MAX
        if self._is_full or self._waits_for_room:
            self._is_paused = True
            raise Paused

    def _ask_room(self, size_bytes: int) -> None:
        """Read no more of a large body until there is room for it."""
        room = self._room() if size_bytes >= LARGE_VALUE_BYTES else None
        if room is not None:
            self._asks_room = self._waits_for_room = True
            room.ask(self, size_bytes, self._monotonic() + ROOM_S, self._on_room)

    def _on_room(self, reply: Message | DynamoError) -> None:
        self._waits_for_room = False
        self._since_s = self._monotonic()
        if isinstance(reply, DynamoError):
            self._waiting.append(HttpError(503, reply.message, {"Retry-After": "1"}))
        self._serve_waiting()
        self._read_on()

    def _serve_waiting(self) -> None:
        """Begin with the next request, unless one is being answered."""
        if self._is_serving:  # `respond` was called below: the loop goes on by itself.
            return
        self._is_serving = True
        while self._waiting and self._current is None and not (self._is_writing or self._is_ending):
            received = self._waiting.popleft()
            if isinstance(received, HttpError):
                self._refuse(received)
            else:
                self._current = received
                if len(received.request.body) >= LARGE_VALUE_BYTES:
                    self._take_room()
                self._serve(self, received.request)
        self._is_serving = False
        is_free = self._current is None and not (self._waiting or self._waits_for_room)
        if self._parser.is_continue_awaited and is_free:
            self._parser.is_continue_awaited = False
            self._send(CONTINUE)
        if self._is_full and len(self._waiting) <= PIPELINED_MAX // 2:
            self._is_full = False
            self._read_on()

    def _read_on(self) -> None:
        if self._is_paused and not (self._is_full or self._waits_for_room):
            self._is_paused = False
            self.resumed.set()

    def _take_room(self) -> None:
        self._asks_room = False
        if (room := self._room()) is not None:
            self._room_bytes = room.take(self)

    def _refuse(self, error: HttpError) -> None:
        """Answer what cannot be read, and read no more."""
        self._parser.is_ended = True
        self._waiting.clear()
        self._closes_at_s = self.sweep_at_s = self._monotonic() + LINGER_S
        self._is_ending = self._has_client_ended
        body = f"{error.text}\n".encode()
        response = HttpResponse(error.status, body, {"Content-Type": TEXT})
        last = ParsedRequest(HttpRequest("", ()), is_last=True, takes_chunks=True)
        self._send(self._head(last, response, len(body)) + body)

    # --- responses --------------------------------------------------------------------------------

    def respond(self, response: HttpResponse) -> None:
        """Answer the present request. The body is whole."""
        current, body = self._current, response.body
        assert current is not None, "asked"
        assert isinstance(body, bytes), "whole"
        self._idle_s = UNAUTHENTICATED_S if response.status == 401 else IDLE_S
        current.is_last |= response.status == 426  # Nothing is answered without encryption.
        head = self._head(current, response, len(body))
        if current.request.method == "HEAD" or response.status in (204, 304) or not body:
            self._send(head)
        elif len(body) < WRITTEN_BYTES:
            self._send(head + body)
        else:
            self._send(head)
            self._send(body)
        self._finish(current)

    async def respond_in_chunks(self, response: HttpResponse) -> None:
        """Answer the present request with a body that comes in pieces, each sent at once."""
        current, body = self._current, response.body
        assert current is not None, "asked"
        assert not isinstance(body, bytes), "in pieces"
        takes_chunks, self._idle_s = current.takes_chunks, IDLE_S
        self._send(self._head(current, response, None))
        with trio.CancelScope() as self._streaming:
            if self.is_closed:
                return
            if current.request.method != "HEAD":
                async for piece in body:
                    if piece:
                        self._send(chunk(piece) if takes_chunks else piece)
                        await self._wait_written()
                if takes_chunks:
                    self._send(LAST_CHUNK)
        self._streaming = None
        self._since_s = self._monotonic()  # A long response is not a slow one.
        current.is_last |= not takes_chunks
        self._finish(current)

    def _head(self, current: ParsedRequest, response: HttpResponse, length: int | None) -> bytes:
        request_id = current.request.id
        further = f"X-Request-Id: {request_id}\r\n" if request_id else ""
        if length is None and current.takes_chunks:
            further += "Transfer-Encoding: chunked\r\n"
        if current.is_last or (length is None and not current.takes_chunks):
            further += "Connection: close\r\n"
        elif not current.takes_chunks:
            further += "Connection: keep-alive\r\n"
        date = http_date(self._wall_ms() // 1000)
        return encoded_head(response, date, length=length, further=further)

    def _finish(self, current: ParsedRequest) -> None:
        self._current = None
        if self._room_bytes and (room := self._room()) is not None:
            room.free(self._room_bytes)
            self._room_bytes = 0
        self.answered += 1
        if current.is_last or (self._has_client_ended and not self._waiting):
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
        if self.is_closed:
            return
        self._outbound.append(data)
        self._outbound_bytes += len(data)
        if not self._is_scheduled:
            self._is_scheduled = True
            if not self.connection.send_later(self._flush):
                self._is_writing = True
                self._start(self.write_rest)

    def _flush(self) -> None:
        """Send what the connection takes at once. Called when no task may be woken."""
        outbound = self._outbound
        while outbound and not (self._is_writing or self.is_closed):
            data = outbound[0]
            sent = self.connection.send_now(data)
            self._outbound_bytes -= sent
            if sent == len(data):
                outbound.popleft()
            else:
                outbound[0] = memoryview(data)[sent:]
                self._is_writing = True
                self._token.run_sync_soon(self._start_writing)
        if not self._is_writing:
            self._is_scheduled = False
            self._end_if_refused()
            if self._is_ending:
                self._end_soon()

    def _end_soon(self) -> None:
        if not self.is_closed:
            self.connection.end_sending()  # The client need not wait until trio has its turn.
            self._token.run_sync_soon(self.close)

    def _end_if_refused(self) -> None:
        if self._closes_at_s is not None and not self.is_closed:
            self.connection.end_sending()

    def _start_writing(self) -> None:
        if not self.is_closed:
            self._start(self.write_rest)

    async def write_rest(self) -> None:
        """Send what is queued, waiting for the connection where that takes no more."""
        try:
            while self._outbound:
                data = memoryview(self._outbound.popleft())
                while data:
                    with trio.fail_after(WRITE_S):
                        await self.connection.send_all(data[:WRITTEN_BYTES])
                    self._outbound_bytes -= len(data[:WRITTEN_BYTES])
                    data = data[WRITTEN_BYTES:]
        except (NodeUnavailable, trio.TooSlowError):
            self.close()
        self._is_writing = self._is_scheduled = False
        self._end_if_refused()
        self._written.set()
        if self._is_ending:
            self.close()
        else:
            self._serve_waiting()

    async def _wait_written(self) -> None:
        """Wait until the client has room for more."""
        self._flush()
        while self._is_writing and not self.is_closed:
            await self._written.wait()

    # --- the end ----------------------------------------------------------------------------------

    def sweep(self, now_s: float) -> None:
        """Close the connection if its client takes too long. To be called from `sweep_at_s` on."""
        if self._closes_at_s is not None:
            if now_s >= self._closes_at_s:
                self.close()
            return
        # Whatever begins meanwhile may take at least so long.
        self.sweep_at_s = now_s + (TRICKLE_LOOK_S if self._is_slow else HEAD_S)
        # Heads, and bodies in chunks, end with a line.
        if self._is_slow and self.connection.may_hold(b"\n"):
            self._is_slow = False
            self.connection.gather(1)
        if self.is_idle and not self._waits_for_room:
            is_between = self._parser.stage is Stage.BETWEEN
            most_s = (
                self._idle_s if is_between else HEAD_S + self._parser.held_bytes / BODY_BYTES_PER_S
            )
            ends_s = self._since_s + most_s
            if now_s <= ends_s:
                self.sweep_at_s = min(self.sweep_at_s, ends_s)
            elif is_between:
                self.close()
            else:
                self._refuse(HttpError(408, "the request did not arrive in time"))

    def client_ended(self) -> None:
        """The client sends no more: close the connection once its requests are answered."""
        self._has_client_ended = True
        if self.is_idle or self._streaming is not None:
            self.close()
        elif self._current is None and not self._waiting:
            self._is_ending = True

    def close(self) -> None:
        """Close the connection. Safe to call more than once."""
        if not self.is_closed:
            self.is_closed = True
            if self._streaming is not None:
                self._streaming.cancel()
            self._outbound.clear()
            self._waiting.clear()
            self._outbound_bytes = 0
            self._written.set()
            self.resumed.set()
            self._on_close()
