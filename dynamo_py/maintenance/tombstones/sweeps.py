"""Decides which keys go to tombstone collection, and when.

A *sweep* reads the entries that are due in one partition of the due index, and passes their keys to
the collector in batches. Three kinds of sweeps run independently, so that a backlog of trims never
delays a purge:

    sweep       keys                          interval per partition
    purge       deleted or expired            `PURGE_INTERVAL` times ``forget_after_s``
    trim        with obsolete metadata        `TRIM_INTERVAL` times ``forget_after_s``
    overgrown   with much obsolete metadata   at most `RETRY_S`

The intervals let keys accumulate, because a batch of a hundred keys needs as many messages as one
key. A partition without due entries is not read at all.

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
from typing import NamedTuple, TypeAlias

import msgspec
import trio

from dynamo_py.causality import Record
from dynamo_py.cluster.cluster_clock import TOLERATED_MS
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import StorageError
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
_GOLDEN_RATIO = 0.618034

Candidates: TypeAlias = Mapping[bytes, int]
"""Keys of one partition. Each maps to the digest of its record if that record is old enough to be
purged, and otherwise to 0."""


class BatchResult(NamedTuple):
    """The result of collecting one batch."""

    collected: int
    blocked_by: Mapping[bytes, str]
    """The obstacle for each key that was not collected, if it is known."""
    has_failed: bool = False
    """Whether a round has failed, so that the next batch would fail too."""


class _Sweep(msgspec.Struct):
    """The results of one sweep of a partition, which are kept until the next sweep ends."""

    next_at_s: float = -math.inf
    blocked: Counter[str] = msgspec.field(default_factory=Counter)
    """The number of keys that each obstacle has blocked."""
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
        collect: Callable[[int, Candidates], Awaitable[BatchResult]],
        wall_ms: Callable[[], int],
        random_: random.Random,
    ) -> None:
        self._due = due
        self._view = view
        self._permit = permit
        self._collect = collect
        self._wall_ms = wall_ms
        self._random = random_
        self._pauses: list[Callable[[], bool]] = []
        self._latest: dict[tuple[bytes, int], _Sweep] = {}
        """The latest sweeps, by the first kind of entries that they read and by partition."""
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
            for kind in (DELETED, TRIMMABLE, OVERGROWN):
                nursery.start_soon(self._sweep_when_due, kind)
            while True:
                await self._count_backlog()
                await trio.sleep(COUNT_POLLS * self._poll_s)

    async def _discover(self) -> None:
        count = self._view().ring.partitions
        # Start at a random partition, so that short-lived processes eventually sweep all of them.
        first = self._random.randrange(count)
        for number, partition in enumerate((*range(first, count), *range(first))):
            if not number % STEP_PARTITIONS:
                await trio.lowlevel.checkpoint()
            await self._due.prefetch.run(partial(self._due.discover, partition))
            view = self._view()
            is_alone = len(view.nodes) == 1 and _is_collector(view, partition)
            if is_alone and partition in self._due.queues:
                with suppress(StorageError):  # The sweeps will retry.
                    await self._purge_first_pages(partition)
        self._due.is_discovered = True

    async def _purge_first_pages(self, partition: int) -> None:
        """Purge some keys without the throttle, because a process may end before any sweep runs."""
        pages = self._pages(DELETED, partition, _Sweep(), _Sweep())
        for read_page in islice(pages, len(PURGED_KINDS)):
            page = await read_page()
            if page.candidates:
                await self._collect_batch(partition, page.candidates, _Sweep())
            if page.permits > SMALL_PAGE_PERMITS:
                await trio.lowlevel.checkpoint()

    async def _sweep_when_due(self, kind: bytes) -> None:
        """Queue each partition that needs a sweep behind the others that use the same watch."""
        queues = [trio.Lock() for _ in range(WATCHES_MAX)]
        queued: set[int] = set()

        async def sweep(partition: int, queue: trio.Lock) -> None:
            await self._sweep(kind, partition, queue)
            queued.remove(partition)

        async with trio.open_nursery() as nursery:
            while True:
                if ready := [each for each in self._ready(kind) if each not in queued]:
                    queued.update(ready)
                    at_once = self._concurrency(kind)
                    for partition in ready:
                        nursery.start_soon(sweep, partition, queues[partition % at_once])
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
        if not due.queues or self._is_halted(view):
            return []
        if kind != DELETED and due.is_disk_full:
            return []  # A trim rewrites the value, which the disk would reject.
        ranges, ready = self._ranges(kind), []
        # The interval may have been shortened since a sweep was scheduled.
        latest_s = now_s + self._interval_s(kind)
        for partition in due.queues:
            latest = self._latest.get((kind, partition))
            if latest is not None and now_s < latest.next_at_s <= latest_s:
                continue
            if not due.starts_in(partition, ranges):
                if latest is not None:
                    latest.blocked.clear()
            elif _is_collector(view, partition) or (kind == DELETED and self._overdue_s(partition)):
                ready.append(partition)
        return ready

    def _is_halted(self, view: ClusterView) -> bool:
        return bool(_down(view)) or any(is_paused() for is_paused in self._pauses)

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

    async def _sweep(self, kind: bytes, partition: int, queue: trio.Lock) -> None:
        """Sweep a partition. It takes turns with the others in ``queue``, one batch at a time."""
        sweep, before = _Sweep(), self._latest.get((kind, partition)) or _Sweep()
        pages, has_more = self._pages(kind, partition, sweep, before), True
        while has_more:
            async with queue:
                batch, has_more = await self._next_batch(kind, pages)
                if not batch:
                    continue
                view = self._view()
                if not _is_collector(view, partition):
                    has_more, sweep.oldest_key = False, next(iter(batch))
                    # Step in if the collector makes no progress, because it may lack the entries.
                    is_stuck = sweep.oldest_key == before.oldest_key
                    if is_stuck and view.is_primary(partition, view.me):
                        await self._collect_batch(partition, batch, _Sweep())
                elif not await self._collect_batch(partition, batch, sweep):
                    has_more = False
        now_s, interval_s = trio.current_time(), self._interval_s(kind)
        # Each partition has its own offset, so that they are not all swept together.
        pause_s = interval_s - (now_s - partition * _GOLDEN_RATIO * interval_s) % interval_s
        if sweep.uncollected:
            batches = math.ceil((sweep.uncollected + sweep.too_young) / KEYS_MAX)
            pause_s = min(pause_s, batches * self._retry_s)
        sweep.next_at_s = now_s + pause_s
        self._latest[kind, partition] = sweep

    async def _next_batch(self, kind: bytes, pages: Iterator[_ReadPage]) -> tuple[Candidates, bool]:
        """Read a batch, and wait until it may be collected. Return it, and whether more follow."""
        batch: dict[bytes, int] = {}
        size_bytes = 0
        for read_page in pages:
            page = await read_page()
            batch |= page.candidates
            size_bytes += page.size_bytes if page.candidates else 0
            if len(batch) < KEYS_MAX and size_bytes < BATCH_BYTES_MAX:
                await self._pace(page.permits)
                continue
            if kind == DELETED and self._spend_credit(len(batch)):
                await trio.lowlevel.checkpoint()
            else:
                await self._pace(page.permits + self._batch_permits(len(batch)))
            return batch, True
        if batch:
            await self._pace(self._batch_permits(len(batch)))
        return batch, False

    async def _collect_batch(self, partition: int, batch: Candidates, sweep: _Sweep) -> bool:
        """Collect one batch, and return whether the sweep can continue."""
        if self._is_halted(self._view()):
            result = BatchResult(0, {}, has_failed=True)
        else:
            result = await self._collect(partition, batch)
        sweep.uncollected += len(batch) - result.collected
        sweep.blocked.update(result.blocked_by.values())
        return not result.has_failed

    def _pages(
        self, kind: bytes, partition: int, sweep: _Sweep, before: _Sweep
    ) -> Iterator[_ReadPage]:
        """Yield a reader for each page of due entries. Await each before taking the next."""
        ranges = self._ranges(kind)
        if kind == DELETED and not _is_collector(self._view(), partition):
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
            own = sum(count for each, count in arrivals.items() if _is_collector(view, each))
            self._credit = min(CREDIT_MAX, self._credit + CREDIT_PER_KEY * own)
            arrivals.clear()
        if self._credit < keys:
            return False
        self._credit -= keys
        return True

    # --- the backlog ------------------------------------------------------------------------------

    async def _count_backlog(self) -> None:
        """Count the keys that have expired since the last call, and find the oldest entries."""
        due = self._due
        for number, partition in enumerate(list(due.queues)):
            if not number % STEP_PARTITIONS:
                await trio.lowlevel.checkpoint()
            for kind in PURGED_KINDS:
                # Without a backlog, an exact first entry saves all reads until that entry is due.
                since_ms = self._wall_ms() - (due.after_ms if due.pending(partition) else 0)
                if due.starts_in(partition, [until(kind, since_ms)]):
                    await _in_steps(due, partial(due.find_first, partition, kind, COUNTED_ROWS))
                now_ms = self._wall_ms()
                await _in_steps(due, partial(due.count_next, partition, kind, now_ms, COUNTED_ROWS))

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
        return max(map(self._overdue_s, self._due.queues), default=0.0)

    def blocked(self) -> list[tuple[int, str]]:
        """Return (number of keys, reason) for each obstacle to collection, most frequent first."""
        view, due = self._view(), self._due
        found: Counter[str] = Counter()
        if down := _down(view):
            ranges = self._ranges(DELETED)
            own = [each for each in due.queues if _is_collector(view, each)]
            keys = sum(due.pending(each) for each in own if due.starts_in(each, ranges))
            found[_which_are_down(view, down)] = keys
        else:
            for (_, partition), sweep in self._latest.items():
                if sweep.blocked and _is_collector(view, partition):
                    found.update(sweep.blocked)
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


def _is_collector(view: ClusterView, partition: int) -> bool:
    ups = (node for node in view.route(partition).primaries if view.is_up(node))
    return next(ups, None) == view.me and view.region == view.regions.oldest


def _down(view: ClusterView) -> list[bytes]:
    """Return the members that are down, sorted by name."""
    down = [node for node in view.nodes if not view.is_up(node)]
    return sorted(down, key=view.name_of)


def _which_are_down(view: ClusterView, down: list[bytes]) -> str:
    names = [view.name_of(node) for node in down]
    return f"{' and '.join(names)}, which {'is' if len(names) == 1 else 'are'} down"
