"""Remembers which members this node has recently seen going down."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Set
from heapq import nlargest
from typing import NamedTuple

import trio

from dynamo_py.cluster.view import SUSPECT, ClusterView
from dynamo_py.wire.client.vitals import RECENT_S, Outages

OUTAGES_MAX = 128
"""Maximum number of outages that are remembered."""
REPORTED_MAX = 16
"""Maximum number of members in a report."""
SUSPECTED_S_MIN = 0.5
"""A member that stops answering is a suspect for longer than this before it is declared down."""


class _Outage(NamedTuple):
    node: bytes
    name: str
    start_s: float


class OutageMeter:
    """Counts each member's changes from up to down. Pass every new view to `on_view`.

    An outage counts only if it follows a suspicion, or if the member has announced its stop. A node
    that returns after being cut off spreads its belief that all others are down, although no other
    node has suspected them.
    """

    def __init__(
        self, monotonic: Callable[[], float], has_announced_stop: Callable[[bytes], bool]
    ) -> None:
        self._monotonic = monotonic
        self._has_announced_stop = has_announced_stop
        self._up: Set[bytes] = frozenset()
        self._suspects: dict[bytes, float] = {}
        """The start of each current suspicion, on trio's clock."""
        self._outages: deque[_Outage] = deque(maxlen=OUTAGES_MAX)

    def on_view(self, view: ClusterView) -> None:
        """Record the members that have gone down since the previous view."""
        now = trio.current_time()
        for node in sorted(self._up - view.up):
            if node in view.nodes:
                outage = _Outage(node, view.name_of(node), self._monotonic())
                was_suspected = now - self._suspects.get(node, now) >= SUSPECTED_S_MIN
                if was_suspected or self._has_announced_stop(node):
                    self._outages.append(outage)
        self._up = view.up
        suspects = (node for node, seen in view.nodes.items() if seen.state == SUSPECT)
        self._suspects = {node: self._suspects.get(node, now) for node in suspects}
        self._outages = deque((it for it in self._outages if it.node in view.nodes), OUTAGES_MAX)

    def report(self) -> list[Outages]:
        """Return the members with the most outages in the last `RECENT_S`."""
        now_s = self._monotonic()
        by_name: defaultdict[str, list[_Outage]] = defaultdict(list)
        for each in self._outages:
            if now_s - each.start_s < RECENT_S:
                by_name[each.name].append(each)
        return [_summary(each, now_s) for each in nlargest(REPORTED_MAX, by_name.values(), key=len)]


def _summary(outages: list[_Outage], now_s: float) -> Outages:
    first, last = outages[0], outages[-1]
    age_ms, first_age_ms = (max(0, round((now_s - each.start_s) * 1000)) for each in (last, first))
    return Outages(first.name, len(outages), age_ms, first_age_ms)
