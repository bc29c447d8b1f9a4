"""Converts the result of a get into an HTTP response with one value, several siblings, or 404.

In a bucket that merges siblings by field, the context may carry a *baseline*: a description of the
fields that the client has read, from which a later write can tell which of them have changed.
"""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Iterator, Mapping
from functools import lru_cache

import mmh3
import msgspec

from dynamo_py.causality import Record, Sibling, SiblingWithFields, decode_record, encode_context
from dynamo_py.causality.data_types import data_type_of, merged_state
from dynamo_py.causality.field_changes import baseline_of, digests_of, with_baseline
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.causality.hlc import milliseconds, timestamp_at
from dynamo_py.causality.visibility import visible_values
from dynamo_py.client.problems.undone_deletes import log_undone_delete, suspect_kind
from dynamo_py.client.results import dot_text
from dynamo_py.client.values.codecs import value_of
from dynamo_py.client.values.standard_json import standard_json
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.config import BY_FIELD
from dynamo_py.errors import UNREADABLE
from dynamo_py.server.http.protocol.exchange import TEXT, HttpRequest, HttpResponse
from dynamo_py.server.http.protocol.responses import GZIP_TAG, clean, http_date, weights_in
from dynamo_py.server.http.riak import dates, fields
from dynamo_py.server.http.riak.conditions import has_conditions, refusal
from dynamo_py.storage.replica.conflicts import have_different_terms, shown_key
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Fetched

INSPECTED_BYTES_MAX = 256 * 1024
"""Maximum size of a value whose content type is guessed by inspecting its bytes."""
VCLOCK_BYTES_MAX = 2048
"""Maximum size of a context with a baseline of fields, because proxies limit header sizes."""

_LATEST_MS = 2**48
"""A time that is later than any timestamp."""
CACHE_SIZE = 1024
CACHED_BYTES_MAX = 2048
"""Maximum size of a record whose decoded form is cached. The cache holds `CACHE_SIZE` records.
Decoding a record again would take longer than all other HTTP processing of a get."""

_CONTENT_TYPE_OF_CODEC = {"json": "application/json", "cbor": "application/cbor"}
_BINARY = "application/octet-stream"

_VALUE_HEADERS = (
    "Vary: Accept-Encoding\r\nContent-Security-Policy: sandbox\r\n"
    "X-Content-Type-Options: nosniff\r\n"
)
"""Headers sent with every value. A stored value may be a web page, so it is sandboxed. Otherwise a
browser would treat it as one of the node's own pages, which may write data and change the cluster.
"""


class RiakValue(msgspec.Struct, frozen=True, eq=False):
    """One value of a key, with its HTTP headers."""

    body: bytes
    tag: str
    """The value's ``ETag``, without quotes."""
    modified_s: int
    lines: str
    """The value's preformatted header lines, except for ``ETag`` and ``Link``."""
    links: str = ""
    """The ``Link`` header that was stored with the value."""

    @property
    def content_type(self) -> str:
        """The value's content type, which is always its first header line."""
        return self.lines.partition("\r\n")[0].removeprefix("Content-Type: ")


