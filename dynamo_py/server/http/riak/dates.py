"""Makes modification dates in strong buckets safe for compare-and-set. This module does no I/O.

An HTTP date has a resolution of one second, so it identifies a value only if the key did not change
twice in that second. RFC 9110 (8.8.2.2) calls such a date a strong validator. A record stores the
times at which its previous values were written. If an earlier value may have been served with the
same date as the current value, the current value is dated one second later.

``Last-Modified`` must not be in the future, so responses carry the ambiguous date until that next
second starts. Conditions are compared with the later date, so a request that sends the ambiguous
date is treated as if the value had changed.
"""

from __future__ import annotations

from dynamo_py.causality import Record
from dynamo_py.causality.attempts import ATTEMPTS_MAX, timestamp_of
from dynamo_py.causality.hlc import milliseconds


def validator_s(record: Record) -> int:
    """Return the date of a value in a strong bucket, as a Unix time.

    No earlier value of the key was served with this date.
    """
    earlier_writes_s = [milliseconds(timestamp_of(each)) // 1000 for each in record.superseded]
    # A full history may have dropped older writes, so assume one in the same second as the oldest
    # that is left. Otherwise start with -1, which is earlier than any date.
    date_s = earlier_writes_s[0] if len(earlier_writes_s) >= ATTEMPTS_MAX else -1
    # Replay the writes in order, because each value's date depends on the previous one.
    for written_s in (*earlier_writes_s, milliseconds(record.timestamp()) // 1000):
        date_s = following_s(date_s, written_s)
    return date_s


def following_s(date_s: int, written_s: int) -> int:
    """Return the date of a value written at ``written_s`` that replaces a value dated
    ``date_s``."""
    return written_s if date_s < written_s else written_s + 1


def delay_s(since_s: float, date_s: int, now_ms: int) -> float:
    """Return how long a write with ``If-Unmodified-Since`` must wait to be dated after ``since_s``.

    Without the wait, a second write with the same condition would also succeed. This happens if
    clients send the current time instead of ``Last-Modified``. A date in the future causes no wait.
    """
    now_s = now_ms // 1000
    is_dated_later = following_s(date_s, now_s) > since_s
    is_in_future = since_s > max(now_s, date_s)
    if is_dated_later or is_in_future:
        return 0.0
    return 1 - now_ms % 1000 / 1000  # Until the next second starts.
