"""Keeps tables of statistics bounded without losing their highest entries."""

from __future__ import annotations

from collections.abc import Callable

KEYS_BYTES_MAX = 2 * 1024 * 1024
"""Maximum total size of the keys in one `RankedKeys`."""


def drop_lower_half[K, V](table: dict[K, V], rank: Callable[[V], float]) -> None:
    """Remove the half of the entries whose values rank lowest. O(n log n)."""
    for key in sorted(table, key=lambda key: rank(table[key]))[: len(table) // 2]:
        del table[key]


class RankedKeys[V]:
    """A value for each of at most ``keys_max`` keys, whose total size is bounded too."""

    def __init__(self, keys_max: int, rank: Callable[[V], float]) -> None:
        self.values: dict[bytes, V] = {}
        """Change this only through `put`."""
        self._keys_max = keys_max
        self._rank = rank
        self._keys_bytes = 0

    def put(self, key: bytes, value: V) -> None:
        """Set the value of ``key``. To make room for a new key, drop the lower-ranking half."""
        values = self.values
        if key not in values:
            # One pass may not be enough, because the longest keys may rank highest.
            while len(values) > 1 and (
                len(values) >= self._keys_max or self._keys_bytes + len(key) > KEYS_BYTES_MAX
            ):
                drop_lower_half(values, self._rank)
                self._keys_bytes = sum(map(len, values))
            self._keys_bytes += len(key)
        values[key] = value
