"""Recognizes records whose values may be wrong after a race. This module is pure.

A record does not keep enough history to resolve these races, so readers only warn about them.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.causality.attempts import TIMESTAMP_BYTES, timestamp_of
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.field_merge import members_of, merged_by_field
from dynamo_py.causality.field_times import times_of
from dynamo_py.causality.hlc import milliseconds, timestamp_at
from dynamo_py.causality.siblings import TIMES_FIELD, Record, Sibling
from dynamo_py.causality.write_ids import original_timestamp_of


def has_restore_raced(record: Record) -> bool:
    """Return whether a restore has missed an earlier value, and their order may be wrong.

    Rule 6 of `dynamo_py.causality.visibility` orders the two correctly, unless there is a third
    write, such as a superseded delete or an edit of the restored value.
    """
    if len(record.siblings) < 2:
        return False
    plain = [each for each in record.siblings if each.value is not None and not data_type_of(each)]
    if len(plain) < 2:
        return False
    for attempt in record.superseded:
        if original_timestamp_of(attempt[TIMESTAMP_BYTES:]):  # A restored value has been replaced.
            written = [each.timestamp for each in plain]
            if min(written) < timestamp_of(attempt) < max(written):
                return True
    # Siblings that were restored together count as one write.
    has_third = len({each.original_timestamp for each in record.siblings}) > 2
    superseded_at = timestamp_of(record.superseded[-1]) if record.superseded else 0
    return any(
        has_third or missed.original_timestamp < max(superseded_at, missed.timestamp)
        for restored in plain
        if restored.original_timestamp != restored.timestamp
        for missed in plain
        if missed.timestamp < restored.timestamp
        and missed.original_timestamp != restored.original_timestamp
    )


def has_expiry_raced(record: Record, now_ms: int) -> bool:
    """Return whether an edit may expire too early, or has expired without its object."""
    siblings = record.siblings
    if len(siblings) < 2 or not any(s.expires_ms and type(s) is not Sibling for s in siblings):
        return False
    if any(map(data_type_of, siblings)):
        return _has_outlived_version(record, now_ms)
    # At time 0, no value has expired. The values are in the order of their timestamps.
    plain = record.values(0)
    if len(plain) < 2:
        return False
    # A sibling that was still alive at the newest write expires together with that write.
    alive = record.values(max(now_ms, milliseconds(plain[-1].timestamp)))
    return _has_cancelled_expire(plain) or _has_expired_edit(plain, alive)


def _has_outlived_version(record: Record, now_ms: int) -> bool:
    """Return whether a CRDT's version has expired, although another one was renewed in time."""
    expired = [s for s in record.siblings if s.value is not None and not s.is_value_at(now_ms)]
    return bool(expired) and any(
        _ttl_set_at(old) < _ttl_set_at(alive) < timestamp_at(old.expires_ms)
        for alive in record.values(now_ms)
        # A counter's TTL is no renewal, because it starts a new time window.
        if data_type_of(alive) != "counter" or not alive.expires_ms
        for old in expired
        if data_type_of(old) == data_type_of(alive) != ""
    )


def _ttl_set_at(version: Sibling) -> int:
    return max(version.expiry_stamp.timestamp, version.expiry_origin.ttl_set_at)


def _has_cancelled_expire(plain: Sequence[Sibling]) -> bool:
    """Return whether an unrelated write came between an `expire` and an edit that has its stamp."""
    writes = [(each.timestamp, each.expiry_origin.write_id) for each in plain]
    for edit, (edited_at, origin) in zip(plain, writes, strict=True):
        stamp = edit.expiry_stamp
        # Only an edit has another write as its origin.
        if origin == edit.write_id or not (edit.expires_ms and stamp.is_change and stamp.timestamp):
            continue
        if any(stamp.timestamp < at < edited_at and other != origin for at, other in writes):
            return True
    return False


def _has_expired_edit(plain: Sequence[Sibling], alive: Sequence[Sibling]) -> bool:
    """Return whether a live object lacks a change that only an expired sibling has."""
    alive_dots = {each.dot for each in alive}
    expired = [each for each in plain if each.dot not in alive_dots]
    if not (alive and expired) or all(TIMES_FIELD not in each.value_fields for each in plain):
        return False
    # Merging is slow. It is needless in the usual case: a later put has replaced every field.
    if times_of(alive[-1], ()).absent > expired[-1].timestamp:
        return False
    whole, shown = merged_by_field(plain), merged_by_field(alive)
    if len(whole) > 1 or len(shown) > 1:
        return False
    return members_of(whole[0].value or b"") != members_of(shown[0].value or b"")
