"""Starts a visit of each partition in which keys are due.

A partition without due entries is not visited at all. The others are visited once per interval
(`intervals`). Partitions with few keys are visited at the same time, so that they share a batch.
A single node also purges the first pages of each partition as soon as it starts, because its
process may end before the first visit.

The *due index* lists each partition's deleted, expiring and trimmable keys on disk. A *visit*
passes the due keys of one partition to the collector. Its ``kind`` is `DELETED` if it purges, and
one of two other kinds if it trims obsolete metadata. A partition's *collector* is the node that
leads its purges.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.purging.participants import (
    can_share_rounds,
    is_collector,
    participants_down,
)
from dynamo_py.background.purging.scheduling import batches, intervals
from dynamo_py.background.purging.scheduling.backlog import STEP_PARTITIONS, PurgeBacklog
from dynamo_py.background.purging.scheduling.due_keys import due_ranges
from dynamo_py.background.purging.scheduling.intervals import VISIT_KINDS
from dynamo_py.background.purging.scheduling.pacing import PurgePacing
from dynamo_py.background.purging.scheduling.visits import (
    CollectKeys,
    PartitionVisits,
    Visit,
    VisitGroup,
)
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import StorageError
from dynamo_py.storage.replica.tombstones.due_entries import DELETED
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import WATCHES_MAX

BURST_BATCHES = 4
"""Approximate number of batches that start together. More keys are spread over the interval."""
SLOW_SHARE = 0.25
"""Share of the concurrent batches that partitions with a slow participant may use."""
_GOLDEN_RATIO = 0.618034


class PurgeScheduler:
    """Feeds the keys that are due to one node's tombstone collector."""

    def __init__(
        self,
        due: DueIndex,
        view: Callable[[], ClusterView],
        *,
        permit: Callable[[], Awaitable[None]],
        collect: CollectKeys,
        is_slow: Callable[[ClusterView, int], bool],
        wall_ms: Callable[[], int],
        random_: random.Random,
    ) -> None:
        """``is_slow`` returns whether a partition has a participant that was recently slow."""
        self._due = due
        self._view = view
        self._is_slow = is_slow
        self._wall_ms = wall_ms
        self._random = random_
        self._pauses: list[Callable[[], bool]] = []
        self.backlog = PurgeBacklog(due, wall_ms)
        self._visits = PartitionVisits(
            due,
            view,
            PurgePacing(due, view, permit),
            self.backlog,
            collect=collect,
            is_paused=self._is_paused,
            wall_ms=wall_ms,
        )
        self._latest: dict[bytes, dict[int, Visit]] = {kind: {} for kind in VISIT_KINDS}
        """The latest visits, by kind and by partition."""
        self._recent_keys = dict.fromkeys(VISIT_KINDS, 0)
        """The number of keys in those visits, as of the latest poll."""

    def pause_while(self, condition: Callable[[], bool]) -> None:
        """Start no batch while ``condition`` holds, so that more urgent work goes first."""
        self._pauses.append(condition)

    def _is_paused(self) -> bool:
        return any(is_paused() for is_paused in self._pauses)

    async def run(self) -> None:
        """Visit each partition when it is due, until cancelled."""
        if not self._due.is_discovered:
            await self._discover()
        async with trio.open_nursery() as nursery:
            for kind in VISIT_KINDS:
                nursery.start_soon(self._visit_when_due, kind)
            await self.backlog.run()

    async def _discover(self) -> None:
        """Find the partitions that have entries in the due index."""
        count = self._view().ring.partitions
        # Start at a random partition, so that short-lived processes eventually visit all of them.
        # The sort moves the partitions before it to the end.
        first = self._random.randrange(count)
        occupied = sorted(self._due.occupied(count), key=lambda partition: partition < first)
        for number, partition in enumerate(occupied):
            if number % STEP_PARTITIONS == 0:
                await trio.lowlevel.checkpoint()
            await self._due.prefetch.run(partial(self._due.discover, partition))
            view = self._view()
            is_alone = view.is_single_node and is_collector(view, partition)
            if is_alone and partition in self._due.queues:
                with suppress(StorageError):  # The regular visits will retry.
                    await self._visits.purge_first_pages(partition)
        self._due.is_discovered = True

    async def _visit_when_due(self, kind: bytes) -> None:
        """Poll for partitions that need a visit of this kind, and start those visits."""
        # Partitions with a slow participant have their own group, so that they delay no others.
        prompt = VisitGroup(kind)
        slow = VisitGroup(kind)
        running: set[int] = set()

        def group_of(partition: int) -> VisitGroup:
            return slow if self._is_slow(self._view(), partition) else prompt

        async def visit(partition: int) -> None:
            previous = self._latest[kind].get(partition) or Visit()
            done = await self._visits.visit(kind, partition, previous, partial(group_of, partition))
            self._schedule_next(kind, partition, done)
            running.remove(partition)

        async with trio.open_nursery() as nursery:
            while True:
                for group in (prompt, slow):
                    if group.filling.keys:  # These keys must not wait for a long visit to end.
                        nursery.start_soon(self._visits.collect_batch, kind, group.take())
                if ready := [each for each in self._ready(kind) if each not in running]:
                    running.update(ready)
                    prompt.concurrency = self._concurrency(kind)
                    slow.concurrency = math.ceil(SLOW_SHARE * prompt.concurrency)
                    for partition in ready:
                        nursery.start_soon(visit, partition)
                await trio.sleep(intervals.poll_s(self._due.after_ms))

    def _concurrency(self, kind: bytes) -> int:
        """Return the number of partitions to visit at once.

        A batch spends most of its time waiting for four round trips, which are long between regions
        and on busy nodes. A single node waits for nothing, so concurrent batches would only block
        its clients for longer. It accepts that only while keys are overdue. Trims run concurrently
        only if there are other regions. A participant can watch `WATCHES_MAX` batches at a time.
        """
        view = self._view()
        if kind != DELETED:
            return WATCHES_MAX if view.remote else 1
        return WATCHES_MAX if not view.is_single_node or self.backlog.overdue_s() else 1

    def _ready(self, kind: bytes) -> list[int]:
        """Return the partitions that need a visit now."""
        if not self._due.queues or self._is_paused():
            return []
        if kind != DELETED and self._due.is_disk_full:
            return []  # A trim rewrites the value, which the disk would reject.
        view = self._view()
        latest = self._latest[kind]
        self._recent_keys[kind] = sum(visit.keys for visit in latest.values())
        with_keys = self._partitions_with_keys(kind)
        waiting = self._waiting(kind)
        # Forget the visits of partitions that have nothing left to do.
        for partition in latest.keys() - waiting - with_keys:
            del latest[partition]
        ready = []
        for partition in sorted(with_keys - waiting):
            is_overdue = kind == DELETED and self.backlog.overdue_s_in(partition)
            # Other nodes than the collector visit only overdue keys, which it may have missed.
            if not (is_overdue or is_collector(view, partition)):
                continue
            if participants_down(view, partition):
                continue
            # A partition with its first keys waits for the visits of the others. Otherwise, each
            # key of a steady trickle over many partitions would get its own rounds.
            joins_others = self._recent_keys[kind] and partition not in latest and not is_overdue
            if joins_others and can_share_rounds(view, partition):
                self._schedule_next(kind, partition, Visit())
            else:
                ready.append(partition)
        return ready

    def _partitions_with_keys(self, kind: bytes) -> set[int]:
        return self._due.partitions_in(due_ranges(kind, self._wall_ms, self._due.after_ms))

    def _waiting(self, kind: bytes) -> set[int]:
        """Return the partitions whose next visit is scheduled for later."""
        now_s = trio.current_time()
        # The interval may have been shortened since a visit was scheduled.
        limit_s = now_s + intervals.visit_s(kind, self._due.after_ms)
        visits = self._latest[kind].items()
        return {partition for partition, visit in visits if now_s < visit.next_at_s <= limit_s}

    def _schedule_next(self, kind: bytes, partition: int, visit: Visit) -> None:
        """Keep the results of ``visit``, with the time of the partition's next visit."""
        pause_s = self._regular_pause_s(kind, partition)
        # Retry blocked keys early. The more keys a retry must read again, the longer the pause.
        if visit.uncollected:
            batches_left = math.ceil((visit.uncollected + visit.too_young) / batches.KEYS_MAX)
            pause_s = min(pause_s, batches_left * intervals.retry_s(self._due.after_ms))
        visit.next_at_s = trio.current_time() + pause_s
        self._latest[kind][partition] = visit

    def _regular_pause_s(self, kind: bytes, partition: int) -> float:
        """Return the time until the partition's next regular visit.

        Each partition has an offset in the interval, which avoids bursts. The fewer keys there are,
        the more coarsely the offsets are rounded, so that partitions still fill batches together.
        """
        interval_s = intervals.visit_s(kind, self._due.after_ms)
        # The offset is a fraction of the interval, and only its fractional part matters. The
        # multiples of the golden ratio spread evenly.
        offset = partition * _GOLDEN_RATIO
        if can_share_rounds(self._view(), partition):
            full_bursts = self._recent_keys[kind] // (BURST_BATCHES * batches.KEYS_MAX)
            offsets = 1 << full_bursts.bit_length()  # The next power of two.
            offset = math.floor(offset * offsets) / offsets
        return interval_s - (trio.current_time() - offset * interval_s) % interval_s

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        view = self._view()
        found: Counter[str] = Counter()
        for kind, latest in self._latest.items():
            for partition in sorted(self._partitions_with_keys(kind)):
                if not is_collector(view, partition):
                    continue
                if down := participants_down(view, partition):
                    # `pending` counts deleted and expired keys, so add it for that kind only.
                    if kind == DELETED:
                        found[_which_are_down(view, down)] += self._due.pending(partition)
                elif partition in latest:
                    found.update(latest[partition].blocked)
        return [(keys, reason) for reason, keys in found.most_common() if keys]


def _which_are_down(view: ClusterView, down: frozenset[bytes]) -> str:
    names = sorted(map(view.name_of, down))
    return f"{' and '.join(names)}, which {'is' if len(names) == 1 else 'are'} down"
