"""What passes between the HTTP server and its handlers: a request, and the response to it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from dynamo_py.errors import UNREADABLE
from dynamo_py.observability.printable import printable

T = TypeVar("T")

TEXT = "text/plain; charset=utf-8"
JSON = "application/json"

_NOTHING: Mapping[str, str] = {}


class HttpRequest(msgspec.Struct, eq=False):
    """One request, with its whole body."""

    method: str
    """In capitals."""
    segments: tuple[str, ...]
    """The path, split first and decoded then: a key may hold a ``/``, sent as ``%2F``."""
    query: Mapping[str, str] = _NOTHING
    """The parameters of the query, decoded. Of several with one name the last one holds."""
    headers: Mapping[str, str] = _NOTHING
    """By name in lower case. Those that came several times are joined by ``, ``."""
    body: bytes = b""
    user: str | None = None
    """Who asks, as far as that was checked. Pass it on with what the node is asked for."""
    remote: str = ""
    """The other side's ``host:port``."""
    parameters: Mapping[str, str] = _NOTHING
    """The segments that the route names: ``bucket`` for ``/buckets/{bucket}``."""
    id: str = ""
    """The client's ``X-Request-Id``, or a new one. The response and the log have it as well."""


class HttpResponse(msgspec.Struct, eq=False):
    """The answer to a request.

    A body that comes in pieces is sent as they come, in chunks. ``headers`` is a dict, or pairs
    where a name occurs several times. The server adds length, date and what concerns the
    connection. It does not send the body of a 304, which is that of the 200 for the same request:
    the ``ETag`` depends on whether that would be compressed.
    """

    status: int = 200
    body: bytes | AsyncIterator[bytes] = b""
    headers: dict[str, str] | Sequence[tuple[str, str]] = ()
    lines: str = ""
    """Further headers as they are sent, each line with its end
    (`dynamo_py.http.protocol.responses.clean`). For what is asked for so often that pairs would
    cost too much."""


class HttpError(Exception):
    """Raised by a handler: becomes a response of plain text."""

    def __init__(self, status: int, text: str, headers: Mapping[str, str] = _NOTHING) -> None:
        super().__init__(status, text)
        self.status = status
        self.text = printable(text)
        self.headers = headers


Handler = Callable[[HttpRequest], Awaitable[HttpResponse]]
Respond = Callable[[HttpResponse | Exception], None]
PlainHandler = Callable[[HttpRequest, Respond], None]
"""A handler without a task: it calls the other one once, then or later, and never blocks. For what
is asked for so often that a task for each request would cost too much."""


def body_of(request: HttpRequest, kind: type[T]) -> T:
    """The body of a request, which must be JSON of this type."""
    try:
        return msgspec.json.decode(request.body, type=kind)
    except UNREADABLE as error:
        raise HttpError(400, f"the body is not what this path takes: {error}") from None


def text_response(text: str, status: int = 200) -> HttpResponse:
    """``text``, and a newline, as plain text."""
    return HttpResponse(status, f"{text}\n".encode(), {"Content-Type": TEXT})


def json_response(document: Any, status: int = 200) -> HttpResponse:
    """``document`` as JSON."""
    return HttpResponse(status, msgspec.json.encode(document), {"Content-Type": JSON})
