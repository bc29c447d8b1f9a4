"""Parses Riak's HTTP responses: their framing, multipart siblings and streamed key listings.

The standard library is unsuitable for this. `http.client` fails on more than 100 headers and drops
any headers after an unusual name, and `email` parses values that look like mail messages instead of
leaving them intact. The functions here open no connections, run in linear time, and raise
`BadResponse` for any malformed input.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO, NamedTuple

import msgspec

from dynamo_py.config import KEY_BYTES_MAX
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak import fields
from dynamo_py.server.http.riak.written import fields_of
from dynamo_py.storage.replica.index.fields import header_texts
from dynamo_py.wire.client.backups import SavedValue

HEAD_BYTES_MAX = 1024 * 1024
"""Maximum size of a response's headers, and of the headers of all its siblings combined."""
TOKEN_BYTES_MAX = 6 * KEY_BYTES_MAX + 2
"""Maximum length of a key in a JSON listing, where escaping may turn each byte into six."""
COUNTER = "application/riak_counter"
"""The content type of a Riak 1.4-style counter, which is stored without a bucket type."""
_PIECE_BYTES = 64 * 1024
_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3}) ?([^\r\n]*)\r\n")
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,15})(?:;[^\r\n]*)?\r\n")
_BOUNDARY = re.compile(r'boundary="?([^";\s]{1,70})', re.IGNORECASE)
_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_TOKEN = re.compile(rb'[ \t\r\n]*+("(?:[^"\\]++|\\.)*+"|[^"])', re.DOTALL)
_METADATA, _INDEX = "x-riak-meta-", "x-riak-index-"
_STORED = ("content-type", "content-encoding", "link")
_RIAK_HEADERS = {"etag", "last-modified", "x-riak-vclock", "x-riak-deleted"}
_TRANSPORT_HEADERS = re.compile(
    r"accept-ranges|access-control-.*|alt-svc|connection|content-length|date"
    r"|content-security-policy|keep-alive|referrer-policy|server|set-cookie|vary|via"
    r"|strict-transport-security|transfer-encoding|x-(cache|content-type-options|envoy-.*"
    r"|frame-options|request-id|xss-protection)"
)
"""Matches the names of headers that a server or proxy adds to a response, which are not imported.

Riak returns metadata that was written by Protocol Buffers clients as headers without a prefix.
Names that could plausibly be such metadata, like ``expires``, are therefore not listed here.
"""
_LISTING = {
    ("start", b"{"): "name",
    ("name", b'"keys"'): "colon",
    ("colon", b":"): "array",
    ("array", b"["): "first",
    ("first", b"]"): "end",
    ("next", b"]"): "end",
    ("next", b","): "key",
    ("end", b"}"): "start",
    ("end", b","): "flag",
}
"""The state machine that parses a streamed key listing. It maps a state and a token to the next
state. Tokens that are keys are handled separately."""
_decode_key = msgspec.json.Decoder(str).decode

Headers = list[tuple[str, str]]
"""HTTP headers in their original order, with lower-case names and values decoded as Latin-1. A line
without a colon has an empty name."""


class BadResponse(Exception):
    """A response from Riak is malformed or truncated, or it reports an error."""


class TooLarge(BadResponse):
    """A response is larger than the caller allows."""


class Head(NamedTuple):
    """The status line and headers of an HTTP response."""

    status: int
    reason: str
    headers: Headers

    def get(self, name: str) -> str:
        """Return the first value of a header, or an empty string."""
        return next((text for each, text in self.headers if each == name), "")

    @property
    def is_framed(self) -> bool:
        """Whether the body has a length or chunked encoding, so that a complete body can be
        distinguished from a broken connection."""
        return bool(self.get("transfer-encoding") or self.get("content-length"))

    @property
    def is_degraded(self) -> bool:
        """Whether a dynamo-py node says that its result may be incomplete."""
        return self.get("x-dynamo-degraded") == "true"


class RiakSibling(NamedTuple):
    """One value (sibling) of a Riak object, with its headers."""

    headers: Headers
    body: bytes


# --- framing --------------------------------------------------------------------------------------


def read_head(stream: BinaryIO) -> Head:
    """Read a response's status line and headers. Raises `ConnectionError` if the connection closes
    before any data arrives."""
    line = stream.readline(_PIECE_BYTES)
    if not line:
        raise ConnectionError("it closed the connection")
    if (status := _STATUS.fullmatch(line)) is None:
        raise BadResponse("the answer is not HTTP")
    # Start with the status line's line break, so that an empty block of headers also ends.
    lines = bytearray(b"\r\n")
    while not lines.endswith(b"\r\n\r\n"):
        if len(lines) > HEAD_BYTES_MAX:
            raise BadResponse(f"the headers have more than {HEAD_BYTES_MAX} bytes")
        if not (line := stream.readline(_PIECE_BYTES)):
            raise BadResponse("the answer is cut off")
        lines += line
    return Head(int(status[1]), status[2].decode("latin-1"), _headers(bytes(lines[2:-4])))


