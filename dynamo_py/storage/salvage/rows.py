"""Copies the intact rows of a damaged store into a new store. These are the steps, in order:

    _copy_pages   Copy each row of the pages in use whose checksum is valid.
    _copy_large   Copy the rows that refer to a large value, whose place is known only now.
    _search_page  On request, search the pages whose list of rows is broken for missing records.
    _replay_log   Apply the intact batches of the commit log.

A row's checksum includes its space, so it also identifies the row's table. No step needs the schema
or a path from the root of a B-tree.

The *totals* and the *sums* are the store's own records of its rows: their number and size per
space, and their number and checksums per partition. A record is *unlisted* if only a search finds
it.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import reduce
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from dynamo_py.storage.durable_files import create_private
from dynamo_py.storage.engine import RowChange, Space, last_changes
from dynamo_py.storage.engines.commit_log import CommitLog, segment_paths
from dynamo_py.storage.engines.sqlite import CHANGES_PER_STATEMENT_MAX, SqliteTables
from dynamo_py.storage.engines.sqlite_file import BATCHES
from dynamo_py.storage.engines.sqlite_rows import checksum
from dynamo_py.storage.engines.sums import FOREIGN_WRITES, LOST_BATCHES, NO_SPACE
from dynamo_py.storage.salvage.cells import (
    Cell,
    Column,
    has_broken_list,
    read_row,
    rows_of,
    search_rows,
)
from dynamo_py.storage.salvage.pages import PageFile, pages_in_use, read_sectors

UNSYNCED_WRITES_MAX = 256
"""Maximum number of transactions between two checkpoints of the new file's write-ahead log."""

MergeRecords = Callable[[bytes, bytes], bytes]


class RowCount(NamedTuple):
    """The number of rows in a table, and the total size of their keys and values."""

    rows: int = 0
    size_bytes: int = 0


class CopiedRows(NamedTuple):
    """The result of `copy_rows`."""

    copied: dict[Space, RowCount]
    """The rows from the tables, without those from the commit log."""
    expected: dict[Space, RowCount]
    """The totals that the damaged store had recorded. A space is missing if they are unreadable."""
    batches: int
    """The number of batches from the commit log."""
    lost_batches: int
    differs: bool
    """Whether the rows do not match the recorded sums, or some row was found in two versions."""
    doubts: int
    """The number of places in which ``copies_unlisted`` may find more records."""

    @property
    def is_complete(self) -> bool:
        """Whether there is no sign that any row is lost or outdated."""
        lacks_rows = any(
            self.copied[each].rows < self.expected[each].rows for each in self.expected
        )
        return not (lacks_rows or self.differs or self.lost_batches)


def copy_rows(
    damaged: Path,
    new: Path,
    merge: MergeRecords,
    on_progress: Callable[[float], None],
    *,
    copies_unlisted: bool = False,
) -> CopiedRows:
    """Create the store ``new`` from the intact rows of the store ``damaged``, which is only read.

    ``merge`` combines two versions of a record. ``on_progress`` receives the share of the pages
    that has been read. With ``copies_unlisted``, a missing record is also taken from a page that
    no longer lists it, although it may be outdated. Raises `StorageError` or `OSError`.
    """
    with closing(PageFile(damaged)) as file, closing(SqliteTables(new)) as tables:
        return _Copier(file, tables, merge, copies_unlisted).run(damaged, new, on_progress)


