"""Tracks the latency of peers, to find slow peers and to decide when to hedge a request.

Three measurements are kept for each peer, at a cost of O(1) per request:

- Latency: the mean response time over about the last `SMOOTHING_S`. `QUEUED_S` is subtracted for
  each other request in flight to the peer, so that a busy peer does not count as slow.
- Silence: how long the peer has had requests in flight without answering any of them.
- p95: the 95th percentile of the last few hundred response times.

The *expected* time of the next request is the greater of latency and silence. So a hung peer is
recognized long before the first request to it times out. A peer is *slow* if its expected time is
more than `SLOW_FACTOR` times the expected time of the best alternative, and also more than `SLOW_S`
above it. A slow peer gets no more requests, so it could never show that it has recovered. `probe`
therefore decides when to send it a request anyway.

The latency is a mean because one late reply among thousands barely changes a mean. An estimate that
jumps to the worst response time (Finagle's "peak EWMA") would make callers avoid any node for a
while after a pause of a few milliseconds.

This module is pure: the caller passes in the current time, in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Container, Hashable, Iterable, Mapping, Sequence

SLOW_FACTOR = 3.0
SLOW_S = 0.03
"""A slow peer must be at least this much slower than the best peer. A busy process can pause for
about this long. Avoiding it for such a pause would move its load to other peers, until they paused
too."""
QUEUED_S = 0.0002
"""The queueing time allowed for each other request in flight to a peer. A node usually needs less
than this per request. For example, with 256 puts in flight, each put takes 30 ms on any node."""
SMOOTHING_S = 0.1
"""The time span of the moving average. A reply's weight is the time since the previous reply
divided by this value, up to `SHARE_MAX`."""
SHARE_MAX = 0.5
"""Maximum weight of one reply in the moving average. A single fast reply must not make a slow peer
look fast, because it may have come between two pauses."""
LATENCY_S_MAX = 0.25
"""Latencies are capped at this value, so that a peer stops being slow after about four fast
replies."""
STALE_S = 10.0
"""A peer's latency counts as unknown after this long without a reply."""
PROBE_S = 0.25
"""Minimum interval between two probes of a slow peer."""
PEERS_MAX = 4096
"""Maximum number of peers to track. At the limit, a peer without requests in flight is evicted."""

P95_UP = 1.0475
P95_DOWN = 0.9975
"""The p95 estimate is multiplied by `P95_UP` after each slower reply, and by `P95_DOWN` after each
faster reply. The two factors cancel out when 5 % of the replies are slower than the estimate."""
P95_S_MIN = 0.0001
P95_S_MAX = 10.0
P95_S_FIRST = 0.05


class _Peer:
    """The measurements of one peer."""

    __slots__ = ("in_flight", "latency_s", "measured_s", "p95_s", "probe_s", "silent_s")

    def __init__(self) -> None:
        self.latency_s = 0.0
        self.measured_s = -math.inf
        """The time at which `latency_s` was last updated."""
        self.p95_s = P95_S_FIRST
        self.in_flight = 0
        """The number of requests in flight to this peer."""
        self.silent_s = 0.0
        """The time since which the peer has had requests in flight without answering any."""
        self.probe_s = 0.0
        """The earliest time for the next probe."""

    def own_s(self, took_s: float) -> float:
        """Return ``took_s`` minus the allowance for other requests in flight. It may be
        negative."""
        return took_s - self.in_flight * QUEUED_S

    def measure(self, took_s: float, now: float) -> None:
        """Record a response time. Its weight grows with the time since the previous measurement."""
        own_s = took_s - self.in_flight * QUEUED_S  # `own_s`, inlined to save a call.
        if own_s < 0:
            own_s = 0.0
        elif own_s > LATENCY_S_MAX:
            own_s = LATENCY_S_MAX
        age_s = now - self.measured_s
        # The first measurement, or the first after a long pause, replaces the average.
        if age_s >= STALE_S:
            self.latency_s = own_s
        else:
            # Move the average towards the new value. `share` is the new value's weight.
            share = age_s / SMOOTHING_S
            self.latency_s += (own_s - self.latency_s) * (share if share < SHARE_MAX else SHARE_MAX)
        self.measured_s = now
        # Nudge the estimate up or down. The steps cancel out if 5 % of the replies are slower.
        if took_s > self.p95_s:
            self.p95_s = min(self.p95_s * P95_UP, P95_S_MAX)
        elif self.p95_s > P95_S_MIN:
            self.p95_s *= P95_DOWN


