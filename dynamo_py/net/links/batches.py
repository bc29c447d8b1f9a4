"""Sizes the batches in which a backed-up link sends its requests. Pure."""

from __future__ import annotations

import math

BATCH_S = 0.1
"""Minimum interval between two batches."""
BATCH_FACTOR = 1.5
"""A batch should occupy the link for this multiple of `BATCH_S` plus the round trip, so that the
link is still busy when the next batch leaves."""
LATENCY_BATCHES = 2.5
"""A request is sent only if it has time for this many batches, including the previous one."""
LARGE_TRANSFER_S = 0.5
"""A gap between replies that exceeds the round trip by this much counts as one large transfer."""


class Batches:
    """A probe waits behind the previous batch, so its delay shows the speed of the link."""

    def __init__(self, sent_count: int, round_trip_s: float, now_s: float) -> None:
        """``sent_count`` is the number of requests ahead of the first probe."""
        self.size = 1
        self.latency_s = 0.0
        """The time that a request must have left to join the next batch."""
        self.round_trip_s = round_trip_s
        self.sent_s = -math.inf
        self._per_s = 0.0
        self._ahead_count, self._last_count = sent_count, 0
        self._replied_s, self._gap_s_max = now_s, 0.0

    def note_batch(self, count: int) -> None:
        """Record that a probe was sent, followed by ``count`` requests."""
        self._ahead_count, self._last_count = self._last_count, count

    def note_reply(self, now_s: float) -> None:
        """Record that a reply has just arrived."""
        self._gap_s_max = max(self._gap_s_max, now_s - self._replied_s)
        self._replied_s = now_s

    def note_probe(self, took_s: float, now_s: float) -> None:
        """Size the next batch after the reply to a probe."""
        self.note_reply(now_s)
        # One large transfer says nothing about the requests that follow it.
        if self._gap_s_max > self.round_trip_s + LARGE_TRANSFER_S and self._ahead_count:
            took_s = max(self.round_trip_s, took_s - self._gap_s_max)
        self._gap_s_max = 0.0
        # A probe without requests ahead measures the round trip, which may have become longer.
        if not self._ahead_count or took_s < self.round_trip_s:
            self.round_trip_s = took_s
        wanted_s = BATCH_FACTOR * (BATCH_S + self.round_trip_s)
        if took_s > self.round_trip_s + BATCH_S / 2:
            self._per_s = self._ahead_count / took_s
        elif self._ahead_count:  # The probe has met no queue, so the speed may be much higher.
            self._per_s = max(self._per_s, 2 * (self._last_count or self._ahead_count) / wanted_s)
        self.size = max(1, round(self._per_s * wanted_s))
        self.latency_s = LATENCY_BATCHES * min(took_s, wanted_s)
