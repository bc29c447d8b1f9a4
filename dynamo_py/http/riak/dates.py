"""Makes the modification date of a strong key a strong validator (RFC 9110, 8.8.2.2). Pure.

An HTTP date counts whole seconds, so it identifies a value only if the key did not change twice in
that second. A record remembers when its previous values were written. If an earlier value may have
been served with the second in which the current one was written, the current value is dated one
second later.

``Last-Modified`` must not lie in the future, so until that next second starts, responses carry the
ambiguous date. Conditions are compared with the later date, and treat the ambiguous one as changed.
"""

from __future__ import annotations

from dynamo_py.causality import Record
from dynamo_py.causality.attempts import ATTEMPTS_MAX, timestamp_of
from dynamo_py.causality.hlc import milliseconds


def validator_s(record: Record) -> int:
    """Return the date of a strong key's value. No earlier value was served with this date."""
    seconds = [milliseconds(timestamp_of(each)) // 1000 for each in record.superseded]
    # If the record has forgotten older writes, they may have been made in the same second.
    date_s = seconds[0] if len(seconds) >= ATTEMPTS_MAX else -1
    for written_s in (*seconds, milliseconds(record.timestamp()) // 1000):
        date_s = following_s(date_s, written_s)
    return date_s


def following_s(date_s: int, written_s: int) -> int:
    """Return the date of a value written at ``written_s`` in place of one dated ``date_s``."""
    return written_s if date_s < written_s else written_s + 1


def delay_s(since_s: float, date_s: int, now_ms: int) -> float:
    """Return how long a write with ``If-Unmodified-Since`` must wait to be dated after ``since_s``.

    Without the wait, a second write with the same condition would pass too. This happens if clients
    send the current time instead of ``Last-Modified``. A date in the future is taken as it is.
    """
    now_s = now_ms // 1000
    if following_s(date_s, now_s) > since_s or since_s > max(now_s, date_s):
        return 0.0
    return 1 - now_ms % 1000 / 1000
