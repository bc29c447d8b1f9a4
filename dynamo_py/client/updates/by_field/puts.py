"""Prepares a put that has a context or creates its key.

A put replaces the versions that its context covers, so it must carry all of their content. If the
writer's value may lack some, the put reads the key. That read must be at least as new as the
context. A fallback or a lagging region may answer with less, and the put is then rejected.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import decode_context, encode_context, later
from dynamo_py.causality.field_changes import (
    Baseline,
    FieldChange,
    baseline_of,
    digests_of,
    split_context,
)
from dynamo_py.causality.field_merge import members_of
from dynamo_py.causality.field_times import all_changed_at
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.updates.by_field.access import KeyAccess
from dynamo_py.client.updates.by_field.edits import READ_AGAIN, ValueEdit, edit_of
from dynamo_py.client.updates.by_field.guesses import warn_of_missing_hashes
from dynamo_py.client.updates.by_field.reads import (
    StoredVersion,
    digests_of_stored,
    record_in,
    recovered_baseline,
    stored_version,
)
from dynamo_py.client.values.codecs import Codec
from dynamo_py.config import BUCKETS_MAX, LAST_WRITE_WINS
from dynamo_py.errors import ConditionFailed, DynamoError, InvalidRequest, UnreadableValue
from dynamo_py.resolve import Resolver, fields, last_write_wins
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.reasons.overruled import overruled_by_property

log = get_logger("dynamo_py.client.updates.by_field.puts")


class PreparedPut(NamedTuple):
    """The parts of a put that merging by field determines."""

    data: bytes
    context: bytes
    change: FieldChange | None


def refuse_codec(codec: Codec) -> None:
    """Raise `InvalidRequest` if the values of ``codec`` can never be merged by field."""
    if codec.name == "cbor":
        raise InvalidRequest(
            'the resolver "fields" merges JSON objects: use codec="json" or model='
        )


def check_property(bucket: str, resolver: Resolver | None, properties: BucketProperties) -> None:
    """Object if the nodes would discard the concurrent values that ``resolver`` should merge.

    Raises `InvalidRequest` for the resolver ``"fields"``, and logs a warning for any other.
    """
    if properties.resolver != LAST_WRITE_WINS or resolver in (None, last_write_wins):
        return
    if resolver is fields:
        raise overruled_by_property(bucket)
    _warn_once_of_property(bucket)


@lru_cache(BUCKETS_MAX)
def _warn_once_of_property(bucket: str) -> None:
    log.warning(
        "the bucket's property resolver=last_write_wins makes a put discard concurrent values"
        " before your resolver can merge them: remove the property, or use update",
        bucket=bucket,
    )


async def prepared_put(
    key: KeyAccess, context: bytes, codec: Codec, value: Any, data: bytes
) -> PreparedPut:
    """Prepare the put of ``value``, which ``codec`` encodes as ``data``.

    Without a ``context``, the put creates the key. Raises `ConditionFailed` if the put might change
    a field that its writer has not changed, and the error of a necessary read that fails.
    """
    context, before = split_context(context)
    if await key.compute(partial(members_of, data)) is None:  # Only a JSON object has fields.
        return PreparedPut(data, context, None)
    reply = None
    if before is None and context:
        reply = await key.read()
        before = await key.compute(partial(recovered_baseline, context, reply, codec))
        if codec.model is not None:
            warn_of_missing_hashes(key.key)
    elif before is None:
        before = await _baseline_of_creation(key)
    if (edit := await key.compute(partial(edit_of, codec, before, value, data))) is None:
        return PreparedPut(data, context, None)
    if reply is None and edit.needs_stored:
        reply = await key.read()
    elif reply is None and context and edit.prefers_stored:
        with suppress(DynamoError):  # Without it, the put loses nothing that its context covers.
            reply = await key.read(is_optional=True)
    return await key.compute(partial(_prepared, edit, before, context, reply, codec))


async def _baseline_of_creation(key: KeyAccess) -> Baseline:
    # If the key was deleted, the new value must count as later than that delete. The read serves
    # only this purpose, so a creation can succeed without it.
    with suppress(DynamoError):
        reply = await key.read(is_optional=True)
        record = record_in(reply)
        # The coordinator may miss a live value, whose fields must then beat the new defaults.
        is_missing = not live_values(record, reply.now_ms)
        if is_missing and (deleted := baseline_of(record, (), digests_of)):
            return deleted
    return Baseline(all_changed_at(0), {})


def _prepared(
    edit: ValueEdit, before: Baseline, context: bytes, reply: wire.Fetched | None, codec: Codec
) -> PreparedPut:
    """Apply ``edit`` to the version in ``reply``, or to nothing if it can do without."""
    stored = None if reply is None else _covering_version(reply, before, context, codec)
    if stored is not None:
        try:
            data, change = edit.applied_to(stored)
            return PreparedPut(data, after_defaults(context, stored.times.latest), change)
        except UnreadableValue:
            if edit.needs_stored:
                raise
    elif edit.needs_stored:
        raise ConditionFailed(
            "the put has to keep stored content that your value lacks, but the version that you"
            f" have read is gone, or has not reached these replicas yet: {READ_AGAIN}"
        )
    data, change = edit.alone()
    return PreparedPut(data, after_defaults(context, before.times.latest), change)


def _covering_version(
    reply: wire.Fetched, before: Baseline, context: bytes, codec: Codec
) -> StoredVersion | None:
    """Return the version in ``reply`` if it is at least as new as ``context``."""
    stored = stored_version(reply, codec)
    if stored is None or not stored.times.descends(before.times):
        return None
    covers_vector = record_in(reply).vector.descends(decode_context(context).vector)
    return stored if covers_vector or _looks_newer(stored, before, codec) else None


def _looks_newer(stored: StoredVersion, before: Baseline, codec: Codec) -> bool:
    """Judge by the contents, because a record forgets the oldest actors of its version vector."""
    current = digests_of_stored(codec, stored.data) or {}
    unchanged = (each for each in before.digests if stored.times.of(each) == before.times.of(each))
    has_same_contents = all(current.get(each) == before.digests[each] for each in unchanged)
    return has_same_contents and stored.times.latest >= before.times.latest


def after_defaults(context: bytes, latest: int = 0) -> bytes:
    """Return a context whose write is at least two ticks later than it, and than ``latest``.

    A concurrent update dates the defaults that it stores one tick after such a time. A coordinator
    whose clock is behind would otherwise give an edit the same time.
    """
    if not context:
        return context
    seen = decode_context(context)
    return encode_context(replace(seen, timestamp=later(0, max(seen.timestamp, latest))))
