"""Pure functions that change the expiry time of stored values, and that carry it over to writes.

A change of the expiry time is not a write. The sibling keeps its dot, so every delete that covers
the value also covers the changed value. `dynamo_py.causality.siblings` describes the *expiry stamp*
that orders such changes, and docs/design/expiry.md gives the reasons.
"""

from __future__ import annotations

from base64 import b64encode

from msgspec.structs import replace

from dynamo_py.causality import Context, Record, Sibling, encode_record, later
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.hlc import TIMESTAMP_MAX, milliseconds
from dynamo_py.causality.inherited_expiry import FAR_FUTURE, InheritedExpiry, inherited_from
from dynamo_py.causality.siblings import (
    NO_STAMP,
    ORIGIN_FIELD,
    ExpiryStamp,
    with_dormant_stamp,
    with_expiry,
    with_field,
)
from dynamo_py.causality.visibility import live_values
from dynamo_py.causality.write_ids import original_timestamp_of
from dynamo_py.errors import ConditionFailed, InvalidRequest

FIRST_STAMP = ExpiryStamp(1, is_change=False)
"""The stamp of a new CRDT that never expires. It is earlier than every change."""
EXTENSION_STAMP = ExpiryStamp(0, is_change=True)
"""The stamp of `with_overlap_at`. It spreads in a merge, but is earlier than every `expire`."""
STEP_MAX = 2**16
"""Maximum increase of a stamp beyond `FAR_FUTURE`."""


def with_new_expiry(held: Record, timestamp: int, expires_ms: int, now_ms: int) -> Record:
    """Return ``held`` after a change of its expiry time that was made at ``timestamp``.

    Values that have expired by ``now_ms``, or whose expiry time was set later, are left unchanged.
    """
    # A busy CRDT renews its TTL all the time, and must still become permanent. No other change may
    # beat a later write, because a delayed attempt could then make that write expire.
    if not expires_ms:
        timestamp = max(timestamp, _overtaken_at(held, expires_ms, now_ms))
    stamp = ExpiryStamp(timestamp, is_change=True)
    alive = {each.write_id for each in live_values(held, now_ms)}
    siblings = tuple(
        with_expiry(each, each.expiry_after(stamp, expires_ms), stamp)
        if each.write_id in alive and each.expiry_stamp < stamp
        else each
        for each in held.siblings
    )
    return replace(held, siblings=siblings)


def with_overlap_at(held: Record, at_ms: int) -> Record:
    """Return ``held`` with the values that live only through a sibling extended past ``at_ms``.

    Values that are merged by field expire together if their lifetimes overlap. A write at ``at_ms``
    may replace the sibling that keeps the others alive, so they must overlap with that write too.
    """
    alive = {each.dot for each in held.values(at_ms)}
    siblings = tuple(
        # Such a value is alive for readers, although its own expiry time has passed.
        with_expiry(each, at_ms + 1, max(each.expiry_stamp, EXTENSION_STAMP))
        if each.dot in alive and not each.is_value_at(at_ms)
        else each
        for each in held.siblings
    )
    return replace(held, siblings=siblings)


def check_expiry_change(
    held: Record, seen: Context, timestamp: int, expires_ms: int, now_ms: int
) -> None:
    """Raise `ConditionFailed` unless a client that has read ``seen`` may change the expiry time.

    The key must have a value, and must have no plain value that is newer than ``seen``. Otherwise a
    delayed request could change the expiry time of a value that was written long after it. A CRDT
    is exempt, because it may change constantly and its expiry stamp gives the same protection.

    A later stamp normally means that a later call has overtaken this change. If that stamp is in
    the future, it comes from a wrong clock instead, and the client must choose a higher timestamp.
    It must also do so if an unseen write has overtaken the change (`_overtaken_at`).

    The error carries the record without its values, so that the client can retry without a read.
    """
    _check_timestamp(held, timestamp)
    unseen = [each for each in held.siblings_surviving(seen) if each.timestamp > seen.timestamp]
    # An earlier attempt may have been applied, and the value may have expired as a result.
    stamp = ExpiryStamp(timestamp, is_change=True)
    is_applied = any(each.expiry_stamp == stamp for each in held.siblings)
    latest = max((each.expiry_stamp.timestamp for each in held.values(now_ms)), default=0)
    if any(each.is_value_at(now_ms) and not data_type_of(each) for each in unseen):
        reason = "the key has been written since it was read"
    elif _overtaken_at(held, expires_ms, now_ms) > max(timestamp, seen.timestamp):
        reason = "a write has set the key's expiry time since it was read"
    elif latest > max(timestamp, seen.timestamp) and milliseconds(latest) > now_ms:
        reason = "the key's expiry time was set by a clock that is ahead"
    elif not (is_applied or held.values(now_ms)):
        reason = "the key has no value"
    else:
        return
    # Empty the values for the error, but keep tombstones (None) distinguishable.
    outline = tuple(
        replace(each, value=None if each.value is None else b"") for each in held.siblings
    )
    record = b64encode(encode_record(replace(held, siblings=outline))).decode()
    raise ConditionFailed(reason, record=record, now_ms=now_ms)


def expiry_changed_since(held: Record, seen: Context, timestamp: int) -> Sibling | None:
    """Return the sibling of ``held`` that got an expiry time after a client's read, or None.

    ``seen`` is the context of that read, and ``timestamp`` is its `Record.expiry_timestamp`.
    """
    if not held.vector.descends(seen.vector):
        return None  # This replica is behind, so its values may be older than the client's.
    latest = max(held.siblings, key=_by_stamp, default=None)
    if latest is None or latest.expiry_stamp.timestamp <= timestamp:
        return None
    return latest


