"""Builds secondary indexes in the background, and removes obsolete index entries.

*Building* adds the entries for records that were written before their field was indexed. *Sweeping*
removes the entries that no longer match a record. Both read one page of rows per throttle permit.
After an index was removed, the sweep reads only the entries of that index.

As long as a `find` waits for an index that is not complete yet, building bypasses the throttle.

A *part* is the index of one field of one bucket. A record with too many entries is *oversized*, and
has a single *marker* entry instead.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from dynamo_py.background.pages import Pages
from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, RowPage, Space, with_prefix
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.index.index import ENTRIES, key_of_row, marker_of, rows_of_part
from dynamo_py.storage.replica.index.index_parts import COMPLETE, IndexParts
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.terms import HEADER_INDEX

PAGE_ROWS = 100
"""Number of records read, or of index entries checked against their records, per throttle
permit."""
SKIPPED_MAX = 32
"""Maximum number of partitions that are probed for records of the bucket per throttle permit."""

log = get_logger("dynamo_py.upkeep.index_builder")


class _ExpectedEntries(NamedTuple):
    """The index entries that a record should have, and the digest of that record."""

    digest: int
    entries: set[bytes]


class IndexBuilder:
    """Keeps one node's secondary indexes complete."""

    def __init__(
        self,
        copies: StoredCopies,
        permit: Callable[[], Awaitable[None]],
        view: Callable[[], ClusterView],
    ) -> None:
        self._copies = copies
        self._parts: IndexParts = copies.index.parts
        self._permit = permit
        self._view = view
        self._buckets: BucketMap | None = None
        self._occupied: list[int] = []
        """The partitions that had records when the latest build started, and then the number of
        partitions. Later records are indexed when they are written."""
        self._is_repairing = False
        """Whether all indexes are being built again, so that a sweep may remove damaged rows."""
        self._changed = trio.Event()

    def on_view(self, view: ClusterView) -> None:
        """Start indexing the fields that the bucket properties in ``view`` list."""
        if view.buckets is not self._buckets:
            self._buckets = view.buckets
            if self._parts.want(view.buckets.indexed()):
                self._changed.set()

    def on_commit_failure(self) -> None:
        """Repeat the current partition or sweep, which may have read rows that are now lost."""
        self._changed.set()

    def partitions_left(self) -> int:
        """Return the number of partitions that remain to be indexed, summed over all indexes."""
        partitions = self._view().ring.partitions
        return sum(max(0, partitions - part.built) for part in self._parts.parts.values())

    def start_again(self) -> None:
        """Build all indexes again, because their entries are damaged."""
        self._is_repairing = True
        self._parts.mark_unbuilt()
        self._changed.set()

    async def run(self) -> None:
        """Build missing index entries and remove obsolete entries, until cancelled."""
        while True:
            self._changed = trio.Event()
            unbuilt = self._parts.unbuilt()
            if unbuilt is not None:
                await self._build(*unbuilt)
            elif not self._parts.is_swept:
                await self._sweep()
            else:
                await self._changed.wait()

    async def _build(self, name: str, partition: int) -> None:
        """Index one partition of the bucket ``name``, or of all buckets if ``name`` is empty."""
        copies, index = self._copies, self._copies.index
        if partition >= self._view().ring.partitions:  # All partitions are done.
            self._parts.mark_built(name, partition, COMPLETE)
            log.info("index built", bucket=name or "all")
            return
        read = partial(copies.replica.scan, partition, limit=PAGE_ROWS, within=_key_range_of(name))
        async for page in Pages(self._permit_to_build, copies.store.prefetch, read):
            lacking = [each for row in page.rows for each in index.lacking(*row)]
            if lacking:
                await commit(copies.store, lacking)
            self._parts.progress += 1
        following = await self._next_partition(name, partition)
        await copies.store.drain()  # The pages may have included pending changes.
        # If a field was added meanwhile, the pages that were already read lack its entries.
        if not self._changed.is_set():
            self._parts.mark_built(name, partition, following)

    async def _next_partition(self, name: str, after: int) -> int:
        """Return the next partition that may have records of the bucket ``name``.

        If there is none, return the number of partitions. One call skips at most `SKIPPED_MAX`
        partitions.
        """
        store = self._copies.store
        count = self._view().ring.partitions
        if after == 0 or not self._occupied:  # A build has started, or resumed after a restart.
            self._occupied = [*store.occupied(Space.RECORDS, range(count)), count]
        first = bisect_right(self._occupied, after)
        within = _key_range_of(name)
        # The last candidate needs no probe, because it is the result if all others are empty.
        *probed, last = self._occupied[first : first + SKIPPED_MAX]
        for partition in probed:
            probe = partial(self._copies.replica.scan, partition, b"", 1, within=within)
            if await store.prefetch.run(probe) != RowPage(rows=()):  # It has a row, or damage.
                return partition
        return last

    async def _permit_to_build(self) -> None:
        if self._parts.is_waited_for:
            await trio.lowlevel.checkpoint()
        else:
            await self._permit()

    async def _sweep(self) -> None:
        """Remove the index entries that no longer match their records."""
        dropped = self._parts.dropped
        # Without a list of removed indexes, any entry may be obsolete.
        if not dropped:
            await self._sweep_range(ALL_KEYS, is_unused=False)
        for bucket, name in dropped:
            # The index may exist again, or share its entries with an HTTP header of the same name.
            is_used = (bucket, name) in self._parts.parts or name.startswith(HEADER_INDEX)
            for within in rows_of_part((bucket, name)):
                await self._sweep_range(within, is_unused=not is_used)
            # With fewer indexed fields, an oversized record may fit and lose its marker.
            markers = with_prefix(marker_of(bucket.encode() + SEPARATOR))
            await self._sweep_range(markers, is_unused=False)
        await self._copies.store.drain()
        # The sweep is complete only if no index has changed meanwhile.
        if not self._changed.is_set() and self._parts.dropped == dropped:
            self._is_repairing = False
            self._parts.mark_swept()

    async def _sweep_range(self, within: KeyRange, *, is_unused: bool) -> None:
        """Sweep a range of entries. If it ``is_unused``, remove them without reading records."""
        copies = self._copies
        read = partial(copies.store.scan, Space.META, ENTRIES, limit=PAGE_ROWS, within=within)
        known: dict[bytes, _ExpectedEntries] = {}
        has_removed = False
        async for page in Pages(self._permit, copies.store.prefetch, read):
            if not is_unused:
                await self._load_records([key_of_row(row) for row, _ in page.rows])
            if page.damaged_keys and not self._is_repairing:
                # The damaged row may have been a needed entry, and nothing else would show that it
                # is missing. So rebuild all indexes before removing it.
                self.start_again()
            if self._changed.is_set():
                return  # Builds come first, and `known` may be out of date. `run` starts again.
            rows = [*(key for key, _ in page.rows), *page.damaged_keys]
            if is_unused:
                changes = [RowChange(Space.META, ENTRIES, row, None) for row in rows]
            else:
                known = self._expected_by_key(rows, known)
                changes = _corrections(rows, known)
            if changes:
                await commit(copies.store, changes)
                has_removed = True
        if has_removed:
            # Move the removals out of the commit log. After a downgrade, release 0.3 does not
            # rebuild an entry whose removal is still in that log.
            copies.store.start_checkpoint()

    async def _load_records(self, keys: list[bytes]) -> None:
        partitions = self._view().partitions_of_keys(keys)
        await self._copies.store.prefetch.records(list(zip(partitions, keys, strict=True)))

    def _expected_by_key(
        self, rows: list[bytes], earlier: dict[bytes, _ExpectedEntries]
    ) -> dict[bytes, _ExpectedEntries]:
        """Return the correct entries of the keys that these index rows refer to."""
        # Release 0.3 may have left a million entries of one record. Parse that record only once.
        keys = dict.fromkeys(map(key_of_row, rows))
        return {key: self._expected_entries(key, earlier.get(key)) for key in keys}

    def _expected_entries(self, key: bytes, earlier: _ExpectedEntries | None) -> _ExpectedEntries:
        """Return a key's correct index entries, reusing ``earlier`` if the record is unchanged."""
        record = self._copies.replica.record_or_none(self._view().partition_of(key), key)
        digest = 0 if record is None else digest_of(key, record)
        if earlier is not None and earlier.digest == digest:
            return earlier
        return _ExpectedEntries(digest, self._copies.index.entries(key, record))


def _corrections(rows: list[bytes], expected: dict[bytes, _ExpectedEntries]) -> list[RowChange]:
    """Return the changes that remove the index rows which their records do not have."""
    changes: list[RowChange] = []
    for row in rows:
        key = key_of_row(row)
        entries = expected[key].entries
        if row not in entries:
            # The value None deletes the row.
            changes.append(RowChange(Space.META, ENTRIES, row, None))
            # The record is no longer oversized, so its real entries replace the marker.
            if row == marker_of(key):
                changes += (RowChange(Space.META, ENTRIES, each, b"") for each in entries)
    return changes


def _key_range_of(name: str) -> KeyRange:
    return with_prefix(name.encode() + SEPARATOR) if name else ALL_KEYS
