"""How the nodes do, as clients see it and share it with one another.

A node carries out many requests at once for little more than one. So the clients of one event loop
prefer the same coordinators, as one client would, and count together how much is in flight there.
The clients for threads do so across all threads of the process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from random import Random
from threading import get_ident
from weakref import WeakValueDictionary

from dynamo_py.client.routing.distances import Distances
from dynamo_py.runtime.process_id import process_id


class LockedDistances(Distances):
    """Latencies that threads measure at the same time."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()

    def sent(self, name: str, now: float) -> None:
        with self._lock:
            super().sent(name, now)

    def end(self, name: str, began: float, now: float, *, is_answered: bool) -> None:
        with self._lock:
            super().end(name, began, now, is_answered=is_answered)

    def discard_slow_floors(self, names: Iterable[str]) -> None:
        with self._lock:
            super().discard_slow_floors(names)

    def trial(self, first: str, others: Iterable[str], now: float) -> str | None:
        with self._lock:
            return super().trial(first, others, now)


class NodeStats:
    """How long nodes take, what is in flight there, and which have failed, by address."""

    def __init__(
        self, salt: bytes | None = None, latencies: Callable[[], Distances] = Distances
    ) -> None:
        """``salt`` makes the order of nodes; ``latencies`` what measures gets, and puts."""
        self.salt = salt
        self.avoid_until: Mapping[str, float] = {}
        """Until when nodes that failed are asked last. Replaced, never changed: for threads."""
        self.busy_until_s = 0.0
        """Until when gets compare no copies, since nodes are busy or have failed."""
        self.hedged_until_s = 0.0
        """Until when gets ask one more replica for its copy, since one has paused."""
        self._new_latencies = latencies
        self.reset_latencies()

    def reset_latencies(self) -> None:
        """Forget the latencies, after an interrupted call that may have been measured by half."""
        self.gets = self._new_latencies()
        self.puts = self._new_latencies()


_by_owner: WeakValueDictionary[tuple[int, int], NodeStats] = WeakValueDictionary()
"""By process and thread, where 0 stands for all threads. Each is kept by its clients.

In a forked process another thread may have held a lock of its parent's, and requests that were in
flight never end.
"""


def of_this_event_loop(random: Random) -> NodeStats:
    """The stats that the clients of this thread's event loop share.

    The first one draws the order of nodes from ``random``.
    """
    owner = process_id(), get_ident()
    found = _by_owner.get(owner)
    if found is None:
        found = _by_owner[owner] = NodeStats(random.randbytes(16))
    return found


def of_all_threads(random: Random) -> NodeStats:
    """The stats that the clients for threads share."""
    owner = process_id(), 0
    found = _by_owner.get(owner)
    # Two threads may each make one: both work.
    if found is None:
        found = _by_owner[owner] = NodeStats(random.randbytes(16), LockedDistances)
    return found
