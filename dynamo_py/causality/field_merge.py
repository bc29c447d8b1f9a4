"""Merges siblings that are JSON objects, field by field. This module is pure.

Every possible field of a sibling has a time (see `dynamo_py.causality.field_times`) and a JSON
text, which is empty if the field is absent. The merge takes the greatest (time, length, text) for
each field. A maximum is commutative, associative and idempotent, and so is the merge. Texts are
copied without decoding, so numbers stay exact.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.field_times import (
    LAST_REPLACED,
    OBJECT_FIELDS_MAX,
    FieldTimes,
    all_changed_at,
    dated,
    encode_times,
    field_id,
    times_of,
    valid_times_in,
)
from dynamo_py.causality.siblings import (
    NEVER_EXPIRES,
    TIMES_FIELD,
    Sibling,
    SiblingWithFields,
    with_fields,
)
from dynamo_py.errors import UNREADABLE

Members = dict[str, bytes]
"""The JSON text of each field of an object, by name."""

_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_at = json.JSONDecoder().raw_decode
_quote = json.JSONEncoder(ensure_ascii=False).encode
_TOKEN = re.compile(r"[^\s,:]")


def members_of(data: bytes) -> Members | None:
    """Split a JSON object into its fields. Return None for other data, or for too many fields."""
    try:
        try:
            members = {name: bytes(text) for name, text in _decode_members(data).items()}
        except msgspec.ValidationError:
            return None
        except msgspec.DecodeError:
            # msgspec rejects NaN and Infinity, so try again with Python's own parser.
            members = _nonstandard_members(data.decode())
    except (*UNREADABLE, ValueError):
        return None
    return members if len(members) <= OBJECT_FIELDS_MAX else None


def _nonstandard_members(text: str) -> Members:
    """Split an object that contains NaN or Infinity, as Python's json module writes them."""
    if not isinstance(json.loads(text), dict):
        raise ValueError("not an object")
    parts = []  # The texts of the names and of the values, alternating.
    end = text.index("{") + 1
    # Skip white space, commas and colons, and let the decoder find the end of each JSON text.
    while (token := _TOKEN.search(text, end)) and token[0] != "}":
        _, end = _decode_at(text, token.start())
        parts.append(text[token.start() : end])
    names, values = parts[::2], parts[1::2]
    return {json.loads(name): value.encode() for name, value in zip(names, values, strict=True)}


def object_of(members: Members, mark: bytes = b"") -> bytes:
    """Join fields to a JSON object, with the whitespace ``mark`` before its last bracket."""
    pairs = (
        _quote(name).encode(errors="backslashreplace") + b":" + text
        for name, text in members.items()
    )
    return b"{" + b",".join(pairs) + mark + b"}"


def mark_of(data: bytes) -> bytes:
    """Return the whitespace that says which library of a typed bucket encoded ``data``, if any."""
    return data[-3:-1] if data[-3:-1] in (b" \t", b"\t ") else b""


def objects_among(values: Sequence[Sibling]) -> list[Sibling]:
    """Return the values that have fields, which leaves out CRDTs and data other than objects."""
    plain = (each for each in values if not data_type_of(each))
    return [each for each in plain if members_of(each.value or b"") is not None]


