"""Parses the JSON document of a transaction. Does no I/O.

The parser rejects unknown, repeated and contradictory fields, because a condition that it ignored
would turn a compare-and-set into an overwrite. There are two steps, so that a node can check the
user's rights before an error reveals a bucket's codec:

    parse_document   validates everything that does not depend on the buckets.
    encode_parts     encodes the values for their buckets.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType
from msgspec.structs import replace

from dynamo_py.causality import decode_context
from dynamo_py.client.properties import TTL_S_MAX
from dynamo_py.client.updates.expiry import ENDLESS, lifetime_of
from dynamo_py.client.values.codecs import codec_named
from dynamo_py.errors import InvalidRequest
from dynamo_py.server.http.riak.fields import CONTENT_TYPE, CONTENT_TYPE_FORM
from dynamo_py.server.http.riak.readable import check_readable
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.transactions import KEYS_MAX, CommitPart
from dynamo_py.wire.keys import routing_key

DOCUMENT_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a document. It leaves room for indentation and base64 around 1 MiB of values."""
CONTENT_TYPE_BYTES_MAX = 1024
"""Maximum size of a content type. A GET returns it in a header, whose size HTTP clients limit."""

# These rules are only for the OpenAPI document. The parser checks them with clearer errors.
_BUCKET = Meta(extra_json_schema={"pattern": "^strong/"})
_NOT_EMPTY = Meta(extra_json_schema={"minLength": 1})
_TTL = Meta(extra_json_schema={"exclusiveMinimum": 0, "maximum": TTL_S_MAX})


class TransactionKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One key, with a condition, a write, or both.

    The key is `key` or `key_base64`. A condition is `context` (the `X-Riak-Vclock` of a read) or
    `if_absent`. A write is `value` (any JSON), `text`, `value_base64` or `delete`. A new value may
    have a `content_type`, and a `ttl` in seconds or `never`.
    """

    bucket: Annotated[str, _BUCKET]
    key: Annotated[str, _NOT_EMPTY] | UnsetType = UNSET
    key_base64: Annotated[str, _NOT_EMPTY] | UnsetType = UNSET
    context: str | UnsetType = UNSET
    if_absent: bool = False
    value: Raw = msgspec.field(default_factory=Raw)
    text: str | UnsetType = UNSET
    value_base64: str | UnsetType = UNSET
    delete: bool = False
    content_type: Annotated[str, Meta(max_length=CONTENT_TYPE_BYTES_MAX)] | UnsetType = UNSET
    ttl: Annotated[float, _TTL] | Literal["never"] | UnsetType = UNSET


class TransactionDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Keys of strong buckets. If all conditions hold, all writes are applied atomically."""

    keys: Annotated[list[TransactionKey], Meta(min_length=1, max_length=KEYS_MAX)]


class ParsedKey(NamedTuple):
    """A valid item of a document, whose value has not been checked against its bucket's codec."""

    bucket: str
    part: CommitPart
    is_json: bool
    """Whether the value was given as JSON, instead of as the exact bytes to store."""


def parse_document(data: bytes) -> list[ParsedKey]:
    """Parse a document in UTF-8, UTF-16 or UTF-32. Raises `InvalidRequest`."""
    if len(data) > DOCUMENT_BYTES_MAX:
        raise InvalidRequest(f"the document has over {DOCUMENT_BYTES_MAX} bytes: split it")
    try:
        text = data.decode(json.detect_encoding(data))
        document = msgspec.json.decode(text, type=TransactionDocument)
        json.loads(text, object_pairs_hook=_check_unique)  # msgspec accepts repeated fields.
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest(
            f'the document is not of the form {{"keys": [{{"bucket": …, "key": …, …}}]}}:'
            f" {str(error)[:200]}"
        ) from None
    parsed: list[ParsedKey] = []
    for index, item in enumerate(document.keys):
        with _in_item(index):
            part = _part_of(item)
            if any(each.part.key == part.key for each in parsed):
                raise InvalidRequest("this key is repeated: give each key one item")
        parsed.append(ParsedKey(item.bucket, part, bool(item.value)))
    return parsed


def encode_parts(
    parsed: Sequence[ParsedKey], properties_of: Callable[[str], BucketProperties]
) -> list[CommitPart]:
    """Return the parts in the document's order. Raises `InvalidRequest` if a codec rejects one."""
    parts = []
    for index, item in enumerate(parsed):
        with _in_item(index):
            parts.append(_encoded(item, properties_of(item.bucket).codec))
    return parts


