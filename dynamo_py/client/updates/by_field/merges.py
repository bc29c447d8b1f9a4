"""Stores the merged value of a key in place of its siblings.

Each put with an outdated context adds a sibling. Readers merge the siblings, but only a write can
remove them. A put therefore stores the merge if it has left many siblings, or finds no room for its
own. That write changes no field, and keeps the expiry time. It is conditional, so only one of many
concurrent writers stores the merge, and it cannot undo a delete that its coordinator has seen.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count

from dynamo_py.causality import encode_context
from dynamo_py.causality.field_merge import mark_of, members_of, merged_by_field
from dynamo_py.causality.field_times import encode_times, field_id, times_of
from dynamo_py.causality.inherited_expiry import encoded_inheritance
from dynamo_py.causality.siblings import TIMES_FIELD
from dynamo_py.causality.visibility import live_values
from dynamo_py.client.updates import backoff
from dynamo_py.client.updates.by_field.access import KeyAccess
from dynamo_py.client.updates.by_field.guesses import warn_of_doubtful_removals
from dynamo_py.client.updates.by_field.reads import digests_of_stored, record_in
from dynamo_py.client.values.codecs import Codec
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import ConditionFailed, DynamoError, TooManySiblings
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.keys import SEPARATOR

SIBLINGS_UNMERGED_MAX = 10
"""Maximum number of siblings that a put leaves without storing their merge. It is below
`SIBLINGS_WARNING`, and high enough for the merge to cost only a fraction of a request per put."""
MERGE_S_MAX = 1.0
"""Maximum time that a put which has already succeeded spends on each request of the merge."""


async def keeping_siblings_few[T](
    key: KeyAccess, codec: Codec, put: Callable[[], Awaitable[T]], siblings: Callable[[T], int]
) -> T:
    """Call ``put``, and store the merge if needed. ``siblings`` counts them in the put's result.

    Raises `TooManySiblings` if the key is full, and its siblings cannot be merged in time.
    """
    for rejections in count(1):
        started_s = key.left_s()
        try:
            done = await put()
            break
        except TooManySiblings as error:
            rejection = error
        if rejection.outcome != "not_applied" or not await _has_made_room(key, codec):
            raise rejection
        attempt_s = started_s - key.left_s()
        if key.left_s() <= backoff.reserve_s(attempt_s):
            raise rejection
        if rejections > 1:  # More writers are waiting than the key has room for.
            await key.pause(backoff.pause_s_max(rejections, attempt_s, key.left_s()))
    if siblings(done) > SIBLINGS_UNMERGED_MAX:
        briefly = key._replace(left_s=lambda: min(key.left_s(), MERGE_S_MAX))
        await _has_made_room(briefly, codec)
    return done


async def _has_made_room(key: KeyAccess, codec: Codec) -> bool:
    """Store the merge. Return whether this or another writer may have removed siblings."""
    try:
        reply = await key.read()
        if record_in(reply).writes() < 2:
            return True
        if (merge := await key.compute(partial(_merge_of, key, reply, codec))) is None:
            return False
        with suppress(ConditionFailed):
            await key.put(merge, key.left_s())
    except DynamoError:
        return False  # The outcome of the caller's own put is the one that matters.
    return True


def _merge_of(key: KeyAccess, reply: wire.Fetched, codec: Codec) -> wire.Put | None:
    """Return the write that replaces all siblings, or None if the application has to choose."""
    record = record_in(reply)
    values = live_values(record, reply.now_ms)
    merged = merged_by_field(values)
    if not values:  # A key can also be full of expired values.
        context = encode_context(record.context())
        return wire.Put(key.key, None, context, b"", 0, wire.Quorum(), key.ring, if_unchanged=True)
    data, expires_ms = merged[0].value or b"", merged[0].expires_ms
    # Only a model can convert values whose bytes are stored in different forms.
    forms = {mark_of(each.value or b"") for each in values} - {b""}
    members = members_of(data)
    if len(merged) > 1 or len(forms) > 1 or members is None or len(data) > VALUE_BYTES_MAX:
        return None
    if digests_of_stored(codec, data) is None:
        return None
    warn_of_doubtful_removals(key.key.partition(SEPARATOR)[2], values, reply.now_ms)
    present = set(map(field_id, members))
    times = encode_times(times_of(merged[0], present), data, present)
    return wire.Put(
        key.key,
        data,
        encode_context(record.context()),
        write_id=b"",
        attempt=0,
        quorum=wire.Quorum(),
        ring=key.ring,
        ttl_ms=max(0, expires_ms - reply.now_ms),
        fields=merged[0].value_fields | {TIMES_FIELD: times},
        if_unchanged=True,
        expires_ms=expires_ms,
        expiry_seen=record.expiry_timestamp(),
        inherited_expiry=encoded_inheritance(values, expires_ms),
    )
