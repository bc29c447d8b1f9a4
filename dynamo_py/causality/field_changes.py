"""Finds the fields that a write changes, by comparing it with a `Baseline`. This module is pure.

The version that a client has read may be gone by the time of its put. Its context therefore carries
the baseline: `WITH_BASELINE`, followed by MessagePack of the ordinary context and the `Baseline`.

A *baseline* has the time of the last change to each field of a JSON object, and a hash (*digest*)
of each field's content. It may also have *notes* on how the reader's codec has shown the object. A
note is the id of a field that no object has, listed with the time of absent fields. It therefore
changes no time and is never stored, and a client of release 0.5 can use the context.
"""

from __future__ import annotations

import decimal
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from dynamo_py.causality.attempts import TIMESTAMP_BYTES, timestamp_of
from dynamo_py.causality.codec import decode_context
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.field_merge import members_of, merged_by_field, objects_among
from dynamo_py.causality.field_times import (
    FieldTimes,
    all_changed_at,
    encode_times,
    field_id,
    short_hash,
    times_of,
)
from dynamo_py.causality.hlc import later
from dynamo_py.causality.siblings import TIMES_FIELD, Record, Sibling
from dynamo_py.errors import UNREADABLE, ConditionFailed, InvalidRequest

WITH_BASELINE = b"\x04"
"""The format number of a context that carries a baseline."""

Digests = Mapping[bytes, bytes]
"""A hash of the content of each field, by field id."""


class Baseline(NamedTuple):
    """The version of an object from which a writer starts."""

    times: FieldTimes
    digests: Digests

    def has_note(self, note: bytes) -> bool:
        """Return whether the baseline has this note."""
        return note in self.times.by_id

    def with_notes(self, notes: Iterable[bytes]) -> Baseline:
        """Return the baseline with more notes."""
        by_id = {**self.times.by_id, **dict.fromkeys(notes, self.times.absent)}
        return self._replace(times=self.times._replace(by_id=by_id))


class FieldChange(NamedTuple):
    """The record of one write's changes."""

    fields: dict[str, bytes]
    """The named fields to send with the write."""
    result: Baseline
    """The written version, whose changes are still dated `THIS_WRITE`."""

    def context_after(self, context: bytes) -> bytes:
        """Add the written version to the ``context`` that the write has returned."""
        seen = decode_context(context).seen
        # ``seen`` lists write attempts, each a timestamp followed by a write id. The newest belongs
        # to this write. If the write was retried, its changes date from its first attempt.
        write_id = seen[-1][TIMESTAMP_BYTES:] if seen else b""
        attempts = [each for each in seen if each[TIMESTAMP_BYTES:] == write_id]
        times = self.result.times.written_at(min(map(timestamp_of, attempts), default=0))
        return with_baseline(context, Baseline(times, self.result.digests))


def _number(text: str) -> float:
    number = float(text)  # A JavaScript client writes 1.0 back as 1, which is not a change.
    return int(number) if number.is_integer() else number


def _exact_number(text: str) -> object:
    """Return the same as `_number`, or a stand-in with all digits if a float would lose some."""
    rounded = repr(float(text))
    if rounded == text or (exact := _EXACT.create_decimal(text)) == decimal.Decimal(rounded):
        return _number(text)
    return {"\0number": str(_EXACT.normalize(exact))}


_EXACT = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, traps=[])
_parse_rounded = json.JSONDecoder(parse_float=_number).decode
_parse_exactly = json.JSONDecoder(parse_float=_exact_number).decode
canonical_json = json.JSONEncoder(sort_keys=True).encode
_decode_context = msgspec.msgpack.Decoder(tuple[bytes, Baseline]).decode


def digests_of(
    data: bytes, normalize: Callable[[Any], Any] | None = None, *, as_floats: bool = False
) -> Digests | None:
    """Hash the fields of a JSON object, ignoring its formatting. Return None for other data.

    Set ``as_floats`` for a writer that reads fractions as floats, so that rounding is not a change.

    ``normalize`` converts the parsed object before its fields are hashed.
    """
    try:
        parse = _parse_rounded if as_floats else _parse_exactly
        document = parse(data.decode())
        if not isinstance(document, dict):
            return None
        if normalize:
            document = normalize(document)
        return {field_id(name): _digest_of(content) for name, content in document.items()}
    except ValueError, RecursionError:
        return None


