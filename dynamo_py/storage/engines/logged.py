"""The default engine: a commit log in front of SQLite tables, as in Bigtable and Cassandra.

Syncing a row into a B-tree writes its whole page, and others: 27 KB and 0.3 ms of CPU for a single
put. A log takes the row only. So a batch is appended to the log and kept in a memtable, from which
it is read; later a checkpoint moves all that has gathered into the tables, each row once and in the
tables' order. docs/design/storage.md has the figures.

    apply --> log, synced --> recent memtable --a checkpoint begins--> full memtable --> tables
                                                its segments of the log are full, too, and dropped
                                                once all of it is in the tables

Knows nothing of event loops. Threads: see `dynamo_py.storage.engine`.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import chain
from pathlib import Path

from msgspec.structs import replace

from dynamo_py.errors import StorageError
from dynamo_py.runtime.environment import SyncFile
from dynamo_py.storage.engine import (
    ALL_KEYS,
    STEP_ROWS,
    DiskSpace,
    Durability,
    EngineStats,
    KeyRange,
    RowChange,
    RowPage,
    Space,
    last_changes,
)
from dynamo_py.storage.engines.commit_log import CommitLog, sync_file
from dynamo_py.storage.engines.memtable import MISSING, Memtable, Missing
from dynamo_py.storage.engines.sqlite import ROW_BYTES, SqliteTables
from dynamo_py.storage.overlay import cut, overlaid

COUNTED_ROWS = {Space.RECORDS: 200, Space.HINTS: 25, Space.META: 25}
"""About how many rows of the log `LoggedEngine.stats` looks up in the tables. Of hints and of the
node's own rows only the bytes are estimated."""

DROPPED_ROWS = 128
"""Rows that leave the memory at a time: a tenth of a millisecond, for which scans wait."""

IDLE_PAGES = 1024
"""The least number of pages that a step moves, to give space back, while nothing is committed."""

TIDYING_LOG_BYTES_MAX = 16 * 1024 * 1024
"""With more than this in the log, its rows are moved into the tables first."""

RESERVE_BYTES_MAX = 64 * 1024 * 1024
"""How much of the disk is kept back for deletes, and for moving the log into the tables; of a small
disk a sixteenth."""


