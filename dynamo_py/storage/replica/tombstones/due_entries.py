"""The stored form of the due index (format 1), which lists the keys that need collection.

An *entry* is a row without a value. Each partition of the ring has its own partition of
`Space.META` for its entries, which earlier releases never read. The first byte is the entry's kind:

    key of the row         the record
    d + time + key         has no value, and was last written at that time
    e + time + key         has only values that expire, the last of them at that time
    o + key                is overgrown, and is trimmed without waiting
    t + key                has a value, and is trimmed once its key is idle
    u + key                belongs to an unfinished transaction, and must not be collected

A time is in milliseconds since 1970, as eight big-endian bytes. An expiry time is rounded up by
setting its lowest bits. That adds at most 1/32 of the value's lifetime, and at most 16 s. A session
that is extended on every request therefore keeps its entry for several requests. Entries of the
last three kinds have no time, because every overwrite would have to move them.

`entries_of` depends only on the record, and not on a clock or a setting. The entries to delete can
therefore be computed from the record that a write replaces.
"""

from __future__ import annotations

from typing import Final

from dynamo_py.causality import Record
from dynamo_py.causality.attempts import has_lane
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.intents import TAG, is_unfinished
from dynamo_py.causality.write_ids import original_timestamp_of
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.tombstones.collection_candidates import (
    FEW_LANES,
    UNNEEDED_MAX,
    gone_from_ms,
    is_overgrown,
    is_worth_trimming,
    written_ms,
)

DELETED, EXPIRING, OVERGROWN, TRIMMABLE, UNFINISHED = KINDS = b"d", b"e", b"o", b"t", b"u"
PURGED_KINDS: Final = (DELETED, EXPIRING)
"""The kinds of entries that have a time, and whose records are removed completely."""
FIRST_PARTITION: Final = -1000
"""The entries of the ring's partition ``p`` are in partition ``FIRST_PARTITION - p``."""
ROUNDING_MS_MAX: Final = 2**14 - 1
"""Maximum amount by which an expiry time is rounded up."""
_LONG_LIFETIME_MS = 2**19
_TIME_BYTES = 8


def entries_of(key: bytes, record: Record) -> tuple[bytes, ...]:
    """Return the entries that a record has: at most one to purge it, and one to trim it.

    This is a fast path of `all_entries_of` for records with one value, because every put runs it.
    """
    siblings, vector, retired = record.siblings, record.vector, record.retired
    if len(siblings) == 1 and (only := siblings[0]).value is not None:
        ends_ms, actors = only.expires_ms, len(vector.entries)
        purged = (_expiring(ends_ms, only.timestamp) + key,) if ends_ms else ()
        # With one writer and no retired write ids, there is nothing to trim.
        if actors == 1 and not (vector.cloud or retired):
            return purged
        # Several actors, or a lane among the retired ids, make the record trimmable. The other
        # tests exclude overgrown records, restored values and unfinished transactions.
        if (
            (actors > 1 or (retired and has_lane(retired[0])))
            and actors <= 1 + UNNEEDED_MAX
            and len(retired) <= FEW_LANES
            and not original_timestamp_of(only.write_id)
            and not (retired and retired[-1].startswith(TAG))
        ):
            return (*purged, TRIMMABLE + key)  # Several coordinators or clients have written it.
    return all_entries_of(key, record)


def all_entries_of(key: bytes, record: Record) -> tuple[bytes, ...]:
    """Return the entries of any record."""
    if record.retired and is_unfinished(record):
        return (UNFINISHED + key,)
    # This is None if a value never expires, 0 if all are deleted, and otherwise an expiry time.
    gone_ms = gone_from_ms(record)
    if gone_ms is None:
        purged: tuple[bytes, ...] = ()
    elif gone_ms:
        purged = (_expiring(gone_ms, max(each.timestamp for each in record.siblings)) + key,)
    else:
        purged = (position(DELETED, written_ms(record)) + key,)
    if is_overgrown(record):
        return (*purged, OVERGROWN + key)
    # A deleted record is purged as a whole, so trimming it would be wasted work.
    return (*purged, TRIMMABLE + key) if gone_ms != 0 and is_worth_trimming(record) else purged


def _expiring(expires_ms: int, timestamp: int) -> bytes:
    """Return the start of the entry of a value that was written at ``timestamp``.

    The expiry time is rounded up by setting its low bits, by at most 1/32 of the lifetime.
    """
    lifetime_ms = expires_ms - milliseconds(timestamp)
    if lifetime_ms >= _LONG_LIFETIME_MS:
        expires_ms |= ROUNDING_MS_MAX
    elif lifetime_ms > 0:
        # Set as many low bits as 1/64 of the lifetime has, which adds less than twice that amount.
        expires_ms |= (1 << (lifetime_ms >> 6).bit_length()) - 1
    return EXPIRING + expires_ms.to_bytes(_TIME_BYTES)


def position(kind: bytes, time_ms: int) -> bytes:
    """Return the position in the index just before the entries that have this time."""
    return kind + max(0, time_ms).to_bytes(_TIME_BYTES)


def end_of(kind: bytes) -> bytes:
    """Return the position in the index just after all entries of a kind."""
    return bytes((kind[0] + 1,))


def until(kind: bytes, time_ms: int) -> KeyRange:
    """Return the range of the entries whose time is at most ``time_ms``."""
    return KeyRange(kind, position(kind, time_ms + 1))


def key_of(entry: bytes) -> bytes:
    """Return the routing key of an entry's record."""
    return entry[1 + _TIME_BYTES :] if entry[:1] in PURGED_KINDS else entry[1:]


def time_of(entry: bytes) -> int:
    """Return the time of an entry, or of a position, of one of the `PURGED_KINDS`."""
    return int.from_bytes(entry[1 : 1 + _TIME_BYTES].ljust(_TIME_BYTES, b"\0"))
