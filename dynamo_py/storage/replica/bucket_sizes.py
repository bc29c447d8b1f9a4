"""The size and the recent growth of each bucket on this node, kept in memory.

A write adds to its bucket's growth if its replica is in sync, so a join or a refill does not. Sizes
are kept by partition: a partition is counted once, page by page, and a write updates the count if
the pages have already passed its key.

A cluster member counts the pages from which it builds its Merkle trees, and saves the sizes with
the trees. A single node has no trees. When it is first asked, it reads a bounded sample of whole
partitions, and assumes that the others are alike.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from dynamo_py.errors import StorageError
from dynamo_py.runtime.observability.rankings import drop_lower_half
from dynamo_py.storage.engine import RowPage, Space
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.runs import (
    RecordRun,
    buckets_in,
)
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.client.activity import BucketUsage
from dynamo_py.wire.keys import SEPARATOR

BUCKETS_MAX = 128
"""Maximum number of buckets that are counted in one partition, and in one period of growth. At the
limit, the smaller half is dropped."""
PERIOD_S = 60.0
PERIODS_MAX = 10
"""Maximum number of periods that the reported growth covers, including the current period."""
SAMPLE_ROWS = 50_000
SAMPLE_BYTES = 128 * 1024 * 1024
SAMPLE_PAGES = 1024
"""The sample starts no further partition after this many rows, bytes or pages."""
STEP_ROWS = 500
STEP_BYTES = 1024 * 1024
STEP_PAGES_MAX = 16
"""One step of the sample ends after this many rows, bytes or pages."""


@dataclass(slots=True)
class _Partition:
    cursor: bytes | None = b""
    """The last key that was counted, or None if all keys were."""
    sizes: dict[bytes, int] = field(default_factory=dict)


class BucketMeter:
    """Counts the bytes of keys and records by bucket."""

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self.in_sync: Callable[[], Collection[int]] = lambda: range(sys.maxsize)
        """Returns the partitions whose replicas are in sync. The node sets this after joining."""
        self._partitions: dict[int, _Partition] = {}
        self._growth: dict[bytes, int] = {}
        """The net change of each bucket in the current period."""
        self._periods: deque[tuple[float, dict[bytes, int]]] = deque(maxlen=PERIODS_MAX)
        """The start time and the growth of each recent period, oldest first."""
        self._sampling: int | None = None
        """The partition that the sample has started and not finished."""
        self._sampled_rows = self._sampled_bytes = self._sampled_pages = 0

    def note_changes(self, changes: Iterable[RecordChange]) -> None:
        """Update the sizes, after the store has accepted ``changes``."""
        growth, partitions, in_sync = self._growth, self._partitions, self.in_sync()
        for change in changes:
            key, before, after = change.key, change.before, change.after
            if before and after:
                added = len(after) - len(before)
            elif after:
                added = len(key) + len(after)
            elif before:
                added = -len(key) - len(before)
            else:
                added = 0
            if not added:
                continue
            bucket = key.partition(SEPARATOR)[0]
            if change.partition in in_sync:
                try:  # Every put passes here, so the usual case avoids the call of `_add`.
                    growth[bucket] += added
                except KeyError:
                    _add(growth, bucket, added)
            # Update the size only if the count has passed this key. Otherwise, it will read it.
            counted = partitions.get(change.partition)
            if counted is not None and (counted.cursor is None or key <= counted.cursor):
                try:
                    counted.sizes[bucket] += added
                except KeyError:
                    _add(counted.sizes, bucket, added)
                if added < 0 and counted.sizes.get(bucket) == 0:
                    del counted.sizes[bucket]

    def note_run(self, run: RecordRun, sign: int) -> None:
        """Update the sizes, after a run was added (1) or removed (-1).

        A run is a sorted series of records of one partition.
        """
        counted = self._partitions.get(run.partition)
        for bucket, part in buckets_in(run.keys):
            size_bytes = run.size_bytes(part)
            if run.partition in self.in_sync():
                _add(self._growth, bucket, sign * size_bytes)
            if counted is not None:
                if counted.cursor is not None:
                    # The count is still in progress, so include only the keys that it has passed.
                    end = bisect_right(run.keys, counted.cursor, part.start, part.stop)
                    size_bytes = run.size_bytes(slice(part.start, end))
                _add(counted.sizes, bucket, sign * size_bytes)

    def count_page(self, partition: int, start: bytes, page: RowPage) -> None:
        """Count the page that was just read after ``start``. A first page restarts the count."""
        if not start:
            self._partitions[partition] = _Partition()
        counted = self._partitions.get(partition)
        if counted is not None and counted.cursor == start:
            for key, record in page.rows:
                _add(counted.sizes, key.partition(SEPARATOR)[0], len(key) + len(record))
            counted.cursor = page.next_start

    def of_partition(self, partition: int) -> dict[bytes, int] | None:
        """Return the sizes of the buckets in a partition, or None if it is not fully counted."""
        return self._partitions[partition].sizes if self._cursor(partition) is None else None

    def restore(
        self, partition: int, sizes: dict[bytes, int], growth: Iterable[tuple[bytes, int]]
    ) -> None:
        """Resume from a result of `of_partition`, and the bytes that keys have gained since."""
        self._partitions[partition] = _Partition(None, sizes)
        for key, added in growth:
            _add(sizes, key.partition(SEPARATOR)[0], added)

    def forget(self, partition: int) -> None:
        """Discard the sizes in a partition that is being erased."""
        self._partitions.pop(partition, None)

    def keep_only(self, partitions: Collection[int]) -> None:
        """Discard the sizes in all other partitions, whose records may have changed unnoticed."""
        for partition in self._partitions.keys() - partitions:
            del self._partitions[partition]
        self._sampled_rows = self._sampled_bytes = self._sampled_pages = 0

    def advance(self, now_s: float) -> None:
        """Start a new period of growth if one is due. Call this at the start, and regularly."""
        if not self._periods or now_s - self._periods[-1][0] >= PERIOD_S:
            self._growth = {}
            self._periods.append((now_s, self._growth))

    def sample(self, held: Collection[int]) -> bool:
        """Do one step of sampling the partitions ``held``, and return whether more are needed.

        A partition's cursor is None once it is fully counted.
        """
        uncounted = (each for each in sorted(held) if self._cursor(each) is not None)
        rows_end = self._sampled_rows + STEP_ROWS
        bytes_end = self._sampled_bytes + STEP_BYTES
        for _ in range(STEP_PAGES_MAX):
            # Check the sample's limits only between partitions, because `report` uses only fully
            # counted partitions.
            if self._sampling is None or self._cursor(self._sampling) is None:
                is_enough = (
                    self._sampled_rows >= SAMPLE_ROWS
                    or self._sampled_bytes >= SAMPLE_BYTES
                    or self._sampled_pages >= SAMPLE_PAGES
                )
                self._sampling = None if is_enough else next(uncounted, None)
            if self._sampling is None:
                return False
            self._sample_page(self._sampling)
            if self._sampled_rows >= rows_end or self._sampled_bytes >= bytes_end:
                break
        return True

    def _sample_page(self, partition: int) -> None:
        """Count the next page of a partition, and charge it to the sample's limits."""
        start = self._cursor(partition) or b""
        try:
            page = self._store.scan(Space.RECORDS, partition, start, STEP_ROWS)
        except StorageError:  # The scrub reports damage. Unreadable rows are left out here.
            page = RowPage(())
        self.count_page(partition, start, page)
        self._sampled_pages += 1
        self._sampled_rows += len(page.rows)
        self._sampled_bytes += sum(len(record) for _, record in page.rows)

    def _cursor(self, partition: int) -> bytes | None:
        return self._partitions[partition].cursor if partition in self._partitions else b""

    def report(self, held: Collection[int], now_s: float, count: int) -> list[BucketUsage]:
        """Return the ``count`` largest and the ``count`` fastest-growing buckets, largest first."""
        counted = [each for each in held if self._cursor(each) is None]
        sizes, growth = Counter[bytes](), Counter[bytes]()
        for partition in counted:
            sizes.update(self._partitions[partition].sizes)
        for _, period in self._periods:
            growth.update(period)
        # Extrapolate from the counted partitions to all partitions.
        scale = len(held) / max(1, len(counted))
        growth_since_s, _ = self._periods[0]
        growth_ms = max(0, int((now_s - growth_since_s) * 1000))
        # A unary plus drops the buckets whose count is not positive.
        largest = (+sizes).most_common(count)
        fastest_growing = (+growth).most_common(count)
        found = [
            BucketUsage(
                bucket.decode(errors="replace"),
                # The sample may have missed a bucket, which is at least as large as its growth.
                max(round(sizes[bucket] * scale), growth[bucket]),
                growth[bucket],
                growth_ms,
            )
            for bucket in dict(largest + fastest_growing)
        ]
        return sorted(found, key=lambda each: -each.bytes)


def _add(sizes: dict[bytes, int], bucket: bytes, added: int) -> None:
    if bucket not in sizes and len(sizes) >= BUCKETS_MAX:
        drop_lower_half(sizes, abs)
    sizes[bucket] = sizes.get(bucket, 0) + added
    if not sizes[bucket]:  # Past buckets leave nothing behind.
        del sizes[bucket]
