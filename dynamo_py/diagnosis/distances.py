"""Decides whether the distance between regions explains a request of 250 ms."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.client.vitals import DELAYED_S, ClientProblem, NodeVitals

ROUND_TRIPS_MAX = 4
"""The number of round trips between regions that a healthy request may take."""
SLOWER_FACTOR, SLOWER_MS_MIN = 1.5, 100
"""A round trip is slower than usual if it has grown by this factor, and by this time."""


class Detour(NamedTuple):
    """A node's round trip to another region that is slower than usual."""

    node: str
    region: str
    round_trip_ms: int
    usual_ms: int


def detours_of(vitals: Iterable[NodeVitals]) -> list[Detour]:
    """Return the round trips between regions that are slower than usual, the slowest first."""
    detours = [
        Detour(node.node, region, now_ms, usual_ms)
        for node in vitals
        for region, now_ms, usual_ms in node.distances
        if now_ms >= max(SLOWER_FACTOR * usual_ms, usual_ms + SLOWER_MS_MIN)
    ]
    return sorted(detours, key=lambda each: -each.round_trip_ms)


def unusual_from_ms(vitals: Sequence[NodeVitals]) -> float:
    """Return the duration from which a delayed request between regions is a problem.

    Between distant regions, it must have taken as long as a round trip that is slower than usual.
    """
    usual_ms = [each.usual_ms for node in vitals for each in node.distances]
    if usual_ms and ROUND_TRIPS_MAX * max(usual_ms) < DELAYED_S * 1000:
        return 0
    return min((each.round_trip_ms for each in detours_of(vitals)), default=math.inf)


def may_leave_region(problem: ClientProblem) -> bool:
    """Return whether these requests may have waited for another region. Any put may ask to."""
    return problem.operation != "get" or not problem.bucket or problem.bucket.startswith(STRONG)
