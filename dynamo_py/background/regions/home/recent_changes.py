"""Remembers which strong keys have changed recently on this node. No I/O.

Comparing two regions takes many long round trips, so it is done before the home stops deciding.
Only the keys that have changed since then are copied while clients wait.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict

KEYS_MAX = 20_000
"""Maximum number of keys. If more change during a comparison, it is repeated while clients wait."""
KEYS_BYTES_MAX = 4 * 1024 * 1024
"""Maximum total size of these keys."""


class RecentChanges:
    """The time of the last change of each recently changed key, in monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self.complete_since_s = now_s
        """All changes after this time are known."""
        self._partitions: OrderedDict[bytes, int] = OrderedDict()
        self._changed_s: defaultdict[int, dict[bytes, float]] = defaultdict(dict)
        self._keys_bytes = 0

    def add(self, partition: int, key: bytes, now_s: float) -> None:
        """Record a change, and evict the oldest keys if there are too many."""
        if key not in self._partitions:
            self._keys_bytes += len(key)
        self._changed_s[partition][key] = now_s
        self._partitions[key] = partition
        self._partitions.move_to_end(key)
        while len(self._partitions) > KEYS_MAX or self._keys_bytes > KEYS_BYTES_MAX:
            key, partition = self._partitions.popitem(last=False)
            self._keys_bytes -= len(key)
            self.complete_since_s = self._changed_s[partition].pop(key)

    def since(self, partition: int, since_s: float) -> set[bytes]:
        """Return the known keys of a partition that have changed at or after ``since_s``."""
        return {key for key, at_s in self._changed_s[partition].items() if at_s >= since_s}

    def _check(self) -> None:
        assert len(self._partitions) == sum(map(len, self._changed_s.values())) <= KEYS_MAX
        assert self._keys_bytes == sum(map(len, self._partitions)) <= KEYS_BYTES_MAX
        times_s = [self._changed_s[partition][key] for key, partition in self._partitions.items()]
        assert times_s == sorted(times_s), "the oldest change is evicted first"
        assert all(at_s >= self.complete_since_s for at_s in times_s[:1])
