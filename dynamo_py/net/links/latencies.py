"""How long peers take to answer: which are slow now, and how long to wait before asking another.

For each peer a few numbers are kept, at O(1) for each request:

- latency: the mean of about the last `SMOOTHING_S`, less `QUEUED_S` for each other request in
  flight there, so that a busy peer does not count as slow;
- silence: for how long a peer with requests in flight has answered none of them;
- p95: the 95th percentile of about the last few hundred answers.

The *expected* time of the next request is the latency or, if that is longer, the silence. So a peer
that has stopped is recognised by the requests that wait for it, long before the first of them
times out. A peer is *slow* if its expected time is more than `SLOW_FACTOR` times, and more than
`SLOW_S` above, the best among those who could be asked instead. A slow peer is no longer asked, and
could never show that it has recovered: `probe` says when to ask it all the same.

A mean barely moves for one late answer among thousands. A latency that jumps to the worst answer
(Finagle's "peak EWMA") would have every node avoided for a while after a pause of milliseconds.

Pure: moments are passed in, in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Generic, TypeVar

SLOW_FACTOR = 3.0
SLOW_S = 0.03
"""A busy process pauses for about this long. Avoiding it for that would move its load to the other
peers, until those pause."""
QUEUED_S = 0.0002
"""A node usually needs less than this for one request. With 256 puts in flight each takes 30 ms,
whichever node they go to."""
SMOOTHING_S = 0.1
"""An answer this long after the one before it would replace the latency, but for `SHARE_MAX`."""
SHARE_MAX = 0.5
"""How much of the latency one answer replaces at most. One good answer does not clear a slow peer:
it may have come between two pauses."""
LATENCY_S_MAX = 0.25
"""Higher latencies count as this one, from which about four good answers clear a peer."""
STALE_S = 10.0
"""After this long without an answer the latency counts as unknown."""
PROBE_S = 0.25
"""How often a slow peer is asked all the same."""
PEERS_MAX = 4096
"""How many peers are kept; beyond it one without requests in flight is dropped."""

P95_UP = 1.0475
P95_DOWN = 0.9975
"""The factors for an answer above the estimate and for one below it. They cancel out if 5 % of the
answers are above it."""
P95_S_MIN = 0.0001
P95_S_MAX = 10.0
P95_S_FIRST = 0.05

Name = TypeVar("Name", bound=Hashable)


class _Peer:
    """The numbers of one peer."""

    __slots__ = ("in_flight", "latency_s", "measured_s", "p95_s", "probe_s", "silent_s")

    def __init__(self) -> None:
        self.latency_s = 0.0
        self.measured_s = -math.inf
        """When `latency_s` changed last."""
        self.p95_s = P95_S_FIRST
        self.in_flight = 0
        """How many requests are in flight there."""
        self.silent_s = 0.0
        """The moment since which none of these requests was answered."""
        self.probe_s = 0.0
        """The moment from which it may be probed again."""

    def own_s(self, took_s: float) -> float:
        """``took_s`` less the time for the other requests in flight there; may be below 0."""
        return took_s - self.in_flight * QUEUED_S

    def measure(self, took_s: float, now: float) -> None:
        """Count an answer that took ``took_s``. It weighs more, the longer there was none."""
        own_s = took_s - self.in_flight * QUEUED_S  # As `own_s`, which would be one more call.
        own_s = 0.0 if own_s < 0 else own_s if own_s < LATENCY_S_MAX else LATENCY_S_MAX
        age_s = now - self.measured_s
        if age_s >= STALE_S:
            self.latency_s = own_s
        else:
            share = age_s / SMOOTHING_S
            self.latency_s += (own_s - self.latency_s) * (share if share < SHARE_MAX else SHARE_MAX)
        self.measured_s = now
        if took_s > self.p95_s:
            self.p95_s = min(self.p95_s * P95_UP, P95_S_MAX)
        elif self.p95_s > P95_S_MIN:
            self.p95_s *= P95_DOWN


class Latencies(Generic[Name]):
    """The latencies of peers, by any name. For the event loop's thread alone."""

    def __init__(self) -> None:
        self._peers: dict[Name, _Peer] = {}

    # --- measuring -----------------------------------------------------------------------------

    def sent(self, name: Name, now: float) -> None:
        """Note that a request is sent to ``name``. `end` must follow."""
        peer = self._peers.get(name) or self._add(name)
        if not peer.in_flight:
            peer.silent_s = now
        peer.in_flight += 1

    def end(self, name: Name, began: float, now: float, *, is_answered: bool) -> None:
        """Note that the request sent at ``began`` has ended, with an answer or without one.

        Without one only a time above the latency counts: a peer that fails quickly is not fast.
        """
        peer = self._peers[name]
        peer.in_flight -= 1
        took_s = now - began
        if is_answered:
            peer.silent_s = now
            peer.measure(took_s, now)
        elif peer.own_s(took_s) > peer.latency_s:
            peer.measure(took_s, now)

    def _add(self, name: Name) -> _Peer:
        if len(self._peers) >= PEERS_MAX:
            idle = next((n for n, peer in self._peers.items() if not peer.in_flight), None)
            if idle is not None:
                del self._peers[idle]
        peer = self._peers[name] = _Peer()
        return peer

    # --- asking --------------------------------------------------------------------------------

    def is_suspect(self, name: Name, now: float) -> bool:
        """Whether `slow` could name ``name`` at all, whatever the others take. O(1), cheap."""
        peer = self._peers.get(name)
        return peer is not None and (
            peer.latency_s > SLOW_S or (peer.in_flight > 0 and now - peer.silent_s > SLOW_S)
        )

    def in_flight(self, name: Name) -> int:
        """How many requests to ``name`` are in flight."""
        peer = self._peers.get(name)
        return 0 if peer is None else peer.in_flight

    def slow(self, names: Sequence[Name], now: float) -> list[Name]:
        """Those of ``names`` that are slow, compared with the best of them. O(names)."""
        return self.slow_among({name: self.expected_s(name, now) for name in names})

    @staticmethod
    def slow_among(expected: Mapping[Name, float]) -> list[Name]:
        """As `slow`, given the expected time of each peer in seconds."""
        best_s = min(expected.values(), default=0.0)
        bound_s = max(best_s * SLOW_FACTOR, best_s + SLOW_S)
        return [name for name, expected_s in expected.items() if expected_s > bound_s]

    def expected_s(self, name: Name, now: float) -> float:
        """How long a request to ``name`` would take now, in seconds; 0 if unknown."""
        peer = self._peers.get(name)
        if peer is None:
            return 0.0
        known_s = peer.latency_s if now - peer.measured_s < STALE_S else 0.0
        return max(known_s, now - peer.silent_s) if peer.in_flight else known_s

    def p95_s(self, names: Iterable[Name]) -> float:
        """The highest 95th percentile among ``names``, in seconds; 0 if none is known."""
        highest_s = 0.0
        for name in names:
            peer = self._peers.get(name)
            if peer is not None and peer.measured_s > -math.inf and peer.p95_s > highest_s:
                highest_s = peer.p95_s
        return highest_s

    def probe(self, name: Name, now: float) -> bool:
        """Whether to ask ``name`` now although it is slow, to find out whether it still is.

        True at most every `PROBE_S`, and never while a request is in flight there.
        """
        peer = self._peers.get(name)
        if peer is None or peer.in_flight or now < peer.probe_s:
            return False
        peer.probe_s = now + PROBE_S
        return True

    def _check(self) -> None:
        for peer in self._peers.values():
            assert peer.in_flight >= 0
            assert 0 <= peer.latency_s <= LATENCY_S_MAX
            assert P95_S_MIN * P95_DOWN <= peer.p95_s <= P95_S_MAX