def with_inherited_stamp(new: Sibling, held: Record, now_ms: int) -> Sibling:
    """Return the sibling ``new``, which is written to ``held``, with the expiry stamp it needs.

    A CRDT that keeps its expiry time also keeps its stamp. A CRDT that is created again,
    or that gets a new expiry time, is stamped with its own time. A merge therefore cannot give it
    the result of an older change. Every CRDT gets a stamp, so that a merge can recognize the writes
    of older releases, which have none. A plain value needs no stamp.
    """
    data_type = data_type_of(new)
    if not data_type:
        return new
    if new.expiry_stamp.is_change:
        # A restored CRDT brings its stamp, and must win against the versions that it replaces.
        # Raising the stamp would make a later restore mistake it for a recent `expire`.
        # So unless it is the latest anyway, it becomes *dormant*, which merges ignore.
        is_latest = all(NO_STAMP < each.expiry_stamp < new.expiry_stamp for each in held.siblings)
        return new if is_latest else with_dormant_stamp(new)
    if not (held.siblings or new.expires_ms):
        return with_expiry(new, new.expires_ms, FIRST_STAMP)
    # The CRDT keeps its expiry time if a live version has the same type and expiry time. So does a
    # counter to which a cache converts a plain integer, or it would override a concurrent `expire`.
    is_restored = bool(original_timestamp_of(new.write_id))
    types = (data_type,) if is_restored else (data_type, "")
    stamps = [
        _stamp_to_inherit(each)
        for each in held.values(now_ms)
        if each.expires_ms == new.expires_ms and data_type_of(each) in types
    ]
    # A restored value that has had no `expire` must not inherit the stamp of one.
    if is_restored:
        stamps = [each for each in stamps if not each.is_change]
    if stamps:
        return with_expiry(new, new.expires_ms, max(stamps))
    # The expiry time is new, so its stamp must be later than all stamps in the record.
    timestamp = later(new.timestamp, held.expiry_timestamp())
    return with_expiry(new, new.expires_ms, ExpiryStamp(timestamp, is_change=False))


def with_origin(new: Sibling, held: Record, now_ms: int, *, has_default_ttl: bool) -> Sibling:
    """Return the edit ``new`` with the stamp and the `ExpiryOrigin` of the value that it replaces.

    An `expire` that the edit has not seen can then still apply to it. An edit inherits them if it
    keeps the expiry time, restarts the bucket's TTL, or gives a permanent counter a TTL. ``held``
    must include everything that the edit's client has read. For a CRDT, call this function after
    `with_inherited_stamp`.
    """
    data_type = data_type_of(new)
    values = [each for each in held.values(now_ms) if data_type_of(each) == data_type]
    kept = [each for each in values if each.expires_ms == new.expires_ms]
    is_first_ttl = data_type == "counter" and not any(each.expires_ms for each in values)
    if not (kept or (values and new.expires_ms and (is_first_ttl or has_default_ttl))):
        return new
    if not data_type:
        return with_inherited(new, inherited_from(values, new.expires_ms), sets_ttl=not kept)
    source = max(kept or values, key=_stamp_to_inherit)
    stamp, origin = _stamp_to_inherit(source), source.expiry_origin._replace(write_id=b"")
    # All versions of a CRDT belong together, so it needs an origin only for `ttl_set_at`.
    if kept and origin.ttl_set_at <= stamp.timestamp:
        return with_expiry(new, new.expires_ms, stamp)
    return with_inherited(new, InheritedExpiry(stamp, origin), sets_ttl=not kept)


def with_inherited(new: Sibling, inherited: InheritedExpiry, *, sets_ttl: bool) -> Sibling:
    """Return the edit ``new`` with this stamp and origin. With ``sets_ttl``, its TTL is new."""
    stamp, origin = inherited
    if stamp.timestamp:
        new = with_expiry(new, new.expires_ms, stamp)
    if origin.merged_ids and not origin.write_id:
        origin = origin._replace(write_id=new.write_id)
    if sets_ttl:
        origin = origin._replace(ttl_set_at=new.timestamp, expires_ms=new.expires_ms)
    return with_field(new, ORIGIN_FIELD, origin.encode())


def _overtaken_at(held: Record, expires_ms: int, now_ms: int) -> int:
    """Return the latest stamp of a write whose TTL an `expire` might have prevented, or 0.

    A permanent CRDT ignores the bucket's TTL, and a counter keeps any expiry time that it has.
    """
    values = held.values(now_ms)
    stamps = (s.expiry_stamp for s in values if not expires_ms or data_type_of(s) == "counter")
    return max((each.timestamp for each in stamps if not each.is_change), default=0)


def _check_timestamp(held: Record, timestamp: int) -> None:
    """Raise `InvalidRequest` if ``timestamp`` would leave no higher stamps for later changes."""
    limit = max(FAR_FUTURE, held.expiry_timestamp() + STEP_MAX)
    if timestamp > limit or timestamp == TIMESTAMP_MAX:
        raise InvalidRequest("the timestamp of this expire is too far in the future")


def _stamp_to_inherit(sibling: Sibling) -> ExpiryStamp:
    """Return a CRDT's stamp, or the time of its write if it has none or a dormant stamp."""
    stamp = sibling.expiry_stamp
    return ExpiryStamp(sibling.timestamp, is_change=False) if stamp == NO_STAMP else stamp


def _by_stamp(sibling: Sibling) -> ExpiryStamp:
    return sibling.expiry_stamp
