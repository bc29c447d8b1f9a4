"""Visits a partition: reads its due keys, and passes them to the collector in batches.

A visit repeats these steps until the partition has no more due keys, or a round fails:

1. Wait for a slot in a `VisitGroup`, which limits the number of concurrent batches.
2. Read up to one batch of keys.
3. Collect a full batch immediately. Add fewer keys to the batch that the group shares, which the
   group's last reader collects.
4. Wait for the result.

A partition's *collector* is the node that leads its purges. Another primary *stands in* for it if
overdue keys remain. Reads and batches are *paid* for by waiting for throttle permits.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias

import msgspec
import trio

from dynamo_py.background.purging.participants import (
    can_share_rounds,
    is_collector,
    participants_down,
)
from dynamo_py.background.purging.scheduling.backlog import PurgeBacklog
from dynamo_py.background.purging.scheduling.batches import (
    BatchResult,
    Candidates,
    SharedBatch,
    is_full,
)
from dynamo_py.background.purging.scheduling.due_keys import DueKeys, DuePage, Undated, due_ranges
from dynamo_py.background.purging.scheduling.pacing import PurgePacing
from dynamo_py.cluster.view import ClusterView
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.tombstones.due_entries import DELETED, PURGED_KINDS
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.storage.replica.tombstones.inspections import WATCHES_MAX

SMALL_PAGE_PERMITS = 0.25
"""Maximum cost of a page that is purged at a start without a trio checkpoint of its own."""

CollectKeys: TypeAlias = Callable[[Mapping[int, Candidates]], Awaitable[Mapping[int, BatchResult]]]
"""Takes the keys of some partitions through the rounds, and returns each partition's result."""


class Visit(msgspec.Struct):
    """The results of one visit of a partition, which are kept until the next visit ends."""

    next_at_s: float = -math.inf
    blocked: Counter[str] = msgspec.field(default_factory=Counter)
    """The number of keys that each obstacle has blocked."""
    keys: int = 0
    """The number of keys that went to the collector."""
    uncollected: int = 0
    """The number of keys that went to the collector and remain."""
    too_young: int = 0
    oldest_key: bytes = b""
    """On a node that is not the collector, the first key that was overdue."""
    undated: dict[bytes, Undated] = msgspec.field(default_factory=dict)


class VisitGroup:
    """Visits of one kind that limit each other's concurrency, and share batches."""

    def __init__(self, kind: bytes) -> None:
        self.kind = kind
        self._slots = [trio.Lock() for _ in range(WATCHES_MAX)]
        self.concurrency = 1
        """The number of slots in use."""
        self.readers = 0
        """The number of visits that have a slot or wait for one, and may add to `filling`."""
        self.filling = SharedBatch()

    def slot(self, partition: int) -> trio.Lock:
        """Return the lock that a visit holds while it reads keys, or collects a full batch."""
        return self._slots[partition % self.concurrency]

    def take(self) -> SharedBatch:
        """Return the batch that was being filled, and start a new one."""
        batch = self.filling
        self.filling = SharedBatch()
        return batch


