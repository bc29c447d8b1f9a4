"""The data that tombstone collection may remove from records.

Three kinds of data in a record are needed only while older writes may still arrive:

- A tombstone or an expired value without a live sibling. The whole record is purged.
- Version vector entries of actors that wrote none of the live values. They are trimmed.
- The ids of retired and superseded writes. They are trimmed too.

The rounds of `dynamo_py.background.purging` decide whether older writes may still arrive. Elapsed
time alone never decides that. All functions here are pure. A trimmed record has the same values as
before, and its version vector still covers their dots.

A *lane* is a series of writes by one client. A record's ``retired`` holds the ids of retried
writes, and the last write of each lane, so that late retries are recognized.
"""

from __future__ import annotations

import msgspec

from dynamo_py.causality import Record, VersionVector
from dynamo_py.causality.attempts import LANE_KEPT_MS, has_lane, repeated_in, timestamp_of
from dynamo_py.causality.hlc import milliseconds, timestamp_at
from dynamo_py.causality.siblings import last_expire
from dynamo_py.causality.write_ids import original_timestamp_of

UNNEEDED_MAX = 3
"""Maximum number of unneeded version vector entries that a record keeps until its key is idle. With
more, it is trimmed without waiting, because each restart of a node can add an entry, and some keys
are never idle."""
FEW_LANES = 16
"""Number of lanes (series of one client's writes) that a record may always keep until its key is
idle. With more, old lanes are trimmed without waiting, because each client process can add a lane,
and short-lived processes write some keys constantly."""
UNDATED_MS = 2**64 - 1
"""The `written_ms` of a record without siblings. It is later than any time."""


def trimmed(record: Record) -> Record:
    """Return ``record`` without unneeded version vector entries and ids of past writes.

    An actor's entries are either all kept or all removed, so the remaining vector still covers
    every sibling. The most recent write attempts are kept too, so that a late retry of a put is
    still recognized. If there is nothing to trim, ``record`` itself is returned.
    """
    if not is_trimmable(record):
        return record
    vector = record.vector
    # Keep only the actors that have written a sibling. The `cloud` has a vector's dots above a gap.
    live = {sibling.dot.actor for sibling in record.siblings}
    entries = tuple(dot for dot in vector.entries if dot.actor in live)
    cloud = tuple(dot for dot in vector.cloud if dot.actor in live)
    if len(entries) < len(vector.entries) or len(cloud) < len(vector.cloud):
        vector = VersionVector(entries, cloud)
    retired = _remembered_ids(record)
    if is_overgrown(record):  # This trim does not wait, so clients may still retry.
        since = record.timestamp() - timestamp_at(LANE_KEPT_MS)
        recent = [each for each in record.retired if has_lane(each) and timestamp_of(each) > since]
        retired = tuple(sorted((*retired, *recent)))
    return msgspec.structs.replace(record, vector=vector, retired=retired)


def _remembered_ids(record: Record) -> tuple[bytes, ...]:
    """Return the retired ids to keep: writes of which the record remembers several attempts."""
    return tuple(repeated_in(set(record.superseded))) if record.retired else ()


def is_trimmable(record: Record) -> bool:
    """Return whether `trimmed` would remove anything from ``record``."""
    vector, siblings = record.vector, record.siblings
    # Each entry has its own actor, so some actor has written none of the siblings.
    if len(vector.entries) > len(siblings):
        return True
    if record.retired and record.retired != _remembered_ids(record):
        return True
    # The first two fields of a dot are its actor.
    live = [sibling.dot[:2] for sibling in siblings]
    return any(dot[:2] not in live for dot in (*vector.entries, *vector.cloud))


def is_overgrown(record: Record) -> bool:
    """Return whether the record has so much obsolete metadata that trimming should not wait.

    This is true if it has many version vector entries that no sibling needs, or many lanes of which
    some are old. Such a record is trimmed even if its key is never idle.
    """
    # The retired ids are sorted by time, so the first with a lane is the oldest lane's last write.
    if len(record.retired) > FEW_LANES:
        oldest = next(filter(has_lane, record.retired), None)
        # Use twice the retention time, so that the next write does not trigger another trim.
        if oldest and record.timestamp() - timestamp_of(oldest) > 2 * timestamp_at(LANE_KEPT_MS):
            return True
    return len(record.vector.entries) > len(record.siblings) + UNNEEDED_MAX


def is_worth_trimming(record: Record) -> bool:
    """Return whether the record should be rewritten only in order to trim it.

    Restored values wait for their next write, unless the record `is_overgrown`. A restore can
    replace every key of a cluster, and trimming them all would cost more than the restore itself.
    """
    # Only the write id of a restored value has an original timestamp.
    is_restored = record.siblings and all(
        original_timestamp_of(sibling.write_id) for sibling in record.siblings
    )
    return is_overgrown(record) if is_restored else is_trimmable(record)


def is_gone_at(record: Record, now_ms: int) -> bool:
    """Return whether all of the record's values are deleted or expired at ``now_ms``."""
    return not any(sibling.is_value_at(now_ms) for sibling in record.siblings)


def gone_from_ms(record: Record) -> int | None:
    """Return the time at which the record's last value expires, or None if it never does.

    This is the wall-clock time from which `is_gone_at` returns True.
    """
    if any(s.value is not None and not s.expires_ms for s in record.siblings):
        return None
    return max((s.expires_ms for s in record.siblings if s.value is not None), default=0)


def written_ms(record: Record) -> int:
    """Return the time of the newest sibling. It is in the future if a node's clock was ahead."""
    siblings = record.siblings
    return milliseconds(max([each.timestamp for each in siblings])) if siblings else UNDATED_MS


def changed_ms(record: Record, now_ms: int) -> int:
    """Return the time from which the record's age is counted at ``now_ms``.

    An `expire` that has made the key expire counts like a delete. An update that read the value
    earlier may still be running, and would revive the value if it found no record.
    """
    if not is_gone_at(record, now_ms):
        return written_ms(record)
    expire = last_expire(each.expiry_stamp for each in record.siblings)
    return max(written_ms(record), milliseconds(expire))
