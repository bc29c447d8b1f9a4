"""Latencies and failures of nodes, shared between the clients of one process.

A node handles a batch of concurrent requests at little more than the cost of one request. All
clients of one event loop therefore prefer the same coordinators, as a single client would, and
count their requests in flight together. Synchronous clients share these stats across all threads of
the process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Container, Iterable, Mapping, Set
from random import Random
from threading import get_ident
from weakref import WeakValueDictionary

from dynamo_py.client.routing.distances import Distances
from dynamo_py.runtime.process_id import process_id


class LockedDistances(Distances):
    """A thread-safe `Distances`."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()

    # These two methods run for every request, and naming the base class is faster than `super`.

    def sent(self, name: str, now: float, count: int = 1) -> None:
        with self._lock:
            Distances.sent(self, name, now, count)

    def end(
        self, name: str, began: float, now: float, *, is_answered: bool, count: int = 1
    ) -> None:
        with self._lock:
            Distances.end(self, name, began, now, is_answered=is_answered, count=count)

    def discard_slow_floors(self, names: Iterable[str]) -> None:
        with self._lock:
            super().discard_slow_floors(names)

    def forget(self, names: Container[str]) -> None:
        with self._lock:
            super().forget(names)

    def trial(self, first: str, others: Iterable[str], now: float) -> str | None:
        with self._lock:
            return super().trial(first, others, now)


class NodeStats:
    """The latency, requests in flight and recent failures of each node, by address."""

    def __init__(
        self, salt: bytes | None = None, latencies: Callable[[], Distances] = Distances
    ) -> None:
        """``salt`` determines the order in which nodes are preferred.

        ``latencies`` creates a latency tracker. Gets and puts each have their own.
        """
        self.salt = salt
        self.avoid_until: Mapping[str, float] = {}
        """The time until which each failed node is tried last. For thread safety, the mapping is
        replaced, never mutated."""
        self.busy_until_s = 0.0
        """Until this time, gets do not read replicas directly, because nodes were busy or
        failed, or a download was slow."""
        self.hedged_until_s = 0.0
        """Until this time, direct gets query a third replica, because a replica has stalled."""
        self._new_latencies = latencies
        self.reset_latencies()

    def reset_latencies(self) -> None:
        """Discard the latencies, because an interrupted call may have left them half updated."""
        self.gets = self._new_latencies()
        self.puts = self._new_latencies()

    def forget(self, addresses: Set[str]) -> set[str]:
        """Discard the stats of ``addresses``. Return those that still have requests in flight."""
        busy = {at for at in addresses if self.gets.in_flight(at) or self.puts.in_flight(at)}
        self.gets.forget(addresses)
        self.puts.forget(addresses)
        self.avoid_until = {at: s for at, s in self.avoid_until.items() if at not in addresses}
        return busy


_by_owner: WeakValueDictionary[tuple[int, int], NodeStats] = WeakValueDictionary()
"""The shared stats by process and thread, where thread 0 stands for all threads. An entry lives as
long as a client refers to it.

A forked child must not use its parent's stats: another thread may have held their lock, and the
requests that were in flight never finish in the child.
"""


def of_this_event_loop(random: Random) -> NodeStats:
    """Return the stats that all clients on this thread's event loop share.

    The first client draws the preferred order of nodes from ``random``.
    """
    owner = process_id(), get_ident()
    found = _by_owner.get(owner)
    if found is None:
        found = _by_owner[owner] = NodeStats(random.randbytes(16))
    return found


def of_all_threads(random: Random) -> NodeStats:
    """Return the stats that all synchronous clients of this process share."""
    owner = process_id(), 0
    found = _by_owner.get(owner)
    # Two threads may each create an instance, which is harmless.
    if found is None:
        found = _by_owner[owner] = NodeStats(random.randbytes(16), LockedDistances)
    return found
