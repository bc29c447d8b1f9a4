"""An LRU cache of committed records. A cache hit is 30 times cheaper than a read from SQLite.

This module is pure. A change reaches the cache only after it is committed, so nothing has to be
undone if a commit fails. Readers check the pending changes first (`dynamo_py.storage.pending`).
"""

from __future__ import annotations

from collections import OrderedDict

CACHE_BYTES_MAX = 32 * 1024 * 1024
ROW_OVERHEAD_BYTES = 250
"""Memory overhead of a cached row beyond its key and value: the dict entry and object headers."""
ROW_BYTES_MAX = 256 * 1024
"""Maximum size of a cached value. A larger value would evict thousands of other rows."""


class RowCache:
    """A cache with one LRU list per partition. The partitions take turns to evict a row.

    Each call is O(1).
    """

    def __init__(self, *, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._partitions: dict[int, OrderedDict[bytes, bytes]] = {}
        """The rows of each partition, by key. Keys are spread evenly, so a partition's oldest row
        is roughly as old as the oldest row overall. A single dict would take 30 ms to resize."""
        self._evicting: list[int] = []
        """The partitions that are next in turn to evict a row."""
        self.size_bytes = 0
        """The approximate memory use of all cached rows."""

    def get(self, partition: int, key: bytes) -> bytes | None:
        """Return the row's value, or None if it is not in the cache."""
        rows = self._partitions.get(partition)
        if rows is None or key not in rows:
            return None
        rows.move_to_end(key)
        return rows[key]

    def put(self, partition: int, key: bytes, value: bytes) -> None:
        """Add a row that was read after a cache miss. The row must not be cached already."""
        if len(value) <= ROW_BYTES_MAX:
            rows = self._partitions.setdefault(partition, OrderedDict())
            rows[key] = value
            self.size_bytes += _cost(key, value)
            while self.size_bytes > self._bytes_max:
                self._evict(rows)

    def renew(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Update a changed row if it is cached. A ``value`` of None removes it.

        A row that is not cached is not added until it is read. Otherwise, a bulk load would evict
        all the rows that are being read.
        """
        rows = self._partitions.get(partition)
        held = None if rows is None else rows.get(key)
        if rows is None or held is None:
            return
        if value is None or len(value) > ROW_BYTES_MAX:
            self.size_bytes -= _cost(key, rows.pop(key))
            return
        rows[key] = value
        rows.move_to_end(key)
        self.size_bytes += len(value) - len(held)
        while self.size_bytes > self._bytes_max:
            self._evict(rows)

    def _evict(self, growing: OrderedDict[bytes, bytes]) -> None:
        """Evict a row from the next partition in turn, or from ``growing`` if it has more rows."""
        if not self._evicting:
            self._evicting = list(self._partitions)
        rows = max(growing, self._partitions[self._evicting.pop()], key=len)
        key, dropped = rows.popitem(last=False)
        self.size_bytes -= _cost(key, dropped)

    def _check(self) -> None:
        held = [row for rows in self._partitions.values() for row in rows.items()]
        assert self.size_bytes == sum(_cost(*row) for row in held)
        assert self.size_bytes <= self._bytes_max


def _cost(key: bytes, value: bytes) -> int:
    return len(key) + len(value) + ROW_OVERHEAD_BYTES
