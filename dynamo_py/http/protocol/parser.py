"""HTTP/1.1 requests out of bytes (RFC 9112), on httptools. No input or output.

Any cut of the same bytes gives the same requests. What could be understood in two ways is refused,
and ends the connection: a proxy in front of the node might understand it in the other way, and take
one client's bytes for another one's request.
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
from dynamo_py.http.protocol.exchange import HttpError, HttpRequest

TARGET_BYTES_MAX = 3 * (KEY_BYTES_MAX + BUCKET_BYTES_MAX) + 1024
"""The longest path with its query: any key and bucket, percent-encoded."""
HEADER_BYTES_MAX = 256 * 1024
"""All headers of a request together: some thousand links."""
BODY_BYTES_MAX = VALUE_BYTES_MAX


USUAL_BYTES_MAX = 4096
"""Longer heads are parsed again each time."""

_GET = re.compile(rb"GET (/[\w/%.~+?=&,:;@!$'()*-]*) HTTP/1\.1\r\n")
"""The first line of most requests, of characters that httptools accepts as well."""
_PLAIN = re.compile(r"(/[\w.~=&,:;@!$'()*-]+)+", re.ASCII)
"""A path in which nothing is to be decoded, without a query."""
_HOST = re.compile(r"(\[[\w:.%~-]+\]|[\w.~%!$&'()*+,;=-]+)(:\d*)?", re.ASCII)
"""A host, as it may be in ``Host`` and in a target, with its port."""
_WITH_MORE = ("upgrade", "expect")
"""Headers after which the parser may wait for more."""


class Stage(Enum):
    """What the next byte belongs to."""

    BETWEEN = "between requests"
    HEAD = "a head"
    BODY = "a body"


class ParsedRequest(msgspec.Struct, eq=False):
    """A whole request, and what the connection needs to know for its answer."""

    request: HttpRequest
    is_last: bool
    """Whether the connection is to be closed after the answer."""
    takes_chunks: bool
    """Whether the answer may come in chunks: not before HTTP/1.1."""


class RequestParser:
    """Cuts the requests out of what one connection receives."""

    def __init__(self, remote: str = "", *, body_bytes_max: int = BODY_BYTES_MAX) -> None:
        self.stage = Stage.BETWEEN
        self.is_continue_awaited = False
        """Whether the client waits for ``100 Continue`` before it sends the body."""
        self.is_ended = False
        """Whether all further bytes are ignored."""
        self._remote = remote
        self._body_bytes_max = body_bytes_max
        self._parser = HttpRequestParser(self)
        self._found: list[ParsedRequest | HttpError] = []
        self._refusal: HttpError | None = None
        self._target = b""
        self._headers: dict[str, str] = {}
        self._usual_head: bytes | None = None
        """What followed the first line of an earlier GET, which was alone in its piece."""
        self._usual_headers: dict[str, str] = {}
        """The headers in `_usual_head`."""
        self._body: bytes | bytearray = b""
        self._head_bytes = 0
        self._unfinished_bytes = 0
        """How many bytes were read of a head that is not whole."""

    def feed(self, data: bytes | memoryview) -> list[ParsedRequest | HttpError]:
        """The requests that end in ``data``. After an `HttpError`, the last one, nothing follows.

        The error is the answer to a request that cannot be read, or is too large.
        """
        if self.stage is not Stage.BETWEEN or self.is_ended:
            return self._parsed(data)
        # Most clients send the same headers with each request: they are read once.
        line = _GET.match(data)
        if line is None:
            return self._parsed(data)
        if data[line.end() :] == self._usual_head:
            segments, query = _parts_of(line[1])
            request = HttpRequest(
                "GET", segments, query, self._usual_headers, b"", None, self._remote
            )
            return [ParsedRequest(request, False, True)]
        found = self._parsed(data)
        if len(found) == 1 and len(data) < USUAL_BYTES_MAX:
            self._note_head(data[line.end() :])
        return found

    def _note_head(self, head: bytes | memoryview) -> None:
        """Remember the head of a request that was alone, and complete, in its piece."""
        headers, is_whole = self._headers, self.stage is Stage.BETWEEN and not self.is_ended
        if is_whole and headers.keys().isdisjoint(_WITH_MORE) and not _has_body(headers):
            self._usual_head, self._usual_headers = bytes(head), headers

    def _parsed(self, data: bytes | memoryview) -> list[ParsedRequest | HttpError]:
        """As `feed`, by httptools."""
        found = self._found = []
        while not self.is_ended:
            try:
                self._parser.feed_data(data)
            except HttpParserUpgrade as stop:
                data = data[stop.args[0] :]
                self._go_on_after_upgrade()
            except HttpParserError as error:
                if not self.is_ended:  # Else more has come after `Connection: close`.
                    self.is_ended = True
                    found.append(self._refusal or _refusal_of(error))
            else:
                break
        if self.stage is Stage.HEAD:
            self._unfinished_bytes += len(data)
            if self._unfinished_bytes > TARGET_BYTES_MAX + HEADER_BYTES_MAX and not self.is_ended:
                self.is_ended = True
                found.append(HttpError(431, "this request has a head without an end"))
        return found

    @property
    def held_bytes(self) -> int:
        """How many bytes of an unfinished request are kept."""
        return len(self._body) + (self._unfinished_bytes if self.stage is Stage.HEAD else 0)

    @property
    def body_bytes(self) -> int:
        """The size of the body that is arriving, as far as it is known."""
        if self.stage is not Stage.BODY:
            return 0
        return int(self._headers.get("content-length") or 0) or len(self._body)

    @property
    def missing_bytes(self) -> int:
        """How many bytes the body that is arriving still lacks; 0 if that is not known."""
        return self.body_bytes - len(self._body)

    def _refuse(self, status: int, text: str) -> None:
        self._refusal = HttpError(status, text)
        raise self._refusal

    # --- called by httptools ----------------------------------------------------------------------

    def on_message_begin(self) -> None:
        """A request begins."""
        self.stage = Stage.HEAD
        self._target = b""
        self._headers = {}
        self._head_bytes = self._unfinished_bytes = 0

    def on_url(self, part: bytes) -> None:
        """A part of the target arrives: usually all of it."""
        self._target += part
        if len(self._target) > TARGET_BYTES_MAX:
            self._refuse(414, f"a path has at most {TARGET_BYTES_MAX} bytes")

    def on_header(self, name: bytes, value: bytes) -> None:
        """A header is whole, or a field of the trailer after a body in chunks."""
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
        """The head is whole."""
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
        """Refuse what is no path; take the host from a target that names one (RFC 9112, 3.2)."""
        target = self._target
        if b"#" in target:
            self._refuse(400, "a path has no #: within a key it is %23")
        if target.startswith(b"/"):
            return
        if target == b"*":
            if self._parser.get_method() != b"OPTIONS":
                self._refuse(400, "a path begins with /")
        elif "host" in self._headers:  # Its value is to be ignored then.
            authority = target.partition(b"://")[2].partition(b"/")[0].partition(b"?")[0]
            self._headers["host"] = authority.decode("latin-1")

    def on_body(self, part: bytes) -> None:
        """A part of the body arrives."""
        self.is_continue_awaited = False
        if not self._body:
            self._body = part
        else:
            if isinstance(self._body, bytes):  # Not a list: of tiny parts it would be far larger.
                self._body = bytearray(self._body)
            self._body += part
        if len(self._body) > self._body_bytes_max:
            self._refuse_body()

    def on_message_complete(self) -> None:
        """The request is whole."""
        parser, headers = self._parser, self._headers
        if "upgrade" in headers and parser.should_upgrade() and _has_body(headers):
            return  # The body follows: see `_go_on_after_upgrade`.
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

    def _go_on_after_upgrade(self) -> None:
        """Read on in HTTP/1.1, since this server ignores an ``Upgrade``.

        httptools takes what follows the head for the other protocol. So a new parser gets a head
        that only says how long the body is.
        """
        method, before = self._parser.get_method(), (self._target, self._headers, self._head_bytes)
        keeps_open = self._parser.should_keep_alive()
        self._parser = HttpRequestParser(self)
        if self.stage is Stage.BODY:
            length = before[1].get("content-length")
            framing = f"Content-Length: {length}" if length else "Transfer-Encoding: chunked"
            closing = "" if keeps_open else "Connection: close\r\n"
            head = f"{method.decode()} / HTTP/1.1\r\nHost: -\r\n{closing}{framing}\r\n\r\n"
            self._parser.feed_data(head.encode())
            self._target, self._headers, self._head_bytes = before
            self.is_continue_awaited = "expect" in self._headers


def _has_body(headers: dict[str, str]) -> bool:
    return "transfer-encoding" in headers or headers.get("content-length", "0").strip("0") != ""


def _refusal_of(error: HttpParserError) -> HttpError:
    """The answer to what httptools cannot read."""
    reason = str(error)
    if isinstance(error, HttpParserInvalidMethodError):
        return HttpError(501, "there is no such method")
    if "HTTP version" in reason or "PRI" in reason:
        return HttpError(505, "this server speaks HTTP/1.1")
    return HttpError(400, f"this is no request of HTTP/1.1: {reason}")


# --- targets --------------------------------------------------------------------------------------


def _parts_of(target: bytes) -> tuple[tuple[str, ...], dict[str, str]]:
    """The segments of the path, and the query, both decoded."""
    text = target.decode("latin-1")
    if _PLAIN.fullmatch(text):
        return tuple(text[1:].split("/")), {}
    if not text.startswith("/"):  # It names the host as well, as for a proxy.
        text = "/" + text.partition("://")[2].partition("/")[2]
    path, _, query = text.partition("?")
    segments = path[1:].split("/")
    if not segments[-1]:
        segments.pop()
    if "%" in path or "+" in path:
        segments = [_decoded(segment) for segment in segments]
    return tuple(segments), _query_of(query) if query else {}


def _query_of(query: str) -> dict[str, str]:
    pairs = (part.partition("=") for part in query.split("&") if part)
    return {_decoded(name): _decoded(value) for name, _, value in pairs}


def _decoded(text: str) -> str:
    """``text`` without percent-encoding. Bytes that are no UTF-8 become lone surrogates."""
    raw = unquote_to_bytes(text.replace("+", " "))
    return raw.decode("utf-8", "surrogateescape")