def _encoded(item: ParsedKey, codec: str) -> CommitPart:
    """Return the item's part, with its value checked or converted for the bucket's ``codec``.

    Exact bytes are only checked. A JSON value is converted for a CBOR bucket, and gets a JSON
    content type by default in a bucket without a codec.
    """
    part = item.part
    if part.value is None:
        return part
    if not item.is_json:
        check_readable(part.value, item.bucket, codec or "raw")
    elif codec == "cbor":
        if b"json" in part.fields.get(CONTENT_TYPE, b"").partition(b";")[0].lower():
            raise InvalidRequest(f"bucket {item.bucket} stores values as CBOR: omit content_type")
        value = codec_named("json").decode(part.value)
        return replace(part, value=codec_named(codec).encode(value))
    elif codec != "json":  # Without a content type, a GET would guess that a number is plain text.
        return replace(part, fields={CONTENT_TYPE: b"application/json"} | part.fields)
    return part


@contextmanager
def _in_item(index: int) -> Iterator[None]:
    try:
        yield
    except InvalidRequest as error:
        raise InvalidRequest(f"keys[{index}]: {error.message}") from None


def _check_unique(fields: list[tuple[str, object]]) -> None:
    names = set()
    for name, _ in fields:
        if name in names:
            raise ValueError(f"the field {name!r} is repeated")
        names.add(name)


def _part_of(item: TransactionKey) -> CommitPart:
    """Convert one item of the document to a put, a delete, or a condition without a write."""
    key, context, value = _key_of(item), _context_of(item), _value_of(item)
    if value is not None:
        ttl = None if item.ttl is UNSET else item.ttl
        lifetime = ENDLESS if ttl == "never" else lifetime_of(ttl)
        return CommitPart(
            key,
            context,
            writes=True,
            value=value,
            ttl_ms=lifetime.ttl_ms,
            expires_ms=lifetime.expires_ms,
            fields=_fields_of(item),
        )
    if item.ttl is not UNSET or item.content_type is not UNSET:
        raise InvalidRequest("ttl and content_type need a new value")
    if context is None and not item.delete:
        raise InvalidRequest("the item has no effect: add context, if_absent, value or delete")
    return CommitPart(key, context, writes=item.delete)


def _key_of(item: TransactionKey) -> bytes:
    if item.key is not UNSET and item.key_base64 is UNSET:
        return routing_key(item.bucket, item.key)
    if item.key_base64 is not UNSET and item.key is UNSET:
        return routing_key(item.bucket, _from_base64("key_base64", item.key_base64))
    raise InvalidRequest("give either key or key_base64")


def _context_of(item: TransactionKey) -> bytes | None:
    """Return the item's condition: a context, ``b""`` for "has no value", or None for none."""
    if item.context is UNSET:
        return b"" if item.if_absent else None
    if item.if_absent:
        raise InvalidRequest("give context or if_absent, not both")
    try:
        context = _from_base64("context", item.context)
        decode_context(context)  # This only validates it.
    except InvalidRequest:
        raise InvalidRequest(
            "context is invalid: copy it from `dyn-cli get --json`, or from the header"
            " X-Riak-Vclock (not ETag)"
        ) from None
    return context


def _value_of(item: TransactionKey) -> bytes | None:
    """Return the bytes that the item writes, or None if it has no new value."""
    values = []
    if item.value:  # It is not decoded, so that numbers keep all their digits.
        values.append(msgspec.json.format(bytes(item.value), indent=-1))  # -1 removes whitespace.
    if item.text is not UNSET:
        values.append(item.text.encode())
    if item.value_base64 is not UNSET:
        values.append(_from_base64("value_base64", item.value_base64))
    if len(values) > 1 or (values and item.delete):
        raise InvalidRequest("give only one of value, text, value_base64 and delete")
    return values[0] if values else None


def _fields_of(item: TransactionKey) -> dict[str, bytes]:
    kind = item.content_type
    if kind is UNSET:
        return {}
    if not (kind.isascii() and kind.isprintable() and CONTENT_TYPE_FORM.fullmatch(kind)):
        raise InvalidRequest("content_type must be of the form type/subtype")
    return {CONTENT_TYPE: kind.encode()}


def _from_base64(field: str, text: str) -> bytes:
    """Decode standard base64, which HTTP sends, or URL-safe base64, which `dyn-cli` prints."""
    try:
        return base64.b64decode(
            text.replace("-", "+").replace("_", "/") + "=" * (-len(text) % 4), validate=True
        )
    except ValueError:
        raise InvalidRequest(f"{field} is not base64") from None
