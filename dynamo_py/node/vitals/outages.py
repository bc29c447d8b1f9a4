"""Remembers which members this node has recently seen going down."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Set

from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.client.vitals import RECENT_S, Outages

OUTAGES_MAX = 128
"""Maximum number of outages that are remembered."""
REPORTED_MAX = 16
"""Maximum number of members in a report."""


class OutageMeter:
    """Counts each member's changes from up to down. Pass every new view to `on_view`."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._up: Set[bytes] = frozenset()
        self._outages: deque[tuple[bytes, str, float]] = deque(maxlen=OUTAGES_MAX)

    def on_view(self, view: ClusterView) -> None:
        """Record the members that were up in the previous view, and are now down."""
        for node in sorted(self._up - view.up):
            if node in view.nodes:
                self._outages.append((node, view.name_of(node), self._monotonic()))
        self._up = view.up
        self._outages = deque((it for it in self._outages if it[0] in view.nodes), OUTAGES_MAX)

    def report(self) -> list[Outages]:
        """Return the members with the most outages in the last `RECENT_S`."""
        now_s = self._monotonic()
        recent = [(name, at_s) for _, name, at_s in self._outages if now_s - at_s < RECENT_S]
        latest_s = dict(recent)
        return [
            Outages(name, count, max(0, round((now_s - latest_s[name]) * 1000)))
            for name, count in Counter(name for name, _ in recent).most_common(REPORTED_MAX)
        ]