class _Copier:
    """One run of `copy_rows`."""

    def __init__(
        self, file: PageFile, tables: SqliteTables, merge: MergeRecords, copies_unlisted: bool
    ) -> None:
        self._file, self._tables, self._merge = file, tables, merge
        self._copies_unlisted = copies_unlisted
        self._broken_pages: list[int] = []
        self._unlisted: set[tuple[int, bytes]] = set()
        """The partition and key of each record that only a search has found."""
        self._totals: dict[int, RowCount] = {}
        self._sums: dict[tuple[int, int], tuple[int, int]] = {}
        self._checked_sequence: int | None = None
        """The last batch in the tables according to the sums, if that number passes its check."""
        self._large_values: defaultdict[int, list[Cell]] = defaultdict(list)
        self._references: list[tuple[int, bytes, int, int]] = []
        """The partition, key, value id and checksum of each row that has a large value."""
        self._has_two_versions = False
        self._writes = 0

    def run(self, damaged: Path, new: Path, on_progress: Callable[[float], None]) -> CopiedRows:
        """Run all steps."""
        self._copy_pages(on_progress)
        self._copy_large()
        # Search only if rows may be missing, which is assumed if there are no sums to tell.
        if self._copies_unlisted and not self._match_sums(default=False):
            for number in self._broken_pages:
                self._search_page(number)
        copied = {space: RowCount(*self._tables.total(space)) for space in Space}
        expected = {space: self._totals[space] for space in Space if space in self._totals}
        # The totals decide only if there are no sums. They prove nothing about an unlisted record,
        # which may be the remains of an old version with the same size.
        match_totals = copied == expected and not self._unlisted
        differs = self._has_two_versions or not self._match_sums(match_totals)
        batches, lost_batches = self._replay_log(damaged, new)
        # This special row of the sums counts the batches that earlier starts have found to be lost.
        lost_earlier, _ = self._sums.get((NO_SPACE, LOST_BATCHES), (0, 0))
        lost_batches += lost_earlier
        return CopiedRows(copied, expected, batches, lost_batches, differs, len(self._broken_pages))

    def _has_sums(self) -> bool:
        """Return whether the store has sums, and no earlier release has written to it since."""
        row = self._sums.get((NO_SPACE, FOREIGN_WRITES))
        return row is not None and row[0] == 0

    def _match_sums(self, default: bool) -> bool:
        """Return whether the copy matches the recorded sums, or ``default`` if there are none."""
        if not self._has_sums():
            return default
        recorded = {
            (space, partition): (rows, checksums)
            for (space, partition), (rows, checksums) in self._sums.items()
            if space != NO_SPACE and rows
        }
        return recorded == self._tables.sums()

    def _copy_pages(self, on_progress: Callable[[float], None]) -> None:
        """Copy the intact rows of all pages in use, and note the pages that may hide more rows."""
        for number in pages_in_use(self._file):
            cells = dict(rows_of(self._file, number))
            rows = (self._examine(cell, columns) for cell, columns in cells.items())
            self._add([row for row in rows if row is not None])
            if has_broken_list(self._file.read(number), set(cells)):
                self._broken_pages.append(number)
            on_progress(number / self._file.count)

    def _search_page(self, number: int) -> None:
        """Search a page for records that it no longer lists, and copy those that are still missing.

        Only records are copied, because old metadata, such as a former ring, is worse than none.
        """
        versions: defaultdict[tuple[int, bytes], list[bytes]] = defaultdict(list)
        for _, columns in search_rows(self._file, number):
            match columns:
                # The third column is the value, or the id of a large value.
                case [int(partition), bytes(key), bytes() | int() as stored, int(stored_sum)]:
                    candidates = [stored] if isinstance(stored, bytes) else self._large(stored)
                    for value in candidates:
                        if checksum(Space.RECORDS, partition, key, value) == stored_sum:
                            versions[partition, key].append(value)
        changes = []
        for address, values in versions.items():
            held = self._tables.get(Space.RECORDS, *address)
            # An earlier page may have had only the remains of a row that has moved to this page.
            if held is None or address in self._unlisted:
                self._unlisted.add(address)
                merged = reduce(self._merge, values if held is None else [held, *values])
                changes.append(RowChange(Space.RECORDS, *address, merged))
        self._write(changes)

    def _examine(self, cell: Cell, columns: list[Column]) -> RowChange | None:
        """Return the cell's row if it is intact and complete, and note the other useful cells."""
        # The types of the columns identify the table. The cases are: a row with its value, a row
        # that refers to a large value, a large value, a row of ``totals``, and a row of ``sums``.
        match columns, cell.has_row_id:
            case [int(partition), bytes(key), bytes(value), int(stored_sum)], False:
                return _verified(partition, key, value, stored_sum)
            case [int(partition), bytes(key), int(value_id), int(stored_sum)], False:
                self._references.append((partition, key, value_id, stored_sum))
            case [int(value_id), bytes()], True:
                self._large_values[value_id].append(cell)
            case [int(space), int(rows), int(size_bytes)], True:
                self._totals[space] = RowCount(rows, size_bytes)
            case [int(space), int(partition), int(rows), int(checksums), int(check), int()], False:
                self._sums[space, partition] = rows, checksums
                # One special row reuses two columns: ``checksums`` holds the number of the next
                # batch, and ``check`` holds its negation.
                has_next_batch = (space, partition) == (NO_SPACE, FOREIGN_WRITES)
                if has_next_batch and checksums > 0 and checksums == -check:
                    self._checked_sequence = checksums - 1
        return None

    def _copy_large(self) -> None:
        for partition, key, value_id, stored_sum in self._references:
            for value in self._large(value_id):
                if row := _verified(partition, key, value, stored_sum):
                    self._tables.allows_large_table = True
                    self._add([row])

    def _large(self, value_id: int) -> Iterator[bytes]:
        """Yield the large values with this id. There can be several after a lost page write."""
        for cell in self._large_values.get(value_id, ()):
            match read_row(self._file, self._file.read(cell.page), cell):
                case [_, bytes(value)]:
                    yield value

    def _add(self, rows: Sequence[RowChange]) -> None:
        """Store rows, which may already have been found on another page."""
        changes = []
        for (space, partition), group in groupby(rows, attrgetter("space", "partition")):
            its_rows = list(group)
            known = self._tables.stored_among(space, partition, [row.key for row in its_rows])
            changes += [self._combined(row) if row.key in known else row for row in its_rows]
        self._write(changes)

    def _combined(self, row: RowChange) -> RowChange:
        """Return the change for a row that has been copied before, perhaps in another version.

        Two versions of a record are merged. For any other row, the first version stays.
        """
        held = self._tables.get(row.space, row.partition, row.key)
        assert held is not None
        assert row.value is not None
        if held == row.value:
            return row
        self._has_two_versions = True
        value = self._merge(held, row.value) if row.space is Space.RECORDS else held
        return RowChange(row.space, row.partition, row.key, value)

    def _write(self, changes: Sequence[RowChange]) -> None:
        for first in range(0, len(changes), CHANGES_PER_STATEMENT_MAX):
            self._tables.apply(changes[first : first + CHANGES_PER_STATEMENT_MAX])
            self._writes += 1
            if self._writes % UNSYNCED_WRITES_MAX == 0:
                self._tables.checkpoint()

    def _replay_log(self, damaged: Path, new: Path) -> tuple[int, int]:
        """Apply the commit log to the new tables. Return the numbers of applied and lost batches.

        Recovery needs the last batch in the tables, and the last batch known to have been on disk
        (``closed_at``). Both the totals and the sums have a copy of each number.
        """
        stored = None
        closed_marks = []
        if BATCHES in self._totals:
            # This row of the totals holds twice the batch number, because its lowest bit is a
            # toggle.
            doubled_sequence, closed_at = self._totals[BATCHES]
            stored = max(0, doubled_sequence // 2)
            closed_marks.append(closed_at)
        if self._has_sums() and self._checked_sequence is not None:
            stored = self._checked_sequence
        if (NO_SPACE, LOST_BATCHES) in self._sums:
            _, closed_at = self._sums[NO_SPACE, LOST_BATCHES]
            closed_marks.append(closed_at)
        # The number is a lower bound, so the lower copy holds even if the other is damaged.
        closed_at = min(closed_marks, default=0)
        sequence, batches, lost = replay_log(damaged, new, self._write, stored, closed_at)
        self._tables.sync(sequence)
        return batches, lost


def replay_log(
    damaged: Path,
    new: Path,
    write: Callable[[Sequence[RowChange]], None],
    stored: int | None,
    closed_at: int,
) -> tuple[int, int, int]:
    """Write the intact batches after number ``stored``, or all of them if that number is lost.

    Return the number of the last batch, and the counts of applied and of lost batches.
    """
    # Recovery changes the files of the log, so it needs its own copy.
    for path in segment_paths(damaged):
        copy_readable(path, new.with_name(new.name + path.name.removeprefix(damaged.name)))
    with closing(CommitLog(new, is_synced=False)) as log:
        # Start after the tables' last batch, or just before the log's first batch if that is later.
        sequence = max(stored or 0, log.first_sequence() - 1)
        batches = 0
        # The batches between the tables' last and the log's first are lost.
        skipped = 0 if stored is None else sequence - stored
        for batch in log.recover(sequence, closed_at):
            write(list(last_changes(batch.changes).values()))
            sequence = batch.sequence
            batches += 1
    for path in segment_paths(new):
        path.unlink()
    return sequence, batches, skipped + log.lost_batches


def _verified(partition: int, key: bytes, value: bytes, stored_sum: int) -> RowChange | None:
    """Return the row, in the space for which its checksum is valid, or None."""
    for space in Space:
        if checksum(space, partition, key, value) == stored_sum:
            return RowChange(space, partition, key, value)
    return None


def copy_readable(source: Path, target: Path) -> None:
    """Copy a file, with zeros in place of its bad sectors."""
    create_private(target)
    with source.open("rb") as file:
        target.write_bytes(read_sectors(file.fileno(), 0, os.fstat(file.fileno()).st_size))