class RiakObject:
    """The visible values of a key, together with its causal context."""

    def __init__(self, stored: bytes | None, now_ms: int, properties: BucketProperties) -> None:
        """``stored`` is the key's encoded record, or None if there is no record."""
        record = Record() if stored is None else decode_record(stored)
        siblings = visible_values(record, now_ms, is_last_write_wins(properties))
        self.suspect_kind = suspect_kind(record, now_ms, is_last_write_wins(properties))
        """The kind of value if a race may have made it wrong, and otherwise an empty string."""
        self.expires = any(sibling.expires_ms for sibling in record.siblings)
        """Whether a sibling has an expiry time, so that the visible values depend on ``now_ms``."""
        self.is_deleted = bool(record.siblings) and not siblings
        """Whether the key has no value, but still has a tombstone or an expired value."""
        self.context = encode_context(record.context()) if record.siblings else b""
        self.vclock = self.context
        """The content of ``X-Riak-Vclock``, which is the context and possibly a baseline."""
        count_before_merge = len(siblings)
        if properties.resolver == BY_FIELD:
            unmerged, siblings = siblings, merged_by_field(siblings)
            if len(siblings) < len(unmerged) and have_different_terms(unmerged):
                self.suspect_kind = self.suspect_kind or "terms"
            self.vclock = _with_small_baseline(self.context, record, siblings)
        self.validator_s = 0
        """In a strong bucket, the date that conditions are compared with; otherwise 0."""
        is_strong = record.vector.number != 0  # Only strong keys have a version number.
        if is_strong and len(siblings) == 1:
            self.validator_s = dates.validator_s(record)
            # Give the value this date as its timestamp, so that `Last-Modified` shows it.
            dated = timestamp_at(self.validator_s * 1000)
            siblings = (msgspec.structs.replace(siblings[0], timestamp=dated),)
        if len(siblings) > 1:
            # Each plain sibling is a value. Those of a counter, set or map merge into one value.
            plain = [sibling for sibling in siblings if not _data_type_of(sibling)]
            self.values = [_value_of(each, now_ms, properties) for each in plain]
            self.values += _merged(siblings, now_ms)
        else:
            self.values = [_value_of(siblings[0], now_ms, properties)] if siblings else []
        is_crdt = len(self.values) == 1 and any(map(_data_type_of, siblings))
        if len(siblings) < count_before_merge or (is_crdt and len(record.siblings) > 1):
            # An older sibling that arrives late also changes the merged value, and so does a
            # tombstone beside a CRDT. The ETag must therefore depend on all siblings.
            self.values = [msgspec.structs.replace(self.values[0], tag=self._tag_of_all())]

    def _tag_of_all(self) -> str:
        return f"{mmh3.hash64(self.context, signed=False)[0]:016x}"

    @property
    def tag(self) -> str | None:
        """The unquoted ``ETag`` of the only value or of all siblings, or None without a value."""
        if len(self.values) == 1:
            return self.values[0].tag
        return self._tag_of_all() if self.values else None

    @property
    def modified_s(self) -> int:
        """The Unix time at which the newest value was written."""
        return max((value.modified_s for value in self.values), default=0)

    def refusal(
        self, request: HttpRequest, *, is_read: bool, value: RiakValue | None = None
    ) -> int | None:
        """Evaluate the request's conditions against ``value``, or by default the whole object.

        See `dynamo_py.server.http.riak.conditions.refusal`.
        """
        if not has_conditions(request.headers):
            return None
        subject = value or self
        modified_s = self.validator_s or subject.modified_s
        return refusal(request.headers, tag=subject.tag, modified_s=modified_s, is_read=is_read)

    def response(self, request: HttpRequest, up: str) -> HttpResponse:
        """Return the HTTP response for a get, or for a write with ``returnbody=true``.

        ``up`` is the bucket's URL path, which the response links to.
        """
        lines = ""
        values = self.values
        if self.context:
            lines = f"X-Riak-Vclock: {b2a_base64(self.vclock, newline=False).decode()}\r\n"
        if "vtag" in request.query:  # The client selects one sibling by its ETag.
            asked = request.query["vtag"].removesuffix(GZIP_TAG)
            values = [each for each in values if each.tag == asked]
        if not values:
            if self.is_deleted:
                lines += "X-Riak-Deleted: true\r\n"
            return HttpResponse(404, b"not found\n", {"Content-Type": TEXT}, lines)
        if len(values) == 1:
            value = values[0]
            status = self.refusal(request, is_read=True, value=value) or 200
            lines += f'{value.lines}ETag: "{value.tag}"\r\n{_link(value, up)}{_VALUE_HEADERS}'
            return HttpResponse(status, b"" if status == 412 else value.body, lines=lines)
        return self._siblings_response(request, values, up, lines)

    def _siblings_response(
        self, request: HttpRequest, values: list[RiakValue], up: str, lines: str
    ) -> HttpResponse:
        """Return the response for several ``values``. ``lines`` are the header lines so far."""
        status = self.refusal(request, is_read=True) or 300
        modified = http_date(self.modified_s)
        lines += f'ETag: "{self.tag}"\r\nLast-Modified: {modified}\r\n'
        lines += "Vary: Accept, Accept-Encoding\r\n"
        if status == 412:
            return HttpResponse(status, lines=lines)
        if _prefers_multipart(request):
            boundary = f"sibling-{self.tag}"
            kind = f"multipart/mixed; boundary={boundary}"
            body = b"".join(_parts(values, boundary, up))
            return HttpResponse(status, body, {"Content-Type": kind}, lines)
        tags = "".join(f"{value.tag}\n" for value in values)
        return HttpResponse(status, f"Siblings:\n{tags}".encode(), {"Content-Type": TEXT}, lines)