def _headers(block: bytes) -> Headers:
    headers = []
    for line in block.decode("latin-1").split("\r\n") if block else ():
        name, colon, text = line.partition(":")
        headers.append((name.lower(), text.strip(" \t")) if colon else ("", line))
    return headers


def body_pieces(stream: BinaryIO, head: Head) -> Iterator[bytes]:
    """Yield the body in pieces of bounded size."""
    # In chunked encoding, each chunk starts with its size, and a size of 0 ends the body.
    if head.get("transfer-encoding"):
        while True:
            if (chunk := _CHUNK.fullmatch(stream.readline(_PIECE_BYTES))) is None:
                raise BadResponse("the answer is cut off")
            size_bytes = int(chunk[1], 16)
            yield from _exactly(stream, size_bytes)
            if stream.read(2) != b"\r\n":
                raise BadResponse("the answer is cut off")
            if not size_bytes:
                return
    elif length := head.get("content-length"):
        if re.fullmatch(r"[0-9]{1,18}", length) is None:
            raise BadResponse("the answer has an invalid Content-Length")
        yield from _exactly(stream, int(length))
    else:
        while piece := stream.read(_PIECE_BYTES):
            yield piece


def _exactly(stream: BinaryIO, left_bytes: int) -> Iterator[bytes]:
    while left_bytes:
        if not (piece := stream.read(min(left_bytes, _PIECE_BYTES))):
            raise BadResponse("the answer is cut off")
        left_bytes -= len(piece)
        yield piece


def read_body(stream: BinaryIO, head: Head, bytes_max: int) -> bytes:
    """Read a whole body; raises `TooLarge` as soon as it exceeds ``bytes_max``."""
    body = bytearray()
    for piece in body_pieces(stream, head):
        body += piece
        if len(body) > bytes_max:
            raise TooLarge(f"it has more than {bytes_max} bytes")
    return bytes(body)


# --- key listings ---------------------------------------------------------------------------------


def listed_keys(pieces: Iterable[bytes], *, is_framed: bool) -> Iterator[str]:
    """Yield the keys in a streamed listing, which is a sequence of objects like ``{"keys":["a"]}``.

    Riak reports a timeout with a final ``{"error":…}`` object, even though the status is 200. A
    complete listing ends with an object that has no keys. If ``is_framed`` is false, that object is
    required, because nothing else shows that the body is complete. dynamo-py's own nodes add
    ``"degraded":true`` to that object if keys may be missing.
    """
    state, has_ended = "start", False
    tokens = _tokens(pieces)
    for token in tokens:
        if state in ("first", "key") and token.startswith(b'"'):
            try:
                key = _decode_key(token)
            except msgspec.DecodeError, UnicodeDecodeError:
                raise BadResponse("it has a key that is not UTF-8") from None
            yield key
            state = "next"
        elif (state, token) in _LISTING:
            if token == b"]":
                # In the state "first", no key has followed the "[" yet, so this list is empty.
                has_ended = state == "first"
            state = _LISTING[state, token]
        elif token == b'"error"' and next(tokens, b"") == b":":
            error = next(tokens, b"")[:200].decode(errors="replace")
            raise BadResponse(f"it ends with the error {error}")
        elif (state, token) == ("flag", b'"degraded"'):
            raise BadResponse("the source's listing is degraded, and may lack keys")
        else:
            raise BadResponse("it is not a list of keys")
    if state != "start" or not (is_framed or has_ended):
        raise BadResponse("the answer is cut off")


