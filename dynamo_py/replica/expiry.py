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
from dynamo_py.causality.siblings import NO_STAMP, ExpiryStamp, with_expiry
from dynamo_py.errors import ConditionFailed


def with_new_expiry(held: Record, timestamp: int, expires_ms: int, now_ms: int) -> Record:
    """Return ``held`` after a change of its expiry time that was made at ``timestamp``.

    Values that have expired by ``now_ms``, or whose expiry time was set later, are left unchanged.
    """
    stamp = ExpiryStamp(timestamp, is_change=True)
    siblings = tuple(
        with_expiry(each, expires_ms, stamp)
        if each.is_value_at(now_ms) and each.expiry_stamp < stamp
        else each
        for each in held.siblings
    )
    return replace(held, siblings=siblings)


def check_expiry_change(held: Record, seen: Context, timestamp: int, now_ms: int) -> None:
    """Raise `ConditionFailed` unless a client that has read ``seen`` may change the expiry time.

    The key must have a value, and must have no plain value that is newer than ``seen``. Otherwise a
    delayed request could change the expiry time of a value that was written long after it. A CRDT
    is exempt, because it may change constantly and its expiry stamp gives the same protection.

    The error carries the record without its values, so that the client can retry without a read.
    """
    unseen = [each for each in held.siblings_surviving(seen) if each.timestamp > seen.timestamp]
    # An earlier attempt may have been applied, and the value may have expired as a result.
    is_applied = any(each.expiry_stamp == (timestamp, True) for each in held.siblings)
    if any(each.is_value_at(now_ms) and not data_type_of(each) for each in unseen):
        reason = "the key has been written since it was read"
    elif not (is_applied or held.values(now_ms)):
        reason = "the key has no value"
    else:
        return
    outline = tuple(replace(each, value=each.value and b"") for each in held.siblings)
    record = b64encode(encode_record(replace(held, siblings=outline))).decode()
    raise ConditionFailed(reason, record=record, now_ms=now_ms)


def expiry_changed_since(held: Record, seen: Context, timestamp: int) -> int | None:
    """Return the expiry time that ``held`` got after a client read it, or None if it got none.

    ``seen`` is the context of that read, and ``timestamp`` is its `Record.expiry_timestamp`.
    """
    if not held.vector.descends(seen.vector):
        return None  # This replica is behind, so its values may be older than the client's.
    latest = max(held.siblings, key=_by_stamp, default=None)
    if latest is None or latest.expiry_stamp.timestamp <= timestamp:
        return None
    return latest.expires_ms


def with_inherited_stamp(new: Sibling, held: Record, now_ms: int) -> Sibling:
    """Return the sibling ``new``, which is written to ``held``, with the expiry stamp it needs.

    A CRDT that keeps its expiry time also keeps its stamp, if it has any. A CRDT that replaces an
    earlier value, or that gets a new expiry time, is stamped with its own time. A merge therefore
    cannot give it the result of an older change. A plain value needs no stamp.
    """
    data_type = data_type_of(new)
    if not data_type or not (held.siblings or new.expires_ms):
        return new
    stamps = [
        each.expiry_stamp
        for each in held.values(now_ms)
        if each.expires_ms == new.expires_ms and data_type_of(each) == data_type
    ]
    if stamps:
        return new if (kept := max(stamps)) == NO_STAMP else with_expiry(new, new.expires_ms, kept)
    timestamp = later(new.timestamp, held.expiry_timestamp())
    return with_expiry(new, new.expires_ms, ExpiryStamp(timestamp, is_change=False))


def _by_stamp(sibling: Sibling) -> ExpiryStamp:
    return sibling.expiry_stamp
