"""A running hash over the trace of a simulation: do two runs take the same course?

Two traces have the same digest if and only if (barring a collision) the same events were noted, in
the same order, at exactly the same times. Nothing is rounded, and each event marks its own end:
``("a", "bc")`` differs from ``("ab", "c")``, and ``1`` from ``1.0`` and ``"1"``.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

DIGEST_BYTES = 16


class TraceHash:
    """Counts and hashes events. ``now`` returns the time in seconds."""

    __slots__ = ("_hash", "_now", "events")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._hash = blake2b(digest_size=DIGEST_BYTES)
        self.events = 0
        """The number of events."""

    def note(self, kind: str, *facts: str | int | float | bytes) -> None:
        """Adds an event that happens now. Takes one to two microseconds."""
        self.events += 1
        # The literal of a tuple ends at its bracket, and a float's literal is exact. `ascii`
        # rather than `repr`: which characters are printable differs between Pythons.
        self._hash.update(ascii((self._now(), kind, facts)).encode("ascii"))

    @property
    def digest(self) -> str:
        """The hash of all events so far, 32 hexadecimal characters."""
        return self._hash.hexdigest()


class WithoutContents:
    """A trace with the lengths of segments, but without what is in them: it may differ."""

    def __init__(self, trace: TraceHash) -> None:
        self._trace = trace

    def note(self, kind: str, *facts: str | int | float | bytes) -> None:
        """An event happens now."""
        if kind == "segment":
            source, target, _, length = facts
            facts = (source, target, length)
        self._trace.note(kind, *facts)