class LoggedEngine:
    """Rows in a SQLite file and a log beside it, which are made if there are none.

    Raises `DamagedStore` if the tables are damaged or gone, and `StorageError` if they are of
    another program, or of another format; they are left as they are then.
    """

    def __init__(self, path: Path | str, durability: Durability = "commit") -> None:
        self._durability = durability
        self._directory = Path(path).parent
        # Held by each commit, and while a checkpoint changes segment and memtable together.
        self._writing = threading.Lock()
        # Held while rows move between memtables and tables, and by reads that look at several rows.
        self._showing = threading.Lock()
        # Held by each step of a checkpoint.
        self._checkpointing = threading.Lock()
        self._recent, self._full = Memtable(), Memtable()
        self._to_move: Iterator[RowChange] = iter(())
        """What of `_full` no step has taken yet."""
        self._step: list[RowChange] = []
        """What a step has taken, until it is in the tables."""
        self._full_sequence = 0
        """The number of the last batch in `_full`."""
        self._full_rows = self._moved_rows = 0
        """How many rows `_full` had, and how many of them are in the tables."""
        self._is_tidying = False
        """Whether the next steps are `_tidy`."""
        self._shortened_at = -1
        """The number of the last batch when the last such step was taken."""
        with ExitStack() as opened:
            self._tables = SqliteTables(path)
            opened.callback(self._tables.close)
            stored = self._tables.stats()
            self._hints, self._hint_bytes = stored.hints, self._tables.hint_bytes
            self._sequence = self._tables.sequence
            self._log = CommitLog(Path(path), is_synced=durability == "commit")
            opened.callback(self._log.close)
            for batch in self._log.recover(self._sequence):
                self._show(batch.changes, self._hint_growth(batch.changes))
            if self._log.complete_until is not None:
                # The store has come no further, so other nodes notice what it lacks.
                self._sequence = self._log.complete_until
            self._set_full()
            if self._log.complete_until is not None:
                # The numbers of these batches are given once more.
                self._move_all()
            elif self._log.is_scattered:
                with suppress(StorageError):  # A full disk: a later start does it.
                    self._move_all()
            opened.pop_all()

    def _move_all(self) -> None:
        """Move all batches of the log into the tables."""
        while self.checkpoint() and self._log.size_bytes:
            pass

    def allow_large_table(self) -> None:
        """From now on large values may be stored in a way that release 0.1 cannot read."""
        self._tables.allows_large_table = True

    @property
    def durability(self) -> Durability:
        return self._durability

    def disk_space(self, more_bytes: int = 0) -> DiskSpace:
        try:
            disk = os.statvfs(self._directory)
        except OSError:
            return DiskSpace.ALL  # The next commit meets the error, and reports it.
        free_bytes = disk.f_bavail * disk.f_frsize
        reserve_bytes = min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 16)
        # What is in the log needs as much once more in the tables, and so does the next segment.
        if free_bytes >= reserve_bytes + 2 * self._log.size_bytes + more_bytes:
            return DiskSpace.ALL
        return DiskSpace.DELETES if free_bytes >= reserve_bytes // 4 else DiskSpace.NOTHING

    @property
    def sequence(self) -> int:
        return self._sequence

    @property
    def hint_bytes(self) -> int:
        return self._hint_bytes

    @property
    def log_bytes(self) -> int:
        if not self._moved_rows:
            return self._log.size_bytes
        moved = self._moved_rows / self._full_rows
        return self._log.size_bytes - int(self._log.full_bytes * moved)

    # --- reading: the event loop's thread -------------------------------------------------

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        value = self._newer(space, partition, key)
        return self._tables.get(space, partition, key) if value is MISSING else value

    def _newer(self, space: Space, partition: int, key: bytes) -> bytes | Missing | None:
        # In this order: meanwhile rows may move from recent to full, and from full to the tables.
        value = self._recent.find(space, partition, key)
        return self._full.find(space, partition, key) if value is MISSING else value

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        recent = self._recent.rows_of(space, partition)  # In the same order as `_newer`.
        full = self._full.rows_of(space, partition)
        newer = recent.keys() & keys | full.keys() & keys
        older = [key for key in keys if key not in newer] if newer else keys
        return newer | self._tables.stored_among(space, partition, older) if older else newer

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        left = within.after(start)
        with self._showing:
            page = self._tables.scan(space, partition, start, limit, within)
            for newer in (self._full, self._recent):
                page = overlaid(page, newer.next_rows(space, partition, left, limit), left)
        return cut(page, limit, within)

    def is_empty(self, space: Space) -> bool:
        if space is Space.HINTS:
            return not self._hints
        with self._showing:
            stored = chain(
                self._recent.stored(space), self._full.stored(space), self._tables.keys(space)
            )
            return all(self._newer(space, *row) is None for row in stored)

    def stats(self) -> EngineStats:
        newer, weights = self._newer_changes()
        return replace(self._tables.stats_after(newer, weights), hints=self._hints)

    def _newer_changes(self) -> tuple[list[RowChange], dict[Space, float]]:
        """A sample of the changes that the tables may lack, and by space how many each stands for.

        Each space has a sample of its own: one put is one key more, whatever else is in the log.
        """
        sampled: list[RowChange] = []
        weights = {}
        with self._showing:
            for space, counted in COUNTED_ROWS.items():
                rows = self._recent.count(space) + self._full.count(space)
                step = max(1, math.ceil(rows / counted))
                newer = self._recent.sample(space, step)
                older = self._full.sample(space, step)
                weights[space] = rows / max(1, len(newer) + len(older))
                sampled += newer
                sampled += [
                    change
                    for change in older
                    if self._recent.find(space, change.partition, change.key) is MISSING
                ]
        return sampled, weights

    # --- writing: one thread at a time ----------------------------------------------------

    def apply(self, batch: Sequence[RowChange]) -> None:
        if batch:
            outcomes: list[StorageError | None] = []
            self.begin_commit(batch, _sync_here, outcomes.append)
            if outcomes[0] is not None:
                raise outcomes[0]

    def begin_commit(
        self,
        batch: Sequence[RowChange],
        sync: SyncFile,
        on_end: Callable[[StorageError | None], None],
    ) -> None:
        """As `apply`, without waiting: ``sync`` syncs the log, then ``on_end`` gets the outcome.

        ``on_end`` is not called if this raises. A checkpoint that begins meanwhile waits in its
        thread.
        """

        def end(error: OSError | None) -> None:
            failure = None
            if error is None:
                self._show(batch, hint_growth)
            else:
                failure = self._log.take_back(error)
            self._writing.release()
            on_end(failure)

        self._writing.acquire()
        try:
            unsynced, hint_growth = self._append(batch)
            if unsynced is not None:
                sync(unsynced, end)
        except BaseException:
            self._writing.release()
            raise
        if unsynced is None:
            end(None)

    def _append(self, batch: Sequence[RowChange]) -> tuple[int | None, tuple[int, int]]:
        """Append to the log. Returns the file to be synced, and the growth in hints."""
        assert all(change.key for change in batch), "keys are not empty"
        # Counted first, as that can fail: a batch that is in the log has to be shown.
        hint_growth = self._hint_growth(batch)
        return self._log.append(self._sequence + 1, batch), hint_growth

    def _show(self, batch: Sequence[RowChange], hint_growth: tuple[int, int]) -> None:
        hints, hint_bytes = hint_growth
        with self._showing:
            self._recent.put(batch)
            self._sequence += 1
            self._hints += hints
            self._hint_bytes += hint_bytes

    def _hint_growth(self, batch: Sequence[RowChange]) -> tuple[int, int]:
        """How many hints the batch adds, and how many bytes of them."""
        # Each is looked up: there are few of them, as a rule.
        if not any(change.space is Space.HINTS for change in batch):
            return 0, 0
        count = size_bytes = 0
        for change in last_changes(batch).values():
            if change.space is Space.HINTS:
                held_bytes = self._hint_bytes_of(change.partition, change.key)
                if held_bytes is not None:
                    count -= 1
                    size_bytes -= len(change.key) + held_bytes
                if change.value is not None:
                    count += 1
                    size_bytes += len(change.key) + len(change.value)
        return count, size_bytes

    def _hint_bytes_of(self, partition: int, key: bytes) -> int | None:
        held = self._newer(Space.HINTS, partition, key)
        if held is MISSING:
            return self._tables.value_bytes(Space.HINTS, partition, key)
        return None if held is None else len(held)

    def sync(self) -> None:
        if self._durability != "commit":
            with self._writing:
                self._log.sync()

    # --- checkpoints: any thread ------------------------------------------------------------

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        with self._checkpointing:
            if self._is_tidying and self._log.size_bytes < TIDYING_LOG_BYTES_MAX:
                self._tidy(rows)
                return self._is_tidying
            if not self._full.batches:
                if not self._recent.batches:
                    return False
                if self.disk_space() is DiskSpace.ALL:
                    self._log.prepare_segment()
                with self._writing:
                    self._log.begin_segment()
                    self._set_full()
            if not self._step:  # Else the last step has failed, and is repeated.
                self._step = _next_step(self._to_move, rows)
            if self._step:
                self._tables.apply(self._step)
                self._moved_rows += len(self._step)
                for first in range(0, len(self._step), DROPPED_ROWS):
                    with self._showing:
                        self._full.drop_moved(self._step[first : first + DROPPED_ROWS])
                self._step = []
                # SQLite's own log has whole pages, up to 8 KB for a row. If it grew, syncing it
                # would hold up the commits of every process that writes to this disk.
                self._tables.checkpoint()
                return True
            # Stored last: a restart before this moves all of it once more.
            self._tables.sync(self._full_sequence)
            self._log.drop_full()
            self._moved_rows = 0
            with self._showing:
                self._full = Memtable()
            self._is_tidying = self._has_large_to_move or self._tables.is_too_long
            return self._is_tidying

    @property
    def _has_large_to_move(self) -> bool:
        # Until its old place is free again, a value takes room twice.
        return self._tables.has_large_to_move and self.disk_space() is DiskSpace.ALL

    def _tidy(self, rows: int) -> None:
        """Move large values of an earlier release, then give space back to the file system."""
        if self._has_large_to_move:
            self._tables.move_large(rows)
        else:
            is_idle = self._sequence == self._shortened_at
            self._shortened_at = self._sequence
            # To move a page takes about as long as a row.
            self._tables.shorten(max(rows, IDLE_PAGES) if is_idle else rows)
        self._tables.checkpoint()
        self._is_tidying = self._has_large_to_move or self._tables.is_too_long

    def _set_full(self) -> None:
        """Make the recent memtable the full one, for the next checkpoint."""
        with self._showing:
            # In this order: `get` takes no lock, and looks at the recent one first.
            self._full = self._recent
            self._recent = Memtable()
        self._full_sequence = self._sequence
        self._to_move = self._full.changes()
        self._full_rows, self._moved_rows = len(self._full), 0

    def close(self) -> None:
        """Close the files. What the log holds is moved once the engine is opened again."""
        self._log.close()
        self._tables.close()

    def _check(self) -> None:
        """Check the counts. O(rows), and only while the log is empty: for tests."""
        self._tables._check()
        assert not self._full.batches + self._recent.batches, "some is in the log"
        stored = self._tables.stats()
        assert (stored.hints, self._tables.hint_bytes) == (self._hints, self._hint_bytes)
        assert self._tables.sequence == self._sequence


def _sync_here(file: int, on_end: Callable[[OSError | None], None], /) -> None:
    """A `SyncFile` for threads: it waits for the disk."""
    failure = None
    try:
        sync_file(file)
    except OSError as error:
        failure = error
    on_end(failure)


def _next_step(changes: Iterator[RowChange], rows: int) -> list[RowChange]:
    """Changes that take as long as ``rows`` small ones; none once there are no more."""
    step = []
    for change in changes:
        step.append(change)
        rows -= 1 + len(change.value or b"") // ROW_BYTES
        if rows <= 0:
            break
    return step
