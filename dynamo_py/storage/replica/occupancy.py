"""Remembers in which partitions each bucket may have records, so that scans can skip the others.

The answer may name too many partitions, but never too few. Every stored record adds its partition,
and only a read that finds no row of the bucket removes it. Nothing is saved, so after a restart the
first scan of each bucket looks into every partition, until a list of buckets has explored them.
"""

from __future__ import annotations

from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.wire.keys import SEPARATOR

TRACKED_BUCKETS_MAX = 2048
"""Maximum number of buckets with their own bitmaps. All other buckets share one bitmap."""
_EVERYWHERE = -1


class Occupancy:
    """The partitions that may have records, by bucket, as in `dynamo_py.wire.bitmaps`."""

    def __init__(self, *, is_empty: bool) -> None:
        """``is_empty`` says that the store has no records at all."""
        self.seen: dict[bytes, int] = {}
        """The partitions in which each bucket has had a record. Callers may set further bits."""
        self._unknown: dict[bytes, int] = {}
        """For the same buckets, the partitions that may have records from before."""
        self.untracked = 0 if is_empty else _EVERYWHERE
        """The partitions that may have records of any other bucket."""
        self.explored: dict[int, bytes] = {}
        """For some of those partitions, the key up to which all buckets have been added."""

    @property
    def is_full(self) -> bool:
        """Whether a further bucket would displace another. It stays true until `forget`."""
        return len(self.seen) >= TRACKED_BUCKETS_MAX

    def candidates(self, prefix: bytes) -> int:
        """Return a bitmap of the partitions that may have a key with ``prefix``.

        The bitmap may be negative, which means that it includes all higher partitions.
        """
        # A prefix with a separator lies within one bucket. Any other is the start of bucket names.
        name, is_one_bucket, _ = prefix.partition(SEPARATOR)
        if is_one_bucket:
            return self.seen.get(name, 0) | self._unknown.get(name, self.untracked)
        found = self.untracked
        for bucket, seen in self.seen.items():
            if bucket.startswith(name):
                found |= seen | self._unknown[bucket]
        return found

    def add(self, bucket: bytes, partition: int) -> None:
        """Record that a partition has a record of the bucket."""
        self._track(bucket)
        self.seen[bucket] |= 1 << partition

    def remove(self, bucket: bytes, partition: int) -> None:
        """Record that a partition has no row of the bucket."""
        self._track(bucket)
        self.seen[bucket] &= ~(1 << partition)
        self._unknown[bucket] &= ~(1 << partition)

    def remove_all(self, partitions: int) -> None:
        """Record that these partitions have no rows at all."""
        self.untracked &= ~partitions
        for bucket in self.seen:
            self.seen[bucket] &= ~partitions
            self._unknown[bucket] &= ~partitions

    def mark_explored(self, partitions: int) -> None:
        """Record that all buckets with rows in these partitions have been added."""
        self.untracked &= ~partitions
        if partitions:
            for bucket in self.seen:
                self._unknown[bucket] &= ~partitions

    def forget(self) -> None:
        """Make every partition a candidate, because rows may have appeared without a write."""
        self.seen, self._unknown = {}, {}
        self.untracked = _EVERYWHERE
        self.explored.clear()

    def table_usage(self) -> list[TableUsage]:
        """Return the number of buckets with their own bitmaps."""
        return [TableUsage("bucket_bitmaps", "entries", len(self.seen), TRACKED_BUCKETS_MAX)]

    def _track(self, bucket: bytes) -> None:
        """Give a bucket its own bitmaps. At the limit, the oldest bucket joins the shared one."""
        if bucket not in self.seen:
            self.seen[bucket] = 0
            self._unknown[bucket] = self.untracked
            if len(self.seen) > TRACKED_BUCKETS_MAX:
                oldest = next(iter(self.seen))
                self.untracked |= self.seen.pop(oldest) | self._unknown.pop(oldest)
