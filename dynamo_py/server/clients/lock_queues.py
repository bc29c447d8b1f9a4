"""Queues that give a lock to the client that has waited longest.

The queues exist only in memory, and mutual exclusion does not depend on them. Waiting clients poll,
and report in each poll how long they have waited. So a new coordinator rebuilds the same order
after one round of polls, and a dead client drops out because it stops polling.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from typing import NamedTuple

from dynamo_py.wire.keys import short_key

SILENCE_S_MAX = 1.5
"""Maximum time for which a waiter stays in its queue without polling. Clients pause for at most
0.5 s, which leaves 1 s for the round trip."""
WAITERS_MAX = 10_000
"""Maximum number of waiters in all queues. Beyond it, the least recent poller is evicted."""
KEYS_BYTES_MAX = 4 * 1024 * 1024
"""Maximum total size of the keys of the locks that have waiters. It evicts as `WAITERS_MAX`
does."""
WAIT_S_MAX = 1e9
"""Upper bound of a reported wait. Clients state their waits, which must fit into a message."""


class _Waiter(NamedTuple):
    arrived_s: float
    polled_s: float


class _Queue(NamedTuple):
    key: bytes
    waiters: list[tuple[float, str]]
    """The arrival times and ids of the lock's waiters, sorted."""


class LockQueues:
    """For each lock, the queue of waiting clients that poll this node."""

    def __init__(self) -> None:
        self._waiters: OrderedDict[tuple[bytes, str], _Waiter] = OrderedDict()
        """All waiters by `short_key` and waiter id, ordered by the time of their last poll."""
        self._queues: dict[bytes, _Queue] = {}
        """The queue of each lock, by `short_key`."""
        self._keys_bytes = 0

    def poll(self, key: bytes, waiter: str, *, waited_s: float, now_s: float) -> int:
        """Add a waiter to the queue or keep it there, and return the number of waiters ahead."""
        short = short_key(key)
        known = self._waiters.pop((short, waiter), None)
        arrived_s = now_s - waited_s if known is None else known.arrived_s
        self._waiters[short, waiter] = _Waiter(arrived_s, now_s)
        if short not in self._queues:
            self._queues[short] = _Queue(key, [])
            self._keys_bytes += len(key)
        queue = self._queues[short].waiters
        if known is None:
            insort(queue, (arrived_s, waiter))
        self._evict(now_s)
        return bisect_left(queue, (arrived_s, waiter))

    def remove(self, key: bytes, waiter: str) -> None:
        """Remove a waiter that has the lock or has given up, if it is in the queue."""
        self._remove(short_key(key), waiter)

    def waits(self, now_s: float) -> dict[bytes, tuple[int, float]]:
        """Return the number of waiters and the longest wait in seconds, by lock key."""
        self._evict(now_s)
        return {
            key: (len(queue), min(max(0.0, now_s - queue[0][0]), WAIT_S_MAX))
            for key, queue in self._queues.values()
        }

    def _remove(self, short: bytes, waiter: str) -> None:
        known = self._waiters.pop((short, waiter), None)
        if known is not None:
            key, queue = self._queues[short]
            del queue[bisect_left(queue, (known.arrived_s, waiter))]
            if not queue:
                del self._queues[short]
                self._keys_bytes -= len(key)

    def _evict(self, now_s: float) -> None:
        """Drop the waiters that have stopped polling, and any beyond the bounds."""
        while self._waiters:
            (short, waiter), oldest = next(iter(self._waiters.items()))
            fits = len(self._waiters) <= WAITERS_MAX and self._keys_bytes <= KEYS_BYTES_MAX
            if fits and now_s - oldest.polled_s <= SILENCE_S_MAX:
                return
            self._remove(short, waiter)
