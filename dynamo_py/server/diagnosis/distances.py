"""Decides whether requests may have waited for another region, and for an unusually slow link."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.client.vitals import ClientProblem, RegionTrip

ROUND_TRIPS_MAX = 4
"""Maximum number of round trips between regions that can explain the duration of a request."""
SLOWER_FACTOR, SLOWER_MS_MIN = 1.5, 100
"""A round trip is slower than usual if it has grown by this factor, and by this time."""


def may_leave_region(problem: ClientProblem) -> bool:
    """Return whether these requests may have waited for another region. Any put may ask to."""
    # A reported delay has no bucket. The client labels it "get" only if the bucket is ordinary.
    is_ordinary = not problem.bucket.startswith(STRONG) if problem.bucket else problem.is_reported
    return not (problem.operation == "get" and is_ordinary)


def slower_link(problem: ClientProblem, distances: Sequence[RegionTrip]) -> RegionTrip | None:
    """Return the link that is slower than usual, and fits the duration of these requests, if any.

    ``distances`` are the round trips from the node that served the requests. The node does not
    record which region a request has waited for, so only its slowest link is considered.
    """
    if not (distances and may_leave_region(problem)):
        return None
    slowest = max(distances, key=lambda each: each.round_trip_ms)
    _, now_ms, usual_ms = slowest
    is_slower = now_ms >= max(SLOWER_FACTOR * usual_ms, usual_ms + SLOWER_MS_MIN)
    is_fitting = now_ms <= problem.longest_ms <= ROUND_TRIPS_MAX * now_ms
    return slowest if is_slower and is_fitting else None
