"""Tracks which of this node's partitions another region may be missing writes of. No I/O.

The backlog holds a few times per partition and no keys, so it cannot overflow. It is kept only in
memory, because a starting node treats all its partitions as missed.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Iterable

CATCH_UP_S_MAX = 600.0
"""Maximum time for which catching up after an outage has priority over tombstone collection."""


class RegionBacklog:
    """The state of one other region, as this node knows it. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._missed: dict[int, tuple[float, float]] = {}
        """The times of the first and the last write that each partition may be missing."""
        self._confirmed_s: dict[int, float] = {}
        self._unreachable_s = math.inf
        self._returned_s = -math.inf

    @property
    def partitions(self) -> Collection[int]:
        """The partitions that have to be compared."""
        return self._missed.keys()

    def missed_since_s(self, partition: int) -> float:
        """Return the time of the first write that one of `partitions` may be missing."""
        return self._missed[partition][0]

    def miss(self, partition: int, first_s: float, last_s: float) -> None:
        """Record that the region may be missing records that were stored in this period."""
        known_first_s, known_last_s = self._missed.get(partition, (first_s, last_s))
        self._missed[partition] = min(known_first_s, first_s), max(known_last_s, last_s)

    def confirm(self, partition: int, until_s: float) -> None:
        """Record that the region has all records that were stored before ``until_s``."""
        self._confirmed_s[partition] = until_s
        # The partition stays in the backlog only if it may have missed a write since `until_s`.
        first_s, last_s = self._missed.pop(partition, (0.0, -math.inf))
        if last_s >= until_s:
            self._missed[partition] = max(first_s, until_s), last_s

    def reset(self, partition: int, now_s: float) -> None:
        """Discard a partition's confirmation, because this node has a new replica of it."""
        self._confirmed_s.pop(partition, None)
        self.miss(partition, now_s, now_s)

    def postpone(self, now_s: float) -> None:
        """Keep the missed partitions, but count their lag from now."""
        self._missed = dict.fromkeys(self._missed, (now_s, now_s))

    def require(self, partition: int, until_s: float) -> bool:
        """Return whether the partition is confirmed up to a time. If not, have it compared."""
        is_confirmed = self._confirmed_s.get(partition, -math.inf) > until_s
        if not is_confirmed:
            self.miss(partition, until_s, until_s)
        return is_confirmed

    def keep(self, partitions: Container[int]) -> None:
        """Drop all other partitions, whose primaries are responsible for them."""
        self._missed = {at: times for at, times in self._missed.items() if at in partitions}

    def set_unreachable(self, now_s: float) -> None:
        """Record that no node of the region is up."""
        self._unreachable_s = min(self._unreachable_s, now_s)

    def set_reachable(self, now_s: float, partitions: Iterable[int]) -> None:
        """Record that a node of the region is up. After an outage, ``partitions`` are missed."""
        if self._unreachable_s < math.inf:
            for partition in partitions:
                self.miss(partition, self._unreachable_s, now_s)
            self._unreachable_s, self._returned_s = math.inf, now_s

    def is_catching_up(self, now_s: float) -> bool:
        """Return whether the region has recently returned, and may lack writes from before."""
        return now_s < self._returned_s + CATCH_UP_S_MAX and self.behind_since_s < self._returned_s

    @property
    def behind_since_s(self) -> float:
        """The time of the oldest write that the region may be missing, or infinity."""
        return min((self._unreachable_s, *(first_s for first_s, _ in self._missed.values())))

    def _check(self) -> None:
        assert all(first_s <= last_s for first_s, last_s in self._missed.values())
        assert self._returned_s <= self._unreachable_s
