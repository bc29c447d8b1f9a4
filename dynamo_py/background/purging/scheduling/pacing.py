"""Makes purging wait for the throttle, unless it would then fall behind the clients.

The throttle could slow purging to less than the rate of new sessions, and the store would then grow
for ever. So each key that will need purging earns `CREDIT_PER_KEY` credits, and a full batch may
spend credits instead of waiting.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from dynamo_py.background.purging.participants import is_collector
from dynamo_py.background.purging.scheduling import batches
from dynamo_py.background.purging.scheduling.batches import SharedBatch
from dynamo_py.cluster.view import ClusterView
from dynamo_py.storage.replica.tombstones.due_entries import DELETED
from dynamo_py.storage.replica.tombstones.due_index import DueIndex

BATCH_PERMITS = 4
"""Number of throttle permits for the rounds of one batch, in addition to reading its records."""
CREDIT_PER_KEY = 2
"""Number of keys that may be purged without the throttle for each key that will need purging. It
is more than one, so that a backlog shrinks even under full load."""
CREDIT_MAX = 100_000
"""Maximum credit. It limits the burst if many keys expire long after they were written."""


class PurgePacing:
    """Pays for the reads and the batches of one node's visits."""

    def __init__(
        self, due: DueIndex, view: Callable[[], ClusterView], permit: Callable[[], Awaitable[None]]
    ) -> None:
        self._due = due
        self._view = view
        self._permit = permit
        self._credit = 0
        self._permits_owed = 0.0

    async def pay(self, permits: float) -> None:
        """Wait for a number of throttle permits. Fractions add up over several calls."""
        whole, self._permits_owed = divmod(self._permits_owed + permits, 1)
        for _ in range(int(whole)):
            await self._permit()

    async def pay_for_batch(self, kind: bytes, batch: SharedBatch, read_permits: float) -> None:
        """Wait until ``batch`` may be collected. ``read_permits`` are still owed for reading it."""
        # Only a full batch of purges may spend credit. Trims always wait for the throttle.
        if kind == DELETED and batch.is_full and self._spend_credit(batch.keys):
            await trio.lowlevel.checkpoint()
        elif not self._view().is_single_node:
            await self.pay(read_permits + BATCH_PERMITS)
        else:  # A single node needs no rounds, so it pays by the key: two permits per full batch.
            await self.pay(read_permits + 2 * batch.keys / batches.KEYS_MAX)

    def _spend_credit(self, keys: int) -> bool:
        """Spend credit for a batch of ``keys`` keys. Return False if there is not enough."""
        if self._credit < keys:
            self._earn_credit()
        if self._credit < keys:
            return False
        self._credit -= keys
        return True

    def _earn_credit(self) -> None:
        """Add the credit for the keys that have arrived in the partitions of this collector."""
        view = self._view()
        arrivals = self._due.arrivals
        own = sum(count for partition, count in arrivals.items() if is_collector(view, partition))
        self._credit = min(CREDIT_MAX, self._credit + CREDIT_PER_KEY * own)
        arrivals.clear()
