"""The due index: an ordered list, on disk, of the keys that tombstone collection has to visit.

A record's entries (`dynamo_py.storage.replica.tombstones.due_entries`) change in the same commit as
the record. Collection therefore reads only the records that are due, however many others are
stored. In memory, each partition has only a `Queue` of a few numbers for each kind of entry.

Releases before 0.5 store records without updating the index. To detect that, each batch stores its
sequence number in the row `_STATE`. If that is not the number of the store's last batch, the index
is built again in the background (`dynamo_py.background.purging.scheduling.due_builder`). The
journal of the saved Merkle trees has the same number, so a node with that journal omits the
unchanged row.

An entry's first byte is its *kind*, such as deleted or expiring. A *position* is a place in the
order of the entries. *Intents* and *marks* are what unfinished transactions leave in records.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from dynamo_py.causality import Record, decode_outline
from dynamo_py.errors import Damaged
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.subscribers import Subscribers
from dynamo_py.storage.disk_health import last_data_batch
from dynamo_py.storage.engine import KeyRange, RowChange, RowPage, Space
from dynamo_py.storage.prefetch import Prefetcher
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.tombstones.due_entries import (
    DELETED,
    FIRST_PARTITION,
    KINDS,
    PURGED_KINDS,
    UNFINISHED,
    end_of,
    entries_of,
    key_of,
    position,
    time_of,
)
from dynamo_py.storage.replica.trees.tree_journal import is_in_last_batch

ALL_PARTITIONS = 2**32
"""A number that is greater than any partition's."""
DAMAGED_MAX = 10_000
"""Number of damaged entries after which a process no longer rebuilds partitions."""
ALL_UNFINISHED = KeyRange(UNFINISHED, end_of(UNFINISHED))
"""The entries of the records that have an intent or a mark."""
_STATE = b"due-1"
DUE_RESET = RowChange(Space.META, 0, _STATE, None)
"""The change that makes the next start build the index again."""


class Unbuilt(NamedTuple):
    """The part of the index that is still to be built."""

    partition: int = 0
    end: int = ALL_PARTITIONS
    """The first partition after `partition` that needs no building."""
    is_cleared: bool = False
    """Whether the old entries of `partition` have been deleted."""
    start: bytes = b""
    """The start of the next page: of old entries, or of records once `is_cleared` is true."""


_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(tuple[int, Unbuilt | None]).decode


class DueRecord(NamedTuple):
    """An entry and its record."""

    entry: bytes
    key: bytes
    encoded: bytes
    record: Record | None
    """The decoded record, in which a large value may be empty. None means that it is damaged."""


class Queue(msgspec.Struct, gc=False):
    """A summary of one partition's entries of one kind."""

    first: bytes
    """A lower bound on the entries. It is `end_of` the kind if there are certainly none."""
    counted_until: bytes = b""
    count: int = 0
    """The number of entries before the position `counted_until`."""


