"""Parses bytes into HTTP/1.1 requests (RFC 9112), using httptools. It performs no I/O.

The result does not depend on how the input is split into pieces. An ambiguous request is rejected
and ends the connection. This prevents request smuggling: a proxy in front of the node might
interpret the request differently, and treat one client's bytes as another client's request.
"""

from __future__ import annotations

import re
from enum import Enum
from urllib.parse import unquote_to_bytes

import msgspec
from httptools import (
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserUpgrade,
    HttpRequestParser,
)

from dynamo_py.config import BUCKET_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.server.http.protocol.exchange import REPEATED, HttpError, HttpRequest

TARGET_BYTES_MAX = 3 * (KEY_BYTES_MAX + BUCKET_BYTES_MAX) + 1024
"""Maximum length of the path and query. It fits any key and bucket name, even if
percent-encoded."""
HEADER_BYTES_MAX = 256 * 1024
"""Maximum total size of a request's headers. It is enough for a few thousand Riak links."""
BODY_BYTES_MAX = VALUE_BYTES_MAX


CACHED_HEAD_BYTES_MAX = 4096
"""Size limit for requests whose parsed headers are cached. Larger requests are parsed every
time."""

_GET = re.compile(rb"GET (/[\w/%.~+?=&,:;@!$'()*-]*) HTTP/1\.1\r\n")
"""Matches the request line of a typical GET. It allows only characters that httptools also
accepts."""
_PLAIN = re.compile(r"(/[\w.~=&,:;@!$'()*-]+)+", re.ASCII)
"""Matches a path that has no query and needs no decoding."""
_HOST = re.compile(r"(\[[\w:.%~-]+\]|[\w.~%!$&'()*+,;=-]+)(:\d*)?", re.ASCII)
"""Matches a host with an optional port, as allowed in the ``Host`` header and in a request
target."""
_UNCACHEABLE_HEADERS = ("upgrade", "expect")
"""Headers after which the parser may expect more input."""


class Stage(Enum):
    """The part of a request that the next input byte belongs to."""

    BETWEEN = "between requests"
    HEAD = "a head"
    BODY = "a body"


class ParsedRequest(msgspec.Struct, eq=False):
    """A complete request, with the details that the connection needs in order to respond."""

    request: HttpRequest
    is_last: bool
    """Whether to close the connection after the response."""
    takes_chunks: bool
    """Whether the response may use chunked encoding, which requires HTTP/1.1."""
    upload_s: float = 0.0
    """How long the request took to arrive, or 0 if it arrived in one piece."""


