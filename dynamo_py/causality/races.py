"""Recognizes records whose values may be wrong after a race. This module is pure.

A record does not keep enough history to resolve these races, so readers only warn about them.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.causality.attempts import TIMESTAMP_BYTES, timestamp_of
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.field_times import times_of
from dynamo_py.causality.hlc import milliseconds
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
    """Return whether an edit may expire too early, or has expired while its key lives on."""
    siblings = record.siblings
    if len(siblings) < 2 or not any(s.expires_ms and type(s) is not Sibling for s in siblings):
        return False
    values = record.values(0)  # At time 0, no value has expired.
    if len(values) < 2 or any(map(data_type_of, values)):
        return False
    if any(TIMES_FIELD in each.value_fields for each in values):
        return _has_expired_edit(values, now_ms)
    return _has_cancelled_expire(values)


def _has_expired_edit(values: Sequence[Sibling], now_ms: int) -> bool:
    """Return whether an object that merges by field has outlived one of its siblings."""
    # A sibling that was still alive at the newest write expires together with that write.
    newest = values[-1]
    expired = [each for each in values if not each.is_value_at(milliseconds(newest.timestamp))]
    if not (expired and newest.is_value_at(now_ms)):
        return False
    # Nothing is missing if a later write has replaced every field.
    return times_of(newest, ()).absent < expired[-1].timestamp


def _has_cancelled_expire(values: Sequence[Sibling]) -> bool:
    """Return whether an unrelated write came between an `expire` and an edit that has its stamp."""
    writes = [(each.timestamp, each.expiry_origin.write_id) for each in values]
    for edit, (edited_at, origin) in zip(values, writes, strict=True):
        stamp = edit.expiry_stamp
        # Only an edit has another write as its origin.
        if origin == edit.write_id or not (edit.expires_ms and stamp.is_change and stamp.timestamp):
            continue
        if any(stamp.timestamp < at < edited_at and other != origin for at, other in writes):
            return True
    return False
