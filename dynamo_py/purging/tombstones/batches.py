"""The batches that sweeps pass to the tombstone collector.

A partition with many due keys fills batches of its own. Its remaining keys, which are all its keys
if deletes are scattered, join a `SharedBatch` with the keys of other partitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

import trio

from dynamo_py.replica.tombstones.inspections import WATCHES_MAX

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


class SweepGroup:
    """Sweeps that take turns with each other, and share batches."""

    def __init__(self) -> None:
        self.turns = [trio.Lock() for _ in range(WATCHES_MAX)]
        """A sweep holds one of these while it reads keys, and while it collects a full batch."""
        self.concurrency = 1
        """The number of `turns` in use."""
        self.readers = 0
        """The number of sweeps that have a turn or wait for one, and may add to `filling`."""
        self.filling = SharedBatch()

    def take(self) -> SharedBatch:
        """Return the batch that was being filled, and start a new one."""
        batch, self.filling = self.filling, SharedBatch()
        return batch
