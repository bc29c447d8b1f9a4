"""Recognizes records whose values may be wrong after a race. This module is pure.

A record does not keep enough history to resolve these races, so readers and nodes only warn.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import permutations

from dynamo_py.causality.attempts import TIMESTAMP_BYTES, timestamp_of
from dynamo_py.causality.data_types import data_type_of, decode_state
from dynamo_py.causality.field_times import times_of
from dynamo_py.causality.hlc import milliseconds, timestamp_at
from dynamo_py.causality.renewals import CLOCK_LAG_MS_MAX, ttl_set_at
from dynamo_py.causality.resets import resets_of
from dynamo_py.causality.siblings import TIMES_FIELD, Record, Sibling, are_versions
from dynamo_py.causality.visibility import live_values
from dynamo_py.causality.write_ids import CHANGE, original_timestamp_of
from dynamo_py.errors import ProtocolError

STAMP_AHEAD_MS_MAX = 30_000
"""Maximum difference between two nodes' times. Each may be 15 s from the cluster's median."""
CHECKED_SIBLINGS_MAX = 8
"""Maximum number of siblings for which a replica runs `has_expiry_raced` after a merge."""
RACED_TERMS = (
    "siblings that merge by field have different X-Riak-Index headers, so the merged value"
    " may have an outdated one: check its headers, and write the key again if they are wrong"
)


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


def has_missed_replacement(one: Record, other: Record) -> bool:
    """Return whether an update in ``one`` may have missed the end of its value in ``other``.

    Readers see a tombstone only until the key is written again, so a merge compares the origins.
    """
    if not (one.superseded and other.superseded):  # A side that has replaced nothing is no risk.
        return False
    updates = [s for s in one.siblings if _is_update(s) and not other.vector.covers(s.dot)]
    if not updates:
        return False
    # After a read repair, ``one`` already has the other side's siblings beside the update.
    held = {each.dot for each in one.siblings}
    concurrent = [s for s in other.siblings if s.dot in held or not one.vector.covers(s.dot)]
    origins = [each.expiry_origin.write_ids for each in concurrent]
    return any(any(map(each.expiry_origin.write_ids.isdisjoint, origins)) for each in updates)


def _is_update(sibling: Sibling) -> bool:
    """Return whether ``sibling`` may contain old contents that a merge would not remove."""
    is_derived = sibling.value is not None and sibling.write_id.endswith(CHANGE)
    return is_derived and TIMES_FIELD not in sibling.value_fields and not data_type_of(sibling)


def has_expiry_raced(record: Record, now_ms: int, is_last_write_wins: bool = False) -> bool:
    """Return whether concurrent writes may make contents expire too early or too late."""
    siblings = record.siblings
    if len(siblings) < 2 or not any(each.expires_ms for each in siblings):
        return False
    if any(map(data_type_of, siblings)):
        alive = live_values(record, now_ms)
        return has_outlived_version(record, alive) or has_missed_shorter_ttl(alive)
    values = record.values(0)  # At time 0, no value has expired.
    if len(values) < 2:
        return False
    if any(TIMES_FIELD in each.value_fields for each in values):
        return _has_expired_edit(values, now_ms) or _has_outlived_write(siblings, now_ms)
    # An update replaces all values that it has read, so it has missed every older sibling.
    first = len(values) - 1 if is_last_write_wins else 1
    return any(
        _has_missed_expiry(missed, values[place], now_ms, is_last_write_wins)
        for place in range(first, len(values))
        if values[place].write_id.endswith(CHANGE) or type(values[place]) is not Sibling
        for missed in values[:place]
    )


def has_merge_raced(held: Record, incoming: Record, merged: Record, now_ms: int) -> bool:
    """Return whether a replica's merge shows a race over the expiry time that readers may miss.

    An edit shows no trace of an `expire` that it could not take. And a scan skips a key that a race
    has ended early.
    """
    for one, other in ((held, incoming), (incoming, held)):
        changes = [s for s in one.siblings if type(s) is not Sibling and s.expiry_stamp.is_change]
        for edit in other.siblings if changes else ():
            kept = merged.sibling_of(edit.write_id)
            if kept and kept.is_value_at(now_ms) and _has_missed_any(edit, kept, changes):
                return True
    siblings = merged.siblings
    if not 1 < len(siblings) <= CHECKED_SIBLINGS_MAX or merged == held:
        return False
    # Checking a CRDT would decode it, and the node that applies its next change does that anyway.
    return not any(map(data_type_of, siblings)) and has_expiry_raced(merged, now_ms)


def _has_missed_any(edit: Sibling, kept: Sibling, changes: Sequence[Sibling]) -> bool:
    """Return whether a merge, which has turned ``edit`` into ``kept``, mishandles an `expire`."""
    edit_stamp, kept_stamp = edit.expiry_stamp, kept.expiry_stamp
    for change in changes:
        stamp = change.expiry_stamp
        if kept_stamp.is_change and kept_stamp > stamp and _has_overridden(kept, change):
            return True
        is_unseen = edit_stamp < stamp and edit.write_id != change.write_id
        if is_unseen and _has_missed(edit, kept, change):
            return True
    return False


def _has_missed(edit: Sibling, kept: Sibling, change: Sibling) -> bool:
    """Return whether ``edit`` has missed the `expire` of ``change``, and may not be corrected."""
    if not are_versions(edit, change):  # They may still share an origin that a list has lost.
        return edit.is_edit and (edit.expiry_origin.is_partial or change.expiry_origin.is_partial)
    has_revived = 0 < change.expires_ms <= milliseconds(edit.timestamp)
    return has_revived or kept.expiry_stamp < change.expiry_stamp


def _has_overridden(kept: Sibling, change: Sibling) -> bool:
    """Return whether the later `expire` of ``kept`` may be wrong, had it not seen ``change``."""
    if not are_versions(kept, change):
        return False
    kept_ms, changed_ms = (each.expires_ms or math.inf for each in (kept, change))
    kept_at_ms, changed_at_ms = (milliseconds(s.expiry_stamp.timestamp) for s in (kept, change))
    if changed_ms <= kept_at_ms:
        # It has extended a value that had ended. With a similar TTL, it is more likely that the
        # replica of ``change`` has only missed the renewals in between.
        return kept_ms - kept_at_ms > 2 * (changed_ms - changed_at_ms)
    # It may have been meant for another of the values that ``kept`` has merged.
    origin = kept.expiry_origin
    is_merge = origin.merged_ids and origin.write_id != change.expiry_origin.write_id
    return bool(is_merge) and kept_ms < changed_ms


def has_stamp_ahead(record: Record, now_ms: int) -> bool:
    """Return whether an `expire` from a clock that was ahead would override unseen later ones.

    A ``now_ms`` of 0 means that the time is unknown.
    """
    if not now_ms or record.vector.number:  # Consensus orders the changes of a strong key.
        return False
    for sibling in record.siblings:
        timestamp, is_change = sibling.expiry_stamp
        at_ms = milliseconds(timestamp)
        # A correct clock's stamp is ahead too if it was raised above such a stamp. It then has a
        # counter, and after a large jump, its expiry time lies before it.
        is_raised = timestamp > timestamp_at(at_ms) and sibling.expires_ms <= at_ms
        if is_change and at_ms > now_ms + STAMP_AHEAD_MS_MAX and not is_raised:
            return True
    return False


def has_missed_shorter_ttl(alive: Sequence[Sibling]) -> bool:
    """Return whether a CRDT's version has kept a TTL that a concurrent write has shortened."""
    versions = [each for each in alive if data_type_of(each)] if len(alive) > 1 else []
    if len(versions) < 2 or all(map(_is_window, versions)):
        return False
    return any(
        ttl_set_at(edit) < min(edit.timestamp, ttl_set_at(other))
        and other.expires_ms
        and edit.is_value_at(other.expires_ms + CLOCK_LAG_MS_MAX)
        for edit, other in permutations(versions, 2)
    )


