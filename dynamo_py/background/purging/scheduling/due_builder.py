"""Builds the due index from the records, for a store that an earlier release has written to.

For one partition after another, the builder deletes all entries, and then adds the entries of all
records. Writes update the index meanwhile, as they always do. The progress is stored with every
batch, so even short-lived processes finish the build together.

On a nearly full disk, the whole index may not fit, and only purging can free space. The builder
then adds just the entries of keys that are already gone, no faster than they are purged.

The *due index* lists each partition's deleted, expiring and trimmable keys on disk. The entries of
partition ``p`` are stored in the partition ``FIRST_PARTITION - p`` of `Space.META`. A key is *gone*
if it is deleted or has expired.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.pages import Pages
from dynamo_py.causality import decode_outline
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import StorageError
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.tombstones.collection_candidates import is_gone_at
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION, entries_of
from dynamo_py.storage.replica.tombstones.due_index import DueIndex, Unbuilt

STEP_ROWS = 200
"""Number of rows that the builder reads per throttle permit."""
PAGE_COST_ROWS = 10
"""Fixed cost of reading a page, expressed in rows."""
DISK_POLL_S = 5.0
"""Pause on a full disk, before the builder checks again whether it can add entries."""
FULL_DISK_ENTRIES_MAX = 20_000
"""Size of the backlog from which the builder adds no further entries on a full disk."""
FULL_DISK_PASS_S = 60.0
"""Pause between two passes over the records on a full disk."""

log = get_logger("dynamo_py.purging.scheduling.due_builder")


class DueIndexBuilder:
    """Keeps one node's due index complete."""

    def __init__(
        self,
        due: DueIndex,
        store: RowStore,
        permit: Callable[[], Awaitable[None]],
        view: Callable[[], ClusterView],
        wall_ms: Callable[[], int],
    ) -> None:
        self._wall_ms = wall_ms
        self._due = due
        self._store = store
        self._permit = permit
        self._view = view
        self._wanted = Signal()
        self._occupied: list[int] | None = None
        """The partitions that had records or entries when the current build started."""
        due.on_unbuilt.subscribe(self._on_unbuilt)

    def _on_unbuilt(self) -> None:
        self._occupied = None
        self._wanted.set()

    def _next_partition(self, after: int) -> int:
        """Return the next partition that needs building, or the number of partitions."""
        if self._occupied is None:
            count = self._view().ring.partitions
            with_records = self._store.occupied(Space.RECORDS, range(count))
            self._occupied = sorted({*with_records, *self._due.occupied(count), count})
        return self._occupied[bisect_right(self._occupied, after)]

    async def run(self) -> None:
        """Build the missing parts of the index, until cancelled."""
        while True:
            if self._due.unbuilt is None:
                await self._wanted.wait()
                continue
            await self._permit()
            if not self._due.is_disk_full:
                await self._step()
                continue
            # If the disk is too full even for these entries, the next pass tries again.
            with suppress(StorageError):
                await self._add_gone_keys()
            await self._pause_while(partial(_is_before, trio.current_time() + FULL_DISK_PASS_S))

    async def _pause_while(self, condition: Callable[[], bool]) -> None:
        """Wait until the disk has space again, or ``condition`` no longer holds."""
        while self._due.is_disk_full and condition():  # noqa: ASYNC110 - no event marks either
            await trio.sleep(DISK_POLL_S)

    async def _add_gone_keys(self) -> None:
        """Add the entries of all deleted and expired keys, as long as the disk stays full."""
        due = self._due
        for partition in self._store.occupied(Space.RECORDS, range(self._view().ring.partitions)):
            read = partial(self._store.scan, Space.RECORDS, partition, limit=STEP_ROWS)
            async for page in Pages(self._permit, self._store.prefetch, read):
                if not due.is_disk_full:
                    return
                now_ms = self._wall_ms()
                records = ((key, decode_outline(record)) for key, record in page.rows)
                gone = [(key, record) for key, record in records if is_gone_at(record, now_ms)]
                # A record's first entry is the one for purging. An entry for trimming can wait.
                due.add_missing(partition, [entries_of(*each)[0] for each in gone])
                await self._pause_while(lambda: due.pending() > FULL_DISK_ENTRIES_MAX)

    async def _step(self) -> None:
        """Read about `STEP_ROWS` rows, and commit the resulting changes to the index."""
        due = self._due
        unbuilt, rows = await self._store.prefetch.run(self._read_step)
        before = due.unbuilt
        changed = sorted({FIRST_PARTITION - row.partition for row in rows})
        # The summaries of these partitions in memory become outdated.
        for partition in changed:
            due.reset(partition)
        # Add the row with the build's progress (0 stands for no batch number). The store skips an
        # empty batch, which would leave the previous step's progress unsaved.
        await commit(self._store, [*rows, *due.rows_for_batch(0)])
        if due.unbuilt is before:  # Otherwise, the build was restarted meanwhile.
            due.unbuilt = unbuilt
            if unbuilt is None:
                await commit(self._store, due.rows_for_batch(0))
                log.info("due index built")

    def _read_step(self) -> tuple[Unbuilt | None, list[RowChange]]:
        """Return the part that remains after the next step, and that step's changes."""
        unbuilt = self._due.unbuilt
        rows: list[RowChange] = []
        cost = 0
        while unbuilt is not None and cost < STEP_ROWS:
            unbuilt, count = self._read_page(unbuilt, rows)
            cost += count + PAGE_COST_ROWS
        return unbuilt, rows

    def _read_page(self, unbuilt: Unbuilt, rows: list[RowChange]) -> tuple[Unbuilt | None, int]:
        """Append the changes for the next page to ``rows``. Return the rest and the page size."""
        partition = unbuilt.partition
        stored_in = FIRST_PARTITION - partition
        if partition >= min(unbuilt.end, self._view().ring.partitions):
            return None, 0
        # A partition takes two passes: first delete its old entries, then add the new ones. An
        # entry is a key with an empty value, and the value None deletes it.
        if unbuilt.is_cleared:
            page = self._store.scan(Space.RECORDS, partition, unbuilt.start, STEP_ROWS)
            for key, record in page.rows:
                entries = entries_of(key, decode_outline(record))
                rows += [RowChange(Space.META, stored_in, entry, b"") for entry in entries]
            following = Unbuilt(min(self._next_partition(partition), unbuilt.end), unbuilt.end)
        else:
            page = self._store.scan(Space.META, stored_in, unbuilt.start, STEP_ROWS)
            entries = (*(entry for entry, _ in page.rows), *page.damaged_keys)
            rows += [RowChange(Space.META, stored_in, entry, None) for entry in entries if entry]
            following = Unbuilt(partition, unbuilt.end, is_cleared=True)
        if page.next_start is not None:
            following = unbuilt._replace(start=page.next_start)
        return following, len(page.rows)


def _is_before(time_s: float) -> bool:
    return trio.current_time() < time_s
