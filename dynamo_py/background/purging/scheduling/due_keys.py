"""Reads the due keys of a partition, and decides which of their records are old enough (P1).

The *due index* lists each partition's deleted, expiring and trimmable keys on disk. A *visit* reads
the due keys of one partition. P1 is the rule that a record must be ``after_ms`` old before it is
purged. A record is *overgrown* if it has so much obsolete metadata that it is trimmed at any age.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import NamedTuple

import trio

from dynamo_py.background.purging.scheduling import batches
from dynamo_py.causality import Record
from dynamo_py.cluster.cluster_clock import TOLERATED_MS
from dynamo_py.storage.engine import KeyRange
from dynamo_py.storage.replica.tombstones.collection_candidates import changed_ms, gone_from_ms
from dynamo_py.storage.replica.tombstones.due_entries import (
    DELETED,
    EXPIRING,
    OVERGROWN,
    end_of,
    position,
    until,
)
from dynamo_py.storage.replica.tombstones.due_index import DueIndex, DueRecord
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.wire.client.buckets import is_strong

UNDATED_MAX = 1000
"""Maximum number of records per partition that are timed in memory because of a future date."""
STRONG_EXPIRY_MARGIN_MS = 2 * TOLERATED_MS
"""Minimum time between a strong value's expiry and its purge. The collector's clock may be ahead,
and the clock of the key's coordinator behind."""


class DuePage(NamedTuple):
    """The result of reading some entries and their records."""

    candidates: dict[bytes, int]
    """See `batches.Candidates`."""
    size_bytes: int
    permits: float
    """The cost of the read that has not been paid to the throttle yet."""


class Undated(NamedTuple):
    """A record that is dated in the future, so that its timestamps do not tell its age."""

    digest: int
    unchanged_since_s: float


def due_ranges(kind: bytes, wall_ms: Callable[[], int], after_ms: int) -> list[KeyRange]:
    """Return the ranges of the index that a visit of this kind reads if it starts now."""
    if kind != DELETED:
        return [KeyRange(kind, end_of(kind))]
    now_ms = wall_ms()
    # A clock that was ahead can have dated a deletion in the future. Its age is then measured by
    # how long it stays unchanged, so every visit has to read it.
    in_the_future = KeyRange(position(DELETED, now_ms + TOLERATED_MS), end_of(DELETED))
    return [until(DELETED, now_ms - after_ms), until(EXPIRING, now_ms), in_the_future]


class DueKeys:
    """Reads the keys for one visit of a partition, page by page."""

    def __init__(
        self,
        due: DueIndex,
        partition: int,
        find_ranges: Callable[[], list[KeyRange]],
        undated_before: Mapping[bytes, Undated],
        wall_ms: Callable[[], int],
    ) -> None:
        """``undated_before`` is the `undated` of the previous visit."""
        self._due = due
        self.partition = partition
        self._find_ranges = find_ranges
        self._undated_before = undated_before
        self._wall_ms = wall_ms
        self._start = b""
        self.too_young = 0
        """The number of keys that were skipped because of their age."""
        self.undated: dict[bytes, Undated] = {}

    @cached_property
    def _ranges(self) -> list[KeyRange]:
        """The unfinished ranges. They are found late, because a visit may wait before it reads."""
        return self._find_ranges()

    @property
    def has_more(self) -> bool:
        """Whether another page can be read."""
        return bool(self._ranges)

    async def read_page(self) -> DuePage:
        """Read the next entries and their records."""
        keys_max = batches.KEYS_MAX
        bytes_max = batches.BATCH_BYTES_MAX
        within = self._ranges[0]
        records, next_start = await self._due.prefetch.run(
            partial(
                self._due.read_records, self.partition, within, self._start, keys_max, bytes_max
            )
        )
        if next_start is None:
            del self._ranges[0]
        self._start = next_start or b""
        size_bytes = sum(len(each.encoded) for each in records)
        # The cost has a small fixed part. A page with the maximum number of keys adds one permit,
        # and a page of the maximum size adds four.
        permits = 0.02 + len(records) / keys_max + 4 * size_bytes / bytes_max
        return DuePage(self._candidates(records), size_bytes, permits)

    def _candidates(self, records: list[DueRecord]) -> dict[bytes, int]:
        """Return the keys for the collector, and count the keys that are too young.

        Each key maps to the digest of its record if that is old enough to be purged, and otherwise
        to 0.
        """
        found: dict[bytes, int] = {}
        now_ms = self._wall_ms()
        for entry, key, encoded, record in records:
            if record is None:
                found[key] = 0  # The collector reports the damage.
                continue
            digest = digest_of(key, encoded)
            if self._is_old_enough(key, record, digest, now_ms):
                found[key] = digest
                self.undated.pop(key, None)
            elif entry.startswith(OVERGROWN):  # Too young to be purged, but it may be trimmed.
                found[key] = 0
            else:
                self.too_young += 1
        return found

    def _is_old_enough(self, key: bytes, record: Record, digest: int, now_ms: int) -> bool:
        age_ms = now_ms - changed_ms(record, now_ms)
        if age_ms < 0:  # The record is dated in the future.
            age_ms = self._unchanged_ms(key, digest)
        return age_ms >= self._due.after_ms and not self._has_just_expired(key, record, now_ms)

    def _unchanged_ms(self, key: bytes, digest: int) -> int:
        """Return for how long the visits have seen the same record, and remember it."""
        now_s = trio.current_time()
        seen = self._undated_before.get(key)
        if seen is None or seen.digest != digest:
            seen = Undated(digest, now_s)
        if len(self.undated) < UNDATED_MAX:
            self.undated[key] = seen
        return int((now_s - seen.unchanged_since_s) * 1000)

    def _has_just_expired(self, key: bytes, record: Record, now_ms: int) -> bool:
        """Return whether a strong value could still look alive to a clock that is set back.

        If its purge then missed a replica, the value would return after a get had found no record.
        """
        gone_ms = gone_from_ms(record) if is_strong(key) else None
        return bool(gone_ms and abs(now_ms - gone_ms) < STRONG_EXPIRY_MARGIN_MS)