def merged_by_field(
    values: Sequence[Sibling], split: Callable[[bytes], Members | None] = members_of
) -> tuple[Sibling, ...]:
    """Merge the live ``values`` of a key, oldest first, into one sibling.

    The result has the identity of the newest value, and expires with the last value. Returns
    ``values`` unchanged unless all of them are JSON objects.

    ``split`` parses a value into its fields, or returns None if the value is no object.
    """
    if len(values) < 2 or any(map(data_type_of, values)):
        return tuple(values)
    timed, untimed = [], []
    for sibling in values:
        if (members := split(sibling.value or b"")) is None:
            return tuple(values)
        times = times_of(sibling, map(field_id, members))
        # A backup or export gives a sibling without times one time for all fields.
        is_restored = times.latest < sibling.timestamp
        has_one_time = is_restored and {times.absent, *times.by_id.values()} == {times.latest}
        if valid_times_in(sibling) and not has_one_time:
            timed.append((members, times))
        else:
            untimed.append((members, times))
    # A sibling without field times has changed all fields, so only the last of them counts.
    # Restored siblings share one timestamp, and the stable sort then keeps their order.
    last_untimed = sorted(untimed, key=lambda each: each[1].latest)[-1:]
    members, times = _joined(last_untimed + timed)
    # A typed bucket marks a value with whitespace to say which library has encoded it. Keep the
    # newest such mark.
    marks = (mark_of(each.value or b"") for each in reversed(values))
    value = object_of(members, next(filter(None, marks), b""))
    # For each named field, such as the content type, the newest sibling that has it wins.
    fields = {name: content for each in values for name, content in each.value_fields.items()}
    fields[TIMES_FIELD] = encode_times(times, value, set(map(field_id, members)))
    expiries_ms = [each.expires_ms for each in values]
    expires_ms = NEVER_EXPIRES if NEVER_EXPIRES in expiries_ms else max(expiries_ms)
    merged = replace(values[-1], value=value, expires_ms=expires_ms)
    return (with_fields(merged, fields),)


def _joined(versions: Sequence[tuple[Members, FieldTimes]]) -> tuple[Members, FieldTimes]:
    """Merge the fields of several versions. A field whose latest change removed it is omitted."""
    # First find the latest time of each field, then take its text from a version with that time.
    all_times = [times for _, times in versions]
    ids = {each for times in all_times for each in times.by_id}
    by_id = {each: max([times.of(each) for times in all_times]) for each in ids}
    merged: Members = {}
    for members, times in versions:
        for name, text in members.items():
            field = field_id(name)
            # Empty text means absent. Among changes with the same time, the longer text wins.
            rival = merged.setdefault(name, b"")
            is_latest_change = times.of(field) == by_id[field]
            if is_latest_change and (len(text), text) > (len(rival), rival):
                merged[name] = text
    absent = max(times.absent for times in all_times)
    latest = max(times.latest for times in all_times)
    return {name: text for name, text in merged.items() if text}, FieldTimes(by_id, absent, latest)


def doubtful_removals(values: Sequence[Sibling]) -> set[str]:
    """Return the fields that the merge omits only because a sibling has forgotten its removals.

    That sibling may have removed such a field, or may never have seen it.
    """
    if not any(LAST_REPLACED in each.value_fields.get(TIMES_FIELD, b"") for each in values):
        return set()
    versions = []
    for sibling in values:
        members = members_of(sibling.value or b"") or {}
        versions.append((members, times_of(sibling, map(field_id, members))))
    certain = [(each, times._replace(absent=times.of(LAST_REPLACED))) for each, times in versions]
    return _joined(certain)[0].keys() - _joined(versions)[0].keys()


def with_explicit_times(values: Sequence[Sibling]) -> Sequence[Sibling]:
    """Return ``values`` in a form whose merge does not depend on the siblings' timestamps.

    Backups and exports need this, because the siblings of a key are restored with one timestamp.
    """
    if len(values) < 2 or not any(map(valid_times_in, values)):
        return values
    return list(map(with_own_times, values))


def with_own_times(sibling: Sibling) -> Sibling:
    """Return ``sibling`` with the field times that its timestamp implies, unless it is a CRDT."""
    if data_type_of(sibling):
        return sibling
    timestamp, value = sibling.original_timestamp, sibling.value or b""
    content = valid_times_in(sibling) or encode_times(all_changed_at(timestamp), value, ())
    fields = dict(sibling.fields) if type(sibling) is SiblingWithFields else {}
    return with_fields(sibling, fields | {TIMES_FIELD: dated(content, timestamp)})
