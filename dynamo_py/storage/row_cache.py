"""An LRU cache of committed records. A cache hit is 30 times cheaper than a read from SQLite.

This module is pure. A change reaches the cache only after it is committed, so nothing has to be
undone if a commit fails. Readers check the pending changes first (`dynamo_py.storage.pending`).
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable

from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.engine import FoundRecords, KeyAddress, RowChange, Space

CACHE_BYTES_MAX = 32 * 1024 * 1024
ROW_OVERHEAD_BYTES = 250
"""Memory overhead of a cached row beyond its key and value: the dict entry and object headers."""
ROW_BYTES_MAX = 256 * 1024
"""Maximum size of a cached value. A larger value would evict thousands of other rows."""


class RowCache:
    """A cache with one LRU list per partition. The partitions take turns to evict a row.

    Each call takes O(1) per row.
    """

    def __init__(self, *, bytes_max: int | None = None) -> None:
        self._bytes_max = CACHE_BYTES_MAX if bytes_max is None else bytes_max
        self._partitions: defaultdict[int, OrderedDict[bytes, bytes]] = defaultdict(OrderedDict)
        """The rows of each partition, by key. Keys are spread evenly, so a partition's oldest row
        is roughly as old as the oldest row overall. A single dict would take 30 ms to resize."""
        self._evicting: list[OrderedDict[bytes, bytes]] = []
        """The partitions that are next in turn to evict a row."""
        self.size_bytes = 0
        """The approximate memory use of all cached rows."""
        self.reserved: set[KeyAddress] = set()
        """The records that threads are reading, and that no commit has changed since."""

    def get(self, partition: int, key: bytes) -> bytes | None:
        """Return the row's value, or None if it is not in the cache."""
        return self.records_among(((partition, key),)).get((partition, key))

    def records_among(self, addresses: Iterable[KeyAddress]) -> FoundRecords:
        """Return the values of the rows that are in the cache."""
        found: FoundRecords = {}
        partitions = self._partitions
        # Reordering touches several objects, and is useless while no eviction is near.
        is_filling_up = self.size_bytes > self._bytes_max // 2
        for address in addresses:
            partition, key = address
            rows = partitions.get(partition)
            if rows is not None and key in rows:
                found[address] = rows[key]
                if is_filling_up:
                    rows.move_to_end(key)
        return found

    def put(self, partition: int, key: bytes, value: bytes) -> None:
        """Add a row that was read after a cache miss. The row must not be cached already."""
        if len(value) <= ROW_BYTES_MAX:
            rows = self._partitions[partition]
            rows[key] = value
            self.size_bytes += len(key) + len(value) + ROW_OVERHEAD_BYTES
            if self.size_bytes > self._bytes_max:
                self._evict(rows)

    def fill(self, addresses: Iterable[KeyAddress], found: FoundRecords) -> None:
        """End the reservations of these records, and add the values that are still current."""
        for address in addresses:
            if address in self.reserved:
                self.reserved.remove(address)
                partition, key = address
                value = found.get(address)
                if value is not None and key not in self._partitions.get(partition, ()):
                    self.put(partition, key, value)

    def renew(self, changes: Collection[RowChange]) -> None:
        """Apply committed changes to the records that are cached.

        A row that is not cached is not added until it is read. Otherwise, a bulk load would evict
        all the rows that are being read.
        """
        # A thread that is reading one of these records may have found the old value. Ending the
        # reservation keeps that value out of the cache.
        if self.reserved:
            self.reserved.difference_update([(each.partition, each.key) for each in changes])
        partitions, records = self._partitions, Space.RECORDS
        for change in changes:
            rows, key = partitions.get(change.partition), change.key
            if rows is None or key not in rows or change.space is not records:
                continue
            value = change.value
            if value is None or len(value) > ROW_BYTES_MAX:
                self.size_bytes -= len(key) + len(rows.pop(key)) + ROW_OVERHEAD_BYTES
                continue
            self.size_bytes += len(value) - len(rows[key])
            rows[key] = value  # The read before the write has already marked the row as used.
            if self.size_bytes > self._bytes_max:
                self._evict(rows)

    def drop_partition(self, partition: int) -> None:
        """Remove all rows of a partition, and end its reservations."""
        self.reserved -= {address for address in self.reserved if address[0] == partition}
        if rows := self._partitions.get(partition):
            self.size_bytes -= sum(map(len, rows)) + sum(map(len, rows.values()))
            self.size_bytes -= len(rows) * ROW_OVERHEAD_BYTES
            rows.clear()

    def table_usage(self) -> list[TableUsage]:
        """Return how full the cache is."""
        return [TableUsage("row_cache", "bytes", self.size_bytes, self._bytes_max)]

    def _evict(self, growing: OrderedDict[bytes, bytes]) -> None:
        """Evict rows until the cache is within its limit.

        Each row comes from the next partition in turn, or from ``growing`` if that has more rows.
        """
        while self.size_bytes > self._bytes_max:
            if not self._evicting:
                self._evicting = list(self._partitions.values())
            rows = self._evicting.pop()
            larger = rows if len(rows) > len(growing) else growing
            key, value = larger.popitem(last=False)
            self.size_bytes -= len(key) + len(value) + ROW_OVERHEAD_BYTES

    def _check(self) -> None:
        held = [row for rows in self._partitions.values() for row in rows.items()]
        assert self.size_bytes == sum(len(k) + len(v) + ROW_OVERHEAD_BYTES for k, v in held)
        assert self.size_bytes <= self._bytes_max
