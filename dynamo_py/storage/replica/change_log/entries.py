"""Stores the entries of a node's change log, and reads them by partition and time.

Readers need the entries by partition, but a row per partition and commit would double the cost of
a put. Each entry is therefore written twice:

1. `EntryStore.add` keeps it in memory, in its partition's list of *unpacked* entries.
2. The next commit includes one *journal* row with all new entries. The journal is read only to
   rebuild those lists after a restart.
3. When the journal is full, the partition with the oldest unpacked entry is *packed* into a
   compressed row. Journal rows whose entries have all been packed are deleted.

All rows reach the store through `EntryStore.rows_for_batch`. So they are committed in order, and
an entry is never committed later than its record.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, takewhile
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dynamo_py.causality.hlc import milliseconds
from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import KeyAddress, RowChange, Space, with_prefix
from dynamo_py.storage.prefetch import PageRead, Prefetcher
from dynamo_py.storage.replica.change_log import rows
from dynamo_py.storage.replica.change_log.clock import LogClock
from dynamo_py.storage.replica.change_log.rows import (
    JOURNAL,
    Entry,
    JournalRow,
    PackedRow,
    Submission,
)
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.bitmaps import bitmap_of

JOURNAL_BYTES_MAX = 512 * 1024
"""Size of the journal from which partitions are packed. A larger journal gives larger packed rows,
which cost less per entry, but it takes more memory and makes a start slower."""
JOURNAL_ROW_BYTES = 100
"""The size that each journal row counts for, in addition to its value."""
JOURNAL_SLOTS = 8192
"""Number of keys that journal rows use in turn. Reusing keys saves work in checkpoints. It is more
than `JOURNAL_BYTES_MAX` / `JOURNAL_ROW_BYTES`, so a slot is free before it is used again."""
LOADED_ROWS, READ_ROWS = 500, 8
"""Number of journal rows, and of packed rows, that are read from the store at a time."""


class _Journaled(NamedTuple):
    last: int
    """The timestamp of the row's last entry."""
    key: bytes
    size_bytes: int


class StoredRow(NamedTuple):
    """A packed row, without its entries."""

    last: int
    key: bytes
    size_bytes: int
    stored_ms: int


class LogPage(Struct, gc=False):
    """Consecutive entries of one partition."""

    entries: list[Entry]
    until: int
    """The time up to which the entries are complete."""
    lost: int = 0
    """The time up to which a damaged row may have had further entries, or 0."""


