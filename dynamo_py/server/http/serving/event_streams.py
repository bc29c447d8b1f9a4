"""Responses with server-sent events, which may never end, and the limits on them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import msgspec

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.server.http.protocol.connection import HttpConnection
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest, HttpResponse

STREAMS_MAX = 500
"""Maximum number of event streams that one server sends concurrently."""
COMMENT_S = 15.0
"""Usual interval between the comments that keep proxies from closing a quiet stream."""
STALLED_S = 2.0
"""A stream is stalled if its socket has accepted no pending data for this long."""
STALLED_BYTES_MAX = 12 * 1024 * 1024
"""Maximum total size of the chunks that stalled streams hold. Small pages alone do not bound this
size, because a page always has room for one value."""

_HEADERS = (
    ("Content-Type", "text/event-stream; charset=utf-8"),
    ("Cache-Control", "no-store"),
    ("X-Accel-Buffering", "no"),  # Otherwise nginx holds events back until its buffer is full.
)
_LINE_BREAKS = bytes.maketrans(b"\r\n", b"  ")
_UNICODE_LINE_BREAKS = {chr(code).encode(): b"\\u%04x" % code for code in (0x85, 0x2028, 0x2029)}
"""JSON escapes for the characters at which ``iter_lines`` of httpx and requests also splits."""


def event_data(document: dict[str, Any]) -> bytes:
    """Return the line with an event's data, and the blank line that ends the event."""
    # Stored JSON is embedded unchanged, and a line break in it would end the data.
    line = msgspec.json.encode(document).translate(_LINE_BREAKS)
    if not line.isascii():
        for character, escape in _UNICODE_LINE_BREAKS.items():
            line = line.replace(character, escape)
    return b"data: %b\n\n" % line


def cursor_event(cursor: str, *, is_dispatched: bool) -> bytes:
    """Return the block that gives a client a newer id although no key has changed.

    Firefox ignores an id without data, and no browser shows such an id to scripts. So an
    ``EventSource`` gets an event, whose name keeps it away from ``onmessage``. Other clients get
    only the id, because a script may take every line with data for a change.
    """
    event = b"event: cursor\ndata: \n" if is_dispatched else b""
    return b"id: %b\n%b\n" % (cursor.encode(), event)


def warning_event(message: str, *, is_dispatched: bool) -> bytes:
    """Return a warning as an event, or as a comment, which no script mistakes for a change."""
    if is_dispatched:
        return b"event: warning\n" + event_data({"message": message})
    return b": warning: %b\n" % message.encode()


def error_event(error: DynamoError) -> bytes:
    """Return the event that ends a failed stream."""
    described = {"type": type(error).__name__, "message": error.message}
    return b"event: error\n" + event_data({**described, "retryable": error.retryable})


def is_event_source(request: HttpRequest) -> bool:
    """Return whether the request asks only for events, as a browser's ``EventSource`` does."""
    return request.method == "GET" and request.headers.get("accept") == "text/event-stream"


def reconnect_response(error: DynamoError | HttpError, request: HttpRequest) -> HttpResponse:
    """Return a temporary error as an event, because ``EventSource`` never retries after a 503."""
    if isinstance(error, HttpError):
        error = NodeUnavailable(error.text, outcome="not_applied")
    # By the HTML standard, an event without an id at the start of a stream resets the last id.
    last_id = request.headers.get("last-event-id")
    id_line = b"id: %b\n" % last_id.encode("latin-1") if last_id else b""
    return HttpResponse(200, id_line + error_event(error), _HEADERS)


def event_response(events: AsyncIterator[bytes]) -> HttpResponse:
    """Return a response that streams encoded events."""
    return HttpResponse(200, events, _HEADERS, is_event_stream=True)


class EventStreams:
    """The event streams that one server is sending."""

    def __init__(self) -> None:
        self._open: list[HttpConnection] = []

    async def send(self, http: HttpConnection, response: HttpResponse) -> None:
        """Send a stream until it or its connection ends. Raises `HttpError` at the limit."""
        if len(self._open) >= STREAMS_MAX:
            text = f"this node already sends {STREAMS_MAX} event streams: try another node"
            raise HttpError(503, text, {"Retry-After": "5"})
        self._open.append(http)
        try:
            await http.respond_in_chunks(response)
        finally:
            self._open.remove(http)

    def close_stalled(self) -> int:
        """Close the largest stalled streams until the rest fit the limit. Return their number."""
        stalled = [http for http in self._open if http.blocked_s >= STALLED_S]
        held_bytes = closed = 0
        # Keep the smallest streams. `held_bytes` is the total of those before this one.
        for http in sorted(stalled, key=lambda http: http.chunk_bytes):
            # Keep the stream that crosses the limit, so that a slow client can receive any value.
            if held_bytes > STALLED_BYTES_MAX:
                http.close()
                closed += 1
            held_bytes += http.chunk_bytes
        return closed