class PartitionVisits:
    """Carries out the visits of one node."""

    def __init__(
        self,
        due: DueIndex,
        view: Callable[[], ClusterView],
        pacing: PurgePacing,
        backlog: PurgeBacklog,
        *,
        collect: CollectKeys,
        is_paused: Callable[[], bool],
        wall_ms: Callable[[], int],
    ) -> None:
        self._due = due
        self._view = view
        self._pacing = pacing
        self._backlog = backlog
        self._collect = collect
        self._is_paused = is_paused
        self._wall_ms = wall_ms

    async def visit(
        self, kind: bytes, partition: int, previous: Visit, choose_group: Callable[[], VisitGroup]
    ) -> Visit:
        """Visit a partition. ``choose_group`` returns the group for its next batch."""
        visit = Visit()
        keys = self._due_keys(kind, partition, previous)
        has_more = True
        while has_more:
            has_more = await self._collect_next(keys, choose_group(), visit, previous)
        visit.too_young = keys.too_young
        visit.undated = keys.undated
        return visit

    async def purge_first_pages(self, partition: int) -> None:
        """Purge the first two pages of due keys, without the throttle.

        The first page has deleted keys. The second has expired keys, unless more deleted keys are
        due.
        """
        keys = self._due_keys(DELETED, partition, Visit())
        for _ in PURGED_KINDS:
            page = await keys.read_page()
            if page.candidates and not self._is_paused():
                await self._collect({partition: page.candidates})
            if page.permits > SMALL_PAGE_PERMITS:
                await trio.lowlevel.checkpoint()

    def _due_keys(self, kind: bytes, partition: int, previous: Visit) -> DueKeys:
        def find_ranges() -> list[KeyRange]:
            ranges = due_ranges(kind, self._wall_ms, self._due.after_ms)
            if kind == DELETED and not is_collector(self._view(), partition):
                # Read only the overdue keys. Those that the collector is about to purge would hide
                # the keys that it has missed.
                ranges = self._backlog.overdue_ranges()
            return ranges

        return DueKeys(self._due, partition, find_ranges, previous.undated, self._wall_ms)

    async def _collect_next(
        self, keys: DueKeys, group: VisitGroup, visit: Visit, previous: Visit
    ) -> bool:
        """Take the next keys through one batch. Return whether the visit should continue."""
        partition = keys.partition
        batch = None
        group.readers += 1
        async with group.slot(partition):
            page = await self._read_batch(keys)
            view = self._view()
            is_own = is_collector(view, partition)
            if page.candidates and (is_own or _stands_in(view, partition, page, visit, previous)):
                batch = await self._submit(partition, page, group)
            else:
                await self._pacing.pay(page.permits)
        group.readers -= 1
        # The last reader collects the shared batch, because no more keys can join it.
        if not group.readers and group.filling.keys:
            await self.collect_batch(group.kind, group.take())
        if batch is None:
            return False
        if not batch.finished.is_set():
            await batch.finished.wait()
        if not is_own:
            return False  # One batch may be enough for the collector to make progress again.
        result = batch.results[partition]
        visit.keys += len(page.candidates)
        visit.uncollected += len(page.candidates) - result.collected
        visit.blocked.update(result.blocked_by.values())
        return is_full(len(page.candidates), page.size_bytes) and not result.has_failed

    async def _read_batch(self, keys: DueKeys) -> DuePage:
        """Read pages until they fill a batch, or until there are no more."""
        candidates: dict[bytes, int] = {}
        size_bytes = 0
        while keys.has_more:
            page = await keys.read_page()
            candidates |= page.candidates
            # A page whose keys are all too young adds nothing to the batch.
            size_bytes += page.size_bytes if page.candidates else 0
            if is_full(len(candidates), size_bytes):
                # Leave the last page unpaid, because a full batch may skip the throttle.
                return DuePage(candidates, size_bytes, page.permits)
            await self._pacing.pay(page.permits)
        return DuePage(candidates, size_bytes, permits=0)

    async def _submit(self, partition: int, page: DuePage, group: VisitGroup) -> SharedBatch:
        """Put keys into a batch and return it. Collect it first if it takes no further keys."""
        fills_a_batch = is_full(len(page.candidates), page.size_bytes)
        is_shared = not fills_a_batch and can_share_rounds(self._view(), partition)
        batch = group.filling if is_shared else SharedBatch()
        batch.add(partition, page.candidates, page.size_bytes)
        if not is_shared:
            await self.collect_batch(group.kind, batch, page.permits)
        elif batch.is_full:
            await self.collect_batch(group.kind, group.take())
        return batch

    async def collect_batch(self, kind: bytes, batch: SharedBatch, permits: float = 0) -> None:
        """Wait until the batch may be collected, and collect it. Reading it cost ``permits``."""
        await self._pacing.pay_for_batch(kind, batch, permits)
        view = self._view()
        # A partition that is skipped below counts as failed.
        batch.results = dict.fromkeys(batch.candidates, BatchResult(0, {}, has_failed=True))
        unblocked = {
            partition: candidates
            for partition, candidates in batch.candidates.items()
            if not participants_down(view, partition)
        }
        if unblocked and not self._is_paused():
            batch.results.update(await self._collect(unblocked))
        batch.finished.set()


def _stands_in(
    view: ClusterView, partition: int, page: DuePage, visit: Visit, previous: Visit
) -> bool:
    """Note the first overdue key, and return whether this node should act for the collector.

    A primary does so if the collector makes no progress, because it may lack the entries.
    """
    visit.oldest_key = next(iter(page.candidates))
    return visit.oldest_key == previous.oldest_key and view.is_primary(partition, view.me)
