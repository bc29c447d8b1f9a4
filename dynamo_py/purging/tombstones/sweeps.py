"""Decides which keys go to tombstone collection, and when.

A *sweep* reads the entries that are due in one partition of the due index, and passes their keys to
the collector in batches. Three kinds of sweeps run independently, so that a backlog of trims never
delays a purge:

    sweep       keys                          interval per partition
    purge       deleted or expired            `PURGE_INTERVAL` times ``forget_after_s``
    trim        with obsolete metadata        `TRIM_INTERVAL` times ``forget_after_s``
    overgrown   with much obsolete metadata   at most `RETRY_S`

The intervals let keys accumulate, because a batch of a hundred keys needs as many messages as one
key. For the same reason, partitions with few keys are swept at the same time, and share a batch. A
partition without due entries is not visited at all.

A single node purges the first pages of each partition as soon as it starts. After that, sweeps wait
for the throttle, with one exception. The throttle could slow purging to less than the rate of new
sessions, and the store would then grow for ever. So each key that will need purging earns
`CREDIT_PER_KEY` credits, and a full batch may spend credits instead of waiting.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec
import trio

from dynamo_py.causality import Record
from dynamo_py.cluster.cluster_clock import TOLERATED_MS
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import StorageError
from dynamo_py.purging.tombstones.batches import (
    BatchResult,
    Candidates,
    SharedBatch,
    SweepGroup,
)
from dynamo_py.purging.tombstones.participants import (
    can_share_rounds,
    is_collector,
    participants_down,
)
from dynamo_py.replica.tombstones.collection_candidates import changed_ms, gone_from_ms
from dynamo_py.replica.tombstones.due_entries import (
    DELETED,
    EXPIRING,
    OVERGROWN,
    PURGED_KINDS,
    TRIMMABLE,
    end_of,
    position,
    until,
)
from dynamo_py.replica.tombstones.due_index import DueIndex, DueRecord
from dynamo_py.replica.tombstones.inspections import WATCHES_MAX
from dynamo_py.replica.trees.hash_tree import digest_of
from dynamo_py.storage.engine import KeyRange
from dynamo_py.wire.client.buckets import is_strong

KEYS_MAX = 100
"""Maximum number of keys in one page of entries. A batch ends once it has that many keys, so it
stays below the 200 that an inspection allows."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""Size of the records at which a page and a batch end. Each member reads a batch in one step."""
POLL_S = 1.0
"""Maximum interval between checks for partitions that need a sweep."""
RETRY_S = 2.0
"""Maximum delay before blocked keys are retried, for each batch of keys that a sweep has left."""
PURGE_INTERVAL, TRIM_INTERVAL = 1.0, 2.0
"""Interval between two sweeps of a partition, as a multiple of ``forget_after_s``."""
COUNT_POLLS = 5
"""Number of polls between two updates of the backlog's size and age."""
COUNTED_ROWS = 200
"""Number of entries that are read at a time for that update."""
STEP_PARTITIONS = 16
"""Number of partitions that are looked up in the index between two trio checkpoints."""
SMALL_PAGE_PERMITS = 0.25
"""Maximum cost of a page that is purged at a start without a trio checkpoint of its own."""
BATCH_PERMITS = 4
"""Number of throttle permits for the rounds of one batch, in addition to reading its records."""
CREDIT_PER_KEY = 2
"""Number of keys that may be purged without the throttle for each key that will need purging. It
is more than one, so that a backlog shrinks even under full load."""
CREDIT_MAX = 100_000
"""Maximum credit. It limits the burst if many keys expire long after they were written."""
UNDATED_MAX = 1000
"""Maximum number of records per partition that are timed in memory because of a future date."""
BURST_BATCHES = 4
"""Approximate number of batches that start together. More keys are spread over the interval."""
SLOW_SHARE = 0.25
"""Share of the concurrent batches that partitions with a slow participant may use."""
_SWEPT_KINDS = (DELETED, TRIMMABLE, OVERGROWN)
_GOLDEN_RATIO = 0.618034


