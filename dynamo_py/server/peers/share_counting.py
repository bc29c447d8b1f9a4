"""Counts the keys, or finds the bucket names, in this node's share of an arc.

To list a bucket, one live key is enough, and `Occupancy` says where to look. After a restart,
each partition is first *explored* once for the buckets that it has. See docs/design/scans.md.

An *arc* is a range of consecutive partitions. A *share* is a bitmap of some of them: an integer in
which bit n stands for partition n. The *untracked* partitions have not been explored yet. A reply's
``stop`` is the first partition that it does not cover.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from dynamo_py.errors import Damaged
from dynamo_py.storage.engine import ALL_KEYS, DamagedStore, KeyRange, RowPage, with_prefix
from dynamo_py.storage.replica.paging import (
    AFTER_BUCKET,
    COUNTED_ROWS,
    ROWS_PER_SEEK,
    SEEKS_MAX,
    count_keys,
    live_bytes,
)
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.wire.bitmaps import bitmap_of, lowest_of, members_of
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.replicas import ShareCounts

WORK_MAX = 500
"""Number of scans and rows after which exploring, or a search for names, ends its page."""
WORK_BYTES = 4096
"""Size of records that counts as one more row."""


class ShareCounter:
    """Builds the reply to one `CountShare`."""

    def __init__(
        self,
        replica: Replica,
        asked: CountKeys,
        has_one_winner: Callable[[bytes], bool],
        *,
        holds_cut: bool,
    ) -> None:
        self._replica = replica
        self._occupancy = replica.occupancy
        self._asked = asked
        self._has_one_winner = has_one_winner
        self._stop = asked.partition + 1 + asked.further
        self._work = 0
        # A snapshot may still have a record that the store has purged.
        self._may_clear_bits = not holds_cut

    def count(self, share: int) -> ShareCounts:
        """Return the counts of the first partitions in ``share``."""
        # Exploring marks buckets as absent from partitions, which is unsafe while a snapshot is
        # held. It also needs room in the occupancy for more buckets.
        may_explore = self._may_clear_bits and not self._occupancy.is_full
        # The search for names needs explored partitions. Otherwise, or after damage, count keys.
        if self._asked.names_only and (may_explore or not share & self._occupancy.untracked):
            with suppress(Damaged, DamagedStore):
                self._explore(share)
                stop = lowest_of(share & self._occupancy.untracked, self._stop)
                return self._by_bucket(share & bitmap_of(range(stop)), stop)
        return self._by_partition(share)

    def _by_partition(self, share: int) -> ShareCounts:
        """Count whole partitions, up to the first one that needs several pages."""
        replica = self._replica
        counts = list[tuple[int, str, int, int]]()
        rows_end = replica.scanned_rows + COUNTED_ROWS
        for done, partition in enumerate(members_of(share & self._occupancy.candidates(b""))):
            page = None
            asked = replace(self._asked, partition=partition)
            # Stop when the budget of rows is used up, or if reads would wait for the disk. Each
            # finished partition costs one extra row.
            if replica.scanned_rows + done < rows_end and not replica.prefetch.loads_pages:
                with suppress(DamagedStore):
                    page = count_keys(replica, asked, has_one_winner=self._has_one_winner)
            if page is None or page.next_start is not None:
                # End the reply before this partition, which has not been counted in full.
                return ShareCounts(counts, partition)
            counts += ((partition, *each) for each in page.counts)
        return ShareCounts(counts, self._stop)

    def _explore(self, share: int) -> None:
        """Record which buckets the untracked partitions of ``share`` have, within `WORK_MAX`.

        If the work runs out within a partition, the position is saved for the next request.
        """
        occupancy = self._occupancy
        finished = []
        for partition in members_of(share & occupancy.untracked):
            start: bytes | None = occupancy.explored.pop(partition, b"")
            while start is not None and self._work < WORK_MAX and not occupancy.is_full:
                page = self._scan(partition, start, 1, ALL_KEYS)
                start = page.next_start
                for key, _ in page.rows:
                    bucket = key.partition(SEPARATOR)[0]
                    occupancy.add(bucket, partition)
                    if start:  # One key is enough, so skip the rest of this bucket.
                        start = bucket + AFTER_BUCKET
            if start is not None:
                occupancy.explored[partition] = start
                break
            finished.append(partition)
        occupancy.mark_explored(bitmap_of(finished))

    def _by_bucket(self, share: int, stop: int) -> ShareCounts:
        """Find one live key of each bucket, in the order of their names."""
        self._work = 0
        counts = list[tuple[int, str, int, int]]()
        finished = None  # The key after the last bucket whose search is complete.
        for bucket in sorted(self._occupancy.seen):
            prefix = bucket + SEPARATOR
            end = bucket + AFTER_BUCKET
            candidates = share & self._occupancy.candidates(prefix)
            if not candidates or end <= self._asked.start:
                continue
            for partition in members_of(candidates):
                has_key = self._has_live_key(partition, bucket)
                if has_key is None:
                    # The work has run out. Continue after the finished buckets. If there are none,
                    # cover only the partitions that have been searched for this bucket.
                    return ShareCounts(counts, stop if finished else partition, finished or end)
                if has_key:
                    # Only the name matters, so report one key of size 0.
                    counts.append((partition, bucket.decode(errors="replace"), 1, 0))
                    break
            finished = end
        return ShareCounts(counts, stop)

    def _has_live_key(self, partition: int, bucket: bytes) -> bool | None:
        """Return whether a partition has a key of ``bucket`` that is neither deleted nor expired.

        Returns None if `WORK_MAX` is used up before the answer is known.
        """
        start = self._asked.start
        # The first row is usually live, so read more rows at a time only if it is not.
        rows = 1
        now_ms = self._asked.now_ms
        prefix = bucket + SEPARATOR
        # If a scan from the bucket's start finds no row at all, later scans can skip the bucket.
        may_be_empty = start < prefix
        while self._work < WORK_MAX:
            page = self._scan(partition, start, rows, with_prefix(prefix))
            may_be_empty &= not page.rows
            for key, record in page.rows:
                if live_bytes(record, now_ms, self._has_one_winner(key)) is not None:
                    return True
            if page.next_start is None:
                if may_be_empty and self._may_clear_bits:
                    self._occupancy.remove(bucket, partition)
                return False
            start = page.next_start
            rows = ROWS_PER_SEEK
        return None

    def _scan(self, partition: int, start: bytes, rows: int, within: KeyRange) -> RowPage:
        """Read a page of rows, and add its cost to the work done. Raises `Damaged`."""
        page = self._replica.scan(partition, start, rows, within)
        if page.damaged_keys:
            raise Damaged(f"partition {partition} has a damaged record")
        self._work += 1 + sum(1 + len(record) // WORK_BYTES for _, record in page.rows)
        if self._replica.prefetch.loads_pages:  # The event loop is waiting for the disk.
            self._work += WORK_MAX // SEEKS_MAX  # This ends the page within `SEEKS_MAX` scans.
        return page
