"""The binary encoding of records and contexts, which is used on disk, on the wire and by clients.

An encoding is one byte with the format number, followed by MessagePack with positional fields. The
decoder accepts exactly the types in `dynamo_py.causality.siblings`, and rejects trailing bytes.
Equal objects encode to equal bytes, so replicas can be compared without decoding them.

    format 1  records and contexts without attempts; read but no longer written
    format 2  records without named fields, and all contexts
    format 3  records with a sibling that has named fields, such as a content type

A record is written in format 3 only if format 2 cannot represent it. Records written by an older
release therefore keep the same bytes, and an older reader encounters format 3 only if named fields
are in use.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from dynamo_py.causality.attempts import Attempt
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.causality.resets import reconciled
from dynamo_py.causality.siblings import (
    EXPIRY_FIELD,
    NOTHING_SEEN,
    ORIGIN_FIELD,
    RESETS_FIELD,
    Context,
    Record,
    Sibling,
    SiblingWithFields,
    with_field,
    with_fields,
    without_stamp,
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
NUMBER_COUNT_BITS = 40
"""Number of low bits in a strong record's number that count within its Paxos ballot."""


class _RecordWithFields(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A decoded record of format 3, in which even siblings without fields are
    `SiblingWithFields`."""

    vector: VersionVector
    siblings: tuple[SiblingWithFields, ...]
    retired: tuple[bytes, ...]
    superseded: tuple[Attempt, ...]


class _VectorOnly(msgspec.Struct, array_like=True):
    """Only the first field of a record, its version vector. Decoding skips the other fields."""

    vector: VersionVector


_encode = msgpack_encode()
_vectors = msgspec.msgpack.Decoder(_VectorOnly)
_records = msgspec.msgpack.Decoder(Record)
_records_with_fields = msgspec.msgpack.Decoder(_RecordWithFields)
_contexts = msgspec.msgpack.Decoder(Context)


def encode_record(record: Record) -> bytes:
    """Encode a record. Equal records always produce the same bytes."""
    # One pass chooses the format (2, or 3 for named fields), and looks for a large value.
    format_number = FORMAT
    large_sibling = None
    for sibling in record.siblings:
        if type(sibling) is SiblingWithFields:
            format_number = WITH_FIELDS
        if sibling.value is not None and len(sibling.value) >= LARGE_VALUE_BYTES:
            large_sibling = sibling
    if large_sibling is None:
        return format_number + _encode(record)
    # Encode everything around the large value separately, so that the encoder does not copy it.
    with_value = partial(_with_value, record, large_sibling)
    segments = encode_in_segments(_encode, with_value, large_sibling.value or b"")
    # Join the format number in the same step, so that the large value is copied only once.
    return Segments(format_number + segments.before, segments.value, segments.after).joined()


def _with_value(record: Record, sibling: Sibling, value: Any) -> Record:
    """Return a copy of ``record`` in which the value of ``sibling`` is replaced by ``value``."""
    changed = msgspec.structs.replace(sibling, value=value)
    siblings = tuple(changed if each is sibling else each for each in record.siblings)
    return msgspec.structs.replace(record, siblings=siblings)


def decode_record(data: bytes) -> Record:
    """Decode a record. Raises `ProtocolError` unless ``data`` is exactly one valid record."""
    number = data[:1]
    # Formats 1 and 2 share a decoder, because format 1 only lacks the last field, ``superseded``.
    if number != FORMAT:
        if number == WITH_FIELDS:
            return _decode_with_fields(data)
        if number != WITHOUT_ATTEMPTS:
            raise ProtocolError(f"a record of format {number.hex()}; this release reads 01 to 03")
    try:
        record = _records.decode(memoryview(data)[1:])
    except UNREADABLE as error:
        raise ProtocolError(f"not a record: {error}") from None
    if number != FORMAT and record.superseded:
        raise ProtocolError("not a record: one of format 01 remembers no attempts")
    return record


def decode_outline(data: bytes) -> Record:
    """Decode a record for a caller that does not need its values.

    This works like `decode_record`, except that one large value may be replaced by empty bytes.
    """
    if len(data) < LARGE_VALUE_BYTES:
        return decode_record(data)
    outline = decode_record(without_large(data, start=1))
    names = {name for s in outline.siblings if type(s) is SiblingWithFields for name, _ in s.fields}
    # Other fields can be large themselves, or make the value a CRDT, on which visibility depends.
    return outline if names <= {EXPIRY_FIELD, ORIGIN_FIELD} else decode_record(data)


def _decode_with_fields(data: bytes) -> Record:
    """Decode a record of format 3. Raises `ProtocolError` unless its encoding is canonical."""
    try:
        found = _records_with_fields.decode(memoryview(data)[1:])
    except UNREADABLE as error:
        raise ProtocolError(f"not a record: {error}") from None
    siblings: tuple[Sibling, ...] = found.siblings
    for each in found.siblings:
        if not each.fields or each.fields != tuple(sorted(dict(each.fields).items())):
            # This sorts the fields, and turns a sibling without any back into a plain `Sibling`.
            siblings = tuple(with_fields(s, dict(s.fields)) for s in found.siblings)
            break
    record = Record(found.vector, siblings, found.retired, found.superseded)
    checked = record
    if len(siblings) == 1 and len(siblings[0].value or b"") >= LARGE_VALUE_BYTES:
        # Encoding a large value takes milliseconds, so check only the bytes around it.
        checked, data = _with_value(record, siblings[0], b""), without_large(data, start=1)
    if encode_record(checked) != data:
        raise ProtocolError("not a record: its named fields are not sorted, or there are none")
    return record


def number_of(record: bytes | None) -> int:
    """Return the version number of an encoded record from a strong bucket, or 0 for None."""
    return 0 if record is None else _vectors.decode(memoryview(record)[1:]).vector.number


def has_fields(data: bytes) -> bool:
    """Return whether the encoded record has named fields, which release 0.1 cannot read."""
    return data[:1] == WITH_FIELDS


def without_fields(data: bytes) -> bytes:
    """Remove the named fields from an encoded record, so that release 0.1 can read it.

    Raises `WrongState` if the record holds a counter, a set or a map, because release 0.1 would
    mistake the CRDT's internal state for the value.
    """
    if not has_fields(data):
        return data
    record = decode_record(data)
    for sibling in record.siblings:
        if type(sibling) is SiblingWithFields and TYPE_FIELD in dict(sibling.fields):
            raise WrongState("this key holds a counter, set or map: use a client of release 0.2")
    siblings: tuple[Sibling, ...] = tuple(with_fields(s, {}) for s in record.siblings)
    return encode_record(msgspec.structs.replace(record, siblings=siblings))


def without_expiry_stamps(data: bytes) -> bytes:
    """Remove the expiry stamps from an encoded record. Release 0.3 would back them up."""
    if not has_fields(data) or EXPIRY_FIELD.encode() not in data:
        return data
    record = decode_record(data)
    siblings = tuple(map(without_stamp, record.siblings))
    return encode_record(msgspec.structs.replace(record, siblings=siblings))


def without_marks(data: bytes) -> bytes:
    """Apply the resets of a record, and remove them and the origins. 0.6 would back them up."""
    if not has_fields(data) or not (RESETS_FIELD.encode() in data or ORIGIN_FIELD.encode() in data):
        return data
    record = decode_record(data)
    siblings = tuple(
        with_field(with_field(each, RESETS_FIELD, b""), ORIGIN_FIELD, b"")
        for each in reconciled(record.siblings)
    )
    return encode_record(msgspec.structs.replace(record, siblings=siblings))


def encode_context(context: Context) -> bytes:
    """Encode a context. Equal contexts always produce the same bytes."""
    return FORMAT + _encode(context)


def decode_context(data: bytes) -> Context:
    """Decode a context that a client has sent. Empty bytes mean that the client has seen nothing.

    Raises `InvalidRequest` unless ``data`` is exactly the canonical encoding, in the current format
    or in format 1. A version vector in any other form would spread to the replicas, and replicas
    with equal content would then have different bytes.
    """
    if not data:
        return NOTHING_SEEN
    try:
        context = _contexts.decode(memoryview(data)[1:])
        if context.is_canonical() and (
            data == encode_context(context) or data == _encode_format_1(context)
        ):
            return context
    except UNREADABLE:
        pass
    raise InvalidRequest("this is not a context: pass on, unchanged, what a get or a put returned")


def _encode_format_1(context: Context) -> bytes:
    """Encode ``context`` in format 1, which omits its attempts."""
    return WITHOUT_ATTEMPTS + _encode((context.vector, context.timestamp))
