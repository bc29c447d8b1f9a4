"""The lifetime of a write, and `Bucket.expire`, which changes it without writing the value again.

In an ordinary bucket, the client reads the key, and derives the timestamp of the change from the
reply. All attempts carry this timestamp, so a delayed attempt cannot override a later change. In a
strong bucket, consensus orders the changes, and no read is needed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Record,
    decode_outline,
    encode_context,
    has_fields,
    later,
    timestamp_at,
)
from dynamo_py.causality.attempts import TIMESTAMP_BYTES
from dynamo_py.causality.data_types import EXPIRE
from dynamo_py.causality.siblings import NEVER_EXPIRES
from dynamo_py.causality.visibility import visible_values
from dynamo_py.client import strong
from dynamo_py.client.problems.degraded import log_degraded
from dynamo_py.client.properties import TtlLike, ttl_ms
from dynamo_py.client.results import Fetched
from dynamo_py.client.routing.requests import expected
from dynamo_py.client.routing.writes import Ask, Writes
from dynamo_py.client.values.markers import NEVER
from dynamo_py.errors import ConditionFailed, DynamoError, with_final_outcome
from dynamo_py.wire.client import values as wire

EXACT_ATTEMPTS = 2
"""Number of attempts that apply only to values that the client has seen. A key may be rewritten
within every round trip, so later attempts also apply to values that will be written soon: within as
much time as the call has already taken."""


class Lifetime(NamedTuple):
    """The ``ttl`` of a write, as the fields of `wire.Put` that have the same names."""

    ttl_ms: int = 0
    expires_ms: int | None = None


UNSPECIFIED = Lifetime()
"""The lifetime for ``ttl=None``, which leaves the choice to the bucket's TTL or to the key."""
ENDLESS = Lifetime(expires_ms=NEVER_EXPIRES)
"""The lifetime for ``ttl=NEVER``."""


def lifetime_of(ttl: TtlLike) -> Lifetime:
    """Convert the ``ttl`` of a write. Raises `InvalidRequest` if it is invalid."""
    if ttl is None:
        return UNSPECIFIED
    return ENDLESS if ttl is NEVER else Lifetime(ttl_ms(ttl))


def expiry_change(key: bytes, ttl_ms: int, quorum: wire.Quorum, ring: int) -> wire.Put:
    """Return the request for `change_expiry`. A ``ttl_ms`` of 0 removes the expiry time."""
    # `change_expiry` fills in the value and the context if needed, and `Writes.put` the write id.
    return wire.Put(
        key,
        value=b"",
        context=b"",
        write_id=b"",
        attempt=0,
        quorum=quorum,
        ring=ring,
        ttl_ms=ttl_ms,
        data_type=EXPIRE,
        if_unchanged=True,
        expires_ms=None if ttl_ms else NEVER_EXPIRES,  # This overrides the bucket's TTL.
    )


async def change_expiry(
    ask: Ask, writes: Writes, put: wire.Put, left: Callable[[], float], *, is_last_write_wins: bool
) -> bool:
    """Carry out ``put``, which comes from `expiry_change`. Return False if the key has no value.

    ``left`` returns the seconds that are left of the call's timeout.
    """
    if not put.is_decided:  # Only strong buckets decide puts by consensus.
        return await _change_ordinary(ask, writes, put, left, is_last_write_wins=is_last_write_wins)
    try:
        await writes.put(ask, put, left())
    except ConditionFailed as error:
        if error.outcome == "unknown":
            raise
        return False  # The put's only condition is that the key has a value.
    return True


async def _change_ordinary(
    ask: Ask, writes: Writes, put: wire.Put, left: Callable[[], float], *, is_last_write_wins: bool
) -> bool:
    """Implement `change_expiry` for an ordinary bucket: read the key, and retry after conflicts."""
    get = wire.Get(put.key, wire.Quorum(), put.ring, bare=True)
    found = expected(wire.Fetched, await ask(get, timeout_s=left()), get)
    if found.degraded:
        log_degraded("expire", put.key, found.now_ms / 1000)
    started_ms = found.now_ms
    # The context of all reads so far. The change applies to the values that it covers.
    seen = NOTHING_SEEN
    timestamp = 0
    conflicts = 0
    may_be_applied = False
    while visible_values(record := record_in(found), found.now_ms, is_last_write_wins):
        seen = seen.merge(record.context())
        # The put's value is the timestamp of the change. It must be later than the previous
        # attempt, the values that were read, and any earlier change of the expiry time.
        latest = max(timestamp, seen.timestamp, record.expiry_timestamp())
        timestamp = later(timestamp_at(found.now_ms), latest)
        value = timestamp.to_bytes(TIMESTAMP_BYTES, "big")
        context = seen
        if conflicts >= EXACT_ATTEMPTS:
            # The key keeps changing. Extend the context into the near future, so that it also
            # covers the values that are written before this attempt arrives.
            elapsed_ms = max(0, found.now_ms - started_ms)
            until = timestamp_at(found.now_ms + elapsed_ms + 1)
            context = replace(seen, timestamp=max(seen.timestamp, until))
        attempt = replace(put, value=value, context=encode_context(context))
        try:
            await writes.put(ask, attempt, left())
        except DynamoError as error:
            # A conflict brings the key's current state, which saves another read.
            current = strong.found_by(error) if isinstance(error, ConditionFailed) else None
            if current is None:
                raise with_final_outcome(error, has_earlier_attempt=may_be_applied) from None
            # There is no need to back off, because this call never makes another write fail.
            found = current
            may_be_applied |= error.outcome == "unknown"
            conflicts += 1
        else:
            return True
    return False


def ttl_of(found: Fetched) -> float | None:
    """Return the seconds until the last value expires, or None if there is no such time."""
    # `chosen` is the outcome of conflict resolution, if any. A TTL of None means "never".
    shown = found.siblings if found.chosen is None else found.chosen
    ttls = [sibling.ttl for sibling in shown]
    if None in ttls:
        return None
    return max(filter(None, ttls), default=None)


def has_expired_value(found: wire.Fetched) -> bool:
    """Return whether a get found an expired value, which another replica may have extended."""
    return record_in(found).has_expired_value(found.now_ms)


def expiry_timestamp_in(found: wire.Fetched) -> int:
    """Return the timestamp of the last change of the expiry time that a get found, or 0."""
    return record_in(found).expiry_timestamp() if has_fields(found.record or b"") else 0


def record_in(found: wire.Fetched) -> Record:
    """Return the record that a get found, possibly without a large value."""
    return EMPTY if found.record is None else decode_outline(found.record)
