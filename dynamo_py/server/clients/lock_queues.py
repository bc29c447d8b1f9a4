"""Queues that give a lock to the client that has waited longest.

The queues exist only in memory, and mutual exclusion does not depend on them. Waiting clients poll,
and report in each poll how long they have waited. So a new coordinator rebuilds the same order
after one round of polls, and a dead client drops out because it stops polling.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from typing import NamedTuple

SILENCE_S_MAX = 1.5
"""Maximum time for which a waiter stays in its queue without polling. Clients pause for at most
0.5 s, which leaves 1 s for the round trip."""
WAITERS_MAX = 10_000
"""Maximum number of waiters in all queues. Beyond it, the least recent poller is evicted."""
WAIT_S_MAX = 1e9
"""Upper bound of a reported wait. Clients state their waits, which must fit into a message."""


class _Waiter(NamedTuple):
    arrived_s: float
    polled_s: float


class LockQueues:
    """For each lock, the queue of waiting clients that poll this node."""

    def __init__(self) -> None:
        self._waiters: OrderedDict[tuple[bytes, str], _Waiter] = OrderedDict()
        """All waiters by lock key and waiter id, ordered by the time of their last poll."""
        self._queues: dict[bytes, list[tuple[float, str]]] = {}
        """For each lock key, a sorted list of its waiters' arrival times and ids."""

    def poll(self, key: bytes, waiter: str, *, waited_s: float, now_s: float) -> int:
        """Add a waiter to the queue or keep it there, and return the number of waiters ahead."""
        known = self._waiters.pop((key, waiter), None)
        arrived_s = now_s - waited_s if known is None else known.arrived_s
        self._waiters[key, waiter] = _Waiter(arrived_s, now_s)
        if known is None:
            insort(self._queues.setdefault(key, []), (arrived_s, waiter))
        self._evict(now_s)
        return bisect_left(self._queues[key], (arrived_s, waiter))

    def remove(self, key: bytes, waiter: str) -> None:
        """Remove a waiter that has the lock or has given up, if it is in the queue."""
        known = self._waiters.pop((key, waiter), None)
        if known is not None:
            queue = self._queues[key]
            del queue[bisect_left(queue, (known.arrived_s, waiter))]
            if not queue:
                del self._queues[key]

    def waits(self, now_s: float) -> dict[bytes, tuple[int, float]]:
        """Return the number of waiters and the longest wait in seconds, by lock key."""
        self._evict(now_s)
        return {
            key: (len(queue), min(max(0.0, now_s - queue[0][0]), WAIT_S_MAX))
            for key, queue in self._queues.items()
        }

    def _evict(self, now_s: float) -> None:
        """Drop the waiters that have stopped polling, and any beyond `WAITERS_MAX`."""
        while self._waiters:
            (key, waiter), oldest = next(iter(self._waiters.items()))
            if now_s - oldest.polled_s <= SILENCE_S_MAX and len(self._waiters) <= WAITERS_MAX:
                return
            self.remove(key, waiter)