class EntryStore:
    """The entries of all partitions. Use it only from the event loop's thread."""

    def __init__(self, store: RowStore, clock: LogClock, wall_ms: Callable[[], int]) -> None:
        """Call `load` before any other method."""
        self._store = store
        self._clock = clock
        self._wall_ms = wall_ms
        self._packer = rows.Packer()
        self._unjournaled: list[Submission] = []
        self._damaged: dict[int, dict[bytes, int]] = {}
        """By partition, the damaged rows that reads have met, each with an upper bound on its
        timestamps. The timestamp in such a row's key cannot be trusted."""
        self.trimmed = 0
        """The time up to which entries may have been deleted."""

    def load(self, *, sequence: int | None) -> bool:
        """Read the journal. Return False, and discard the journal, if entries may be missing.

        That is the case if a row is damaged, or if the newest row is not from batch ``sequence``.
        """
        # The rows for the next commit. None deletes a row.
        self._queued: dict[bytes, bytes | None] = {}
        self._journal: deque[_Journaled] = deque()
        self._journal_bytes = self._slot = 0
        self._unpacked: defaultdict[int, list[Entry]] = defaultdict(list)
        """The unpacked entries. The partitions are ordered by their oldest entry."""
        self._packed_until: dict[int, int] = {}
        """A cache of `_last_packed`."""
        self.oldest_ms: float = 0
        """A lower bound on the `PackedRow.stored_ms` of each partition's first row."""
        stored = dict(rows.scan_rows(self._store, with_prefix(JOURNAL), LOADED_ROWS))
        # A damaged row has no value, so it is missing from this list.
        found = [(rows.decode_journal(value), key, value) for key, value in stored.items() if value]
        found.sort(key=lambda each: each[0].sequence)
        newest = found[-1][0] if found else JournalRow(0, 0, 0, 0, [])
        # Resume the clock after every time that the previous process has issued or promised.
        self._clock.observe(newest.clock_floor)
        self._loaded_at = self._clock.floor
        self._added_at: dict[int, int] = {}
        """The time of each partition's last `add`, in ascending order."""
        self._others_until = self._loaded_at
        """An upper bound on the timestamps of the entries that `_added_at` does not cover."""
        self.trimmed = max(self.trimmed, newest.trimmed)
        self.packed_bytes = newest.packed_bytes

        has_damaged_row = len(found) < len(stored)
        is_outdated = sequence is not None and sequence != newest.sequence
        if has_damaged_row or is_outdated:
            self._queued = dict.fromkeys(stored)  # The next commit deletes all journal rows.
            return False
        for row, key, value in found:
            if row.submissions:
                self._count_journal_row(row, key, value)
                self._reload(row.submissions)
        # After a failed commit, memory may also have entries that no journal row has yet.
        self._reload(self._unjournaled)
        return True

    def _reload(self, submissions: Sequence[Submission]) -> None:
        for timestamp, addresses in submissions:
            for partition, key in addresses:
                if timestamp > self._last_packed(partition):
                    self._unpacked[partition].append((timestamp, key))

    @property
    def size_bytes(self) -> int:
        """The approximate disk space of the log."""
        return self.packed_bytes + self._journal_bytes

    # --- writing ----------------------------------------------------------------------------------

    def add(self, addresses: list[KeyAddress]) -> None:
        """Log that the keys at ``addresses`` have changed now."""
        added_at = self._added_at
        timestamp, unpacked = self._clock.now(), self._unpacked
        for partition, key in addresses:
            unpacked[partition].append((timestamp, key))
            # Reinsert the partition, so that the dictionary stays in time order.
            added_at.pop(partition, None)
            added_at[partition] = timestamp
        self._unjournaled.append((timestamp, addresses))

    def queue(self, key: bytes, value: bytes | None) -> None:
        """Store or delete a row of the log with the next commit."""
        self._queued[key] = value

    def rows_for_batch(self, sequence: int) -> list[RowChange]:
        """Return the rows to commit with the batch that has the number ``sequence``."""
        while self._journal_bytes > JOURNAL_BYTES_MAX:
            self._pack_oldest()
        submissions, self._unjournaled = self._unjournaled, []
        row = JournalRow(sequence, self._clock.floor, self.trimmed, self.packed_bytes, submissions)
        # A batch without entries only overwrites one fixed row. Any other takes the next slot.
        key, value = JOURNAL, rows.encode(row)
        if submissions:
            key = rows.numbered_key(JOURNAL, self._slot)
            self._count_journal_row(row, key, value)
        queued, self._queued = self._queued, {}
        queued[key] = value
        return [rows.log_row(*each) for each in queued.items()]

    def _count_journal_row(self, row: JournalRow, key: bytes, value: bytes) -> None:
        size_bytes = len(value) + JOURNAL_ROW_BYTES
        last, _ = row.submissions[-1]
        self._journal.append(_Journaled(last, key, size_bytes))
        self._journal_bytes += size_bytes
        self._slot = (rows.number_in(key) + 1) % JOURNAL_SLOTS

    def _pack_oldest(self) -> None:
        """Take one step towards deleting the oldest journal row.

        A journal row is needed until all its entries are packed. So a step either packs the
        partition with the oldest unpacked entry, or deletes the row.
        """
        partition = next(iter(self._unpacked), None)
        if partition is not None:
            first_timestamp, _ = self._unpacked[partition][0]
            if first_timestamp <= self._journal[0].last:  # The oldest row is still needed.
                self.pack(partition, self._unpacked.pop(partition))
                return
        self._delete_oldest_journal_row()

    def _delete_oldest_journal_row(self) -> _Journaled:
        oldest = self._journal.popleft()
        self._journal_bytes -= oldest.size_bytes
        self._queued[oldest.key] = None
        return oldest

    def pack(self, partition: int, entries: Sequence[Entry]) -> None:
        """Store entries in packed rows. Their period must not overlap any other entries."""
        now_ms = self._wall_ms()
        for part in rows.in_rows(entries):
            last, _ = part[-1]
            # `changed_since` must also cover entries that have not come through `add`.
            if last > self._added_at.get(partition, 0):
                self._others_until = max(self._others_until, last)
            # The row ages from its last entry, but from now if a fast clock has dated that entry.
            row = PackedRow(min(now_ms, milliseconds(last)), part)
            value = self._packer.pack(row)
            self._queued[rows.packed_key(partition, last)] = value
            self.packed_bytes += len(value) + rows.ROW_OVERHEAD_BYTES
            self.oldest_ms = min(self.oldest_ms, row.stored_ms)
            self._packed_until[partition] = max(self._last_packed(partition), last)

    # --- deleting ---------------------------------------------------------------------------------

    def trim_journal(self, until: int) -> bool:
        """Delete the journal rows up to the time ``until``. Return whether there were any."""
        if not self._journal or self._journal[0].last > until:
            return False
        while self._journal and self._journal[0].last <= until:
            oldest = self._delete_oldest_journal_row()
            self.trimmed = max(self.trimmed, oldest.last)
        kept = {}
        for partition, entries in self._unpacked.items():
            if later := _between(entries, self.trimmed, math.inf):
                kept[partition] = later
        self._unpacked = _by_oldest_entry(kept)
        return True

    @property
    def prefetch(self) -> Prefetcher:
        """Loads rows in threads, so that a later read does not wait for the disk."""
        return self._store.prefetch

    def next_packed(self, first: int) -> int | None:
        """Return the lowest partition from ``first`` on that may have packed rows, if any."""
        within = replace(with_prefix(rows.PACKED), low=rows.packed_range(first).low)
        for key, value in rows.scan_rows(self._store, within, 1):
            return first if value is None else rows.number_in(key)  # A damaged key may be wrong.
        return None

    def first_row(self, partition: int, after: bytes = b"") -> StoredRow | None:
        """Return the partition's oldest packed row that is not being deleted, after a row's key."""
        within = rows.packed_range(partition).after(after)
        damaged_key = b""
        for key, value in rows.scan_rows(self._store, within, 1):
            # Skip a row that the next commit changes, and a damaged key from outside the range.
            if key in self._queued or key not in within:
                continue
            if value is None:
                # It counts as being as old as the next intact row.
                damaged_key = damaged_key or key
                continue
            # Return a preceding damaged row instead, with this row's age and an unknown size of 0.
            size_bytes = 0 if damaged_key else len(value) + rows.ROW_OVERHEAD_BYTES
            stored_ms = self._packer.unpack(value).stored_ms
            return StoredRow(rows.last_in(key), damaged_key or key, size_bytes, stored_ms)
        # No intact row follows, so a damaged row counts as being as new as any packed entry.
        if not damaged_key:
            return None
        last = self._last_packed(partition)
        return StoredRow(last, damaged_key, 0, milliseconds(last))

    def delete_damaged(self, partitions: Iterable[int]) -> None:
        """Delete the damaged rows that could expire new cursors. All logs must start again."""
        for partition in partitions:
            # This lookup adds the partition's newest row to `_damaged` if it is damaged.
            with suppress(StorageError):  # Readers get the same error.
                self._last_packed(partition)
            for key in self._damaged.get(partition, ()):
                if len(key) == len(rows.packed_key(partition, 0)):
                    self._queued.setdefault(key, None)

    def delete(self, row: StoredRow) -> bool:
        """Delete a packed row with the next commit. Return False if it is already gone."""
        if row.key in self._queued or not any(rows.scan_rows(self._store, with_prefix(row.key), 1)):
            return False
        self._queued[row.key] = None
        self.packed_bytes = max(0, self.packed_bytes - row.size_bytes)
        return True

    def drop_unpacked(self, partition: int, *, until: int | None = None) -> None:
        """Discard a partition's unpacked entries, or only those up to the time ``until``."""
        entries = self._unpacked.get(partition)
        if not entries or (until is not None and entries[0][0] > until):
            return
        del self._unpacked[partition]
        if until is not None and (later := _between(entries, until, math.inf)):
            self._unpacked = _by_oldest_entry(self._unpacked | {partition: later})

    # --- reading ----------------------------------------------------------------------------------

    def is_in_memory(self, partition: int, since: int) -> bool:
        """Return whether all of the partition's entries after ``since`` are unpacked."""
        return self._last_packed(partition) <= since

    def changed_since(self, since: int) -> int:
        """Return a bitmap of the partitions that may have entries after ``since``. -1 means all."""
        if since < self._others_until:
            return -1
        added_at = self._added_at
        return bitmap_of(takewhile(lambda each: added_at[each] > since, reversed(added_at)))

    def has_entries(self, partition: int, since: int) -> bool:
        """Return whether the partition may have entries after ``since``."""
        unpacked = self._unpacked.get(partition)
        last = unpacked[-1][0] if unpacked else self._last_packed(partition)
        return last > since

    def read(self, partition: int, since: int, until: int, limit: int) -> LogPage:
        """Return the entries after ``since`` and up to ``until``.

        The page ends early once its `rows.weight_of` has reached ``limit``.
        """
        if self.is_in_memory(partition, since):
            recent = _between(self._unpacked.get(partition, []), since, until)
            if rows.weight_of(recent) < limit:  # The usual case for a reader that keeps up.
                return LogPage(recent, until)
        found: list[Entry] = []
        weight = 0
        for last, entries in self._parts(partition, since):
            wanted = _between(entries, since, until)
            found += wanted
            weight += rows.weight_of(wanted)
            if last >= until or weight >= limit:
                until = min(last, until)
                break
        # Report damage only if a damaged row may have had entries after ``since``.
        lost = max(self._damaged.get(partition, {}).values(), default=0)
        return LogPage(found, until, lost if lost > since else 0)

    def pages_after(self, partition: int, since: int) -> list[PageRead]:
        """Return the stored rows that `read` is likely to need."""
        if self.is_in_memory(partition, since):
            return []
        within = rows.packed_range(partition).after(rows.packed_key(partition, since))
        return [PageRead(Space.META, rows.CHANGES, within, 4 * READ_ROWS)]

    def _parts(self, partition: int, since: int) -> Iterator[tuple[int, list[Entry]]]:
        """Yield the entries after ``since`` in chunks, each with its last timestamp, in time order.

        The first chunk may also have earlier entries. Damaged rows are noted in `_damaged`.
        """
        if not self.is_in_memory(partition, since):
            within = rows.packed_range(partition).after(rows.packed_key(partition, since))
            for key, value in rows.scan_rows(self._store, within, READ_ROWS):
                if value is None:
                    damaged = self._damaged.setdefault(partition, {})
                    damaged.setdefault(key, self._last_packed(partition))
                else:
                    yield rows.last_in(key), self._packer.unpack(value).entries
        for part in rows.in_rows(_between(self._unpacked.get(partition, []), since, math.inf)):
            yield part[-1][0], part

    def _last_packed(self, partition: int) -> int:
        """Return an upper bound on the timestamps in the partition's packed rows."""
        last = self._packed_until.get(partition)
        if last is None:
            within = replace(rows.packed_range(partition), is_reversed=True)
            # Without any row, the empty key gives the time 0. A damaged row has the value None.
            key, value = next(rows.scan_rows(self._store, within, 1), (b"", b""))
            # A damaged key has no reliable time. The time of `load` is a safe bound, because `pack`
            # would have filled the cache if it had stored a row since.
            last = self._loaded_at if value is None else rows.last_in(key)
            self._packed_until[partition] = last
            if value is None:
                self._damaged.setdefault(partition, {})[key] = last
        return last

    def _check(self) -> None:
        journal, lists = self._journal, self._unpacked.values()
        assert self._journal_bytes == sum(row.size_bytes for row in journal)
        assert len({row.key for row in journal}) == len(journal), "a journal slot is used twice"
        logged = [*(row.last for row in journal), *(time for time, _ in self._unjournaled)]
        assert logged == sorted(set(logged))
        assert max(self.trimmed, *logged[-1:], 0) <= self._clock.floor
        assert all(lists)
        # `_pack_oldest` looks only at the first partition before it deletes a journal row.
        assert all(one[0][0] <= other[0][0] for one, other in pairwise(lists))
        for partition, entries in self._unpacked.items():
            assert all(one[0] <= other[0] for one, other in pairwise(entries))
            assert entries[0][0] > self._packed_until.get(partition, 0), "entries overlap a row"
            assert entries[-1][0] <= max(logged, default=0), "an entry would not survive a restart"


def _by_oldest_entry(unpacked: dict[int, list[Entry]]) -> defaultdict[int, list[Entry]]:
    """Return the partitions' lists of entries, ordered by the first entry of each list."""
    partitions = sorted(unpacked, key=lambda partition: unpacked[partition][0])
    return defaultdict(list, {partition: unpacked[partition] for partition in partitions})


def _between(entries: list[Entry], since: int, until: float) -> list[Entry]:
    """Return the entries after ``since`` and up to ``until``."""
    return entries[bisect_left(entries, (since + 1,)) : bisect_left(entries, (until + 1,))]
