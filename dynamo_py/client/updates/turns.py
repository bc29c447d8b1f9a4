"""Orders one client's transactions that write the same keys.

Like updates (`update_queue`), n competing transactions would need about n²/2 attempts. Their keys
are unknown until the function has run, so a transaction queues just before its commit:

1. It joins the queues of all its written keys in one step. All queues therefore agree on the order,
   and there is no deadlock.
2. It has the *turn* once it is first in all of them.
3. If an earlier transaction has meanwhile written a key that it has read, it keeps the turn while
   its function runs again.

A turn ends after `STALL_S`, because the function may wait for a queued transaction, or the commit
for an unreachable key. Turns only save work: the nodes still check every commit.
"""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Collection

from dynamo_py.client.routing.pacing import Wakeup
from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.updates.update import TICK_S
from dynamo_py.client.updates.update_queue import STALL_S
from dynamo_py.runtime.process_id import process_id


class _TurnQueue:
    """The transactions that are about to write one key."""

    def __init__(self) -> None:
        self.turns: OrderedDict[CommitTurn, None] = OrderedDict()
        self.commits = 0

    @property
    def first(self) -> CommitTurn | None:
        return next(iter(self.turns), None)


class TurnTable:
    """The queues of one store in one process, by routing key."""

    def __init__(self) -> None:
        self.process = process_id()
        # Reentrant, because the garbage collector may close an abandoned call at any moment.
        self.lock = threading.RLock()
        self.queues: dict[bytes, _TurnQueue] = {}


class CommitTurn:
    """The place of one transaction in the queues of its keys. Thread-safe."""

    def __init__(self, requests: Requests, table: TurnTable) -> None:
        self._requests = requests
        self._table = table
        self._queues: dict[bytes, _TurnQueue] = {}
        self._wakeup: Wakeup | None = None
        self._ends_s = math.inf

    @property
    def is_taken(self) -> bool:
        """Whether the transaction has the turn."""
        return self._ends_s < math.inf

    async def take(self, keys: Collection[bytes], wait_s: float) -> list[bytes] | None:
        """Wait for the turn. Return the keys that were written meanwhile, or None on a timeout.

        A transaction that has the turn keeps it, even if its function has now chosen other keys.
        """
        table, monotonic = self._table, self._requests.monotonic
        if self.is_taken or table.process != process_id():  # The function may have forked.
            return []
        deadline = monotonic() + wait_s
        wakeup = self._requests.runtime.wakeup()
        with table.lock:
            self._wakeup = wakeup
            queues = {key: table.queues.setdefault(key, _TurnQueue()) for key in keys}
            self._queues = queues
            for queue in queues.values():
                queue.turns[self] = None
            commits_before = {key: queue.commits for key, queue in queues.items()}
            self._start_if_first()
        # Wake up regularly, to end the turn of a transaction ahead that has stalled.
        while (check_s := self._skip_stalled()) is not None:
            if (now_s := monotonic()) >= deadline:
                return None
            await wakeup.wait(max(0.0, min(check_s, deadline) - now_s) + TICK_S)
        return [key for key, queue in queues.items() if queue.commits != commits_before[key]]

    def leave(self, written: Collection[bytes] = ()) -> None:
        """Leave all queues, after a commit of the keys ``written``. Safe to call more than once."""
        table = self._table
        if table.process != process_id():
            return
        with table.lock:
            queues, self._queues = self._queues, {}
            self._ends_s = math.inf
            # Waiting transactions compare these counts to learn which keys have changed.
            for key in written:
                if key in table.queues:
                    table.queues[key].commits += 1
            for key, queue in queues.items():
                queue.turns.pop(self, None)
                if queue.first is None:
                    table.queues.pop(key, None)
                else:
                    queue.first._start_if_first()

    def _start_if_first(self) -> None:
        if not self.is_taken and all(queue.first is self for queue in self._queues.values()):
            self._ends_s = self._requests.monotonic() + STALL_S
            assert self._wakeup is not None, "it has joined the queues"
            self._wakeup.set()

    def _skip_stalled(self) -> float | None:
        """End overdue turns. Return when to check again, or None if the wait is over."""
        with self._table.lock:
            now_s = self._requests.monotonic()
            # Check again when the earliest turn ahead ends. `_ends_s` is infinite before a turn.
            check_s = now_s + STALL_S
            for queue in self._queues.values():
                if (first := queue.first) is not None and first is not self:
                    check_s = min(check_s, first._ends_s)
                    if first._ends_s <= now_s:
                        first.leave()
            # A transaction has no queues if another one has just ended its turn.
            return None if self.is_taken or not self._queues else check_s
