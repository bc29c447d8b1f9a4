"""Extends a CRDT's version if a concurrent write has renewed the value in time. Pure.

Suppose that a set expires at 12:00. At 11:59, one region renews it for an hour, while another adds
a member. In either order of these calls, the member lives for that hour. But the version with the
member still says 12:00, so readers give it the expiry time of the renewed version.

Stored siblings do not change. The next operation merges the versions, and so stores the result.
"""

from __future__ import annotations

from msgspec.structs import replace

from dynamo_py.causality.data_types import data_type_of, decode_state
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.siblings import Sibling
from dynamo_py.errors import ProtocolError

CLOCK_LAG_MS_MAX = 1000
"""Maximum time by which a write's timestamp precedes the moment at which it checks for expiry."""


def renewed(siblings: tuple[Sibling, ...]) -> tuple[Sibling, ...]:
    """Return ``siblings``, with the expiry time that the last renewal gives each CRDT version."""
    versions = [each for each in siblings if each.value is not None and data_type_of(each)]
    if len({each.expires_ms for each in versions}) < 2:
        return siblings
    # Start with the last renewal, so that it can pass through the versions in between.
    done: list[Sibling] = []
    for version in sorted(versions, key=ttl_set_at, reverse=True):
        renewal = next((each for each in done if _renews(each, version)), version)
        done.append(replace(version, expires_ms=renewal.expires_ms))
    by_dot = {each.dot: each for each in done}
    return tuple(by_dot.get(each.dot, each) for each in siblings)


def _renews(later: Sibling, version: Sibling) -> bool:
    """Return whether ``later`` has got a longer TTL while ``version`` was alive."""
    data_type, end_ms = data_type_of(version), version.expires_ms
    # A counter's TTL is no renewal, because it starts a new time window.
    is_longer = not later.expires_ms or (later.expires_ms > end_ms and data_type != "counter")
    # A restored version is stamped with the time of the restore, and not of its TTL.
    is_restored = later.original_timestamp != later.timestamp
    if not is_longer or is_restored or data_type_of(later) != data_type:
        return False
    renewed_at = ttl_set_at(later)
    left_ms = end_ms - milliseconds(renewed_at)
    if not 0 < ttl_set_at(version) < renewed_at or left_ms <= 0:
        return False
    try:
        # A write in the last moment may have found the value expired, and created it again.
        return left_ms > CLOCK_LAG_MS_MAX or decode_state(later.value or b"").expired_ms < end_ms
    except ProtocolError:  # A record may travel without its values.
        return False


def ttl_set_at(version: Sibling) -> int:
    """Return the timestamp of the call that has given a CRDT's version its expiry time."""
    return max(version.expiry_stamp.timestamp, version.expiry_origin.ttl_set_at)
