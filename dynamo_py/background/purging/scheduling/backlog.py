"""Measures how many keys are waiting to be purged, and whether they are overdue.

The due index keeps a summary of each partition's entries in memory. The loop in this module brings
those summaries up to date as keys expire, and as other collectors remove keys.

The *due index* lists each partition's deleted, expiring and trimmable keys on disk. A *queue* is a
partition's entries of one kind, in time order. ``after_ms`` is the age at which a key may be
purged.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from dynamo_py.background.purging.scheduling import intervals
from dynamo_py.background.purging.scheduling.due_keys import STRONG_EXPIRY_MARGIN_MS
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.tombstones.due_entries import (
    DELETED,
    EXPIRING,
    OVERGROWN,
    PURGED_KINDS,
    TRIMMABLE,
    end_of,
    until,
)
from dynamo_py.storage.replica.tombstones.due_index import DueIndex

COUNT_POLLS = 5
"""Number of polls between two updates of the backlog's size and age."""
COUNTED_ROWS = 200
"""Number of entries that are read at a time for that update."""
STEP_PARTITIONS = 16
"""Number of partitions that are looked up in the index between two trio checkpoints."""


class PurgeBacklog:
    """The deleted and expired keys that one node still stores."""

    def __init__(self, due: DueIndex, wall_ms: Callable[[], int]) -> None:
        self._due = due
        self._wall_ms = wall_ms
        self._counted_at_ms = 0
        self._with_backlog: set[int] = set()

    async def run(self) -> None:
        """Keep the size and the age of the backlog up to date, until cancelled."""
        while True:
            await self._count()
            await self._notice_trims()
            await trio.sleep(COUNT_POLLS * intervals.poll_s(self._due.after_ms))

    async def _count(self) -> None:
        """Count the keys that have expired since the last call, and find the oldest entries."""
        due = self._due
        now_ms = self._wall_ms()
        if now_ms < self._counted_at_ms:  # The clock was set back, so any count may be too high.
            partitions = sorted(due.queues)
        else:
            # Count the partitions with deleted or expired keys, and those that had some.
            gone = [KeyRange(DELETED, end_of(DELETED)), until(EXPIRING, now_ms)]
            partitions = sorted(due.partitions_in(gone) | self._with_backlog)
        self._counted_at_ms = now_ms
        for number, partition in enumerate(partitions):
            if number % STEP_PARTITIONS == 0:
                await trio.lowlevel.checkpoint()
            for kind in PURGED_KINDS:
                await self._count_queue(partition, kind)
        self._with_backlog = set(filter(due.pending, partitions))

    async def _count_queue(self, partition: int, kind: bytes) -> None:
        """Find the first entry of one queue if necessary, and update its count of waiting keys."""
        due = self._due
        # The summary has only a lower bound for the queue's first entry. Look up the real entry
        # once that bound is old enough to be purged. If no keys are waiting, do so as soon as the
        # bound is in the past, because no more reads are then needed until the real entry is due.
        since_ms = self._wall_ms() - (due.after_ms if due.pending(partition) else 0)
        if due.starts_in(partition, [until(kind, since_ms)]):
            await self._in_steps(partial(due.find_first, partition, kind, COUNTED_ROWS))
        now_ms = self._wall_ms()
        await self._in_steps(partial(due.count_next, partition, kind, now_ms, COUNTED_ROWS))

    async def _notice_trims(self) -> None:
        """Find the queues that other collectors have emptied, so that polls skip them."""
        due = self._due
        queues = sorted(each for each in due.maybe_empty if each[1] in (TRIMMABLE, OVERGROWN))
        due.maybe_empty.clear()
        for number, (partition, kind) in enumerate(queues):
            if number % STEP_PARTITIONS == 0:
                await trio.lowlevel.checkpoint()
            await self._in_steps(partial(due.find_first, partition, kind, COUNTED_ROWS))

    async def _in_steps(self, step: Callable[[], bool]) -> None:
        """Call ``step`` until it returns True, and let other tasks run in between."""
        while True:
            if await self._due.prefetch.run(step):
                return
            await trio.lowlevel.checkpoint()

    def overdue_ranges(self) -> list[KeyRange]:
        """Return the ranges of the index whose keys should have been purged by now."""
        return [until(kind, self._overdue_until_ms(kind)) for kind in PURGED_KINDS]

    def _overdue_until_ms(self, kind: bytes) -> int:
        """Return the time before which a deleted or expired key should have been purged by now."""
        after_ms = self._due.after_ms
        # The oldest entry is looked up only at each count, and a visit starts only at a poll.
        polls_s = (COUNT_POLLS + 1) * intervals.poll_s(after_ms)
        delay_s = intervals.visit_s(DELETED, after_ms) + polls_s
        kept_ms = max(after_ms, STRONG_EXPIRY_MARGIN_MS) if kind == EXPIRING else after_ms
        return self._wall_ms() - kept_ms - int(delay_s * 1000)

    def overdue_s_in(self, partition: int) -> float:
        """Like `overdue_s`, for one partition."""
        oldest_ms = self._due.oldest_ms(partition)
        late_ms = [self._overdue_until_ms(kind) - at_ms for kind, at_ms in oldest_ms.items()]
        return max([0, *late_ms]) / 1000

    def overdue_s(self) -> float:
        """Return how long ago the oldest deleted or expired key should have been purged, or 0."""
        partitions = self._due.partitions_in(self.overdue_ranges())
        return max(map(self.overdue_s_in, partitions), default=0.0)
