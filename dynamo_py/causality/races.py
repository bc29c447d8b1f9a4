"""Recognizes records whose plain values may be wrong after a race. This module is pure.

A record does not keep enough history to resolve these races, so readers only warn about them.
"""

from __future__ import annotations

from dynamo_py.causality.attempts import TIMESTAMP_BYTES, timestamp_of
from dynamo_py.causality.data_types import data_type_of
from dynamo_py.causality.field_merge import members_of, merged_by_field
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.siblings import TIMES_FIELD, Record, Sibling
from dynamo_py.causality.write_ids import original_timestamp_of


def has_restore_raced(record: Record) -> bool:
    """Return whether a restore has missed an earlier value, and their order may be wrong.

    Rule 6 of `dynamo_py.causality.visibility` orders the two correctly, unless there is a third
    write, such as a superseded delete or an edit of the restored value.
    """
    if len(plain := _plain_values(record)) < 2:
        return False
    # Siblings that were restored together count as one write.
    has_third = len({each.original_timestamp for each in record.siblings}) > 2
    superseded_at = timestamp_of(record.superseded[-1]) if record.superseded else 0
    return _has_replaced_restore_raced(record, plain) or any(
        has_third or missed.original_timestamp < max(superseded_at, missed.timestamp)
        for restored in plain
        if restored.original_timestamp != restored.timestamp
        for missed in plain
        if missed.timestamp < restored.timestamp
        and missed.original_timestamp != restored.original_timestamp
    )


def has_expiry_raced(record: Record, now_ms: int) -> bool:
    """Return whether an edit may have the wrong expiry time, or has expired without its object."""
    if len(plain := _plain_values(record)) < 2:
        return False
    return _has_cancelled_expire(plain) or _has_expired_edit(record, plain, now_ms)


def _plain_values(record: Record) -> list[Sibling]:
    """Return the concurrent values that are not CRDTs, even expired ones, oldest first."""
    if len(record.siblings) < 2:  # The usual case, in which nothing has raced.
        return []
    return [each for each in record.values(0) if not data_type_of(each)]


def _has_replaced_restore_raced(record: Record, plain: list[Sibling]) -> bool:
    """Return whether a value was written before a restore, whose value has been replaced since."""
    restores = [at for at in record.superseded if original_timestamp_of(at[TIMESTAMP_BYTES:])]
    origins = {each.expiry_origin.write_id for each in plain} - {each.write_id for each in plain}
    if not restores and any(map(original_timestamp_of, origins)):
        # Updates have evicted the restore, so it is older than all remaining attempts.
        restores = list(record.superseded[:1])
    return any(plain[0].timestamp < timestamp_of(at) < plain[-1].timestamp for at in restores)


def _has_cancelled_expire(plain: list[Sibling]) -> bool:
    """Return whether an unrelated write came between an `expire` and an edit that has its stamp."""
    writes = [(each.timestamp, each.expiry_origin.write_id, each.expiry_stamp) for each in plain]
    return any(
        stamp.timestamp < written_at < edited_at and other_origin != origin
        for edited_at, origin, stamp in writes
        if stamp.is_change and 0 < stamp.timestamp < edited_at
        for written_at, other_origin, _ in writes
    )


def _has_expired_edit(record: Record, plain: list[Sibling], now_ms: int) -> bool:
    """Return whether a live object lacks a change that only an expired sibling has."""
    # A sibling that was still alive at the newest write expires together with that write.
    alive = record.values(max(now_ms, milliseconds(plain[-1].timestamp)))
    if not 0 < len(alive) < len(plain) or all(TIMES_FIELD not in s.value_fields for s in plain):
        return False
    whole, shown = merged_by_field(plain), merged_by_field(alive)
    if len(whole) > 1 or len(shown) > 1:
        return False
    return members_of(whole[0].value or b"") != members_of(shown[0].value or b"")
