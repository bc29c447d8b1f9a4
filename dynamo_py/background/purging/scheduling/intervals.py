"""The intervals of purging. All depend on ``after_ms``, which is the setting ``forget_after_s``.

Three kinds of visits run independently, so that a backlog of trims never delays a purge. Each is
named after the first kind of entries in the due index that it reads:

    kind        keys                          interval per partition
    DELETED     deleted or expired            `PURGE_INTERVAL` times ``forget_after_s``
    TRIMMABLE   with obsolete metadata        `TRIM_INTERVAL` times ``forget_after_s``
    OVERGROWN   with much obsolete metadata   at most `RETRY_S`

The intervals let keys accumulate, because a batch of a hundred keys needs as many messages as one
key.
"""

from __future__ import annotations

from dynamo_py.storage.replica.tombstones.due_entries import DELETED, OVERGROWN, TRIMMABLE

VISIT_KINDS = (DELETED, TRIMMABLE, OVERGROWN)
POLL_S = 1.0
"""Maximum interval between checks for partitions that need a visit."""
RETRY_S = 2.0
"""Maximum delay before blocked keys are retried, for each batch of keys that a visit has left."""
PURGE_INTERVAL = 1.0
"""Interval between two visits that purge a partition, as a multiple of ``forget_after_s``."""
TRIM_INTERVAL = 2.0
"""The same for visits that trim."""


def poll_s(after_ms: int) -> float:
    """Return the interval between two checks for partitions that need a visit."""
    return min(POLL_S, max(0.05, after_ms / 4000))


def retry_s(after_ms: int) -> float:
    """Return the delay before one batch of blocked keys is retried."""
    return min(RETRY_S, 2 * poll_s(after_ms))


def visit_s(kind: bytes, after_ms: int) -> float:
    """Return the interval between two regular visits of a partition."""
    factor = {DELETED: PURGE_INTERVAL, TRIMMABLE: TRIM_INTERVAL, OVERGROWN: 0}[kind]
    return max(retry_s(after_ms), factor * after_ms / 1000)
