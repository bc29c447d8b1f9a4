"""Merges the siblings of a key for a reader, and describes what the reader has seen.

Siblings are merged as stored JSON, before the codec decodes the result. A baseline, in contrast,
describes the value as the codec shows it, so that a model's defaults do not look like changes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import EMPTY, Record, Sibling, decode_record
from dynamo_py.causality.field_changes import (
    Baseline,
    Digests,
    baseline_covered_by,
    baseline_of,
    digests_of,
    with_baseline,
)
from dynamo_py.causality.field_merge import (
    Members,
    mark_of,
    members_of,
    merged_by_field,
    object_of,
    objects_among,
)
from dynamo_py.causality.field_times import FieldTimes, field_id, times_of
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.results import Context, DeferredContext, Fetched, fetched
from dynamo_py.client.siblings import without_unreadable_losers
from dynamo_py.client.updates.by_field.guesses import warn_of_doubtful_removals
from dynamo_py.client.updates.by_field.model_fields import fields_of_model
from dynamo_py.client.updates.by_field.notes import noted
from dynamo_py.client.updates.expiry import ttl_of
from dynamo_py.client.values.codecs import Codec
from dynamo_py.errors import InvalidRequest, UnreadableValue
from dynamo_py.wire.client import values as wire


class StoredVersion(NamedTuple):
    """The merged object that is stored under a key."""

    data: bytes
    times: FieldTimes
    sources: Sequence[bytes]
    """The values that supply unknown fields: ``data``, or the siblings if their forms differ."""


def fetched_by_field(key: str | bytes, reply: wire.Fetched, codec: Codec) -> Fetched:
    """Build the result of a get, with the merged value and a context that has its baseline."""
    record = record_in(reply)
    values = live_values(record, reply.now_ms)
    merged, data = _merged(values, codec)
    found = None  # Stays None unless the siblings merge into a value that the codec accepts.
    # Fewer values than before mean that the siblings were merged into one.
    if len(merged) < len(values):
        warn_of_doubtful_removals(key, values, reply.now_ms)
        # If the model rejects the combination, the application has to choose among the siblings.
        with suppress(UnreadableValue):
            found = _with_value(fetched(key, reply, bytes), codec.decode(data), codec)
    if found is None:
        found = fetched(key, reply, codec.decode, False, codec.are_same)  # No last-write-wins.
    # Siblings that remain have no single baseline.
    if len(found.values) > 1:
        return found
    plain = found.context.data

    def context(digests: Callable[[bytes], Digests | None]) -> bytes:
        baseline = baseline_of(record, merged, digests)
        if baseline is not None and merged:
            stored = baseline.digests if digests is codec.stored_digests else None
            baseline = noted(baseline, codec, data, stored=stored)
        return plain if baseline is None else with_baseline(plain, baseline)

    # The reader may change its value, so the hashes can wait only if they follow from the bytes.
    if len(values) == 1 and (codec.shows is None or codec.shows(found.one(), data)):
        return replace(found, context=DeferredContext(partial(context, digests_of_own(codec))))
    return replace(found, context=Context(context(partial(digests_as_read, codec, found.one()))))


def stored_version(reply: wire.Fetched, codec: Codec) -> StoredVersion | None:
    """Return the merge of the key's JSON objects, or None if it has none or they do not merge."""
    objects = objects_among(live_values(record_in(reply), reply.now_ms))
    merged, data = _merged(objects, codec)
    if len(merged) != 1:
        return None
    members = members_of(data) or {}
    times = times_of(merged[0], map(field_id, members))
    if _have_one_form(objects):
        return StoredVersion(data, times, [data])
    # The newest source of an unknown field supplies it, so leave it only where it has won.
    unknown = fields_of_model(codec.model).unknown_among(set(map(field_id, members)))
    sources = []
    for each in objects:
        own = (members_of(each.value or b"") or {}).items()
        winners = {
            name: text
            for name, text in own
            if name in members and (field_id(name) not in unknown or members[name] == text)
        }
        sources.append(object_of(winners, mark_of(each.value or b"")))
    return StoredVersion(data, times, sources)


def _merged(values: Sequence[Sibling], codec: Codec) -> tuple[tuple[Sibling, ...], bytes]:
    """Return the result of `merged_by_field`, and its first value in the codec's form."""
    if codec.mark is None or _have_one_form(values):
        merged = merged_by_field(values)
        return merged, merged[0].value or b"" if merged else b""
    # Siblings in different forms are converted to the model's form before they are merged.
    merged = merged_by_field(values, partial(in_own_form, codec))
    return merged, object_of(members_of(merged[0].value or b"") or {}, codec.mark.value)


def _have_one_form(values: Sequence[Sibling]) -> bool:
    """Return whether all values have the same mark."""
    return len({mark_of(each.value or b"") for each in values}) < 2


def _with_value(encoded: Fetched, value: Any, codec: Codec) -> Fetched:
    chosen = replace(encoded.siblings[-1], value=value, ttl=ttl_of(encoded))
    found = without_unreadable_losers(replace(encoded, chosen=()), codec.decode)
    return replace(found, chosen=(chosen,))


def in_own_form(codec: Codec, data: bytes) -> Members | None:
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


def digests_as_read(codec: Codec, value: Any, data: bytes) -> Digests | None:
    """Return the digests of ``value``, which ``codec`` stores as ``data``."""
    if codec.digests is not None:
        return codec.digests(value)
    return digests_of(data, as_floats=codec.name == "json")


def digests_of_own(codec: Codec) -> Callable[[bytes], Digests | None]:
    """Return `digests_as_read` for data that ``codec`` decodes without adding or altering any."""
    return partial(digests_as_read, codec, None) if codec.digests is None else codec.stored_digests


def digests_of_stored(codec: Codec, data: bytes) -> Digests | None:
    """Return the digests of the value that ``codec`` decodes from ``data``, if it can."""
    try:
        return digests_as_read(codec, codec.decode(data), data)
    except InvalidRequest:
        return None


def recovered_baseline(context: bytes, reply: wire.Fetched, codec: Codec) -> Baseline:
    """Return the baseline of a context that has none. Raises like `baseline_covered_by`."""
    digests = partial(digests_of_stored, codec)
    baseline = baseline_covered_by(context, record_in(reply), reply.now_ms, digests)
    if (version := stored_version(reply, codec)) is None:
        return baseline
    # A default that was generated just now is not the one that the writer has seen.
    stored = set(map(field_id, members_of(version.data) or ()))
    shown = {each: digest for each, digest in baseline.digests.items() if each in stored}
    return noted(baseline._replace(digests=shown), codec, version.data)


def record_in(reply: wire.Fetched) -> Record:
    """Return the record that a get has found."""
    return EMPTY if reply.record is None else decode_record(reply.record)
