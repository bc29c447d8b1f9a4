"""A running hash of a simulation's events, which shows whether two runs were identical.

Barring a collision, two traces have the same digest if and only if the same events were recorded in
the same order, at exactly the same times. Nothing is rounded, and the encoding is unambiguous:
``("a", "bc")`` differs from ``("ab", "c")``, and ``1`` differs from ``1.0`` and ``"1"``.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

DIGEST_BYTES = 16


class TraceHash:
    """Counts and hashes the events of a simulation. ``now`` returns the current time in seconds."""

    __slots__ = ("_hash", "_now", "events")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._hash = blake2b(digest_size=DIGEST_BYTES)
        self.events = 0
        """The number of events recorded so far."""

    def note(self, kind: str, *details: str | int | float | bytes) -> None:
        """Record an event at the current time. This takes one to two microseconds."""
        self.events += 1
        # A tuple's literal is delimited by its brackets, and a float's literal is exact. Use
        # `ascii` rather than `repr`, because Python versions differ in which characters are
        # printable.
        self._hash.update(ascii((self._now(), kind, details)).encode("ascii"))

    @property
    def digest(self) -> str:
        """The hash of all events so far, as 32 hexadecimal characters."""
        return self._hash.hexdigest()


class WithoutContents:
    """A trace wrapper that records the lengths of network segments but not their contents, because
    encrypted contents differ between runs."""

    def __init__(self, trace: TraceHash) -> None:
        self._trace = trace

    def note(self, kind: str, *details: str | int | float | bytes) -> None:
        """Record an event at the current time, omitting a segment's checksum."""
        if kind == "segment":
            source, target, _, length = details
            details = (source, target, length)
        self._trace.note(kind, *details)
