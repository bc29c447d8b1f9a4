"""The mark of a cursor whose first scan has skipped a node. This module is pure.

The scan misses a write that only the skipped primaries have, and the reader never lists their older
log entries. It finds the write in another primary's log, after a repair. So for `REPAIR_TIME`,
the cursor needs more complete logs than the scan can have skipped.

A new primary may have copied a skipped log, and replaced a primary that had logged the repair. If
too few old primaries are left, the new primaries therefore list their logs from the start.

Older releases would reject another field in a `Backlog`. The mark therefore travels as the promise
of a node that does not exist, which they drop.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.causality import timestamp_at
from dynamo_py.requests.coordinator.replicas.quorum import majority

REPAIR_TIME = timestamp_at(3_600_000)
"""Minimum time for which the mark stays after all nodes have answered the reader."""
_ID_PREFIX = b"\xff" * 15


def skippable_count(replicas: int) -> int:
    """Return the largest number of a partition's primaries that a scan can skip."""
    return replicas - majority(replicas)


class PartialScan(NamedTuple):
    """The mark. Both fields are 0 if the cursor has none."""

    skipped_max: int = 0
    """Maximum number of a partition's primaries that the scan has skipped."""
    until: int = 0
    """The time from which the mark may be dropped."""

    @classmethod
    def taken_from(cls, promises: dict[bytes, int]) -> PartialScan:
        """Remove the mark from ``promises``, and return it."""
        ids = [node for node in promises if node.startswith(_ID_PREFIX)]
        return max((cls(node[-1], promises.pop(node)) for node in ids), default=cls())

    def as_promises(self) -> dict[bytes, int]:
        """Return the entry for a backlog's promises, if any."""
        return {_ID_PREFIX + bytes([self.skipped_max]): self.until} if self.skipped_max else {}

    def renewed(self, now: int) -> PartialScan:
        """Return the mark with a later end. It is rounded, so that readers can share sweeps."""
        return self._replace(until=(now // REPAIR_TIME + 2) * REPAIR_TIME)