def _digest_of(content: object) -> bytes:
    text = canonical_json(content) if type(content) in (dict, list) else ascii(content)
    return short_hash(text.encode())


def baseline_of(
    record: Record, merged: Sequence[Sibling], digests: Callable[[bytes], Digests | None]
) -> Baseline | None:
    """Return the baseline for the result of `merged_by_field`, or None if that is no object.

    ``merged`` is that result for the values of ``record``. ``digests`` hashes a value's fields.
    """
    if not merged:  # The fields of a deleted or expired value count as removed.
        # Date their removal just after the record's latest write.
        return Baseline(all_changed_at(later(0, record.timestamp())), {})
    value = merged[0].value or b""
    # Values that could not be merged, a CRDT, and data other than an object have no fields.
    if len(merged) > 1 or data_type_of(merged[0]) or (members := members_of(value)) is None:
        return None
    found = digests(value)
    return None if found is None else Baseline(times_of(merged[0], map(field_id, members)), found)


def baseline_covered_by(
    context: bytes, record: Record, now_ms: int, digests: Callable[[bytes], Digests | None]
) -> Baseline:
    """Recover the baseline of an ordinary ``context`` from the version to which it belongs.

    Raises `ConditionFailed` unless ``record`` is exactly that version and has not expired, and
    `InvalidRequest` if its value has no ``digests``. Any guess could undo another writer's edit.
    """
    seen = decode_context(context).vector
    values = record.values(now_ms)
    # The writer may or may not have seen a value that has expired.
    is_expired = not values and any(each.value is not None for each in record.siblings)
    is_same_version = seen.descends(record.vector) and record.vector.descends(seen)
    if is_expired or not is_same_version:
        raise ConditionFailed(
            "the key has a different version, and this context does not show which fields"
            " you have edited: read the key again, and repeat the edit"
        )
    if (baseline := baseline_of(record, merged_by_field(objects_among(values)), digests)) is None:
        raise InvalidRequest(
            "cannot tell which fields you have edited, because the stored value is invalid after"
            " merging: use overwrite to replace every field"
        )
    return baseline


def changed_fields(before: Digests, after: Digests) -> set[bytes]:
    """Return the ids of the fields that were added, removed or given new content."""
    return {each for each, _ in before.items() ^ after.items()}


def change_of(before: Baseline, digests: Digests | None, data: bytes) -> FieldChange | None:
    """Record a write that stores ``data``. Return None if ``data`` is no JSON object."""
    if digests is None or members_of(data) is None:
        return None
    return recorded_change(before.times, changed_fields(before.digests, digests), digests, data)


def recorded_change(
    times: FieldTimes, changed: set[bytes], digests: Digests, data: bytes
) -> FieldChange:
    """Record a write that stores the JSON object ``data``, and has ``changed`` some fields.

    The other fields keep their ``times``. ``digests`` describes the new value as the writer sees
    it, which may omit stored fields.
    """
    present = set(map(field_id, members_of(data) or ()))
    times = times.after_change(changed, present)
    return FieldChange({TIMES_FIELD: encode_times(times, data, present)}, Baseline(times, digests))


def with_baseline(context: bytes, baseline: Baseline) -> bytes:
    """Return an encoded context that also carries ``baseline``."""
    times = baseline.times._replace(by_id=dict(sorted(baseline.times.by_id.items())))
    digests = dict(sorted(baseline.digests.items()))
    return WITH_BASELINE + msgspec.msgpack.encode((context, (times, digests)))


def split_context(data: bytes) -> tuple[bytes, Baseline | None]:
    """Return the ordinary context in ``data``, and its baseline if it has one."""
    if data[:1] != WITH_BASELINE:
        return data, None
    try:
        return _decode_context(data[1:])
    except UNREADABLE:
        return data, None  # The node rejects it, like any other invalid context.
