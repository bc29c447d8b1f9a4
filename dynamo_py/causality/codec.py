"""Records and contexts as bytes: on disk, on the wire, and as clients keep them.

One byte with the format's number, then positional MessagePack. The decoder accepts exactly the
types of `dynamo_py.causality.siblings` and no trailing bytes. Equal objects are equal bytes, so
replicas are compared by bytes alone.

    format 1  records and contexts without attempts; still read
    format 2  records without named fields, and all contexts
    format 3  records with a sibling that has named fields

A record is written in the lowest of formats 2 and 3 that can hold it. So what an older release
wrote keeps its bytes, and an older reader meets format 3 only where named fields are used.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from dynamo_py.causality.attempts import Attempt
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.siblings import (
    NOTHING_SEEN,
    Context,
    Record,
    Sibling,
    SiblingWithFields,
    with_fields,
)
from dynamo_py.causality.version_vector import VersionVector
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import UNREADABLE, InvalidRequest, ProtocolError, WrongState
from dynamo_py.runtime.large_values import Segments, encode_in_segments, without_large
from dynamo_py.runtime.process_limits import msgpack_encode

FORMAT = b"\x02"
WITHOUT_ATTEMPTS = b"\x01"
"""Format 1: records and contexts without attempts."""
WITH_FIELDS = b"\x03"
"""Format 3: records with named fields."""


class _RecordWithFields(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A record of format 3, before its siblings without fields are told apart."""

    vector: VersionVector
    siblings: tuple[SiblingWithFields, ...]
    retired: tuple[bytes, ...]
    superseded: tuple[Attempt, ...]


class _Numbered(msgspec.Struct, array_like=True):
    """The first field of a record. Its decoder skips the rest."""

    vector: VersionVector


_encode = msgpack_encode()
_numbered = msgspec.msgpack.Decoder(_Numbered)
_records = msgspec.msgpack.Decoder(Record)
_records_with_fields = msgspec.msgpack.Decoder(_RecordWithFields)
_contexts = msgspec.msgpack.Decoder(Context)


def encode_record(record: Record) -> bytes:
    """The canonical bytes of ``record``."""
    number, large = FORMAT, None
    for sibling in record.siblings:
        if type(sibling) is SiblingWithFields:
            number = WITH_FIELDS
        if sibling.value is not None and len(sibling.value) >= LARGE_VALUE_BYTES:
            large = sibling
    if large is None:
        return number + _encode(record)
    segments = encode_in_segments(_encode, partial(_with_value, record, large), large.value or b"")
    # Joined with the number at once: one copy, not two.
    return Segments(number + segments.before, segments.value, segments.after).joined()


def _with_value(record: Record, sibling: Sibling, value: Any) -> Record:
    """``record`` with another value in place of that of ``sibling``."""
    changed = msgspec.structs.replace(sibling, value=value)
    siblings = tuple(changed if each is sibling else each for each in record.siblings)
    return msgspec.structs.replace(record, siblings=siblings)


def decode_record(data: bytes) -> Record:
    """The record in ``data``; raises `ProtocolError` if it is not exactly one."""
    if data[:1] not in (FORMAT, WITHOUT_ATTEMPTS):
        if data[:1] == WITH_FIELDS:
            return _decode_with_fields(data)
        raise ProtocolError(f"a record of format {data[:1].hex()}; this release reads 01 to 03")
    try:
        record = _records.decode(memoryview(data)[1:])
    except UNREADABLE as error:
        raise ProtocolError(f"not a record: {error}") from None
    if record.superseded and data[:1] == WITHOUT_ATTEMPTS:
        raise ProtocolError("not a record: one of format 01 remembers no attempts")
    return record


def decode_outline(data: bytes) -> Record:
    """As `decode_record`, but one large value may be empty: for whoever does not read values."""
    if len(data) < LARGE_VALUE_BYTES or has_fields(data):
        return decode_record(data)
    return decode_record(without_large(data, start=1))


def _decode_with_fields(data: bytes) -> Record:
    try:
        found = _records_with_fields.decode(memoryview(data)[1:])
    except UNREADABLE as error:
        raise ProtocolError(f"not a record: {error}") from None
    siblings = tuple(with_fields(s, dict(s.fields)) for s in found.siblings)
    record = Record(found.vector, siblings, found.retired, found.superseded)
    if encode_record(record) != data:
        raise ProtocolError("not a record: its named fields are not sorted, or there are none")
    return record


def number_of(record: bytes | None) -> int:
    """Return the number of an encoded record of a strong bucket; 0 if there is none."""
    return 0 if record is None else _numbered.decode(memoryview(record)[1:]).vector.number


def has_fields(data: bytes) -> bool:
    """Whether the encoded record ``data`` has named fields, which release 0.1 cannot read."""
    return data[:1] == WITH_FIELDS


def without_fields(data: bytes) -> bytes:
    """The encoded record ``data`` as release 0.1 reads it.

    Raises `WrongState` for a counter, a set or a map, which it would take for the value.
    """
    if not has_fields(data):
        return data
    record = decode_record(data)
    for sibling in record.siblings:
        if type(sibling) is SiblingWithFields and TYPE_FIELD in dict(sibling.fields):
            raise WrongState("this key holds a counter, set or map: use a client of release 0.2")
    siblings: tuple[Sibling, ...] = tuple(with_fields(s, {}) for s in record.siblings)
    return encode_record(msgspec.structs.replace(record, siblings=siblings))


def encode_context(context: Context) -> bytes:
    """The canonical bytes of ``context``."""
    return FORMAT + _encode(context)


def decode_context(data: bytes) -> Context:
    """The context in ``data`` (empty bytes: nothing seen); raises `InvalidRequest`.

    It comes from a client, so only bytes that `encode_context` gives, or gave in format 1, are
    accepted: a vector in another form would spread, and equal replicas would differ by bytes.
    """
    if not data:
        return NOTHING_SEEN
    try:
        context = _contexts.decode(memoryview(data)[1:])
        if context.is_canonical() and (
            data == encode_context(context) or data == _as_before(context)
        ):
            return context
    except UNREADABLE:
        pass
    raise InvalidRequest("this is not a context: pass on, unchanged, what a get or a put returned")


def _as_before(context: Context) -> bytes:
    """The bytes of ``context`` in format 1, without its attempts."""
    return WITHOUT_ATTEMPTS + _encode((context.vector, context.timestamp))