class RequestParser:
    """Splits the byte stream of one connection into requests."""

    def __init__(self, remote: str = "", *, body_bytes_max: int = BODY_BYTES_MAX) -> None:
        self.stage = Stage.BETWEEN
        self.is_continue_awaited = False
        """Whether the client is waiting for ``100 Continue`` before it sends the body."""
        self.is_ended = False
        """Whether all further input is ignored."""
        self._remote = remote
        self._body_bytes_max = body_bytes_max
        self._parser = HttpRequestParser(self)
        self._found: list[ParsedRequest | HttpError] = []
        self._refusal: HttpError | None = None
        self._target = b""
        self._headers: dict[str, str] = {}
        self._cached_head: bytes | None = None
        """The raw headers of an earlier GET that was the only request in its read."""
        self._cached_headers: dict[str, str] = {}
        """The parsed form of `_cached_head`."""
        self._body: bytes | bytearray = b""
        self._head_bytes = 0
        self._unfinished_bytes = 0
        """Number of bytes received so far for an incomplete request line and headers."""

    def feed(self, data: bytes | memoryview) -> list[ParsedRequest | HttpError]:
        """Parse ``data``, and return the requests that it completes.

        If a request is malformed or too large, the list ends with the `HttpError` to respond with,
        and all further input is ignored.
        """
        if self.stage is not Stage.BETWEEN or self.is_ended:
            return self._parse(data)
        # Most clients send the same headers with every request, so reuse the parsed headers.
        line = _GET.match(data)
        if line is None:
            return self._parse(data)
        if data[line.end() :] == self._cached_head:
            segments, query = _parts_of(line[1])
            request = HttpRequest(
                "GET", segments, query, self._cached_headers, b"", None, self._remote
            )
            return [ParsedRequest(request, is_last=False, takes_chunks=True)]
        found = self._parse(data)
        if len(found) == 1 and len(data) < CACHED_HEAD_BYTES_MAX:
            self._cache_head(data[line.end() :])
        return found

    def _cache_head(self, head: bytes | memoryview) -> None:
        """Cache the headers of a GET, if the input contained exactly that one complete request."""
        headers = self._headers
        is_complete = self.stage is Stage.BETWEEN and not self.is_ended
        is_cacheable = headers.keys().isdisjoint(_UNCACHEABLE_HEADERS)
        if is_complete and is_cacheable and not _has_body(headers):
            self._cached_head, self._cached_headers = bytes(head), headers

    def _parse(self, data: bytes | memoryview) -> list[ParsedRequest | HttpError]:
        """Parse ``data`` with httptools, without using the header cache. See `feed`."""
        found = self._found = []
        while not self.is_ended:
            try:
                self._parser.feed_data(data)
            # httptools stops at an `Upgrade` header. This server ignores it, and parses the rest.
            except HttpParserUpgrade as upgrade:
                parsed_bytes = upgrade.args[0]
                data = data[parsed_bytes:]
                self._resume_after_upgrade()
            except HttpParserError as error:
                if not self.is_ended:  # Ignore data that follows `Connection: close`.
                    self.is_ended = True
                    # httptools wraps the errors of callbacks, so `_refuse` has saved its own.
                    # Its traceback leads back to `found`, which would be a reference cycle.
                    found.append((self._refusal or _refusal_of(error)).with_traceback(None))
            else:
                break
        # httptools reports a header only when it is complete, so limit an endless one here.
        if self.stage is Stage.HEAD:
            self._unfinished_bytes += len(data)
            if self._unfinished_bytes > TARGET_BYTES_MAX + HEADER_BYTES_MAX and not self.is_ended:
                self.is_ended = True
                found.append(HttpError(431, "this request has a head without an end"))
        self._found = []  # An idle connection must not keep the bodies of its last requests.
        return found

    def close(self) -> None:
        """Ignore all further input, and let the parser be freed without a garbage collection."""
        self.is_ended = True
        self._parser = HttpRequestParser(None)  # The first one refers to this object's methods.

    @property
    def held_bytes(self) -> int:
        """Number of bytes buffered for an incomplete request."""
        return len(self._body) + (self._unfinished_bytes if self.stage is Stage.HEAD else 0)

    @property
    def body_bytes(self) -> int:
        """The declared size of the arriving body, or the size so far if it has no declared size."""
        if self.stage is not Stage.BODY:
            return 0
        return int(self._headers.get("content-length") or 0) or len(self._body)

    @property
    def missing_bytes(self) -> int:
        """Number of bytes of the body that have yet to arrive, or 0 if that is unknown."""
        return self.body_bytes - len(self._body)

    def _refuse(self, status: int, text: str) -> None:
        self._refusal = HttpError(status, text)
        raise self._refusal

    # --- called by httptools ----------------------------------------------------------------------

    def on_message_begin(self) -> None:
        """Reset the parser's state for a new request."""
        self.stage = Stage.HEAD
        self._target = b""
        self._headers = {}
        self._head_bytes = self._unfinished_bytes = 0

    def on_url(self, part: bytes) -> None:
        """Receive a part of the request target, which is usually the whole target."""
        self._target += part
        if len(self._target) > TARGET_BYTES_MAX:
            self._refuse(414, f"a path has at most {TARGET_BYTES_MAX} bytes")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Receive a header. Trailer fields after a chunked body count towards the size limit, but
        are otherwise ignored."""
        self._head_bytes += len(name) + len(value)
        if self._head_bytes > HEADER_BYTES_MAX:
            self._refuse(431, f"the headers have more than {HEADER_BYTES_MAX} bytes")
        if self.stage is Stage.BODY:
            return
        field = name.lower().decode("latin-1")
        text = value.strip().decode("latin-1")
        before = self._headers.get(field)
        if before is not None:
            if field == "host":
                self._refuse(400, "there is more than one Host")
            text = f"{before}, {text}"
        self._headers[field] = text

    def on_headers_complete(self) -> None:
        """Validate the request line and headers once they are complete."""
        version, headers = self._parser.get_http_version(), self._headers
        if version not in ("1.1", "1.0"):
            self._refuse(505, f"this server speaks HTTP/1.1, not HTTP/{version}")
        if self._parser.get_method() == b"CONNECT":
            self._refuse(501, "this server is no proxy")
        self._check_target()
        if "host" in headers:
            if _HOST.fullmatch(headers["host"]) is None:
                self._refuse(400, "Host must be a name or an IP address, and may have a port")
        elif version == "1.1":
            self._refuse(400, "there is no Host")
        self.stage = Stage.BODY
        if "transfer-encoding" in headers:
            if version == "1.0":
                self._refuse(400, "HTTP/1.0 has no Transfer-Encoding")
            if headers["transfer-encoding"].lower() != "chunked":
                self._refuse(501, "the only Transfer-Encoding here is chunked")
        elif int(headers.get("content-length") or 0) > self._body_bytes_max:
            self._refuse_body()
        if "expect" in headers and version == "1.1":
            if headers["expect"].lower() != "100-continue":
                self._refuse(417, "the only expectation that can be met is 100-continue")
            self.is_continue_awaited = True

    def _check_target(self) -> None:
        """Reject a request target that is not a valid path.

        If the target is an absolute URL, its host replaces the ``Host`` header (RFC 9112, 3.2).
        """
        target = self._target
        if b"#" in target:
            self._refuse(400, "a path has no #: within a key it is %23")
        if target.startswith(b"/"):
            return
        # `OPTIONS *` asks about the server as a whole, and is the only use of this target.
        if target == b"*":
            if self._parser.get_method() != b"OPTIONS":
                self._refuse(400, "a path begins with /")
        elif "host" in self._headers:  # The host in the target overrides the header.
            authority = target.partition(b"://")[2].partition(b"/")[0].partition(b"?")[0]
            self._headers["host"] = authority.decode("latin-1")

    def on_body(self, part: bytes) -> None:
        """Receive a part of the body."""
        self.is_continue_awaited = False
        if not self._body:
            self._body = part
        else:
            if isinstance(self._body, bytes):  # A list of tiny parts would use far more memory.
                self._body = bytearray(self._body)
            self._body += part
        if len(self._body) > self._body_bytes_max:
            self._refuse_body()

    def on_message_complete(self) -> None:
        """Add the completed request to the results."""
        parser, headers = self._parser, self._headers
        if "upgrade" in headers and parser.should_upgrade() and _has_body(headers):
            return  # The body is still to come. See `_resume_after_upgrade`.
        segments, query = _parts_of(self._target)
        request = HttpRequest(
            parser.get_method().decode(),
            segments,
            query,
            headers,
            bytes(self._body),
            None,
            self._remote,
        )
        is_last = not parser.should_keep_alive()
        takes_chunks = parser.get_http_version() == "1.1"
        self._found.append(ParsedRequest(request, is_last, takes_chunks))
        self.stage = Stage.BETWEEN
        self.is_continue_awaited = False
        self.is_ended = is_last
        self._body = b""

    def _refuse_body(self) -> None:
        self._refuse(413, f"a value has at most {self._body_bytes_max} bytes")

    def _resume_after_upgrade(self) -> None:
        """Continue parsing HTTP/1.1 after an ``Upgrade`` header, which this server ignores.

        httptools assumes that everything after the headers belongs to the new protocol. This method
        therefore creates a new parser, and feeds it synthetic headers that only declare the length
        of the body.
        """
        method = self._parser.get_method()
        real_head = (self._target, self._headers, self._head_bytes)
        keeps_open = self._parser.should_keep_alive()
        self._parser = HttpRequestParser(self)
        if self.stage is Stage.BODY:  # Otherwise the request had no body, and is complete.
            length = self._headers.get("content-length")
            framing = f"Content-Length: {length}" if length else "Transfer-Encoding: chunked"
            closing = "" if keeps_open else "Connection: close\r\n"
            head = f"{method.decode()} / HTTP/1.1\r\nHost: -\r\n{closing}{framing}\r\n\r\n"
            self._parser.feed_data(head.encode())
            # The synthetic headers have replaced the real ones through the callbacks.
            self._target, self._headers, self._head_bytes = real_head
            self.is_continue_awaited = "expect" in self._headers


def _has_body(headers: dict[str, str]) -> bool:
    return "transfer-encoding" in headers or headers.get("content-length", "0").strip("0") != ""


def _refusal_of(error: HttpParserError) -> HttpError:
    """Return the HTTP error to respond with when httptools cannot parse a request."""
    reason = str(error)
    if isinstance(error, HttpParserInvalidMethodError):
        return HttpError(501, "there is no such method")
    # An HTTP/2 client starts its connection with the method PRI.
    if "HTTP version" in reason or "PRI" in reason:
        return HttpError(505, "this server speaks HTTP/1.1")
    return HttpError(400, f"this is no request of HTTP/1.1: {reason}")


# --- targets --------------------------------------------------------------------------------------


def _parts_of(target: bytes) -> tuple[tuple[str, ...], dict[str, str]]:
    """Split a request target into its decoded path segments and query parameters."""
    text = target.decode("latin-1")
    if _PLAIN.fullmatch(text):
        return tuple(text[1:].split("/")), {}
    if not text.startswith("/"):  # An absolute URL, as clients send to a proxy.
        text = "/" + text.partition("://")[2].partition("/")[2]
    path, _, query = text.partition("?")
    segments = path[1:].split("/")
    if not segments[-1]:  # Ignore a trailing slash.
        segments.pop()
    if "%" in path or "+" in path:
        segments = [_decoded(segment) for segment in segments]
    return tuple(segments), _query_of(query) if query else {}


def _query_of(query: str) -> dict[str, str]:
    parts = (part.partition("=") for part in query.split("&") if part)
    pairs = [(_decoded(name), _decoded(value)) for name, _, value in parts]
    found = dict(pairs)
    if "where" in found:  # Keeping only the last filter would return wrong results.
        found["where"] = REPEATED.join(value for name, value in pairs if name == "where")
    if "ttl" in found:  # Conflicting values become one invalid value, so that none is ignored.
        found["ttl"] = ",".join(dict.fromkeys(value for name, value in pairs if name == "ttl"))
    return found


def _decoded(text: str) -> str:
    """Percent-decode ``text``. Bytes that are not valid UTF-8 become lone surrogates."""
    raw = unquote_to_bytes(text.replace("+", " "))
    return raw.decode("utf-8", "surrogateescape")
