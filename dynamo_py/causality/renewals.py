"""Lets the concurrent versions of a CRDT expire together if their lifetimes overlap. Pure.

Suppose that a set expires at 12:00. At 11:59, one region renews it for an hour, while another adds
a member. In either order of these calls, the member lives for that hour. But the version with the
member still says 12:00, so readers give it the expiry time of the renewed version.

Stored siblings do not change. The next operation merges the versions, and so stores the result.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from dynamo_py.causality.data_types import data_type_of, decode_state
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.causality.resets import resets_of
from dynamo_py.causality.siblings import Sibling
from dynamo_py.errors import ProtocolError

CLOCK_LAG_MS_MAX = 1000
"""Maximum time by which a write's timestamp precedes the moment at which it checks for expiry."""


def renewed(siblings: tuple[Sibling, ...]) -> tuple[Sibling, ...]:
    """Return ``siblings``, with the latest expiry time that a renewal gives each CRDT version."""
    versions = [each for each in siblings if each.value is not None and data_type_of(each)]
    if len({each.expires_ms for each in versions}) < 2:
        return siblings
    # Start with the latest expiry time, so that it can pass through the versions in between.
    done: list[Sibling] = []
    for version in sorted(versions, key=lambda each: each.expires_ms or math.inf, reverse=True):
        renewal = next((each for each in done if _renews(each, version)), version)
        done.append(replace(version, expires_ms=renewal.expires_ms))
    by_dot = {each.dot: each for each in done}
    return tuple(by_dot.get(each.dot, each) for each in siblings)


def _renews(longer: Sibling, version: Sibling) -> bool:
    """Return whether ``longer`` has kept the value alive since before ``version`` expires."""
    data_type, end_ms = data_type_of(version), version.expires_ms
    if longer.expires_ms == end_ms or data_type_of(longer) != data_type:
        return False
    # A counter's TTL starts a new time window, and a restored version has entries from the past.
    is_counter = data_type == "counter"
    if (is_counter and longer.expires_ms) or longer.original_timestamp != longer.timestamp:
        return False
    if not is_counter and milliseconds(longer.timestamp) + CLOCK_LAG_MS_MAX < end_ms:
        return True  # The usual case, for which a large value need not be decoded.
    try:
        state = decode_state(longer.value or b"")
    except ProtocolError:  # A record may travel without its values.
        return False
    if state.expired_ms >= end_ms:  # The value has expired, and was created again.
        return False
    if 0 < milliseconds(longer.expiry_stamp.timestamp) < end_ms:
        return True
    # An expiry removes all entries, so an old entry proves a series of timely renewals, unless a
    # restore has brought it back. A counter may have become permanent after ``version`` expired.
    oldest = max(min((longer.timestamp, *state.entry_times())), resets_of(longer).assigned_at)
    return not is_counter and milliseconds(oldest) < end_ms