def _tokens(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Split JSON into tokens: each string as a whole, and every other non-whitespace character by
    itself."""
    pending, scanned_bytes = bytearray(), 0
    stream = iter(pieces)
    has_more = True
    while has_more:
        # Rescan only after the buffer has doubled, which keeps the time linear even if a long
        # string arrives in tiny pieces.
        while has_more and len(pending) <= 2 * scanned_bytes:
            piece = next(stream, None)
            has_more = piece is not None
            pending += piece or b""
        data, at = bytes(pending), 0
        while (match := _TOKEN.match(data, at)) is not None:
            at = match.end()
            yield match[1]
        pending = bytearray(data[at:].lstrip(b" \t\r\n"))
        scanned_bytes = len(pending)
        if scanned_bytes > TOKEN_BYTES_MAX:
            raise BadResponse(f"it has a key of more than {KEY_BYTES_MAX} bytes")
    if pending:
        raise BadResponse("the answer is cut off")


# --- objects --------------------------------------------------------------------------------------


def siblings_in(head: Head, body: bytes) -> list[RiakSibling]:
    """Return the siblings in a response with status 200 (one value) or 300 (several), including
    tombstones."""
    if head.status != 300:
        own = [
            (name, text) for name, text in head.headers if not _TRANSPORT_HEADERS.fullmatch(name)
        ]
        return [RiakSibling(own, body)]
    return _multipart_siblings(head, body)


def _multipart_siblings(head: Head, body: bytes) -> list[RiakSibling]:
    """Split a ``multipart/mixed`` body into its parts."""
    if (boundary := _BOUNDARY.search(head.get("content-type"))) is None:
        raise BadResponse("its siblings did not come as multipart/mixed")
    # Each part follows a line "--BOUNDARY", and the line "--BOUNDARY--" closes the last part.
    dashes = b"--" + boundary[1].encode("latin-1")
    last_delimiter = b"\r\n" + dashes + b"--"
    closing = body.rfind(last_delimiter)
    if closing < 0 or body[closing + len(last_delimiter) :].strip():
        raise BadResponse("its siblings are cut off")
    delimiter = b"\r\n" + dashes + b"\r\n"
    # The first delimiter may lack its leading line break.
    opening = delimiter if body.startswith(delimiter) else delimiter.removeprefix(b"\r\n")
    start = len(opening)
    if not body.startswith(opening) or start > closing:
        raise BadResponse("its siblings do not start with their boundary")
    siblings, head_bytes = [], 0
    while start <= closing:
        stop = body.find(delimiter, start, closing)
        stop = closing if stop < 0 else stop
        # Include the delimiter's line break, because a part may have no headers.
        blank = body.find(b"\r\n\r\n", start - 2, stop)
        if blank < 0:
            raise BadResponse("the headers of a sibling do not end")
        # Limit the size of all parts' headers together. The 4 bytes are the blank line.
        head_bytes += blank - start + len(delimiter) + 4
        if head_bytes > HEAD_BYTES_MAX:
            raise BadResponse(f"the headers have more than {HEAD_BYTES_MAX} bytes")
        siblings.append(RiakSibling(_headers(body[start:blank]), body[blank + 4 : stop]))
        start = stop + len(delimiter)
    return siblings


def values_in(head: Head, body: bytes) -> tuple[list[SavedValue], str]:
    """Return the values of a Riak object, excluding tombstones, and a description of any metadata
    that could not be preserved."""
    # In a multipart sibling, Riak writes one header line per index term. dynamo-py's own nodes,
    # whose boundaries start with "sibling-", join the terms on one line, as Riak does in a response
    # with status 200.
    has_line_per_term = head.status == 300 and "boundary=sibling-" not in head.get("content-type")
    values, losses = [], []
    for sibling in siblings_in(head, body):
        if ("x-riak-deleted", "true") not in sibling.headers:
            found, lost = _fields(sibling.headers, has_line_per_term=has_line_per_term)
            values.append(SavedValue(sibling.body, 0, found))
            losses += lost
    # Report at most three distinct losses.
    return values, "; ".join(list(dict.fromkeys(losses))[:3])


def _fields(headers: Headers, *, has_line_per_term: bool) -> tuple[dict[str, bytes], list[str]]:
    """Convert a sibling's headers to metadata fields. Return the fields, and a message for each
    header that could not be preserved."""
    lines: dict[str, list[str]] = {}
    losses = []
    for name, text in headers:
        if not _NAME.fullmatch(name) or _CONTROL.search(text):
            losses.append("metadata that is not a valid HTTP header is left out")
        elif name in _STORED or name.startswith((_METADATA, _INDEX)):
            lines.setdefault(name, []).append(text)
        elif name not in _RIAK_HEADERS:  # Metadata written over Protocol Buffers has no prefix.
            lines.setdefault(_METADATA + name, []).append(text)
    metadata: dict[str, bytes] = {}
    for name, texts in lines.items():
        joined = ", ".join(texts)
        try:
            # Convert each header as the HTTP API would in a put, which needs some content type.
            request = HttpRequest("PUT", (), headers={"content-type": "a/b", name: joined})
            converted = fields_of(request)
        except HttpError:
            losses.append(f"the header {name[:80]} is not valid here and is left out")
            continue
        if name != "content-type":
            # Remove the placeholder "a/b" again.
            del converted[fields.CONTENT_TYPE]
        metadata |= converted
        is_index = has_line_per_term and name.startswith(_INDEX)
        # Each line was one index term. Check that splitting the joined text gives as many terms.
        if is_index and len(header_texts(name, joined.encode("latin-1"))) != len(texts):
            losses.append(f"a term of {name[:80]} is empty, or is split at a comma")
    return metadata, losses