class Latencies[Name: Hashable]:
    """The latencies of peers, under any hashable names. Use it only in the event loop's thread."""

    def __init__(self) -> None:
        self._peers: dict[Name, _Peer] = {}

    # --- measuring -----------------------------------------------------------------------------

    def sent(self, name: Name, now: float, count: int = 1) -> None:
        """Record that ``count`` requests are being sent to ``name``. Call `end` for them later."""
        peer = self._peers.get(name) or self._add(name)
        if not peer.in_flight:
            peer.silent_s = now
        peer.in_flight += count

    def end(
        self, name: Name, began: float, now: float, *, is_answered: bool, count: int = 1
    ) -> None:
        """Record that the request that was sent at ``began`` has ended, with or without a reply.

        An unanswered request is counted only if it took longer than the current latency, so that
        failing quickly does not make a peer look fast. A ``count`` above 1 also ends other
        requests, whose response times are not measured.
        """
        peer = self._peers[name]
        peer.in_flight -= count
        took_s = now - began
        if is_answered:
            peer.silent_s = now
            peer.measure(took_s, now)
        elif peer.own_s(took_s) > peer.latency_s:
            peer.measure(took_s, now)

    def forget(self, names: Container[Name]) -> None:
        """Discard the measurements of the peers in ``names`` that have no request in flight."""
        peers = self._peers.items()
        self._peers = {name: peer for name, peer in peers if peer.in_flight or name not in names}

    def _add(self, name: Name) -> _Peer:
        if len(self._peers) >= PEERS_MAX:
            idle = next((n for n, peer in self._peers.items() if not peer.in_flight), None)
            if idle is not None:
                del self._peers[idle]
        peer = self._peers[name] = _Peer()
        return peer

    # --- queries ----------------------------------------------------------------------------------

    def is_suspect(self, name: Name, now: float) -> bool:
        """Return whether ``name`` could be slow. This is a cheap O(1) check to make before `slow`.

        If the result is False, the peer is not slow, however fast the other peers are.
        """
        peer = self._peers.get(name)
        return peer is not None and (
            peer.latency_s > SLOW_S or (peer.in_flight > 0 and now - peer.silent_s > SLOW_S)
        )

    def is_known(self, name: Name, now: float) -> bool:
        """Return whether the latency of ``name`` has been measured within `STALE_S`."""
        return name in self._peers and now - self._peers[name].measured_s < STALE_S

    def in_flight(self, name: Name) -> int:
        """Return the number of requests in flight to ``name``."""
        peer = self._peers.get(name)
        return 0 if peer is None else peer.in_flight

    def slow(self, names: Sequence[Name], now: float) -> list[Name]:
        """Return the peers in ``names`` that are slow compared with the fastest of them.
        O(names)."""
        return self.slow_among({name: self.expected_s(name, now) for name in names})

    @staticmethod
    def slow_among(expected: Mapping[Name, float]) -> list[Name]:
        """Like `slow`, but take the expected response time of each peer, in seconds."""
        best_s = min(expected.values(), default=0.0)
        bound_s = max(best_s * SLOW_FACTOR, best_s + SLOW_S)
        return [name for name, expected_s in expected.items() if expected_s > bound_s]

    def expected_s(self, name: Name, now: float) -> float:
        """Return the expected response time of ``name`` in seconds, or 0 if it is unknown."""
        peer = self._peers.get(name)
        if peer is None:
            return 0.0
        known_s = peer.latency_s if now - peer.measured_s < STALE_S else 0.0
        return max(known_s, now - peer.silent_s) if peer.in_flight else known_s

    def p95_s(self, names: Iterable[Name]) -> float:
        """Return the highest p95 response time among ``names`` in seconds, or 0 if none is
        known."""
        highest_s = 0.0
        for name in names:
            peer = self._peers.get(name)
            # A peer that was never measured has only the initial guess, which does not count.
            if peer is not None and peer.measured_s > -math.inf and peer.p95_s > highest_s:
                highest_s = peer.p95_s
        return highest_s

    def probe(self, name: Name, now: float) -> bool:
        """Return whether to send the slow peer ``name`` a request now, to see if it has recovered.

        The result is True at most once per `PROBE_S`, and never while a request to the peer is in
        flight.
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
