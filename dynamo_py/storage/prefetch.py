"""Loads rows into memory in threads, so that the event loop can then read them without waiting.

A prefetch never answers a request. It fills the row cache, or only the operating system's cache,
and the request then reads and writes as usual, in one synchronous step. So a prefetch may fail or
skip a row without harm, and damage is still found and reported by the ordinary read.

A thread costs more than a read from the operating system's cache. Prefetching therefore starts when
a read by the event loop has reached the disk, and stops when reads no longer do.

Invariants:

- A value enters the row cache only if no commit has changed its row since the read was requested
  (`RowCache.reserved`). At most one read of a record is in flight.
- A waiter depends only on reads and on earlier waiters, so each waiter is called exactly once.
- The callers bound the number of waiters, and each read belongs to a waiter.

A read is *cold* if it may have to wait for the disk. A *waiter* is a deferred call. It *claims*
records, so that later calls for those records wait until it has run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

import trio

from dynamo_py.errors import DeadlineExceeded, StorageError
from dynamo_py.runtime.environment import READS_MAX, DiskReads
from dynamo_py.storage.engine import (
    ALL_KEYS,
    FETCHED_KEYS_MAX,
    Engine,
    FoundRecords,
    KeyAddress,
    KeyRange,
    Space,
)

WARM_RECORDS, WARM_PAGES = 512, 256
"""Number of consecutive records, or pages, that must be found in memory for prefetching to stop."""
THREAD_KEYS = 3
"""Usual number of records that a thread reads in turn. Waking a thread costs more than a lookup."""
ATTEMPTS_MAX = 16
"""Maximum number of times that a call is interrupted to load rows."""


class PageRead(NamedTuple):
    """The first ``limit`` rows of a range of keys."""

    space: Space
    partition: int
    keys: KeyRange
    limit: int


class ColdRead(Exception):
    """Interrupts `Prefetcher.attempt` at a read that might wait for the disk."""

    def __init__(self, records: Sequence[KeyAddress], pages: Sequence[PageRead]) -> None:
        self.records, self.pages = records, pages


def slow_read() -> DeadlineExceeded:
    """Return the error for a request whose deadline has passed while its records were loaded."""
    message = "timed out while waiting for a read from disk: check the node's disk"
    return DeadlineExceeded(message, outcome="not_applied")


class PrefetchedRows(Protocol):
    """The part of `VisibleRows` that a `Prefetcher` uses."""

    engine: Engine

    def get_records(self, addresses: Sequence[KeyAddress]) -> FoundRecords:
        """Read records in the event loop."""
        ...

    def uncached_among(self, addresses: Sequence[KeyAddress]) -> list[KeyAddress]:
        """Return the records that would have to be looked up in the tables."""
        ...

    def reserve(self, addresses: Sequence[KeyAddress]) -> Callable[[FoundRecords], None]:
        """Return a function that caches these records, except for those that change before."""
        ...


class LoadWaiter:
    """A call that waits for reads, and for earlier waiters."""

    __slots__ = ("awaited", "call", "claimed", "followers")

    def __init__(self, call: Callable[[], None], claimed: Collection[KeyAddress]) -> None:
        self.call = call
        self.claimed = claimed
        self.awaited = 0
        self.followers: list[LoadWaiter] = []


class Prefetcher:
    """Runs calls once their rows are in memory. Without ``reads``, no call ever waits."""

    def __init__(self, rows: PrefetchedRows, reads: DiskReads | None) -> None:
        self._rows = rows
        self._reads = reads
        self._blocks = reads.blocks_read() if reads else 0
        self._records_left = self._pages_left = 0
        """The number of further reads from memory after which prefetching stops."""
        self._waiters: dict[LoadWaiter, None] = {}
        self.claims: dict[KeyAddress, LoadWaiter] = {}
        """For each record, the waiter that later requests for the record must follow."""
        self.is_active = False
        """Whether a call might have to wait. If not, callers can skip this class."""
        self.loaded: set[KeyAddress | PageRead] | None = None
        """During `attempt`, the reads that are allowed."""
        self.count = 0
        """The number of records and pages that threads have read."""

    @property
    def loads_pages(self) -> bool:
        """Whether recent scans have reached the disk."""
        return self._pages_left > 0

    def note_read(self, *, is_page: bool) -> None:
        """Start prefetching if the event loop's latest read has reached the disk."""
        # The count of blocks changes whenever this thread has read from the disk.
        if self._reads is not None and (blocks := self._reads.blocks_read()) != self._blocks:
            self._blocks, self.is_active = blocks, True
            # Prefetching stays on until this many reads in a row have been served from memory.
            if is_page:
                self._pages_left = WARM_PAGES
            else:
                self._records_left = WARM_RECORDS

    def probe(self, addresses: Sequence[KeyAddress]) -> None:
        """Read a few records now, so that prefetching starts before the rest of their batch."""
        if self._reads is not None and not self._records_left:
            with suppress(StorageError):  # The ordinary read reports it.
                self._rows.get_records(addresses)

    def cold_among(self, addresses: Sequence[KeyAddress]) -> list[KeyAddress]:
        """Return the records for which a read might wait for the disk."""
        return self._rows.uncached_among(addresses) if self._records_left else []

    # --- waiting ----------------------------------------------------------------------------------

    def defer(
        self,
        call: Callable[[], None],
        records: Sequence[KeyAddress] = (),
        pages: Sequence[PageRead] = (),
        *,
        after: Iterable[LoadWaiter] = (),
        keeps_order: bool = False,
    ) -> LoadWaiter | None:
        """Run ``call`` when the rows are loaded, and the waiters in ``after`` have been called.

        If there is nothing to wait for, return None and do not run ``call``. With ``keeps_order``,
        later calls for any of these records run after this call. ``call`` must not raise.
        """
        # A record that an earlier waiter has claimed is not read again. Follow that waiter instead.
        claims = self.claims
        claimants = [claims[each] for each in records if each in claims]
        earlier = dict.fromkeys([*after, *claimants])
        unclaimed = [each for each in dict.fromkeys(records) if each not in claims]
        cold = self.cold_among(unclaimed)
        waiter = LoadWaiter(call, records if keeps_order else cold)
        for other in earlier:
            # A waiter that has already been called needs no waiting.
            if other in self._waiters:
                other.followers.append(waiter)
                waiter.awaited += 1
        # Spread the cold records over the threads, of which at most `READS_MAX` run at a time.
        keys_per_thread = min(FETCHED_KEYS_MAX, max(THREAD_KEYS, len(cold) // READS_MAX))
        for first in range(0, len(cold), keys_per_thread):
            self._start(waiter, cold[first : first + keys_per_thread], None)
        # Load pages only while recent scans have reached the disk.
        if self._pages_left:
            for page in pages:
                self._start(waiter, (), page)
        if not waiter.awaited:
            return None
        self._waiters[waiter] = None
        claims.update(dict.fromkeys(waiter.claimed, waiter))
        return waiter

    async def records(self, addresses: Sequence[KeyAddress]) -> None:
        """Load records. This is a checkpoint only if it has to wait."""
        if self.is_active:
            await self._load(addresses, ())

    async def page(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> None:
        """Load the rows of a scan with the same arguments. A checkpoint only if it has to wait."""
        if self.is_active:
            await self._load((), (PageRead(space, partition, within.after(start), limit),))

    async def _load(self, records: Sequence[KeyAddress], pages: Sequence[PageRead]) -> None:
        is_loaded = trio.Event()
        if self.defer(is_loaded.set, records, pages):
            await is_loaded.wait()

    # --- reads that depend on earlier reads -------------------------------------------------------

    async def run[T](self, step: Callable[[], T]) -> T:
        """Return ``step()``, after loading the rows that it reads. See `attempt` for its rules.

        No other task runs between the last call of ``step`` and the return.
        """
        loaded: set[KeyAddress | PageRead] = set()
        for _ in range(ATTEMPTS_MAX if self.is_active else 0):
            try:
                return self.attempt(step, loaded)
            except ColdRead as cold:
                records, pages = cold.records, cold.pages
            await self._load(records, pages)
        # Prefetching is off, or the attempts are used up. This call may wait for the disk.
        return step()

    def attempt[T](self, call: Callable[[], T], loaded: set[KeyAddress | PageRead]) -> T:
        """Run ``call``, but raise `ColdRead` at a cold scan or batch that is not in ``loaded``.

        The read is added to ``loaded``. The caller loads it and tries again, so ``call`` must have
        no effects before its last read.
        """
        self.loaded = loaded
        try:
            return call()
        finally:
            self.loaded = None

    def require(self, records: Sequence[KeyAddress], pages: Sequence[PageRead]) -> None:
        """Interrupt the current `attempt` unless these rows are in memory."""
        assert self.loaded is not None
        records = [each for each in self.cold_among(records) if each not in self.loaded]
        # `_pages_left` is above 0 only while recent scans have reached the disk. Otherwise, all
        # pages are assumed to be in memory.
        pages = [each for each in pages if self._pages_left and each not in self.loaded]
        if records or pages:
            self.loaded.update(records, pages)
            raise ColdRead(records, pages)

    # --- reading ----------------------------------------------------------------------------------

    def _start(
        self, waiter: LoadWaiter, records: Sequence[KeyAddress], page: PageRead | None
    ) -> None:
        """Start a thread that reads ``records`` or ``page``, and make ``waiter`` wait for it."""
        assert self._reads is not None
        read = _ThreadRead(self._rows.engine, self._reads, records, page)
        fill = self._rows.reserve(records)
        if self._reads.start(read.run, partial(self._end, waiter, read, fill)):
            waiter.awaited += 1
        else:
            # No read was started, so only end the reservations in the cache.
            fill({})

    def _end(
        self, waiter: LoadWaiter, read: _ThreadRead, fill: Callable[[FoundRecords], None]
    ) -> None:
        """Cache the result of a thread's read, and call the waiters that are now ready."""
        fill(read.found)
        # A read without records has loaded one page.
        self.count += len(read.records) or 1
        # A read that reached the disk restarts the countdown to the end of prefetching.
        if read.page is None:
            records_left = max(0, self._records_left - len(read.records))
            self._records_left = WARM_RECORDS if read.was_cold else records_left
        else:
            self._pages_left = WARM_PAGES if read.was_cold else max(0, self._pages_left - 1)
        # A released waiter counts as one finished wait for each of its followers.
        notified = deque([waiter])
        while notified:
            waiter = notified.popleft()
            waiter.awaited -= 1
            if not waiter.awaited:
                self._release(waiter)
                notified += waiter.followers
        self.is_active = bool(self._records_left or self._pages_left or self._waiters)

    def _release(self, waiter: LoadWaiter) -> None:
        """Remove a waiter and its claims, and run its call."""
        del self._waiters[waiter]
        for address in waiter.claimed:
            if self.claims.get(address) is waiter:
                del self.claims[address]
        call = waiter.call
        del waiter.call  # It may refer to its waiter, and such a cycle would keep values alive.
        call()

    def close(self) -> None:
        """Stop the threads, and call the remaining waiters in order."""
        reads, self._reads = self._reads, None
        self._records_left = self._pages_left = 0
        if reads is not None:
            reads.close()
        while self._waiters:
            self._release(next(iter(self._waiters)))
        self.is_active = False

    def _check(self) -> None:
        assert self.is_active or not self._waiters, "new requests would overtake the waiters"
        assert all(waiter.awaited > 0 for waiter in self._waiters)
        assert all(waiter in self._waiters for waiter in self.claims.values())


class _ThreadRead:
    """The work of one thread: either some records or a page."""

    def __init__(
        self, engine: Engine, reads: DiskReads, records: Sequence[KeyAddress], page: PageRead | None
    ) -> None:
        self._engine, self._reads = engine, reads
        self.records, self.page = records, page
        self.found: FoundRecords = {}
        self.was_cold = False

    def run(self) -> None:
        """Do the read, and note whether it has reached the disk. This runs in a thread."""
        with suppress(Exception):  # The ordinary read meets the same problem, and reports it.
            blocks = self._reads.blocks_read()
            if self.page is None:
                self.found.update(self._engine.fetch_records(self.records))
            else:
                self._engine.warm(*self.page)
            self.was_cold = self._reads.blocks_read() != blocks
