"""The tables of a store in one RocksDB database. This is format 1 of its keys and values:

    key                               value
    space, partition                  empty; stops a backward scan from stepping over deleted rows
    space, partition, key             CRC-32, length, and the value unless it is large
    0x80, space, partition, key, n    the piece of a large value at offset n
    0xFC                              the total of the checksums in all `PartSums`
    0xFD, space, partition            `PartSums`
    0xFE                              `TablesHead`

A space takes one byte, and a partition eight, offset so that negative partitions come first. The
CRC-32 is the same as in SQLite. To keep the sums exact, a write looks up the rows that it replaces.
Large values have their own keys, so that this lookup never reads them.

A *part* is the rows of one partition in one space. Its *sums* are the number of those rows, their
size, and the total of their checksums.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from dynamo_py.errors import Damaged, StorageError
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.engine import (
    ALL_KEYS,
    SCAN_BYTES_MAX,
    Address,
    DamagedStore,
    EngineStats,
    FoundRecords,
    KeyAddress,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
    last_changes,
    scanned_across,
    with_prefix,
)
from dynamo_py.storage.engines.rocksdb.database import SCANS_MAX, RocksDatabase
from dynamo_py.storage.engines.rocksdb.space import SPARE_BYTES_MAX, SpaceUsage
from dynamo_py.storage.engines.scrub import WHOLE, StorePart
from dynamo_py.storage.engines.sqlite_file import damage_marker, marked_damage
from dynamo_py.storage.engines.sqlite_rows import checksum
from dynamo_py.storage.engines.tables import estimated_stats

FORMAT_VERSION = 1
INLINE_BYTES_MAX = 4096
"""Maximum size of a value that is stored in its own row. This is the size of a block."""
PIECE_BYTES = 32 * 1024
"""Size of the pieces of a large value. A scan may have to read one piece along with other rows."""
FETCHED_PIECES = 32
"""Number of pieces that a thread holds at a time while it loads them into the caches."""
LONG_PAGE_ROWS = 100
"""Minimum number of rows in a page for which the next page of the same scan is read ahead."""
LONG_PART_BYTES = 512 * 1024
"""Minimum size of a part whose scans are read ahead."""

LARGE, TOTAL, SUMS, HEAD = b"\x80", b"\xfc", b"\xfd", b"\xfe"
PART, _PARTITION_OFFSET = Struct(">BQ"), 2**63
ROW, SUMS_ROW, HEAD_ROW = Struct(">II"), Struct(">qqqqB"), Struct(">Bqq")
_part_of = attrgetter("space", "partition")


class PartSums(NamedTuple):
    """The totals of a part, and its last scrub. For `WHOLE`, ``rows`` counts lost batches."""

    rows: int = 0
    checksums: int = 0
    size_bytes: int = 0
    scrubbed_ms: int = 0
    verdict: int = 0

    def plus(self, rows: int, checksums: int = 0, size_bytes: int = 0) -> PartSums:
        """Return the sums after adding to the totals."""
        totals = self.rows + rows, self.checksums + checksums, self.size_bytes + size_bytes
        return PartSums(*totals, self.scrubbed_ms, self.verdict)


class TablesHead(NamedTuple):
    """The format of the tables, and their batch numbers (see `SortedTables`)."""

    format: int = FORMAT_VERSION
    sequence: int = 0
    closed_at: int = 0


def _prefix(space: int, partition: int) -> bytes:
    return PART.pack(space, partition + _PARTITION_OFFSET)


def part_at(stored_key: bytes) -> StorePart:
    """Return the part to which a key of the database belongs."""
    space, number = PART.unpack_from(stored_key)
    return StorePart(space, number - _PARTITION_OFFSET)


def pieces_of(stored_key: bytes, length: int) -> dict[bytes, int]:
    """Return the key and the offset of each piece of a large value."""
    return {LARGE + stored_key + at.to_bytes(4): at for at in range(0, length, PIECE_BYTES)}


def _stored_range(space: int, partition: int, keys: KeyRange) -> KeyRange:
    prefix = _prefix(space, partition)
    return KeyRange(prefix + (keys.low or b"\0"), prefix + keys.high, keys.is_reversed)


def decode_head(row: bytes | None, path: Path) -> TablesHead:
    """Decode the row at `HEAD`. Raises `StorageError` if the store has an unknown format."""
    if row and row[0] != FORMAT_VERSION:
        raise StorageError(
            f"{path} has format {row[0]}, and this program reads format {FORMAT_VERSION}"
        )
    return TablesHead(*HEAD_ROW.unpack(row)) if row else TablesHead()


def stored_sums(database: RocksDatabase) -> dict[StorePart, PartSums]:
    """Read the sums of all parts."""
    rows = database.rows(with_prefix(SUMS))
    return {part_at(key[1:]): PartSums(*SUMS_ROW.unpack(row)) for key, row in rows}


def lacks_file(database: RocksDatabase, sums: Mapping[StorePart, PartSums]) -> bool:
    """Return whether some of the stored ``sums`` are older than the last write.

    If the manifest loses its end, RocksDB omits the newest file, but still replays its log. That
    file's rows vanish together with their sums, so every write also stores the total of all sums.
    """
    return database.get(TOTAL) not in (None, b"%d" % sum(each.checksums for each in sums.values()))


def _check_files(database: RocksDatabase) -> None:
    decode_head(database.get(HEAD), database.path)
    if lacks_file(database, stored_sums(database)):
        raise DamagedStore(f"{database.path} is damaged: check its disk (a file is not listed)")


class RocksTables:
    """Implements `SortedTables`, which documents the methods. It opens like `SqliteTables`."""

    def __init__(self, path: Path, *, opens_malformed: bool = False) -> None:
        self.is_replaced: Callable[[Address], bool] = lambda address: False
        # Held by each write, and by reads that need a row and its large value to match.
        self._lock = threading.Lock()
        self._long_scans: deque[KeyRange] = deque(maxlen=SCANS_MAX)
        """The ranges that remain after recent long pages."""
        self.sums: dict[StorePart, PartSums] = {}
        """The sums of each part that has ever had a row. Readers need the lock to list them."""
        self._totals = dict.fromkeys(Space, (0, 0))
        self._checksums = 0
        """The value of the row at `TOTAL`."""
        self._peak_bytes = 0
        """The highest size of all rows since the last compaction of all files."""
        self._replaced_bytes = 0
        """The size of the rows that were replaced or deleted since that compaction."""
        with ExitStack() as opened:
            self.database = RocksDatabase(path, check=_check_files)
            opened.callback(self.database.close)
            self._head = decode_head(self.database.get(HEAD), path)
            self._count(stored_sums(self.database))
            self._has_inherited_files = bool(self.sums)
            """Whether the files may have rows that an earlier process has replaced."""
            # An earlier process has found damage, so verify all rows before using them.
            if damage_marker(path).exists():
                with suppress(DamagedStore) if opens_malformed else nullcontext():
                    self.database.verify()
                    damage_marker(path).unlink()  # The files have been repaired.
            opened.pop_all()

    def verify_sums(self) -> None:
        """Raise `DamagedStore` unless the files have the sums that were written."""
        if stored_sums(self.database) != self.sums:
            raise marked_damage(self.database.path, "its sums have changed")

    @property
    def sequence(self) -> int:
        return self._head.sequence

    @property
    def closed_at(self) -> int:
        return self._head.closed_at

    def table_usage(self) -> list[TableUsage]:
        return self.database.table_usage()

    @property
    def spare_bytes(self) -> int:
        return min(SPARE_BYTES_MAX, self._size_bytes)

    @property
    def _size_bytes(self) -> int:
        return sum(size_bytes for _, size_bytes in self._totals.values())

    def total(self, space: Space) -> tuple[int, int]:
        return self._totals[space]

    # --- reading ----------------------------------------------------------------------------------

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        """See `Engine.get`."""
        with self._lock:
            if (row := self.database.get(_prefix(space, partition) + key)) is None:
                return None
            value = self._value_in(row, space, partition, key)
        if value is None:
            raise Damaged(f"a row of {space.name.lower()} fails its checksum: {excerpt(key)}")
        return value

    def _value_in(self, row: bytes, space: Space, partition: int, key: bytes) -> bytes | None:
        """Return a row's value, or None if it fails its checksum."""
        stored_sum, length = ROW.unpack_from(row)
        if length > INLINE_BYTES_MAX:
            pieces = map(self.database.get, pieces_of(_prefix(space, partition) + key, length))
            value = b"".join(filter(None, pieces))
        else:
            value = row[ROW.size :]
        return value if checksum(space, partition, key, value) == stored_sum else None

    def get_records(self, addresses: Sequence[KeyAddress], *, is_for_write: bool) -> FoundRecords:
        """See `Engine.get_records`. Damaged rows are omitted, as are all after the size limit."""
        found: FoundRecords = {}
        space, size_bytes = Space.RECORDS, 0
        for address in addresses:
            try:
                value = found[address] = self.get(space, *address)
            except Damaged:
                continue
            size_bytes += len(value or b"")
            if size_bytes >= SCAN_BYTES_MAX:
                break
        return found

    def fetch_records(self, addresses: Sequence[KeyAddress]) -> dict[KeyAddress, bytes]:
        """See `Engine.fetch_records`. Only small, intact values are returned."""
        keys = [_prefix(Space.RECORDS, partition) + key for partition, key in addresses]
        found = {}
        for address, key, row in zip(addresses, keys, self.database.get_many(keys), strict=True):
            if row is None:
                continue
            _, length = ROW.unpack_from(row)
            if length > INLINE_BYTES_MAX:  # A large value is only loaded into the caches.
                pieces = [*pieces_of(key, length)]
                for first in range(0, len(pieces), FETCHED_PIECES):
                    self.database.get_many(pieces[first : first + FETCHED_PIECES])
            elif (value := self._value_in(row, Space.RECORDS, *address)) is not None:
                found[address] = value
        return found

    def warm(self, space: Space, partition: int, keys: KeyRange, limit: int) -> None:
        # RocksDB can only be warmed by loading whole files, because an iterator would hold the GIL.
        # That pays off only in a large part, for the next page of a scan with long pages.
        if self.sums.get(StorePart(space, partition), PartSums()).size_bytes < LONG_PART_BYTES:
            return
        if (stored := _stored_range(space, partition, keys)) in tuple(self._long_scans):
            self.database.read_ahead(stored)

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        prefix = _prefix(space, partition)
        return {key for key in keys if self.database.get(prefix + key) is not None}

    def scan(
        self, space: Space, partition: int, start: bytes, limit: int, within: KeyRange = ALL_KEYS
    ) -> RowPage:
        return self.summed_page(space, partition, within.after(start), limit)[0]

    def summed_page(
        self, space: Space, partition: int, keys: KeyRange, limit: int
    ) -> tuple[RowPage, int]:
        """Return a page of a scan, and the sum of the checksums that are stored with its rows."""
        assert limit >= 1
        with self._lock:
            stored = self.database.page(_stored_range(space, partition, keys), limit)
            page, checksums = self._checked(space, partition, *stored)
        # Remember the rest of a long scan, so that `warm` reads ahead for its next page.
        if page.next_start is not None and len(page.rows) >= LONG_PAGE_ROWS:
            self._long_scans.append(_stored_range(space, partition, keys.after(page.next_start)))
        return page, checksums

    def _checked(
        self, space: Space, partition: int, stored: Sequence[tuple[bytes, bytes]], is_cut: bool
    ) -> tuple[RowPage, int]:
        """Verify the rows that the database has returned. See `summed_page`."""
        rows, damaged = [], []
        key = b""
        checksums = size_bytes = 0
        for stored_key, row in stored:
            key = stored_key[PART.size :]
            if (value := self._value_in(row, space, partition, key)) is None:
                damaged.append(key)
            else:
                rows.append((key, value))
            stored_sum, length = ROW.unpack_from(row)
            checksums += stored_sum
            size_bytes += length
            if size_bytes >= SCAN_BYTES_MAX:
                is_cut = True
                break
        return RowPage(tuple(rows), tuple(damaged), key if is_cut else None), checksums

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        space, nothing = Space.RECORDS, RowPage(())
        with self._lock, self.database.pages() as stored_page:

            def scan(partition: int) -> RowPage | None:
                if (stored := stored_page(_stored_range(space, partition, keys), limit)) is None:
                    return None
                return self._checked(space, partition, *stored)[0] if stored[0] else nothing

            return scanned_across(scan, partitions, limit)

    def occupied(self, space: Space) -> set[int]:
        with self._lock:
            parts = self.sums.items()
            return {part.partition for part, sums in parts if sums.rows and part.space == space}

    def value_bytes(self, space: Space, partition: int, key: bytes) -> int | None:
        row = self.database.get(_prefix(space, partition) + key)
        return None if row is None else ROW.unpack_from(row)[1]

    def stored_checksum(self, space: Space, partition: int, key: bytes) -> int | None:
        row = self.database.get(_prefix(space, partition) + key)
        return None if row is None else ROW.unpack_from(row)[0]

    def keys(self, space: Space) -> Iterator[tuple[int, bytes]]:
        for key, row in self.database.rows(KeyRange(bytes([space]), bytes([space + 1]), True)):
            if row:
                yield part_at(key).partition, key[PART.size :]

    def stats_after(
        self, changes: Sequence[RowChange], weights: Mapping[Space, float]
    ) -> EngineStats:
        with self._lock:
            held_bytes = [self.value_bytes(*_part_of(each), each.key) for each in changes]
            return estimated_stats(self._totals, changes, held_bytes, weights)

    # --- writing ----------------------------------------------------------------------------------

    def apply(self, changes: Sequence[RowChange]) -> None:
        """Apply changes atomically, and update the sums of their parts in the same write."""
        changes = list(last_changes(changes).values())
        keys = [_prefix(each.space, each.partition) + each.key for each in changes]
        # One iterator serves all groups below, and each group consumes its own share.
        replaced = zip(keys, self.database.get_concurrently(keys), strict=True)
        # The keys to write to RocksDB. The value None deletes a key.
        written: dict[bytes, bytes | None] = {}
        sums: dict[StorePart, PartSums] = {}
        replaced_bytes = 0
        for (space, partition), its_changes in groupby(changes, _part_of):
            rows = checksums = size_bytes = 0
            for change, (stored_key, old) in zip(its_changes, replaced, strict=False):
                key, value = change.key, change.value
                assert key, "keys are not empty"
                if old is not None:  # Remove the old row, with the pieces of its value.
                    sum_, length = ROW.unpack_from(old)
                    rows -= 1
                    checksums -= sum_
                    size_bytes -= len(key) + length
                    replaced_bytes += len(key) + length
                    written[stored_key] = None
                    if length > INLINE_BYTES_MAX:
                        written.update(dict.fromkeys(pieces_of(stored_key, length)))
                if value is not None:
                    sum_, length = checksum(space, partition, key, value), len(value)
                    rows += 1
                    checksums += sum_
                    size_bytes += len(key) + length
                    if length > INLINE_BYTES_MAX:
                        # A large value is stored in pieces, and its row keeps only the header.
                        for piece, at in pieces_of(stored_key, length).items():
                            written[piece] = value[at : at + PIECE_BYTES]
                        value = b""
                    written[stored_key] = ROW.pack(sum_, length) + value
            if rows or checksums or size_bytes:
                part = StorePart(space, partition)
                # The changes need not be sorted, so an earlier group may have changed this part.
                before = sums.get(part) or self.sums.get(part)
                if before is None:  # A new part starts with an empty row.
                    before = PartSums()
                    written[_prefix(*part)] = b""
                sums[part] = before.plus(rows, checksums, size_bytes)
        self._write(written, sums)
        self._replaced_bytes += replaced_bytes

    def store_sums(self, sums: Mapping[StorePart, PartSums]) -> None:
        """Replace the sums of some parts, without changing their rows."""
        self._write({}, sums)

    def _write(self, rows: dict[bytes, bytes | None], sums: Mapping[StorePart, PartSums]) -> None:
        """Write ``rows`` together with the new ``sums`` of some parts, and the new `TOTAL`."""
        total = self._checksums
        for part, its_sums in sums.items():
            total += its_sums.checksums - self.sums.get(part, PartSums()).checksums
            rows[SUMS + _prefix(*part)] = SUMS_ROW.pack(*its_sums)
        rows[TOTAL] = b"%d" % total
        with self.database.written(rows, self._lock):
            self._count(sums)

    def _count(self, sums: Mapping[StorePart, PartSums]) -> None:
        """Replace the sums of some parts in memory, and update the totals derived from them."""
        for part, new in sums.items():
            old = self.sums.get(part, PartSums())
            self.sums[part] = new
            self._checksums += new.checksums - old.checksums
            # `WHOLE` belongs to no space. Its sums count lost batches, not rows.
            if part != WHOLE:
                space = Space(part.space)
                rows, size_bytes = self._totals[space]
                size_bytes += new.size_bytes - old.size_bytes
                self._totals[space] = rows + new.rows - old.rows, size_bytes
        self._peak_bytes = max(self._peak_bytes, self._size_bytes)

    def sync(self, sequence: int | None = None) -> None:
        self._sync_head(self._head if sequence is None else self._head._replace(sequence=sequence))

    def mark_closed(self, sequence: int) -> None:
        if sequence != self.closed_at:
            self._sync_head(self._head._replace(closed_at=sequence))

    def _sync_head(self, head: TablesHead) -> None:
        self._write({HEAD: HEAD_ROW.pack(*head)}, {})
        self._head = head
        self.database.sync()

    def checkpoint(self) -> None:
        self.database.sync()

    def note_lost_batches(self, count: int) -> None:
        self.store_sums({WHOLE: self.sums.get(WHOLE, PartSums()).plus(count)})

    def needs_compacting(self, *, has_room: bool) -> bool:
        if self.database.is_compacting:
            return False
        usage = SpaceUsage(
            *self.database.sizes(),
            row_bytes=self._size_bytes,
            peak_row_bytes=self._peak_bytes,
            replaced_bytes=self._replaced_bytes,
            has_uncounted_rows=self._has_inherited_files or self.database.has_failed_compaction,
        )
        return usage.needs_compacting(has_room=has_room)

    def compact(self, rows: int, *, has_room: bool, is_idle: bool) -> None:
        if self.needs_compacting(has_room=has_room):
            self.database.start_compaction(self._lock)
            self._peak_bytes, self._replaced_bytes = self._size_bytes, 0
            self._has_inherited_files = False

    def close(self) -> None:
        self.database.close()

    def _check(self) -> None:
        self.verify_sums()
        counted: dict[StorePart, PartSums] = {}
        large: list[bytes] = []
        for key, row in self.database.rows(KeyRange(high=LARGE)):
            part = part_at(key)
            sum_, length = ROW.unpack_from(row) if row else (0, 0)
            size_bytes = len(key) - PART.size + length
            counted[part] = counted.get(part, PartSums()).plus(bool(row), sum_, size_bytes)
            if length > INLINE_BYTES_MAX:
                large += pieces_of(key, length)
        assert counted == {
            part: PartSums(sums.rows, sums.checksums, sums.size_bytes)
            for part, sums in self.sums.items()
            if part != WHOLE
        }
        assert sorted(large) == [key for key, _ in self.database.rows(with_prefix(LARGE))]
