"""Reads the rows of damaged tables for `dyn-cli salvage`, without changing their files.

A scan that meets a damaged block resumes after it, which leaves a *gap*. Other files can have rows
in that gap too. A *rebuilt* database, which consists only of the intact files, lists those rows,
but cannot tell whether the damaged block had replaced them. A get from the original database can,
because it skips older files and uses Bloom filters. If that get fails too, the row is *doubtful*.

If the original cannot be opened or has lost synced writes, the rebuilt database takes its place.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import cached_property, partial
from pathlib import Path

from dynamo_py.storage.engine import DamagedStore, KeyRange, RowChange, Space, with_prefix
from dynamo_py.storage.engines.rocksdb import tables
from dynamo_py.storage.engines.rocksdb.database import RocksDatabase
from dynamo_py.storage.engines.scrub import StorePart
from dynamo_py.storage.engines.sqlite_rows import checksum

KEY_BYTES_MAX = 8192
"""Maximum length of the key up to which the end of a gap is searched."""


class DamagedTables:
    """``clone`` must return a new, disposable copy of the store. ``stack`` closes the databases."""

    def __init__(self, clone: Callable[[], Path], stack: ExitStack) -> None:
        self._clone, self._stack = clone, stack
        self._sums: dict[StorePart, tables.PartSums] | None = None
        try:
            self._database = stack.enter_context(closing(RocksDatabase(clone(), "read")))
        except DamagedStore:
            self._database = self._rebuilt
            return
        self.head()  # The sums of another format cannot be decoded.
        # If the sums are unreadable or outdated, they stay None, which means unknown.
        with suppress(DamagedStore):
            sums = tables.stored_sums(self._database)
            # If the manifest omits a data file, only the rebuilt database can find that file's
            # rows.
            if tables.lacks_file(self._database, sums):
                self._database = self._rebuilt
            else:
                self._sums = sums

    @cached_property
    def _rebuilt(self) -> RocksDatabase:
        return self._stack.enter_context(closing(RocksDatabase(self._clone(), "rebuild")))

    def head(self) -> tables.TablesHead | None:
        """Return the batch numbers, or None if they are lost. Rejects an unknown format."""
        with suppress(DamagedStore):
            return tables.decode_head(self._get(tables.HEAD), self._database.path)
        return None

    def sums(self) -> dict[StorePart, tables.PartSums] | None:
        """Return the recorded sums, or None if any of them may be lost."""
        return self._sums

    def rows(self) -> Iterator[tuple[RowChange, bool]]:
        """Yield each row whose checksum is valid, and whether it is doubtful."""
        for stored_key, row, is_doubtful in self._stored_rows():
            # None is a deleted row, and an empty row only marks the start of a partition.
            if not row:
                continue
            # A stored key is the space and partition, followed by the key. A row is the checksum
            # and the length, followed by the value unless that is large and stored in pieces.
            part = tables.part_at(stored_key)
            key = stored_key[tables.PART.size :]
            stored_sum, length = tables.ROW.unpack_from(row)
            value = row[tables.ROW.size :]
            if length > tables.INLINE_BYTES_MAX:
                value = b"".join(map(self._piece, tables.pieces_of(stored_key, length)))
            space = Space(part.space)
            if checksum(space, part.partition, key, value) == stored_sum:
                yield RowChange(space, part.partition, key, value), is_doubtful

    def _stored_rows(self) -> Iterator[tuple[bytes, bytes | None, bool]]:
        """Yield each stored key, its row, and whether the row is doubtful."""
        start = b""
        # All rows sort before `LARGE`, where the pieces of the large values begin.
        while start < tables.LARGE:
            with suppress(DamagedStore):
                for key, row in self._database.rows_until_damage(KeyRange(start, tables.LARGE)):
                    yield key, row, False
                    start = key + b"\0"
                return
            # The scan has met a damaged block. List the gap's keys from the rebuilt database, and
            # ask the original for each of them.
            gap = KeyRange(start, min(self._end_of_gap(start), tables.LARGE))
            for key, row in self._rebuilt.rows(gap):
                try:
                    yield key, self._database.get(key), False
                except DamagedStore:
                    yield key, row, True
            start = gap.high

    def _end_of_gap(self, start: bytes) -> bytes:
        """Return the first key at which a seek no longer fails as it does at ``start``.

        An error names its block, so the keys with the same error form a range. Bisection finds the
        last of them, one byte at a time, and never skips the rows between two damaged blocks.
        """

        def is_beyond(prefix: bytes, byte: int) -> bool:
            key = prefix + bytes([byte])
            return key > start and (not error or self._seek_error(key) != error)

        error = self._seek_error(start)
        # ``last`` is a growing prefix of the last failing key. Each round finds the first next byte
        # that leads beyond the gap, and appends the byte before it.
        last = b""
        for _ in range(KEY_BYTES_MAX):
            byte = bisect_left(range(256), True, key=partial(is_beyond, last))
            if byte == 0 or last >= tables.LARGE:
                return last + b"\0"
            last += bytes([byte - 1])
        return with_prefix(last).high

    def _seek_error(self, key: bytes) -> str:
        try:
            self._database.page(KeyRange(key), 1)
        except DamagedStore as error:
            return error.message
        return ""

    def _get(self, key: bytes) -> bytes | None:
        # Only a seek avoids a damaged filter, and only a get avoids another file's damaged block.
        with suppress(DamagedStore):
            return _sought(self._database, key)
        return self._database.get(key)

    def _piece(self, key: bytes) -> bytes:
        with suppress(DamagedStore):
            return self._get(key) or b""
        return _sought(self._rebuilt, key) or b""  # An outdated piece fails the row's checksum.


def _sought(database: RocksDatabase, key: bytes) -> bytes | None:
    """Like `RocksDatabase.get`, but find the key with a seek."""
    rows, _ = database.page(KeyRange(key, key + b"\0"), 1)
    return dict(rows).get(key)
