"""Lists the keys that one node has stored during a period, with a bounded amount of work."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from dynamo_py.storage.engine import KeyAddress, with_prefix
from dynamo_py.storage.replica.change_log.entries import EntryStore
from dynamo_py.storage.replica.change_log.rows import weight_of
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.snapshots import PartitionSnapshot
from dynamo_py.wire.client.changes import PAGE_BYTES_MAX, PAGE_KEYS_MAX, SweepOffset
from dynamo_py.wire.peer.change_log import ListChanges, ListingEnd

SORTED_ENTRIES = 4096
"""Approximate maximum number of one partition's entries that are sorted together."""
WORK_MAX = 16_000
"""Number of entries after which a listing ends. Reading them takes a few milliseconds."""
SCAN_WORK = 250
"""The cost of a scan of the store, in entries."""
LISTED_PARTITIONS_MAX = 16
"""Maximum number of partitions whose first pages are loaded for one listing of changes."""
SCANNED_ROWS = 64
"""Number of records that are read at a time to list existing keys."""


class Listing:
    """The reply to one `ListChanges` request, while it is being built."""

    def __init__(
        self,
        entries: EntryStore,
        replica: Replica,
        asked: ListChanges,
        snapshots: Mapping[int, PartitionSnapshot],
    ) -> None:
        """The existing keys of a partition are listed from its snapshot, if it has one."""
        self._snapshots = snapshots
        self._entries = entries
        self._replica = replica
        self._asked = asked
        self._unscanned = set(asked.unscanned)
        self._limit = max(1, min(asked.limit, PAGE_KEYS_MAX))
        self._work = self._scanned_bytes = 0
        self.keys: list[KeyAddress] = []
        self.end: ListingEnd | None = None
        self.damaged: list[int] = []
        """The partitions whose log has a damaged row in the period."""
        self.empty: list[int] = []
        """The partitions in which a scan has found no row with the prefix."""

    def add(self, partition: int, since: int) -> None:
        """List the next partition, unless the listing has ended.

        The changes after the time ``since`` are listed from the log. For a new feed, the partition
        is *unscanned*, and its existing keys are listed instead.
        """
        offset, is_scanned = self._asked.offset, partition in self._unscanned
        if self.end is not None:
            return
        # The request's offset applies only to the partition in which the previous page ended. Any
        # other partition starts at its first key.
        if partition != offset.partition:
            if not is_scanned and not self._entries.has_entries(partition, since):
                return
            offset = SweepOffset(partition)
        if self._is_full:
            # End the listing before the partition's first key.
            self.end = ListingEnd(partition, 0, b"")
        elif is_scanned:
            self._add_existing(offset)
        else:
            self._add_changed(offset, max(since, offset.floor))

    @property
    def _is_full(self) -> bool:
        return (
            len(self.keys) >= self._limit
            or self._work >= WORK_MAX
            or self._scanned_bytes >= PAGE_BYTES_MAX
        )

    def _add_changed(self, offset: SweepOffset, since: int) -> None:
        """List a partition's keys from its log, in sorted order after ``offset``."""
        partition, prefix, until = offset.partition, self._asked.prefix, self._asked.until
        # A log with too many entries to sort at once is read in several periods. The `ceiling` is
        # the end of the current period, or 0 if there is only one.
        page = self._entries.read(partition, since, offset.ceiling or until, SORTED_ENTRIES)
        self._work += weight_of(page.entries)
        if not self._entries.is_in_memory(partition, since):
            self._work += SCAN_WORK
        # A damaged row of the log may have had entries in this period.
        if page.lost:
            self.damaged.append(partition)
        keys = sorted(
            {key for _, key in page.entries if key.startswith(prefix) and key > offset.key}
        )
        room = self._limit - len(self.keys)
        self.keys += [(partition, key) for key in keys[:room]]
        ceiling = page.until if page.until < until else 0  # 0 if the whole period was read.
        # End the listing at the last key that fits, or after all keys up to the ceiling (None).
        if len(keys) > room:
            self.end = ListingEnd(partition, ceiling, keys[room - 1])
        elif ceiling:
            self.end = ListingEnd(partition, ceiling, None)

    def _add_existing(self, offset: SweepOffset) -> None:
        """List a partition's keys after ``offset`` by scanning its replica or its snapshot."""
        partition, start = offset.partition, offset.key
        within = with_prefix(self._asked.prefix)
        snapshot = self._snapshots.get(partition)
        scan = snapshot.scan if snapshot else partial(self._replica.scan, partition)
        while not self._is_full:
            rows = min(SCANNED_ROWS, self._limit - len(self.keys))
            page = scan(start, rows, within)
            self.keys += [(partition, key) for key in page.keys_in(within.after(start))]
            self._work += SCAN_WORK
            self._scanned_bytes += sum(len(key) + len(record) for key, record in page.rows)
            if page.next_start is None:
                # Only a scan that began at the first key shows that the partition is empty.
                if not (start or page.rows or page.damaged_keys):
                    self.empty.append(partition)
                return
            start = page.next_start
        self.end = ListingEnd(partition, 0, start)