class _Sweep(msgspec.Struct):
    """The results of one sweep of a partition, which are kept until the next sweep ends."""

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
    undated: dict[bytes, tuple[int, float]] = msgspec.field(default_factory=dict)
    """The digest of each record that is dated in the future, and the time since when it has been
    unchanged."""


class _Page(NamedTuple):
    """The result of reading some entries and their records."""

    candidates: dict[bytes, int]
    size_bytes: int
    permits: float


_ReadPage = Callable[[], Awaitable[_Page]]


class Sweeps:
    """Feeds the keys that are due to one node's tombstone collector."""

    def __init__(
        self,
        due: DueIndex,
        view: Callable[[], ClusterView],
        permit: Callable[[], Awaitable[None]],
        collect: Callable[[Mapping[int, Candidates]], Awaitable[Mapping[int, BatchResult]]],
        is_slow: Callable[[ClusterView, int], bool],
        wall_ms: Callable[[], int],
        random_: random.Random,
    ) -> None:
        self._due = due
        self._view = view
        self._permit = permit
        self._collect = collect
        self._is_slow = is_slow
        self._wall_ms = wall_ms
        self._random = random_
        self._pauses: list[Callable[[], bool]] = []
        self._latest: dict[bytes, dict[int, _Sweep]] = {kind: {} for kind in _SWEPT_KINDS}
        """The latest sweeps, by the first kind of entries that they read and by partition."""
        self._recent_keys = dict.fromkeys(_SWEPT_KINDS, 0)
        """The number of keys in those sweeps, as of the latest poll."""
        self._counted_at_ms = 0
        self._with_backlog: set[int] = set()
        self._credit = 0
        self._permits_owed = 0.0

    def pause_while(self, condition: Callable[[], bool]) -> None:
        """Start no batch while ``condition`` holds, so that more urgent work goes first."""
        self._pauses.append(condition)

    @property
    def _poll_s(self) -> float:
        return min(POLL_S, max(0.05, self._due.after_ms / 4000))

    @property
    def _retry_s(self) -> float:
        return min(RETRY_S, 2 * self._poll_s)

    def _interval_s(self, kind: bytes) -> float:
        factor = {DELETED: PURGE_INTERVAL, TRIMMABLE: TRIM_INTERVAL, OVERGROWN: 0}[kind]
        return max(self._retry_s, factor * self._due.after_ms / 1000)

    # --- the loops --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Sweep each partition when it is due, until cancelled."""
        if not self._due.is_discovered:
            await self._discover()
        async with trio.open_nursery() as nursery:
            for kind in _SWEPT_KINDS:
                nursery.start_soon(self._sweep_when_due, kind)
            while True:
                await self._count_backlog()
                await self._notice_trims()
                await trio.sleep(COUNT_POLLS * self._poll_s)

    async def _discover(self) -> None:
        count = self._view().ring.partitions
        # Start at a random partition, so that short-lived processes eventually sweep all of them.
        first = self._random.randrange(count)
        occupied = sorted(self._due.occupied(count), key=lambda partition: partition < first)
        for number, partition in enumerate(occupied):
            if not number % STEP_PARTITIONS:
                await trio.lowlevel.checkpoint()
            await self._due.prefetch.run(partial(self._due.discover, partition))
            view = self._view()
            is_alone = len(view.nodes) == 1 and is_collector(view, partition)
            if is_alone and partition in self._due.queues:
                with suppress(StorageError):  # The sweeps will retry.
                    await self._purge_first_pages(partition)
        self._due.is_discovered = True

    async def _purge_first_pages(self, partition: int) -> None:
        """Purge some keys without the throttle, because a process may end before any sweep runs."""
        pages = self._pages(DELETED, partition, _Sweep(), _Sweep())
        for read_page in islice(pages, len(PURGED_KINDS)):
            page = await read_page()
            if page.candidates and not self._is_paused():
                await self._collect({partition: page.candidates})
            if page.permits > SMALL_PAGE_PERMITS:
                await trio.lowlevel.checkpoint()

    async def _sweep_when_due(self, kind: bytes) -> None:
        """Start a sweep of each partition that needs one."""
        prompt, slow = SweepGroup(), SweepGroup()
        running: set[int] = set()

        async def sweep(partition: int) -> None:
            await self._sweep(kind, partition, prompt, slow)
            running.remove(partition)

        async with trio.open_nursery() as nursery:
            while True:
                for group in (prompt, slow):
                    if group.filling.keys:  # These keys must not wait for a long sweep to end.
                        nursery.start_soon(self._collect_batch, kind, group.take())
                if ready := [each for each in self._ready(kind) if each not in running]:
                    running.update(ready)
                    prompt.concurrency = self._concurrency(kind)
                    slow.concurrency = math.ceil(SLOW_SHARE * prompt.concurrency)
                    for partition in ready:
                        nursery.start_soon(sweep, partition)
                await trio.sleep(self._poll_s)

    def _concurrency(self, kind: bytes) -> int:
        """Return the number of partitions to sweep at once.

        A batch spends most of its time waiting for four round trips, which are long between regions
        and on busy nodes. A single node waits for nothing, so concurrent batches would only block
        its clients for longer.
        """
        view = self._view()
        if kind != DELETED:
            return WATCHES_MAX if view.remote else 1
        return WATCHES_MAX if len(view.nodes) > 1 or self.overdue_s() else 1

    def _ready(self, kind: bytes) -> list[int]:
        """Return the partitions that need a sweep now."""
        due, view, now_s = self._due, self._view(), trio.current_time()
        if not due.queues or self._is_paused():
            return []
        if kind != DELETED and due.is_disk_full:
            return []  # A trim rewrites the value, which the disk would reject.
        latest, with_keys = self._latest[kind], due.partitions_in(self._ranges(kind))
        self._recent_keys[kind] = sum(sweep.keys for sweep in latest.values())
        # The interval may have been shortened since a sweep was scheduled.
        latest_s = now_s + self._interval_s(kind)
        waiting = {each for each, sweep in latest.items() if now_s < sweep.next_at_s <= latest_s}
        for partition in latest.keys() - waiting - with_keys:
            del latest[partition]
        ready = []
        for partition in sorted(with_keys - waiting):
            is_overdue = kind == DELETED and self._overdue_s(partition)
            if not (is_overdue or is_collector(view, partition)):
                continue
            if participants_down(view, partition):
                continue
            # Otherwise each key of a steady trickle over many partitions would get its own rounds.
            joins_others = self._recent_keys[kind] and partition not in latest and not is_overdue
            if joins_others and can_share_rounds(view, partition):
                latest[partition] = _Sweep(now_s + self._pause_s(kind, partition))
            else:
                ready.append(partition)
        return ready

    def _pause_s(self, kind: bytes, partition: int) -> float:
        """Return the time until the partition's next regular sweep.

        Each partition has an offset in the interval, which avoids bursts. The fewer keys there are,
        the more coarsely the offsets are rounded, so that partitions still fill batches together.
        """
        interval_s, offset = self._interval_s(kind), partition * _GOLDEN_RATIO
        if can_share_rounds(self._view(), partition):
            steps = 1 << (self._recent_keys[kind] // (BURST_BATCHES * KEYS_MAX)).bit_length()
            offset = math.floor(offset * steps) / steps
        return interval_s - (trio.current_time() - offset * interval_s) % interval_s

    def _is_paused(self) -> bool:
        return any(is_paused() for is_paused in self._pauses)

    def _ranges(self, kind: bytes) -> list[KeyRange]:
        """Return the ranges of the index that a sweep reads if it starts now."""
        if kind != DELETED:
            return [KeyRange(kind, end_of(kind))]
        now_ms = self._wall_ms()
        return [
            until(DELETED, now_ms - self._due.after_ms),
            until(EXPIRING, now_ms),
            KeyRange(position(DELETED, now_ms + TOLERATED_MS), end_of(DELETED)),
        ]

    # --- one sweep --------------------------------------------------------------------------------

    async def _sweep(
        self, kind: bytes, partition: int, prompt: SweepGroup, slow: SweepGroup
    ) -> None:
        """Sweep a partition. It takes turns with the others in its group, one batch at a time."""
        sweep, before = _Sweep(), self._latest[kind].get(partition) or _Sweep()
        pages, has_more = self._pages(kind, partition, sweep, before), True
        while has_more:
            group = slow if self._is_slow(self._view(), partition) else prompt
            group.readers += 1
            async with group.turns[partition % group.concurrency]:
                page, has_more = await self._next_keys(pages)
                view, batch = self._view(), None
                is_own = is_collector(view, partition)
                if page.candidates and (is_own or _steps_in(view, partition, page, sweep, before)):
                    batch = await self._submit(kind, partition, page, group)
                else:
                    await self._pace(page.permits)
            group.readers -= 1
            if not group.readers and group.filling.keys:
                await self._collect_batch(kind, group.take())
            if batch is not None and not batch.finished.is_set():
                await batch.finished.wait()
            if batch is None or not is_own:
                break
            result = batch.results[partition]
            sweep.keys += len(page.candidates)
            sweep.uncollected += len(page.candidates) - result.collected
            sweep.blocked.update(result.blocked_by.values())
            has_more = has_more and not result.has_failed
        pause_s = self._pause_s(kind, partition)
        if sweep.uncollected:
            batches = math.ceil((sweep.uncollected + sweep.too_young) / KEYS_MAX)
            pause_s = min(pause_s, batches * self._retry_s)
        sweep.next_at_s = trio.current_time() + pause_s
        self._latest[kind][partition] = sweep

    async def _next_keys(self, pages: Iterator[_ReadPage]) -> tuple[_Page, bool]:
        """Read up to a batch of keys. Return them with their unpaid permits, and if more follow."""
        keys: dict[bytes, int] = {}
        size_bytes = 0
        for read_page in pages:
            page = await read_page()
            keys |= page.candidates
            size_bytes += page.size_bytes if page.candidates else 0
            if _is_full(len(keys), size_bytes):
                return _Page(keys, size_bytes, page.permits), True
            await self._pace(page.permits)
        return _Page(keys, size_bytes, 0), False

    async def _submit(
        self, kind: bytes, partition: int, page: _Page, group: SweepGroup
    ) -> SharedBatch:
        """Put keys into a batch and return it. Collect it first if it takes no further keys."""
        is_full = _is_full(len(page.candidates), page.size_bytes)
        is_shared = not is_full and can_share_rounds(self._view(), partition)
        batch = group.filling if is_shared else SharedBatch()
        batch.add(partition, page.candidates, page.size_bytes)
        if not is_shared:
            await self._collect_batch(kind, batch, page.permits)
        elif _is_full(batch.keys, batch.size_bytes):
            await self._collect_batch(kind, group.take())
        return batch

    async def _collect_batch(self, kind: bytes, batch: SharedBatch, permits: float = 0) -> None:
        """Wait until the batch may be collected, and collect it. Reading it cost ``permits``."""
        is_full = _is_full(batch.keys, batch.size_bytes)
        if kind == DELETED and is_full and self._spend_credit(batch.keys):
            await trio.lowlevel.checkpoint()
        else:
            await self._pace(permits + self._batch_permits(batch.keys))
        view = self._view()
        batch.results = dict.fromkeys(batch.candidates, BatchResult(0, {}, has_failed=True))
        keys = {p: each for p, each in batch.candidates.items() if not participants_down(view, p)}
        if keys and not self._is_paused():
            batch.results.update(await self._collect(keys))
        batch.finished.set()

    def _pages(
        self, kind: bytes, partition: int, sweep: _Sweep, before: _Sweep
    ) -> Iterator[_ReadPage]:
        """Yield a reader for each page of due entries. Await each before taking the next."""
        ranges = self._ranges(kind)
        if kind == DELETED and not is_collector(self._view(), partition):
            # Keys that the collector is about to purge would hide the keys that it has missed.
            ranges = [until(each, self._overdue_until_ms()) for each in PURGED_KINDS]
        due = self._due
        start: bytes | None

        async def read_page(within: KeyRange, after: bytes) -> _Page:
            nonlocal start
            read = partial(due.read_records, partition, within, after, KEYS_MAX, BATCH_BYTES_MAX)
            records, start = await due.prefetch.run(read)
            size_bytes = sum(len(each.encoded) for each in records)
            permits = 0.02 + len(records) / KEYS_MAX + 4 * size_bytes / BATCH_BYTES_MAX
            return _Page(self._candidates(records, sweep, before), size_bytes, permits)

        for within in ranges:
            start = b""
            while start is not None:
                yield partial(read_page, within, start)

    def _candidates(
        self, records: list[DueRecord], sweep: _Sweep, before: _Sweep
    ) -> dict[bytes, int]:
        """Return the `Candidates` among ``records``."""
        found: dict[bytes, int] = {}
        now_ms, after_ms = self._wall_ms(), self._due.after_ms
        for entry, key, encoded, record in records:
            if record is None:
                found[key] = 0  # The collector reports the damage.
                continue
            age_ms, digest = now_ms - changed_ms(record, now_ms), digest_of(key, encoded)
            if age_ms < 0:
                age_ms = _unchanged_ms(key, digest, sweep, before)
            if age_ms >= after_ms and not self._has_just_expired(key, record, now_ms):
                found[key] = digest
                sweep.undated.pop(key, None)
            elif entry.startswith(OVERGROWN):
                found[key] = 0
            else:
                sweep.too_young += 1
        return found

    def _has_just_expired(self, key: bytes, record: Record, now_ms: int) -> bool:
        """Return whether a strong value could still look alive to a clock that is set back.

        If its purge then missed a replica, the value would return after a get had found no record.
        """
        gone_ms = gone_from_ms(record) if is_strong(key) else None
        margin_ms = min(self._due.after_ms, 2 * TOLERATED_MS)
        return bool(gone_ms and abs(now_ms - gone_ms) < margin_ms)

    # --- pacing -----------------------------------------------------------------------------------

    def _batch_permits(self, keys: int) -> float:
        """Return the cost of collecting a batch. A single node needs no rounds."""
        return BATCH_PERMITS if len(self._view().nodes) > 1 else 2 * keys / KEYS_MAX

    async def _pace(self, permits: float) -> None:
        """Wait for a number of throttle permits. Fractions add up over several calls."""
        whole, self._permits_owed = divmod(self._permits_owed + permits, 1)
        for _ in range(int(whole)):
            await self._permit()

    def _spend_credit(self, keys: int) -> bool:
        """Pay for one full batch, and return True, if there is enough credit."""
        view, arrivals = self._view(), self._due.arrivals
        if self._credit < keys:
            own = sum(count for each, count in arrivals.items() if is_collector(view, each))
            self._credit = min(CREDIT_MAX, self._credit + CREDIT_PER_KEY * own)
            arrivals.clear()
        if self._credit < keys:
            return False
        self._credit -= keys
        return True

    # --- the backlog ------------------------------------------------------------------------------

    async def _count_backlog(self) -> None:
        """Count the keys that have expired since the last call, and find the oldest entries."""
        due, now_ms = self._due, self._wall_ms()
        gone = [KeyRange(DELETED, end_of(DELETED)), until(EXPIRING, now_ms)]
        is_set_back, self._counted_at_ms = now_ms < self._counted_at_ms, now_ms
        partitions = sorted(
            due.queues if is_set_back else due.partitions_in(gone) | self._with_backlog
        )
        for number, partition in enumerate(partitions):
            if not number % STEP_PARTITIONS:
                await trio.lowlevel.checkpoint()
            for kind in PURGED_KINDS:
                # Without a backlog, an exact first entry saves all reads until that entry is due.
                since_ms = self._wall_ms() - (due.after_ms if due.pending(partition) else 0)
                if due.starts_in(partition, [until(kind, since_ms)]):
                    await _in_steps(due, partial(due.find_first, partition, kind, COUNTED_ROWS))
                now_ms = self._wall_ms()
                await _in_steps(due, partial(due.count_next, partition, kind, now_ms, COUNTED_ROWS))
        self._with_backlog = set(filter(due.pending, partitions))

    async def _notice_trims(self) -> None:
        """Find the queues that other collectors have emptied, so that polls skip them."""
        due = self._due
        queues = sorted(each for each in due.maybe_empty if each[1] in (TRIMMABLE, OVERGROWN))
        due.maybe_empty.clear()
        for number, (partition, kind) in enumerate(queues):
            if not number % STEP_PARTITIONS:
                await trio.lowlevel.checkpoint()
            await _in_steps(due, partial(due.find_first, partition, kind, COUNTED_ROWS))

    def _overdue_until_ms(self) -> int:
        """Return the time of the latest entries that should have been purged by now."""
        # The oldest entry is looked up only at each count, and a sweep starts only at a poll.
        delay_s = self._interval_s(DELETED) + (COUNT_POLLS + 1) * self._poll_s
        return self._wall_ms() - self._due.after_ms - int(delay_s * 1000)

    def _overdue_s(self, partition: int) -> float:
        oldest_ms = self._due.oldest_ms(partition)
        if oldest_ms is None:
            return 0.0
        return max(0.0, (self._overdue_until_ms() - oldest_ms) / 1000)

    def overdue_s(self) -> float:
        """Return how long ago the oldest deleted or expired key should have been purged, or 0."""
        overdue = [until(kind, self._overdue_until_ms()) for kind in PURGED_KINDS]
        return max(map(self._overdue_s, self._due.partitions_in(overdue)), default=0.0)

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        view, due = self._view(), self._due
        found: Counter[str] = Counter()
        for kind, latest in self._latest.items():
            for partition in sorted(due.partitions_in(self._ranges(kind))):
                if not is_collector(view, partition):
                    continue
                if down := participants_down(view, partition):
                    if kind == DELETED:
                        found[_which_are_down(view, down)] += due.pending(partition)
                elif partition in latest:
                    found.update(latest[partition].blocked)
        return [(keys, reason) for reason, keys in found.most_common() if keys]


async def _in_steps(due: DueIndex, step: Callable[[], bool]) -> None:
    """Call ``step`` until it returns True, and let other tasks run in between."""
    while True:
        if await due.prefetch.run(step):
            return
        await trio.lowlevel.checkpoint()


def _unchanged_ms(key: bytes, digest: int, sweep: _Sweep, before: _Sweep) -> int:
    """Return how long sweeps have seen the same record, whose timestamps do not tell its age."""
    now_s = trio.current_time()
    seen_digest, since_s = before.undated.get(key, (0, now_s))
    if seen_digest != digest:
        since_s = now_s
    if len(sweep.undated) < UNDATED_MAX:
        sweep.undated[key] = digest, since_s
    return int((now_s - since_s) * 1000)


def _is_full(keys: int, size_bytes: int) -> bool:
    return keys >= KEYS_MAX or size_bytes >= BATCH_BYTES_MAX


def _steps_in(
    view: ClusterView, partition: int, page: _Page, sweep: _Sweep, before: _Sweep
) -> bool:
    """Note the first overdue key, and return whether this node should act for the collector.

    A primary does so if the collector makes no progress, because it may lack the entries.
    """
    sweep.oldest_key = next(iter(page.candidates))
    return sweep.oldest_key == before.oldest_key and view.is_primary(partition, view.me)


def _which_are_down(view: ClusterView, down: frozenset[bytes]) -> str:
    names = sorted(map(view.name_of, down))
    return f"{' and '.join(names)}, which {'is' if len(names) == 1 else 'are'} down"
