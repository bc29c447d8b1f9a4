"""The batches that visits pass to the tombstone collector.

A partition with many due keys fills batches of its own. Its remaining keys, which are all its keys
if deletes are scattered, join a `SharedBatch` with the keys of other partitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

import trio

KEYS_MAX = 100
"""Maximum number of keys in one page of entries. A batch ends once it has that many keys, so it
stays below the 200 that an inspection allows."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""Size of the records at which a page and a batch end. Each member reads a batch in one step."""

Candidates: TypeAlias = Mapping[bytes, int]
"""Keys of one partition. Each maps to the digest of its record if that record is old enough to be
purged, and otherwise to 0."""


class BatchResult(NamedTuple):
    """The result of collecting one partition's keys in a batch."""

    collected: int
    blocked_by: Mapping[bytes, str]
    """The obstacle for each key that was not collected, if it is known."""
    has_failed: bool = False
    """Whether a round has failed, so that the partition's next batch would fail too."""


class SharedBatch:
    """Keys of any number of partitions that go through the rounds together."""

    def __init__(self) -> None:
        self.candidates: dict[int, Candidates] = {}
        self.keys = 0
        self.size_bytes = 0
        self.results: dict[int, BatchResult] = {}
        self.finished = trio.Event()
        """Set once `results` has all partitions."""

    def add(self, partition: int, candidates: Candidates, size_bytes: int) -> None:
        """Add the keys of another partition, whose records have ``size_bytes`` in total."""
        assert partition not in self.candidates
        self.candidates[partition] = candidates
        self.keys += len(candidates)
        self.size_bytes += size_bytes

    @property
    def is_full(self) -> bool:
        """Whether the batch takes no further keys."""
        return is_full(self.keys, self.size_bytes)


def is_full(keys: int, size_bytes: int) -> bool:
    """Return whether this many keys, with records of this total size, fill a batch."""
    return keys >= KEYS_MAX or size_bytes >= BATCH_BYTES_MAX