def has_outlived_version(record: Record, alive: Sequence[Sibling]) -> bool:
    """Return whether a CRDT has lived through the expiry of one of its versions.

    ``alive`` holds the `live_values` of ``record``. On a single replica, a value expires as a
    whole. So either contents have vanished with that version, or the others should be gone too.
    """
    if len(record.siblings) < 2:
        return False
    versions = [each for each in alive if data_type_of(each)]
    others = [each for each in record.siblings if data_type_of(each)]
    if not versions or len({each.expires_ms for each in others}) < 2:
        return False
    # Two regions may start a counter's time window at slightly different times.
    if all(map(_is_window, others)):
        return False
    try:
        states = [decode_state(each.value or b"") for each in versions]
    except ProtocolError:  # A record may travel without its values.
        return False
    write_ids = {each.write_id for each in versions}
    ends_ms = [each.expires_ms for each in others if each.write_id not in write_ids]
    end_ms = max(ends_ms + [state.expired_ms for state in states])
    return any(
        0 < milliseconds(resets_of(version).of(actor).series) < end_ms
        for version, state in zip(versions, states, strict=True)
        if state.expired_ms < end_ms  # Otherwise, it has expired too, and was created again.
        for actor, part in state.parts.items()
        if part.has_entries
    )


def _is_window(version: Sibling) -> bool:
    """Return whether ``version`` is a counter that still has the TTL of its first addition."""
    is_changed = version.expiry_stamp.is_change or version.expiry_origin.ttl_set_at
    return data_type_of(version) == "counter" and version.expires_ms > 0 and not is_changed


def _has_missed_expiry(
    missed: Sibling, write: Sibling, now_ms: int, is_last_write_wins: bool
) -> bool:
    """Return whether the expiry time of ``write`` may be wrong, because of the older sibling."""
    if missed.expires_ms == write.expires_ms:
        return False
    has_one_expired = missed.is_value_at(now_ms) != write.is_value_at(now_ms)
    if write.is_edit:
        # Edits that restart the bucket's TTL always differ a little.
        return has_one_expired or write.expiry_origin.ttl_set_at != write.timestamp
    # An update with its own TTL would have kept the contents of another update alive.
    are_updates = missed.write_id.endswith(CHANGE) and write.write_id.endswith(CHANGE)
    return has_one_expired and are_updates and not is_last_write_wins


def _has_outlived_write(siblings: Sequence[Sibling], now_ms: int) -> bool:
    """Return whether an edit's older expiry time keeps an object alive beyond a write's TTL.

    The result does not wait for that TTL to end, because an update may merge the two first.
    """
    writes = [s for s in siblings if s.value is not None and s.expires_ms and not s.is_edit]
    edits = [s for s in siblings if writes and s.is_value_at(now_ms) and s.is_edit]
    return any(
        ttl_set_at(edit) < write.timestamp
        and (write.expires_ms <= now_ms or edit.is_value_at(write.expires_ms + CLOCK_LAG_MS_MAX))
        for edit in edits
        for write in writes
    )


def _has_expired_edit(values: Sequence[Sibling], now_ms: int) -> bool:
    """Return whether an object that merges by field has outlived one of its siblings."""
    # A sibling that was still alive at the newest write expires together with that write.
    newest = values[-1]
    expired = [each for each in values if not each.is_value_at(milliseconds(newest.timestamp))]
    if not (expired and newest.is_value_at(now_ms)):
        return False
    # Nothing is missing if a later write has replaced every field.
    return times_of(newest, ()).absent < expired[-1].timestamp
