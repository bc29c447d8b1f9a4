"""Decides whether a delete that has found no value has to write a tombstone all the same."""

from __future__ import annotations

from dynamo_py.client.updates.expiry import has_expired_value
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import EVERYWHERE, Fetched, Quorum

_MET_OTHERWISE = (0, 1, EVERYWHERE)
"""Quorums that need no new tombstone. The read has found one replica with the old tombstone, and
`dynamo_py.client.routing.everywhere` waits for the regions. Without a quorum, deleting a deleted
key stays as cheap as a read, because caches do that all the time."""


def needs_tombstone(found: Fetched, quorum: Quorum, bucket: BucketProperties) -> bool:
    """Return whether to write, given the read without a value, and the quorums that apply.

    A replica that is cut off may have extended an expired value. And an existing tombstone may come
    from a delete that has missed its quorum, so finding it does not prove that the quorum has it.
    """
    counts = quorum.answers or bucket.w, quorum.durable or bucket.dw, quorum.primaries or bucket.pw
    has_quorum = any(count not in _MET_OTHERWISE for count in counts)
    return (has_quorum and found.record is not None) or has_expired_value(found)
