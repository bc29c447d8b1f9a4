"""The request and response types that the HTTP server exchanges with its handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from dynamo_py.errors import UNREADABLE
from dynamo_py.runtime.observability.printable import one_line
from dynamo_py.wire.handshake import Login

TEXT = "text/plain; charset=utf-8"
JSON = "application/json"
FORM_BYTES_MAX = 64 * 1024
"""Maximum size of a JSON body that carries no value."""

_EMPTY: Mapping[str, str] = {}
REPEATED = "\0"
"""The separator between the values of a repeated ``where`` parameter."""


class HttpRequest(msgspec.Struct, eq=False):
    """An HTTP request, including its complete body."""

    method: str
    """The HTTP method, in upper case."""
    segments: tuple[str, ...]
    """The segments of the path. The path is split before it is percent-decoded, so a key can
    contain a ``/`` that was sent as ``%2F``."""
    query: Mapping[str, str] = _EMPTY
    """The decoded query parameters. If a name is repeated, its last value is used, except that
    the values of ``where`` are joined with `REPEATED`."""
    headers: Mapping[str, str] = _EMPTY
    """The headers by lower-case name. The values of a repeated header are joined with ``, ``."""
    body: bytes = b""
    user: str | None = None
    """The authenticated user, if any. Pass it along with every request to the node."""
    remote: str = ""
    """The client's address, as ``host:port``."""
    parameters: Mapping[str, str] = _EMPTY
    """The route's path parameters, such as ``bucket`` for the route ``/buckets/{bucket}``."""
    id: str = ""
    """The client's ``X-Request-Id``, or a generated id. It appears in the response and the log."""
    login: Login | None = None
    """The login of ``user``. A long response uses it to detect that the credential is revoked."""
    has_changed_state: bool = False
    """Whether the handler has applied a change, so that a later error is not ``not_applied``."""
    is_degraded: bool = False
    """Whether a result has been degraded. The response then has ``X-Dynamo-Degraded``."""


class HttpResponse(msgspec.Struct, eq=False):
    """An HTTP response.

    If ``body`` is an async iterator, each piece is sent as a chunk as soon as it is produced.
    ``headers`` is a dict, or a sequence of pairs if a name is repeated. The server adds the length,
    date and connection headers.

    A 304 response must have the same body as the 200 response to the same request. The server does
    not send that body, but needs it because the ``ETag`` depends on whether it would be compressed.
    """

    status: int = 200
    body: bytes | AsyncIterator[bytes] = b""
    headers: dict[str, str] | Sequence[tuple[str, str]] = ()
    lines: str = ""
    """Additional preformatted headers, each ending in CRLF. Hot paths use this because pairs would
    be too slow. Sanitize the values with `dynamo_py.server.http.protocol.responses.clean`."""
    is_event_stream: bool = False
    """Whether the limits in `dynamo_py.server.http.serving.event_streams` apply to the body."""


class HttpError(Exception):
    """An error that a handler raises to send a plain-text response with the given status."""

    def __init__(self, status: int, text: str, headers: Mapping[str, str] = _EMPTY) -> None:
        super().__init__(status, text)
        self.status = status
        self.text = one_line(text)
        self.headers = headers


Handler = Callable[[HttpRequest], Awaitable[HttpResponse]]
Respond = Callable[[HttpResponse | Exception], None]
PlainHandler = Callable[[HttpRequest, Respond], None]
"""A synchronous handler that runs without a task. It must not block, and must call its `Respond`
argument exactly once, immediately or later. Use it for routes that are requested so often that a
task per request would be too expensive."""


def body_of[T](request: HttpRequest, kind: type[T], bytes_max: int = FORM_BYTES_MAX) -> T:
    """Decode the request's JSON body as the type ``kind``, or raise `HttpError` 400."""
    if len(request.body) > bytes_max:
        raise HttpError(400, f"the body has at most {bytes_max} bytes, not {len(request.body)}")
    try:
        return msgspec.json.decode(request.body, type=kind)
    except UNREADABLE as error:
        raise HttpError(400, f"the body is not what this path takes: {error}") from None


def text_response(text: str, status: int = 200) -> HttpResponse:
    """Return a plain-text response that contains ``text`` and a newline."""
    return HttpResponse(status, f"{text}\n".encode(), {"Content-Type": TEXT})


def json_response(document: Any, status: int = 200) -> HttpResponse:
    """Return a response that contains ``document`` encoded as JSON."""
    return HttpResponse(status, msgspec.json.encode(document), {"Content-Type": JSON})
