"""The clock of a change log. It follows the node's hybrid clock, but never goes backwards.

A reader that has read a log up to some time never looks before that time again. So a node has to
*promise* that its later entries get higher timestamps, even after a restart with a wrong wall
clock. The promise is stored some seconds ahead, so that few reads have to wait for a commit.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.causality.hlc import timestamp_at

PROMISE_AHEAD = timestamp_at(5000)
"""How far a stored promise reaches beyond the hybrid clock."""
PROMISE_AHEAD_MIN = timestamp_at(1)
"""How far it reaches beyond this clock, which only counts while it is ahead of the hybrid clock."""
TOLERATED_LEAD = timestamp_at(15_000)
"""How far the clock of another node can be ahead without counting as wrong."""


class LogClock:
    """Issues strictly increasing timestamps."""

    def __init__(
        self, hybrid_now: Callable[[], int], on_downtime: Callable[[int, int], None]
    ) -> None:
        """``on_downtime`` is called with `stopped_at` and the first timestamp after it."""
        self._on_downtime = on_downtime
        self._hybrid_now = hybrid_now
        self._last = 0
        self._promised = 0
        self.stopped_at = 0
        """The stored `floor` of the previous process, until `now` is first called. Otherwise 0."""

    def now(self) -> int:
        """Return a timestamp that is higher than all that were returned or observed."""
        self._last = max(self._last + 1, self._hybrid_now())
        # The first timestamp after a restart ends the node's downtime.
        if self.stopped_at:
            stopped_at, self.stopped_at = self.stopped_at, 0
            self._on_downtime(stopped_at, self._last)
        return self._last

    def observe(self, timestamp: int) -> None:
        """Advance the clock to a timestamp from another node's log, or from the disk."""
        self._last = max(self._last, timestamp)

    def extend_promise(self) -> None:
        """Move `floor` into the future. The promise holds once the caller has stored `floor`."""
        ahead = (self._hybrid_now() + PROMISE_AHEAD, self._last + PROMISE_AHEAD_MIN)
        self._promised = max(self._promised, *ahead)

    def skip_lost_promises(self, *, has_source: bool = True) -> None:
        """Advance the clock beyond any time that a lost data directory can have issued.

        ``has_source`` is False if this node has no other replica to copy from. The clock then also
        advances by `TOLERATED_LEAD`, in case a node with a fast clock cannot be asked.
        """
        self.extend_promise()
        self.observe(self._promised)
        if not has_source:
            self.observe(self._hybrid_now() + PROMISE_AHEAD + TOLERATED_LEAD)

    @property
    def floor(self) -> int:
        """The time at which the clock has to resume after a restart."""
        return max(self._last, self._promised)

    def _check(self) -> None:
        # Otherwise, the first timestamp after a restart could break the previous process's promise.
        assert self.stopped_at <= self._last
