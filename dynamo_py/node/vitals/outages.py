"""Remembers which members this node has recently seen going down."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Set
from heapq import nlargest

import msgspec
import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.client.vitals import RECENT_S, Outages

OUTAGES_MAX = 128
"""Maximum number of outages that are remembered."""
REPORTED_MAX = 16
"""Maximum number of members in a report."""


class _Outage(msgspec.Struct, gc=False):
    node: bytes
    name: str
    start_s: float
    """The time on the node's monotonic clock."""
    down_at: float
    up_at: float = math.inf
    """This time and `down_at` are on trio's clock, and give only the duration."""


class OutageMeter:
    """Counts each member's changes from up to down. Pass every new view to `on_view`."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._up: Set[bytes] = frozenset()
        self._outages: deque[_Outage] = deque(maxlen=OUTAGES_MAX)

    def on_view(self, view: ClusterView) -> None:
        """Record the members that have gone down or come back since the previous view."""
        now = trio.current_time()
        for node in sorted(self._up - view.up):
            if node in view.nodes:
                self._outages.append(_Outage(node, view.name_of(node), self._monotonic(), now))
        self._up = view.up
        self._outages = deque((it for it in self._outages if it.node in view.nodes), OUTAGES_MAX)
        for each in self._outages:
            if each.node in view.up:
                each.up_at = min(each.up_at, now)

    def report(self) -> list[Outages]:
        """Return the members with the most outages in the last `RECENT_S`."""
        now_s = self._monotonic()
        by_name: defaultdict[str, list[_Outage]] = defaultdict(list)
        for each in self._outages:
            if now_s - each.start_s < RECENT_S:
                by_name[each.name].append(each)
        return [_summary(each, now_s) for each in nlargest(REPORTED_MAX, by_name.values(), key=len)]


def _summary(outages: list[_Outage], now_s: float) -> Outages:
    seconds = (
        now_s - outages[-1].start_s,
        now_s - outages[0].start_s,
        max(min(each.up_at, trio.current_time()) - each.down_at for each in outages),
    )
    return Outages(outages[0].name, len(outages), *(max(0, round(s * 1000)) for s in seconds))
