"""The journal of the edits to a node's saved Merkle trees (format 1).

An edit is committed in the same batch as the record that caused it. The rows are in a reserved
partition of `Space.META`, which earlier releases never read:

    h               the `_Head`, which every batch replaces. It holds the newest few edits.
    j, number       older edits. The numbers are consecutive.
    t, partition    the image of a tree (`dynamo_py.storage.replica.trees.saved_trees`)

The journal is used only if it is certainly complete. The head must have the number of the store's
last batch, which it lacks after a write by an earlier release, a lost batch or an incomplete
salvage. The other rows must match the head's checksum, which they do not if one is outdated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol
from zlib import crc32

import msgspec

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.storage.disk_health import last_data_batch
from dynamo_py.storage.engine import KeyRange, RowChange, Space
from dynamo_py.storage.pending import BatchCounts
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.trees.replica_tree import TreeEdit

TREES: Final = -4
"""The partition number under which `Space.META` stores the trees. The ring never uses it."""
HEAD: Final = b"h"
HEAD_EDITS_MAX = 8
"""Maximum number of edits in the head. Every batch writes them again, but only the last head
reaches the tables, so a single put adds no row to them."""
READ_ROWS = 256
"""Number of rows that are read at a time."""


class BatchedStore(RowStore, Protocol):
    """A store that tells which changes it commits together."""

    @property
    def batch_counts(self) -> BatchCounts:
        """Counters that the store keeps up to date."""
        ...

    def number_batches(self, rows_of: Callable[[int], Sequence[RowChange]]) -> None:
        """Add rows to every later batch, which ``rows_of`` creates from the batch's number."""
        ...


class _Head(msgspec.Struct, array_like=True):
    sequence: int = 0
    first: int = 0
    end: int = 0
    """The rows have the numbers from `first` up to, but not including, this number."""
    checksums: int = 0
    """The sum of the rows' checksums."""
    edits: list[TreeEdit] = []


_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(_Head).decode
_decode_edits = msgspec.msgpack.Decoder(list[TreeEdit]).decode


class TreeJournal:
    """Stores edits in order. Use it only from the event loop's thread."""

    def __init__(self, store: BatchedStore) -> None:
        self._store, self._batches = store, store.batch_counts
        self._head = _Head()
        self.clear()

    def clear(self) -> None:
        """Forget all edits, from the next batch on. This does not remove any rows."""
        self._head = _Head(first=self._head.end, end=self._head.end)
        self._rows: deque[tuple[int, int]] = deque()
        """The checksum and the size of each row."""
        self._unwritten: deque[tuple[int, list[TreeEdit]]] = deque()
        """Edits, each list with the position of the batch that has to store it."""
        self._last_written: list[TreeEdit] = []
        """The edits of the latest batch, and possibly a few earlier edits."""
        self.size_bytes = 0

    @property
    def numbers(self) -> range:
        """The numbers of the rows. The next edit will be in none of them."""
        return range(self._head.first, self._head.end)

    @property
    def keys(self) -> KeyRange:
        """The keys of the rows."""
        return KeyRange(_key(self._head.first), _key(self._head.end))

    @property
    def needs_batch(self) -> bool:
        """Whether edits are waiting, although no batch is pending that would store them."""
        return bool(self._unwritten) and self._batches.queued == self._batches.dropped

    def uncommitted_partitions(self) -> set[int]:
        """Return the partitions whose latest edits may not be committed."""
        lists = (self._last_written, *(edits for _, edits in self._unwritten))
        return {partition for edits in lists for partition, *_ in edits}

    def add(self, edits: list[TreeEdit]) -> None:
        """Commit ``edits`` with the latest submission or, if it is too late, the next batch."""
        self._unwritten.append((self._batches.submitted, edits))

    def rows_for_batch(self, sequence: int) -> list[RowChange]:
        """Return the rows to commit with the oldest pending batch, whose number is ``sequence``."""
        head, unwritten = self._head, self._unwritten
        rows = []
        position = self._batches.dropped + 1  # The position of the oldest pending batch.
        # Take the edits of this batch. Those of later batches must wait for their records.
        while unwritten and unwritten[0][0] <= position:
            head.edits += unwritten.popleft()[1]
        self._last_written = head.edits
        # The head is full, so move its edits into a new numbered row.
        if len(head.edits) > HEAD_EDITS_MAX:
            value = _encode(head.edits)
            rows.append(RowChange(Space.META, TREES, _key(head.end), value))
            head.checksums += self._count(value)
            head.end += 1
            head.edits = []
        head.sequence = sequence
        rows.append(RowChange(Space.META, TREES, HEAD, _encode(head)))
        return rows

    def _count(self, value: bytes) -> int:
        """Add a row to the list of rows and to the size, and return its checksum."""
        checksum = crc32(value)
        self._rows.append((checksum, len(value)))
        self.size_bytes += len(value)
        return checksum

    def trim(self, first: int) -> list[RowChange]:
        """Forget the rows before the number ``first``, and return the changes that remove them."""
        head = self._head
        removals = []
        while head.first < first:
            checksum, size_bytes = self._rows.popleft()
            removals.append(RowChange(Space.META, TREES, _key(head.first), None))
            head.first += 1
            head.checksums -= checksum
            self.size_bytes -= size_bytes
        return removals

    def read(self, stored_head: bytes) -> Iterator[tuple[int, list[TreeEdit]]]:
        """Resume the stored journal, and yield the number and the edits of each row.

        Raises `Damaged` if edits may be missing. After any error, you must call `clear`.
        """
        head = self._head = _decode_head(stored_head)
        if head.sequence != last_data_batch(self._store):
            raise Damaged("an earlier release has written to the store, or batches are lost")
        values: list[bytes] = []
        start: bytes | None = b""
        while start is not None:
            page = self._store.scan(Space.META, TREES, start, READ_ROWS, self.keys)
            values += (value for _, value in page.rows)
            # Stop at a damaged row. The check below then finds that rows are missing.
            start = None if page.damaged_keys else page.next_start
        if len(values) != len(self.numbers) or sum(map(self._count, values)) != head.checksums:
            raise Damaged("rows of the journal are missing or outdated")
        yield from enumerate(map(_decode_edits, values), head.first)
        yield head.end, head.edits

    def _check(self) -> None:
        assert len(self._rows) == len(self.numbers)
        assert sum(checksum for checksum, _ in self._rows) == self._head.checksums
        assert sum(size_bytes for _, size_bytes in self._rows) == self.size_bytes


def is_in_last_batch(store: RowStore) -> bool:
    """Return whether the store's last batch has written the journal, as no earlier release does."""
    try:
        head = store.get(Space.META, TREES, HEAD)
        return head is not None and _decode_head(head).sequence == last_data_batch(store)
    except Damaged, StorageError, msgspec.MsgspecError:
        return False


def _key(number: int) -> bytes:
    return b"j" + number.to_bytes(8)