def _with_small_baseline(context: bytes, record: Record, merged: tuple[Sibling, ...]) -> bytes:
    """Add the baseline of fields to ``context``, if the result fits into a header."""
    # A baseline requires parsing the values, which would take too long for a large one.
    if any(len(each.value or b"") > INSPECTED_BYTES_MAX for each in merged):
        return context
    baseline = baseline_of(record, merged, digests_of)
    extended = context if baseline is None else with_baseline(context, baseline)
    return extended if len(extended) <= VCLOCK_BYTES_MAX else context


def found_in(key: bytes, reply: Fetched, properties: BucketProperties) -> RiakObject:
    """Decode the reply to a get of ``key``, and warn if a race may have made its value wrong."""
    found = _object_in(reply, properties)
    if found.suspect_kind:
        log_undone_delete(shown_key(key), found.suspect_kind, reply.now_ms)
    return found


def _object_in(reply: Fetched, properties: BucketProperties) -> RiakObject:
    """Decode the reply to a get into a `RiakObject`. Results for small records are cached."""
    stored = reply.record
    if stored is not None and len(stored) <= CACHED_BYTES_MAX:
        cached = _cached_object(stored, properties)
        # The dates of a cached object are not capped at the current time. See `_modified_s`.
        if cached is not None and cached.modified_s * 1000 <= reply.now_ms:
            return cached
    return RiakObject(stored, reply.now_ms, properties)


@lru_cache(CACHE_SIZE)
def _cached_object(stored: bytes, properties: BucketProperties) -> RiakObject | None:
    """Return the object for any time of reading, or None if it can expire and so depends on it."""
    found = RiakObject(stored, _LATEST_MS, properties)
    return None if found.expires else found


def _value_of(sibling: Sibling, now_ms: int, properties: BucketProperties) -> RiakValue:
    """Convert one sibling to a value with its HTTP headers."""
    body = sibling.value or b""
    metadata: Mapping[str, bytes] = {}
    if type(sibling) is SiblingWithFields:
        if data_type_of(sibling):
            return _merged((sibling,), now_ms)[0]
        metadata = dict(sibling.fields)
    modified_s = _modified_s(sibling, now_ms)
    kind = _text(metadata, fields.CONTENT_TYPE) if metadata else ""
    # In a bucket without this codec, a value with a content type is opaque, as it is in Riak.
    if properties.codec == "json" and (not kind or "json" in kind.lower()):
        body = standard_json(body)
    lines = (
        f"Content-Type: {kind or _guessed_type(body, properties)}\r\n"
        f"Last-Modified: {http_date(modified_s)}\r\n"
    )
    if not metadata:
        return RiakValue(body, dot_text(sibling.dot), modified_s, lines)
    lines += "".join(
        [f"{clean(name)}: {clean(value)}\r\n" for name, value in _from_fields(metadata)]
    )
    return RiakValue(body, dot_text(sibling.dot), modified_s, lines, _text(metadata, fields.LINKS))


