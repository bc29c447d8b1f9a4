"""Applies ``resolver="fields"`` to a client's reads and writes.

Siblings are merged as stored JSON, before the codec decodes the result. Changes, in contrast, are
found by comparing values as the codec shows them, so that a model's defaults are not changes.

A *digest* is the hash of one field's content. A *baseline* holds the digests and change times of
the fields that a client has read. It travels in the context, so that a put can tell which fields it
changes. A value's *form* is the way in which its library stores bytes and durations, and its *mark*
records that form (see `dynamo_py.client.values.stored_forms`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, Sibling, decode_record
from dynamo_py.causality.field_changes import (
    Baseline,
    Digests,
    FieldChange,
    baseline_covered_by,
    baseline_of,
    change_of,
    digests_of,
    split_context,
    with_baseline,
)
from dynamo_py.causality.field_merge import Members, mark_of, members_of, merged_by_field, object_of
from dynamo_py.causality.field_times import THIS_WRITE, FieldTimes, all_changed_at, field_id
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.results import Context, Fetched, Stored, fetched
from dynamo_py.client.siblings import without_unreadable_losers
from dynamo_py.client.updates.expiry import ttl_of
from dynamo_py.client.values.codecs import Codec
from dynamo_py.client.values.shapes import shape_of
from dynamo_py.errors import InvalidRequest, PermissionDenied, QuorumNotMet, UnreadableValue
from dynamo_py.wire.client import values as wire

DEFAULT_CHECKS_MAX = 64
"""Maximum number of new fields that a write checks for having their default value."""

ReadKey = Callable[[], Awaitable[wire.Fetched]]


def refuse_codec(codec: Codec) -> None:
    """Raise `InvalidRequest` if the values of ``codec`` can never be merged by field."""
    if codec.name == "cbor":
        raise InvalidRequest(
            'the resolver "fields" merges JSON objects: use codec="json" or model='
        )


def fetched_by_field(key: str | bytes, reply: wire.Fetched, codec: Codec) -> Fetched:
    """Build the result of a get, with the merged value and a context that has its baseline."""
    record = _record_in(reply)
    values = live_values(record, reply.now_ms)
    # Siblings in different forms are converted to the model's form before they are merged.
    has_one_form = codec.mark is None or _have_one_form(values)
    split = members_of if has_one_form else partial(_in_own_form, codec)
    merged = merged_by_field(values, split)
    found = None  # Stays None unless the siblings merge into a value that the codec accepts.
    # Fewer values than before mean that the siblings were merged into one.
    if len(merged) < len(values):
        data = merged[0].value or b""
        if not has_one_form and codec.mark is not None:
            data = object_of(members_of(data) or {}, codec.mark.value)
        # If the model rejects the combination, the application has to choose among the siblings.
        with suppress(UnreadableValue):
            found = _with_value(fetched(key, reply, bytes), codec.decode(data), codec)
    if found is None:
        found = fetched(key, reply, codec.decode, False, codec.are_same)  # No last-write-wins.
    # Siblings that remain have no single baseline.
    if len(found.values) > 1:
        return found
    baseline = baseline_of(record, merged, partial(digests_as_read, codec, found.one()))
    if baseline is None:
        return found
    return replace(found, context=Context(with_baseline(found.context.data, baseline)))


def _have_one_form(values: Sequence[Sibling]) -> bool:
    """Return whether all values have the same mark (see `dynamo_py.client.values.stored_forms`)."""
    return len({mark_of(each.value or b"") for each in values}) < 2


def _with_value(encoded: Fetched, value: Any, codec: Codec) -> Fetched:
    chosen = replace(encoded.siblings[-1], value=value, ttl=ttl_of(encoded))
    found = without_unreadable_losers(replace(encoded, chosen=()), codec.decode)
    return replace(found, chosen=(chosen,))


def _in_own_form(codec: Codec, data: bytes) -> Members | None:
    """Split stored JSON into its fields, and convert those that the model knows to its form.

    Returns None if the value is not a JSON object, or does not fit the model.
    """
    try:
        stored = members_of(data)
        own = members_of(codec.encode(codec.decode(data))) or {}
    except InvalidRequest:
        return None
    if stored is None:
        return None
    return {name: own.get(name, text) for name, text in stored.items()}


def merged_data(reply: wire.Fetched) -> list[bytes]:
    """Return the stored JSON from which an update takes the fields that its model does not know."""
    values = live_values(_record_in(reply), reply.now_ms)
    if _have_one_form(values):
        values = merged_by_field(values)
    return [each.value or b"" for each in values]


def digests_as_read(codec: Codec, value: Any, data: bytes) -> Digests | None:
    """Return the digests of ``value``, which ``codec`` stores as ``data``."""
    if codec.digests is not None:
        return codec.digests(value)
    return digests_of(data, as_floats=codec.name == "json")


def _digests_of_stored(codec: Codec, data: bytes) -> Digests | None:
    try:
        return digests_as_read(codec, codec.decode(data), data)
    except InvalidRequest:
        return None


def recovered_baseline(context: bytes, reply: wire.Fetched, codec: Codec) -> Baseline:
    """Return the baseline of a context that has none. Raises like `baseline_covered_by`."""
    digests = partial(_digests_of_stored, codec)
    return baseline_covered_by(context, _record_in(reply), reply.now_ms, digests)


async def prepared_put(
    context: bytes, codec: Codec, value: Any, data: bytes, read: ReadKey
) -> tuple[bytes, FieldChange | None]:
    """Return the data and the changes of a put that has a ``context`` or creates the key.

    During a deployment, the stored value, the context and ``value`` can each come from a different
    model. A field that the user could not see must then keep its stored content.
    """
    if members_of(data) is None:  # Only a JSON object has fields.
        return data, None
    # ``before`` is the baseline: the fields as the client has read them.
    _, before = split_context(context)
    if before is None:
        before = await _read_baseline(context, codec, read)
    # Without a model (which provides ``digests``) or any earlier field, no field is hidden.
    if codec.digests is None or not before.digests:
        return data, recorded(before, codec, value, data)
    if (digests := codec.digests(value)) is None:
        return data, None
    # Two kinds of field must not count as changed: stored fields that the model does not know, and
    # new fields that the model has filled in with their defaults.
    stored_ids = {*before.times.by_id, *before.digests}
    unknown = _unknown_to(codec.model, stored_ids - digests.keys())
    defaulted = set(_defaults(codec, data, digests, before.digests))
    # In these cases, ``data`` may lack stored content, so read the key and copy that content.
    hides_stored_field = not defaulted.isdisjoint(before.times.by_id)
    if unknown or hides_stored_field or _has_nested_class(codec.model):
        data = _with_stored_fields(codec, data, merged_data(await read()), defaulted)
    before = before._replace(digests=_without(before.digests, unknown))
    return data, change_of(before, _without(digests, defaulted), data)


async def _read_baseline(context: bytes, codec: Codec, read: ReadKey) -> Baseline:
    """Return the version from which a put starts. Without a ``context``, it creates the key."""
    if context:
        return recovered_baseline(context, await read(), codec)
    # If the key was deleted, the new value must count as later than that delete. The read serves
    # only this purpose, so a creation can succeed without it.
    with suppress(PermissionDenied, QuorumNotMet):
        if deleted := baseline_of(_record_in(await read()), (), digests_of):
            return deleted
    return Baseline(all_changed_at(0), {})


def _without(digests: Digests, ids: set[bytes]) -> Digests:
    return {each: digest for each, digest in digests.items() if each not in ids}


def _unknown_to(model: object, ids: set[bytes]) -> set[bytes]:
    """Return the ``ids`` of the fields that no instance of ``model`` can have."""
    # A model may be a union of several types. An "open" type accepts fields of any name.
    kinds = shape_of(model).members()
    if not ids or any(kind.is_open for kind in kinds):
        return set()
    fields = [field for kind in kinds for field, _ in kind.fields]
    return ids - {field_id(name) for each in fields for name in (each.stored, each.attribute)}


def _has_nested_class(model: object) -> bool:
    """Return whether a value can have nested unknown fields, which no context lists."""
    # Look at the types of the model's fields and items. A type that has fields is a class.
    kinds = shape_of(model).members()
    inner = [shape for kind in kinds for _, shape in kind.fields]
    inner += [shape for kind in kinds for shape in kind.items]
    return any(each.fields for shape in inner for each in shape.all_shapes())


def _with_stored_fields(codec: Codec, data: bytes, stored: list[bytes], unset: set[bytes]) -> bytes:
    """Copy the ``unset`` fields and the unknown fields from the ``stored`` values that fit."""
    members = members_of(data) or {}
    readable = []
    for each in stored:
        # This skips a stored value that the model cannot decode.
        if own := _in_own_form(codec, each):
            members |= {name: text for name, text in own.items() if field_id(name) in unset}
            readable.append(each)
    data = object_of(members, mark_of(data))
    codec.decode(data)  # Raises `UnreadableValue` if the model rejects the combination.
    return codec.keep_unknown(data, readable) if codec.keep_unknown and readable else data


def recorded(before: Baseline, codec: Codec, value: Any, data: bytes) -> FieldChange | None:
    """Record the change from ``before`` to ``value``, which is stored as ``data``."""
    digests = digests_as_read(codec, value, data)
    # If the key is new, fields that merely have the model's default are not changes.
    if digests and not before.digests and codec.model is not None:
        before = before._replace(digests=_defaults(codec, data, digests, {}))
    return change_of(before, digests, data)


def replacement(codec: Codec, value: Any, data: bytes) -> FieldChange | None:
    """Describe a write that replaces the whole value, so that every field counts as changed.

    Readers assume that of a value without a record of its changes, so no record is sent.
    """
    digests = digests_as_read(codec, value, data)
    times = FieldTimes({}, THIS_WRITE, 0)
    return None if digests is None else FieldChange({}, Baseline(times, digests))


def _defaults(codec: Codec, data: bytes, digests: Digests, old: Digests) -> Digests:
    """Return the digests of the new fields that the model would fill in with the same content."""
    members = members_of(data) or {}
    new_names = [name for name in members if field_id(name) not in old]
    if len(new_names) > DEFAULT_CHECKS_MAX:
        return {}
    defaults = {}
    for name in new_names:
        # Leave the field out, and see how the model fills it in.
        others = {other: text for other, text in members.items() if other != name}
        filled = _digests_of_stored(codec, object_of(others, mark_of(data))) or {}
        field = field_id(name)
        if field in filled and filled[field] == digests.get(field):
            defaults[field] = filled[field]
    return defaults


def with_change(done: Stored, change: FieldChange | None) -> Stored:
    """Return the result of a write, with a context from which the next write can start."""
    if change is None:
        return done
    return replace(done, context=Context(change.context_after(done.context.data)))


def _record_in(reply: wire.Fetched) -> Record:
    return EMPTY if reply.record is None else decode_record(reply.record)
