"""Which replicas a get asks, and when it asks more of them. Pure: the caller passes in the time.

Replicas are asked in the order of the preference list, so that the load stays spread; slow ones
(`dynamo_py.net.links.latencies`) come last. One that stays silent past its p95 is *hedged*: another
primary is asked as well, for one get in ten at most. One that stays silent for longer is *followed*
whatever the budget, since it may never answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.net.links.latencies import Latencies

READS_PER_HEDGE = 10
"""One hedge for so many gets: 10 % extra requests."""
HEDGES_SAVED_MAX = 20
"""Hedges that may be sent in a row after many gets without any."""
HEDGE_S_MIN = 0.01
"""The shortest wait before a hedge: timers are no finer."""
FOLLOW_FACTOR = 2.0
"""A silent replica is followed after so many times its p95, or after ``hedge_s`` if that is longer:
otherwise every get would be followed where replicas are far away."""


class HedgeBudget:
    """Allows one hedge for `READS_PER_HEDGE` gets, and saves up `HEDGES_SAVED_MAX` of them."""

    def __init__(self) -> None:
        self._saved = HEDGES_SAVED_MAX * READS_PER_HEDGE
        """The savings, in gets."""

    def note_read(self) -> None:
        """Count one more get: so many of them pay for a hedge."""
        if self._saved < HEDGES_SAVED_MAX * READS_PER_HEDGE:
            self._saved += 1

    def take(self) -> bool:
        """Pay for one hedge; returns False if the savings do not suffice."""
        if self._saved < READS_PER_HEDGE:
            return False
        self._saved -= READS_PER_HEDGE
        return True

    def _check(self) -> None:
        assert 0 <= self._saved <= HEDGES_SAVED_MAX * READS_PER_HEDGE


class Hedging:
    """Chooses the replicas of one node's gets, or of its scans."""

    def __init__(self, hedge_s: float) -> None:
        """An unmeasured replica is hedged, and followed, after ``hedge_s`` seconds."""
        self.hedge_s = hedge_s
        self._budget = HedgeBudget()
        self.latencies: Latencies[bytes] = Latencies()
        """How long the other nodes take as replicas, by node id."""
        self._hedged = self._refused = self._followed = self._avoided = self._probes = 0

    def order(self, view: ClusterView, route: Route, count: int, now: float) -> Sequence[bytes]:
        """The primaries in the order to ask them: this node, the others, slow ones, down ones.

        Returns ``route.nearest_first`` itself if none of its first ``count`` is slow.
        """
        self._budget.note_read()
        latencies, nearest_first = self.latencies, route.nearest_first
        for node in nearest_first[:count]:
            if latencies.is_suspect(node, now):
                break
        else:
            return nearest_first
        slow = self._slow(view, nearest_first, now)
        if slow.isdisjoint(nearest_first[:count]):
            return nearest_first
        self._avoided += 1
        return sorted(nearest_first, key=lambda node: (node not in view.up, node in slow))

    def _slow(self, view: ClusterView, nodes: Iterable[bytes], now: float) -> frozenset[bytes]:
        others = [node for node in nodes if node != view.me and node in view.up]
        return frozenset(self.latencies.slow(others, now))

    def to_probe(self, usual: Sequence[bytes], unasked: Sequence[bytes], now: float) -> list[bytes]:
        """The nodes of ``unasked`` that were passed over as slow, and are due for a probe."""
        usually = usual[: len(usual) - len(unasked)]
        due = [n for n in unasked if n in usually and self.latencies.probe(n, now)]
        self._probes += len(due)
        return due

    def waits_s(self, asked: Iterable[bytes]) -> tuple[float, float]:
        """Seconds to wait for the nodes ``asked`` before a hedge, and before following them."""
        p95_s = self.latencies.p95_s(asked)
        if not p95_s:
            return self.hedge_s, self.hedge_s
        follow_s = max(self.hedge_s, p95_s * FOLLOW_FACTOR)
        return max(HEDGE_S_MIN, p95_s), follow_s

    def may_hedge(
        self, view: ClusterView, primaries: Iterable[bytes], node: bytes, now: float
    ) -> bool:
        """Whether ``node`` may be asked as a hedge; pays for it then.

        A node that is down or slow would hardly answer before the one that it is to replace.
        """
        if node not in view.up or node in self._slow(view, primaries, now):
            return False
        allowed = self._budget.take()
        self._hedged += allowed
        self._refused += not allowed
        return allowed

    def note_followed(self) -> None:
        """Count a replica that is asked whatever the budget; it is paid for if possible."""
        self._budget.take()
        self._followed += 1

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return {
            "reads_hedged_total": self._hedged,
            "reads_not_hedged_total": self._refused,
            "reads_followed_total": self._followed,
            "reads_around_slow_total": self._avoided,
            "slow_probes_total": self._probes,
        }

    def _check(self) -> None:
        self._budget._check()
        self.latencies._check()