def _data_type_of(sibling: Sibling) -> str:
    return data_type_of(sibling) if type(sibling) is SiblingWithFields else ""


def _modified_s(sibling: Sibling, now_ms: int) -> int:
    """Return the sibling's ``Last-Modified`` time, capped at ``now_ms`` (RFC 9110, 8.8.2.1).

    The cap is needed because the timestamp may come from a clock that was ahead.
    """
    return min(milliseconds(sibling.timestamp), now_ms) // 1000


def _merged(siblings: tuple[Sibling, ...], now_ms: int) -> list[RiakValue]:
    """Merge the CRDT siblings into one JSON value for each data type (counter, set or map)."""
    # The last sibling of each type supplies the ETag and date. Plain values have the type "".
    latest = {_data_type_of(sibling): sibling for sibling in siblings}
    return [
        RiakValue(
            msgspec.json.encode(value_of(kind, merged_state(siblings, kind))),
            dot_text(sibling.dot),
            _modified_s(sibling, now_ms),
            "Content-Type: application/json\r\n",
        )
        for kind, sibling in latest.items()
        if kind
    ]


def _guessed_type(body: bytes, properties: BucketProperties) -> str:
    """Guess the content type of a value that a Python client stored without one."""
    if (known := _CONTENT_TYPE_OF_CODEC.get(properties.codec)) is not None:
        return known
    if len(body) > INSPECTED_BYTES_MAX:
        return _BINARY
    try:
        if body[:1] in (b"{", b"[", b'"'):
            # This only validates the JSON.
            msgspec.json.decode(body, type=msgspec.Raw)
            return "application/json"
    except UNREADABLE:
        pass
    try:
        body.decode()
    except UnicodeDecodeError:
        return _BINARY
    return TEXT


def _text(metadata: Mapping[str, bytes], name: str) -> str:
    return clean(metadata.get(name, b"").decode("latin-1"))


def _from_fields(metadata: Mapping[str, bytes]) -> Iterator[tuple[str, str]]:
    """Yield the headers for a value's stored encoding, user metadata and index terms."""
    for name, value in metadata.items():
        text = value.decode("latin-1")
        if name == fields.CONTENT_ENCODING:
            yield "Content-Encoding", text
        elif name.startswith(fields.METADATA):
            yield f"X-Riak-Meta-{name.removeprefix(fields.METADATA)}", text
        elif name.startswith(fields.INDEX):
            yield f"X-Riak-Index-{name.removeprefix(fields.INDEX)}", text


def _link(value: RiakValue, up: str) -> str:
    """Return the ``Link`` header line, with the value's own links and a link to its bucket."""
    return f'Link: {value.links}{", " if value.links else ""}<{up}>; rel="up"\r\n'


def _prefers_multipart(request: HttpRequest) -> bool:
    """Return whether to send siblings as ``multipart/mixed`` rather than as a text list of tags.

    The client must rank multipart at least as high as plain text. A get must accept multipart
    explicitly, whereas a write with ``returnbody=true`` receives it unless ``Accept`` excludes it.
    """
    weights = weights_in(request.headers.get("accept", "*/*"))
    by_default = 0 if request.method in ("GET", "HEAD") else weights.get("*/*", 0)
    mixed = weights.get("multipart/mixed", weights.get("multipart/*", by_default))
    return mixed > 0 and mixed >= weights.get("text/plain", 0)


def _parts(values: list[RiakValue], boundary: str, up: str) -> Iterator[bytes]:
    for value in values:
        head = f"Etag: {value.tag}\r\n{value.lines}{_link(value, up)}"
        yield f"\r\n--{boundary}\r\n{head}\r\n".encode("latin-1", "replace")
        yield value.body
    yield f"\r\n--{boundary}--\r\n".encode()
