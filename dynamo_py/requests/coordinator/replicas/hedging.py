"""Decides which replicas a get asks, and when it asks more. The caller passes in the time.

Replicas are asked in the order of the preference list, which keeps the load spread evenly, except
that slow replicas (`dynamo_py.net.links.latencies`) are asked last. If a replica does not answer,
the get escalates in two steps:

1. *Hedge*: after the replica's p95 latency, the get also asks another primary. A budget limits this
   to one get in ten.
2. *Follow*: after a longer wait, the get asks the remaining primaries regardless of the budget,
   because the silent replica may never answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dynamo_py.cluster.view import ClusterView, Route
from dynamo_py.net.links.latencies import LATENCY_S_MAX, SLOW_FACTOR, Latencies
from dynamo_py.requests.coordinator.replicas.backlogs import Backlogs

READS_PER_HEDGE = 10
"""Number of gets that earn one hedge, so that hedging adds at most 10 % extra requests."""
HEDGES_SAVED_MAX = 20
"""Maximum number of unused hedges that can be saved up and then sent in a row."""
HEDGE_S_MIN = 0.01
"""Minimum wait before a hedge. Timers are not more precise than this."""
FOLLOW_FACTOR = 2.0
"""Multiple of a silent replica's p95 latency after which a get asks all remaining primaries.

The wait is at least ``hedge_s``. With a fixed wait, every get would ask all primaries if the
replicas are far away.
"""


class HedgeBudget:
    """Allows one hedge per `READS_PER_HEDGE` gets, and saves up at most `HEDGES_SAVED_MAX`."""

    def __init__(self) -> None:
        self._saved = HEDGES_SAVED_MAX * READS_PER_HEDGE
        """The available budget, measured in gets."""

    def count_read(self) -> None:
        """Add one get to the budget. It takes `READS_PER_HEDGE` gets to pay for a hedge."""
        if self._saved < HEDGES_SAVED_MAX * READS_PER_HEDGE:
            self._saved += 1

    def take(self) -> bool:
        """Pay for one hedge and return True, or return False if the budget is too low."""
        if self._saved < READS_PER_HEDGE:
            return False
        self._saved -= READS_PER_HEDGE
        return True

    def _check(self) -> None:
        assert 0 <= self._saved <= HEDGES_SAVED_MAX * READS_PER_HEDGE


class Hedging:
    """Chooses the replicas that one node's gets or scans ask, based on measured latencies."""

    def __init__(self, hedge_s: float) -> None:
        """``hedge_s`` is how long to wait for an unmeasured replica before asking others."""
        self.hedge_s = hedge_s
        self._budget = HedgeBudget()
        self.latencies: Latencies[bytes] = Latencies()
        """The measured latencies of the other nodes as replicas, by node id."""
        self.backlogs = Backlogs()
        self._hedged = self._refused = self._followed = self._avoided = self._probes = 0

    def order(self, view: ClusterView, route: Route, count: int, now: float) -> Sequence[bytes]:
        """Return the primaries in the order in which to ask them.

        This node comes first, then the other healthy nodes, then slow nodes, and then nodes that
        are down. If none of the first ``count`` nodes is slow, the result is the object
        ``route.nearest_first`` itself.
        """
        self._budget.count_read()
        # The loop is a cheap check for the usual case, in which no node can be slow.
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
        """Return the nodes in ``unasked`` that were skipped as slow and are due for a probe."""
        # The nodes that would have been asked in the usual order, if none were slow.
        usually = usual[: len(usual) - len(unasked)]
        due = [n for n in unasked if n in usually and self.latencies.probe(n, now)]
        self._probes += len(due)
        return due

    def waits_s(self, asked: Iterable[bytes]) -> tuple[float, float]:
        """Return the seconds to wait for ``asked`` before hedging, and before asking all others."""
        p95_s = self.latencies.p95_s(asked)
        # Without a measured latency, use the configured wait for both steps.
        if not p95_s:
            return self.hedge_s, self.hedge_s
        follow_s = max(self.hedge_s, p95_s * FOLLOW_FACTOR)
        return max(HEDGE_S_MIN, p95_s), follow_s

    def page_wait_s(self, view: ClusterView, partition: int, now: float) -> float:
        """Return how long a scan waits before it asks all primaries.

        If even the fastest other primary is slow, asking more of them sooner would only add work.
        """
        others = (node for node in view.route(partition).primaries if node != view.me)
        known = [node for node in others if self.latencies.is_known(node, now)]
        fastest_s = min((self.latencies.expected_s(node, now) for node in known), default=0.0)
        return max(self.hedge_s, SLOW_FACTOR * min(fastest_s, LATENCY_S_MAX))

    def may_hedge(
        self, view: ClusterView, primaries: Iterable[bytes], node: bytes, now: float
    ) -> bool:
        """Return whether ``node`` may be asked as a hedge, and if so, charge the budget.

        A node that is down or slow is never used, because it is unlikely to answer sooner than the
        node that was asked first.
        """
        if node not in view.up or node in self._slow(view, primaries, now):
            return False
        allowed = self._budget.take()
        if allowed:
            self._hedged += 1
        else:
            self._refused += 1
        return allowed

    def count_followed(self) -> None:
        """Count an extra request that ignores the budget, but charge the budget if possible."""
        self._budget.take()
        self._followed += 1

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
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
