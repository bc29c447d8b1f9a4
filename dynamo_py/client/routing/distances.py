"""Finds the nearest coordinator from the latencies that a client has measured. Pure.

`dynamo_py.net.links.latencies` detects a node that is several times slower than usual. A distant
coordinator is only twice as slow as a near one (two long round trips instead of one), but it is
slow permanently. To distinguish distance from load and pauses, this module uses each node's
*floor*: the lowest latency among its recent requests. A node is *far* if its floor is clearly above
the lowest floor of all nodes. Nodes that are about equally near keep the client's own order, so
that the load stays spread.

A client can measure only the nodes that it sends requests to. If its first choice might be far, it
therefore sends a few *trial* requests to the other primaries, and repeats a trial occasionally.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Sequence

from dynamo_py.net.links.latencies import PEERS_MAX, SLOW_S, Latencies

FAR_FACTOR = 1.25
FAR_S = 0.0015
"""A node is far if its floor exceeds `FAR_FACTOR` times the lowest floor by more than `FAR_S`."""
NEAR_S = 0.003
"""A node that answers within this time is near, so the client does not look for a nearer one. It
then sends trial requests only to nodes that it has marked as far, to see if they still are."""
WINDOW_S = 2.0
WINDOW_ANSWERS = 8
"""A floor is the lowest latency in the current and the previous window. A window ends only when it
has lasted `WINDOW_S` and has `WINDOW_ANSWERS` replies, so an idle client keeps its measurements."""
TRIALS = 3
"""Number of replies needed for a reliable floor, because the first may include a cold start."""
TRIAL_PAUSE_S = 0.05
"""Minimum time between two trial requests."""
RETRIAL_S = 30.0
RETRIAL_ANSWERS = 128
"""A node that got no request for `RETRIAL_S` gets another trial, but at most one in
`RETRIAL_ANSWERS` requests is such a trial. This keeps trials from affecting the 99th percentile of
latency."""


class _Floor:
    """The latency measurements of one node."""

    __slots__ = ("answers", "asked_s", "floor_s", "trials", "window", "window_ends_s", "window_s")

    def __init__(self, now: float) -> None:
        self.floor_s = math.inf
        self.answers = 0
        self.trials = 0
        """The number of trials since the floor last needed to be measured again."""
        self.asked_s = now
        self.window = 0
        """The number of replies in the current window."""
        self.window_s = math.inf
        """The lowest latency in the current window."""
        self.window_ends_s = now + WINDOW_S


class Distances(Latencies[str]):
    """Tracks the latency of each node by address, including its floor (lowest recent latency)."""

    def __init__(self) -> None:
        super().__init__()
        self._floors: dict[str, _Floor] = {}
        self._lowest_s = math.inf
        """The lowest floor of all nodes."""
        self._answers = 0
        self._retrial_answers = RETRIAL_ANSWERS
        self.far: frozenset[str] = frozenset()
        """The nodes that are far compared with the nearest node. The set is replaced, never
        mutated."""
        self.next_trial_s = 0.0
        """The earliest time at which `trial` should be called again."""

    def end(
        self, name: str, began: float, now: float, *, is_answered: bool, count: int = 1
    ) -> None:
        """Record the end of requests that were sent at ``began``, and update the node's floor.

        The floor is the node's lowest latency in the current and the previous window of replies.
        Setting ``trials`` to `TRIALS` marks a node as needing no further trial request.
        """
        Latencies.end(self, name, began, now, is_answered=is_answered, count=count)
        node = self._floors.get(name) or self._add_floor(name, now)
        node.asked_s = now
        took_s = now - began
        if not is_answered:
            # Stop the trials of a node that fails slowly, because each would delay a request. An
            # immediate failure costs nothing, and may only mean that the link is not up yet.
            if took_s > SLOW_S:
                node.trials = TRIALS
            return
        self._answers += 1
        node.answers += 1
        node.window += 1
        keeps_floor = took_s >= node.window_s and now < node.window_ends_s
        if keeps_floor and node.answers > TRIALS:
            return  # The usual case: the floor stays as it is.
        if node.answers == TRIALS:  # The floor is now reliable, so no further trial is needed.
            node.trials = TRIALS
        if took_s < node.window_s:
            node.window_s = took_s
        if now >= node.window_ends_s and node.window >= WINDOW_ANSWERS:
            self._end_window(name, node, now)
        elif took_s < node.floor_s or node.answers == TRIALS:
            self._set_floor(name, node, min(node.floor_s, took_s))

    def _end_window(self, name: str, node: _Floor, now: float) -> None:
        """Make the window's lowest latency the node's floor, and start a new window."""
        if node.window_s > _far_above_s(node.floor_s):
            # The latency has risen: routes have changed, or the client has moved. Another node may
            # be nearer now, so make each of them due for one more trial.
            for other in self._floors.values():
                if other is not node:
                    other.trials = min(other.trials, TRIALS - 1)
        self._set_floor(name, node, node.window_s)
        node.window_s = math.inf
        node.window = 0
        node.window_ends_s = now + WINDOW_S
        node.trials = TRIALS

    def _set_floor(self, name: str, node: _Floor, floor_s: float) -> None:
        """Set a node's floor, and update `far`.

        All nodes are compared again only if this node had the lowest floor, or has it now.
        """
        before_s, node.floor_s = node.floor_s, floor_s
        if before_s <= self._lowest_s or floor_s < self._lowest_s:
            self._compare()
            return
        # A floor from fewer than `TRIALS` replies may still include a cold start.
        is_far = node.answers >= TRIALS and floor_s > _far_above_s(self._lowest_s)
        if is_far != (name in self.far):
            self.far = self.far | {name} if is_far else self.far - {name}

    def _add_floor(self, name: str, now: float) -> _Floor:
        if len(self._floors) >= PEERS_MAX:
            del self._floors[min(self._floors, key=lambda each: self._floors[each].asked_s)]
            self._lowest_s = math.inf  # The next new floor compares all nodes again.
        node = self._floors[name] = _Floor(now)
        return node

    def _compare(self) -> None:
        """Recompute the lowest floor and the set of far nodes from the floors of all nodes."""
        self._lowest_s = min((node.floor_s for node in self._floors.values()), default=math.inf)
        bound_s = _far_above_s(self._lowest_s)
        self.far = frozenset(
            name
            for name, node in self._floors.items()
            if node.answers >= TRIALS and node.floor_s > bound_s
        )

    def discard_slow_floors(self, names: Iterable[str]) -> None:
        """Discard the floor of each named node if it is at least `SLOW_S`, to measure it again."""
        for name in names:
            node = self._floors.get(name)
            if node is not None and node.floor_s >= SLOW_S:
                self._floors[name] = _Floor(node.asked_s)
                self._compare()

    def forget(self, names: Container[str]) -> None:
        """Like `Latencies.forget`. The other nodes are no longer compared with these nodes."""
        super().forget(names)
        self._floors = {name: node for name, node in self._floors.items() if name not in names}
        self._compare()

    def floor_s(self, name: str) -> float:
        """Return the lowest recent latency of a node, or infinity if it has never replied."""
        node = self._floors.get(name)
        return math.inf if node is None else node.floor_s

    def nearest_first(self, names: Sequence[str]) -> list[str]:
        """Sort nodes by distance. Nodes that are about as near as the nearest keep their order."""
        floors = {name: self.floor_s(name) for name in names}
        bound_s = _far_above_s(min(floors.values(), default=0.0))
        # All floors below the bound get the same key, so the stable sort keeps their order.
        return sorted(names, key=lambda name: max(floors[name], bound_s))

    def slow(self, names: Sequence[str], now: float) -> list[str]:
        """Return the nodes in ``names`` that are slow, like `Latencies.slow`.

        A far node is assumed to take at least its floor (its lowest recent latency). It gets no
        requests, so its measured latency expires, and it would otherwise look faster than a near
        node that replies at its usual speed.
        """
        if self.far.isdisjoint(names):
            return super().slow(names, now)
        expected_s = {}
        for name in names:
            floor_s = self.floor_s(name) if name in self.far else 0
            expected_s[name] = max(self.expected_s(name, now), floor_s)
        return self.slow_among(expected_s)

    def trial(self, first: str, others: Iterable[str], now: float) -> str | None:
        """Return the node from ``others`` that is due for a trial request, or None.

        ``first`` is the node that would otherwise get the request.
        """
        self.next_trial_s = now + TRIAL_PAUSE_S
        # Look for a nearer node only once ``first`` has been measured well enough to compare.
        chosen = self._floors.get(first)
        if chosen is None or chosen.answers < WINDOW_ANSWERS:
            return None
        if chosen.floor_s < NEAR_S:
            # A far node may only have been busy. Without a trial it would never get its load back.
            others = [name for name in others if name in self.far]
        # Prefer a node that is not measured yet, and then the node that has been idle for longest.
        oldest, oldest_s = None, now - RETRIAL_S
        for name in others:
            if name == first or self.in_flight(name):
                continue
            node = self._floors.get(name) or self._add_floor(name, now)
            if node.trials < TRIALS:
                node.trials += 1
                return name
            if node.asked_s <= oldest_s:
                oldest, oldest_s = name, node.asked_s
        # Repeat a trial at most once in `RETRIAL_ANSWERS` replies.
        if oldest is None or self._answers < self._retrial_answers:
            return None
        self._retrial_answers = self._answers + RETRIAL_ANSWERS
        return oldest


def _far_above_s(lowest_s: float) -> float:
    return lowest_s * FAR_FACTOR + FAR_S