class DueIndex:
    """Maintains and reads the due index of one node. Use it only from the event loop's thread."""

    def __init__(self, store: RowStore, *, after_s: float) -> None:
        """The caller must add the rows from `rows_for_batch` to every later batch."""
        self._store = store
        self.set_age(after_s)
        self.queues: dict[int, dict[int, Queue]] = {}
        """The queues by partition, and then by the first byte of their entries."""
        self._firsts: list[tuple[bytes, int]] = []
        """`Queue.first` and the partition of each queue that may have entries, in order."""
        self.maybe_empty: set[tuple[int, bytes]] = set()
        """The partition and kind of the queues that may have lost their first entry. The reader
        resets it."""
        self.is_discovered = False
        """Whether `queues` has all partitions with entries. See `discover`."""
        self.arrivals: dict[int, int] = {}
        """By partition, the number of keys that got an entry for purging. The reader resets it."""
        self.uncounted: list[tuple[Queue, int]] = []
        """The changes to the counts that `count_accepted` will apply."""
        self.unbuilt = _stored_unbuilt(store)
        self._has_journal = self._is_stored_as_built = False
        self.on_unbuilt: Subscribers[[]] = Subscribers()
        self._damaged: set[tuple[int, bytes]] = set()
        """The damaged entries that have caused a rebuild. Each causes only one, in case the
        rebuild cannot remove it."""

    def set_age(self, after_s: float) -> None:
        """Set the minimum age of a record's newest write before the record is collected."""
        self.after_ms = int(after_s * 1000)

    # --- writing ----------------------------------------------------------------------------------

    def rows_for(self, changes: Sequence[RecordChange]) -> list[RowChange]:
        """Return the rows to commit with ``changes``. Call `count_accepted` after the submit."""
        self.uncounted = []
        rows: list[RowChange] = []
        for change in changes:
            partition, key, record = change.partition, change.key, change.record
            new = () if record is None else entries_of(key, record)
            # A partition without queues has no entries, so the old record need not be decoded.
            if change.before is None or (self.is_discovered and partition not in self.queues):
                old: tuple[bytes, ...] = ()
            else:
                old = entries_of(key, decode_outline(change.before))
            if new != old:
                self._replace(partition, old, new, rows)
        return rows

    def _replace(
        self, partition: int, old: Sequence[bytes], new: Sequence[bytes], rows: list[RowChange]
    ) -> None:
        """Append the changes that replace the entries ``old`` by ``new`` to ``rows``.

        This also updates the partition's queues, except that their counts change only in
        `count_accepted`.
        """
        queues = self.queues.get(partition) or self._add_queues(partition)
        stored_in = FIRST_PARTITION - partition
        # A queue counts only its entries before `counted_until`. `count_next` will find later ones.
        for entry in old:
            if entry not in new:
                rows.append(RowChange(Space.META, stored_in, entry, None))
                if entry < (queue := queues[entry[0]]).counted_until:
                    self.uncounted.append((queue, -1))
                if entry == queue.first:
                    self.maybe_empty.add((partition, entry[:1]))
        for entry in new:
            if entry not in old:
                rows.append(RowChange(Space.META, stored_in, entry, b""))
                if entry < (queue := queues[entry[0]]).counted_until:
                    self.uncounted.append((queue, 1))
                if entry < queue.first:
                    self._move_first(partition, entry[:1], entry)
        # An entry for purging always comes first. Count the keys that had none before.
        if new and new[0][:1] in PURGED_KINDS and not (old and old[0][:1] in PURGED_KINDS):
            self.arrivals[partition] = self.arrivals.get(partition, 0) + 1

    def count_accepted(self) -> None:
        """Update the counts, because the store has accepted the latest result of `rows_for`."""
        for queue, change in self.uncounted:
            queue.count += change
        self.uncounted = []

    def rely_on_journal(self) -> None:
        """Note that every later batch stores its number in the journal of the Merkle trees."""
        self._has_journal = True

    def rows_for_batch(self, sequence: int) -> tuple[RowChange, ...]:
        """Return the rows to commit with the batch that has the number ``sequence``."""
        # The trees' journal already stores the batch number, so the row is needed only until it
        # says that the index is built.
        if self._has_journal:
            if self._is_stored_as_built and self.unbuilt is None:
                return ()
            self._is_stored_as_built = self.unbuilt is None
            # Store no real number, because it would look current again if the commit log lost the
            # later batches.
            sequence = 0
        return (RowChange(Space.META, 0, _STATE, _encode((sequence, self.unbuilt))),)

    def add_missing(self, partition: int, entries: Sequence[bytes]) -> None:
        """Store the ``entries`` that the index lacks. Store errors propagate."""
        if missing := [each for each in entries if not self._is_stored(partition, each)]:
            self._submit(partition, (), missing)

    def _is_stored(self, partition: int, entry: bytes) -> bool:
        try:
            return self._store.get(Space.META, FIRST_PARTITION - partition, entry) is not None
        except Damaged:
            return True

    def _submit(self, partition: int, old: Sequence[bytes], new: Sequence[bytes]) -> None:
        self.uncounted = []
        rows: list[RowChange] = []
        self._replace(partition, old, new, rows)
        # If the commit fails, the same entries are found again.
        self._store.submit(rows, ignore)
        self.count_accepted()

    @property
    def is_disk_full(self) -> bool:
        """Whether the store accepts only deletes, or nothing at all."""
        return self._store.refusal is not None

    # --- the queues -------------------------------------------------------------------------------

    def _add_queues(self, partition: int) -> dict[int, Queue]:
        queues = self.queues[partition] = {kind[0]: Queue(end_of(kind)) for kind in KINDS}
        if not self.is_discovered:
            self.reset(partition)
        return queues

    def _move_first(self, partition: int, kind: bytes, first: bytes) -> None:
        """Set the `Queue.first` of one kind, and keep the sorted list `_firsts` in step."""
        queue, end = self.queues[partition][kind[0]], end_of(kind)
        if first == queue.first:
            return
        # `_firsts` omits the empty queues, whose `first` is the end of their kind.
        if queue.first < end:
            del self._firsts[bisect_left(self._firsts, (queue.first, partition))]
        if first < end:
            insort(self._firsts, (first, partition))
        queue.first = first

    def occupied(self, partitions: int) -> list[int]:
        """Return the sorted partitions that may have entries, in a ring with ``partitions``."""
        stored_in = range(FIRST_PARTITION - partitions + 1, FIRST_PARTITION + 1)
        return [FIRST_PARTITION - at for at in self._store.occupied(Space.META, stored_in)][::-1]

    def discover(self, partition: int) -> None:
        """Add queues if the partition has entries. After a start, call it for all `occupied`."""
        page = self._store.scan(Space.META, FIRST_PARTITION - partition, b"", 1)
        if page.rows or page.damaged_keys or page.next_start is not None:
            self.reset(partition)

    def reset(self, partition: int) -> None:
        """Discard the summaries of a partition's entries, so that they are read again."""
        queues = self.queues.get(partition) or self._add_queues(partition)
        for kind in KINDS:
            # The kind's byte alone is the position before all of its entries.
            self._move_first(partition, kind, kind)
            queues[kind[0]] = Queue(kind)
            self.maybe_empty.add((partition, kind))

    def reload(self) -> None:
        """Recover from a failed commit, which may have lost any of the latest changes."""
        self._is_stored_as_built = False
        for partition in self.queues:
            self.reset(partition)

    def starts_in(self, partition: int, ranges: Sequence[KeyRange]) -> bool:
        """Return whether the first entry of a kind may be in one of ``ranges``. Reads no rows."""
        queues = self.queues[partition]
        return any(each.low <= queues[each.low[0]].first < each.high for each in ranges)

    def partitions_in(self, ranges: Sequence[KeyRange]) -> set[int]:
        """Return the partitions for which `starts_in` is true, without visiting the others."""
        firsts, found = self._firsts, set[int]()
        for within in ranges:
            start, end = bisect_left(firsts, (within.low,)), bisect_left(firsts, (within.high,))
            found.update([partition for _, partition in firsts[start:end]])
        return found

    def oldest_ms(self, partition: int) -> dict[bytes, int]:
        """Return a lower bound on the times of the entries, for each purged kind that has any."""
        firsts = [(kind, self.queues[partition][kind[0]].first) for kind in PURGED_KINDS]
        return {kind: time_of(first) for kind, first in firsts if kind < first < end_of(kind)}

    def pending(self, partition: int | None = None) -> int:
        """Return the number of deleted or expired keys, in one partition or in all of them."""
        chosen = self.queues.values() if partition is None else (self.queues[partition],)
        return sum(max(0, queue.count) for queues in chosen for queue in queues.values())

    # --- reading ----------------------------------------------------------------------------------

    @property
    def prefetch(self) -> Prefetcher:
        """Loads rows in threads, so that a later read does not wait for the disk."""
        return self._store.prefetch

    def _read(
        self, partition: int, within: KeyRange, start: bytes, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        """Return the entries after ``start`` in a range of one kind, and the next page's start."""
        queue = self.queues[partition][within.low[0]]
        # Starting at `first` skips the entries that were deleted since the last checkpoint.
        left = KeyRange(max(within.low, queue.first), within.high).after(start)
        if left.low >= left.high:
            return [], None
        page = self._store.scan(Space.META, FIRST_PARTITION - partition, b"", limit, left)
        # A newly found damaged entry causes a rebuild of the partition's entries.
        damaged = {(partition, entry) for entry in page.damaged_keys} - self._damaged
        if damaged and len(self._damaged) < DAMAGED_MAX:
            self._damaged |= damaged
            self.rebuild(partition)
        # All information of an entry is in its key, so a damaged entry is usually still right.
        entries = sorted(page.keys_in(left))
        # The scan has started at the queue's lower bound, so it shows how far that can rise.
        if left.low == queue.first:
            first = entries[0] if entries else _after(page, left)
            self._move_first(partition, within.low[:1], first)
        return entries, page.next_start

    def read_records(
        self, partition: int, within: KeyRange, start: bytes, limit: int, bytes_max: int
    ) -> tuple[list[DueRecord], bytes | None]:
        """Like `_read`, but with the records, and only until their size has reached ``bytes_max``.

        Entries that do not match their records are deleted. They are left by a write that replaces
        a damaged record, whose entries it cannot compute. Store errors propagate.
        """
        entries, next_start = self._read(partition, within, start, limit)
        # One query for all small records is much cheaper than one query for each.
        known = self._store.get_records([(partition, key_of(entry)) for entry in entries])
        found: list[DueRecord] = []
        stale = []
        for entry in entries:
            key = key_of(entry)
            try:
                held = known.get((partition, key)) or self._store.get(Space.RECORDS, partition, key)
            except Damaged:
                found.append(DueRecord(entry, key, b"", None))
                continue
            if held is None or entry not in entries_of(key, record := decode_outline(held)):
                stale.append(entry)
                continue
            found.append(DueRecord(entry, key, held, record))
            if (bytes_max := bytes_max - len(held)) <= 0:
                next_start = entry
                break
        if stale:
            self._submit(partition, stale, ())
        return found, next_start

    def unfinished_keys(self, partition: int, limit: int) -> list[bytes] | None:
        """Return all keys that may have an intent or a mark. Store errors propagate.

        The result is None if the index is incomplete, or if it takes more than ``limit`` rows.
        """
        if partition in self.queues:
            entries, rest = self._read(partition, ALL_UNFINISHED, b"", limit)
        elif self.is_discovered:
            entries, rest = [], None
        else:
            # The queues have not been discovered since the start, so scan the rows directly.
            stored_in = FIRST_PARTITION - partition
            page = self._store.scan(Space.META, stored_in, b"", limit, ALL_UNFINISHED)
            if page.damaged_keys:
                return None
            entries, rest = [entry for entry, _ in page.rows], page.next_start
        is_unbuilt = self.unbuilt and self.unbuilt.partition <= partition < self.unbuilt.end
        return None if is_unbuilt or rest is not None else list(map(key_of, entries))

    def find_first(self, partition: int, kind: bytes, limit: int) -> bool:
        """Move `Queue.first` past ``limit`` deleted entries. Return True once it is exact."""
        entries, start = self._read(partition, KeyRange(kind, end_of(kind)), b"", limit)
        queue = self.queues[partition][kind[0]]
        if queue.first >= queue.counted_until:
            queue.count = 0  # This corrects a count that a damaged row has made wrong.
        return bool(entries) or start is None

    def count_next(self, partition: int, kind: bytes, now_ms: int, limit: int) -> bool:
        """Count more keys that are gone at ``now_ms``. Return True once all of them are counted.

        Each entry is read only once, because `rows_for` keeps the count up to date from then on.
        """
        queue = self.queues[partition][kind[0]]
        # All deleted keys are gone, but expiring keys only up to the current time.
        end = end_of(kind) if kind == DELETED else position(kind, now_ms + 1)
        if queue.counted_until > end:  # The clock was set back.
            queue.counted_until, queue.count = b"", 0
        uncounted = KeyRange(max(kind, queue.counted_until), end)
        entries, start = self._read(partition, uncounted, b"", limit)
        queue.count += len(entries)
        # Appending a NUL byte gives the position just after the last entry that was read.
        queue.counted_until = end if start is None else start + b"\0"
        return start is None

    # --- building ---------------------------------------------------------------------------------

    def rebuild(self, partition: int | None = None) -> None:
        """Build the entries of one partition again, or of all partitions."""
        if partition is None:
            self.unbuilt = Unbuilt()
        elif self.unbuilt is None:
            self.unbuilt = Unbuilt(partition, partition + 1)
        else:
            # The unbuilt part is one range of partitions, so widen it, and start it again.
            first = min(partition, self.unbuilt.partition)
            self.unbuilt = Unbuilt(first, max(partition + 1, self.unbuilt.end))
        self.on_unbuilt()

    def _check(self) -> None:
        firsts = [(q[kind[0]].first, p, kind) for p, q in self.queues.items() for kind in KINDS]
        assert self._firsts == sorted(each[:2] for each in firsts if each[0] < end_of(each[2]))
        for queues in self.queues.values():
            for kind in KINDS:
                assert kind <= queues[kind[0]].first <= end_of(kind)
                assert kind in PURGED_KINDS or not queues[kind[0]].count, "trims are not counted"


def _after(page: RowPage, scanned: KeyRange) -> bytes:
    """Return the first position that a page has not covered."""
    return scanned.high if page.next_start is None else page.next_start + b"\0"


def is_current(store: RowStore) -> bool:
    """Return whether a store has no writes by earlier releases since this release last used it.

    Call this before the first commit. The result is also False if batches or rows were lost.
    """
    state = load_state(store, _STATE, _decode_state, missing=None, damaged=None)
    if state is None:
        return False
    sequence, _ = state
    # The number of the last batch is either in this row or in the journal of the Merkle trees.
    return sequence == last_data_batch(store) or is_in_last_batch(store)


def _stored_unbuilt(store: RowStore) -> Unbuilt | None:
    """Return the part of the index that a store lacks when it is opened."""
    try:
        row = store.get(Space.META, 0, _STATE)
    except Damaged:
        return Unbuilt()
    # Without the row, the index has never been built, which only an empty store does not need.
    if row is None:
        return None if store.is_empty(Space.RECORDS) else Unbuilt()
    return _decode_state(row)[1] if is_current(store) else Unbuilt()
