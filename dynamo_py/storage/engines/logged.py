"""A commit log in front of tables in SQLite or RocksDB, as in Bigtable and Cassandra.

Syncing one row into a B-tree writes its whole page and several others, which costs 27 KB and 0.3 ms
of CPU time for a single put. A log writes only the row. So each batch is appended to the log, and
also kept in a memtable (an in-memory table) that serves reads. Later, a checkpoint moves the
accumulated rows into the tables, writing each row once and in table order. docs/design/storage.md
gives the reasons.

    apply --> log, synced --> recent memtable --a checkpoint starts--> full memtable --> tables

When a memtable becomes full, so do its log segments. They are dropped once all of its rows are in
the tables. Only the records of a moving partition bypass the log (`LoggedEngine.apply_run`).

This module knows nothing about event loops. See `dynamo_py.storage.engine` for the threading rules.

Such records are called a *run*. The log has only a marker at its start, and a *receipt* once the
tables have the run on disk. An *erasure* removes a key range in the same way. The tables also store
a *mark* (``closed_at``), which is the number of a batch that is certainly on disk.
"""

from __future__ import annotations

import math
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from dynamo_py.errors import StorageError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import SyncFile
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.storage.durable_files import sync_data
from dynamo_py.storage.engine import (
    ALL_KEYS,
    STEP_ROWS,
    DamagedStore,
    DiskSpace,
    Durability,
    EngineStats,
    Erasure,
    FoundRecords,
    KeyAddress,
    KeyRange,
    RowChange,
    RowPage,
    RowsAcross,
    Space,
    last_changes,
)
from dynamo_py.storage.engines.commit_log import (
    RUN_RECEIPT,
    RUN_START,
    CommitLog,
    LoggedBatch,
    LogPosition,
)
from dynamo_py.storage.engines.memtable import MISSING, Memtable, Missing
from dynamo_py.storage.engines.opening import open_tables
from dynamo_py.storage.engines.scrub import StorePart, TableScrub
from dynamo_py.storage.engines.sqlite import ROW_BYTES, SqliteTables
from dynamo_py.storage.overlay import cut, overlaid, overlay_across

COUNTED_ROWS = {Space.RECORDS: 200, Space.HINTS: 25, Space.META: 25}
"""Approximate number of logged rows per space that `LoggedEngine.stats` looks up in the tables as a
sample. For hints and metadata, only the size is estimated from the sample."""

DROPPED_ROWS = 128
"""Number of rows removed from the memtable at a time. This blocks scans for about 0.1 ms."""

COMPACTING_LOG_BYTES_MAX = 16 * 1024 * 1024
"""Log size from which moving the log into the tables takes priority over compacting the file."""

RESERVE_BYTES_MAX = 64 * 1024 * 1024
"""Disk space reserved for deletes and for moving the log into the tables. On a small disk, the
reserve is a sixteenth of the disk instead."""

LOG_LIMIT_BYTES_MIN = 512 * 1024
"""Smallest size to which a shortage of disk space limits the log."""

PREPARING_FREE_BYTES_MIN = 256 * 1024 * 1024
"""Additional free space that is required to preallocate a whole segment. Only later writes release
that space, so the nodes that share a small disk could otherwise keep each other from writing."""

REPORTED_ROWS_MAX = 32 * 1024
"""Maximum number of recovered rows that are reported to a `FileObserver`. More would delay the
start, so the observer waits for their checkpoint instead."""

_key_of, _space_of = attrgetter("key"), attrgetter("space")


class FileObserver(Protocol):
    """Follows which file has each committed row. Any thread may call it, and it must not raise."""

    def on_logged(self, batch: Sequence[RowChange], end: LogPosition) -> None:
        """A batch is committed, and is about to be acknowledged."""

    def on_checkpoint_start(self) -> None:
        """A checkpoint takes all batches so far. This never overlaps with `on_logged`."""

    def on_checkpoint_end(self) -> None:
        """The tables have those batches, and their segments are about to be emptied."""

    def on_unlisted_rows(self, *, exist: bool) -> None:
        """Whether rows that `on_logged` has not listed may be uncommitted, or only in the log."""

    def on_main_file(self, is_usable: bool) -> None:
        """See `SqliteTables.on_main_file`."""


class LoggedEngine:
    """An engine that stores rows in tables and a commit log, creating both if needed.

    The constructor raises `DamagedStore` if the tables are damaged or missing, and `StorageError`
    if the file belongs to another program or has an unsupported format. In both cases, the file is
    left unchanged. With ``opens_malformed``, a malformed page is no reason to reject the file.
    """

    def __init__(
        self, path: Path | str, durability: Durability = "commit", opens_malformed: bool = False
    ) -> None:
        self._durability = durability
        self._directory = Path(path).parent
        self.stores_on_disk = 1
        """The number of nodes whose checkpoints need the free space of this disk."""
        self.log_bytes_max = math.inf
        """See `Engine.log_bytes_max`."""
        # Held by each commit, and while a checkpoint switches the segment and the memtable.
        self._write_lock = threading.Lock()
        # Held while rows move between memtables and tables, and by reads of several rows.
        self._visibility_lock = threading.Lock()
        # Held by each step of a checkpoint.
        self._checkpoint_lock = threading.Lock()
        self._recent, self._full = Memtable(), Memtable()
        self._to_move: Iterator[RowChange] = iter(())
        """The rows of `_full` that no checkpoint step has taken yet."""
        self._step: list[RowChange] = []
        """The rows of the current checkpoint step, until they are in the tables."""
        self._full_sequence = 0
        """The number of the last batch in `_full`."""
        self._full_rows = self._moved_rows = 0
        """The original number of rows in `_full`, and the number already moved to the tables."""
        self.lacks_receipt = False
        """Whether a run has begun since the last `apply_with_receipt`, even before a restart."""
        self._is_compacting = False
        """Whether the next checkpoint steps compact the file instead of moving rows."""
        self._compacted_at = -1
        """The sequence number at the last step of compacting, to detect an idle store."""
        self._observer: FileObserver | None = None
        self._recovered: list[LoggedBatch] | None = []
        """The recovered batches until their checkpoint, or None if they have too many rows."""
        with ExitStack() as opened:
            self._tables, self.scrub = open_tables(
                Path(path), self._checkpoint_lock, opens_malformed=opens_malformed
            )
            self._tables.is_replaced = lambda address: self._newer(*address) is not MISSING
            opened.callback(self._tables.close)
            self._hints, self._hint_bytes = self._tables.total(Space.HINTS)
            self._sequence = self._tables.sequence
            self._log = CommitLog(Path(path), is_synced=durability == "commit")
            opened.callback(self._log.close)
            self._recover()
            opened.pop_all()

    def _recover(self) -> None:
        """Read the batches that an earlier process has left in the log into the full memtable.

        If the log has lost batches, its ``complete_until`` is the last batch before the first loss.
        """
        rows_count = 0
        for batch in self._log.recover(self._sequence, self._tables.closed_at):
            rows_count += len(batch.changes)
            if rows_count > REPORTED_ROWS_MAX:
                self._recovered = None
            elif self._recovered is not None:
                self._recovered.append(batch)
            self._make_visible(batch.changes, self._hint_growth(batch.changes))
            # If the last of these markers is a start, that run still needs its receipt.
            if batch.changes[:1] in ([RUN_START], [RUN_RECEIPT]):
                self.lacks_receipt = batch.changes[0] == RUN_START
        if self._log.complete_until is not None:
            # Rewind to the last batch before the loss, so that other nodes notice the loss.
            self._sequence = self._log.complete_until
        self._set_full()
        if self._log.complete_until is not None:
            self._recover_from_loss()
        # Killed processes have left many segments. Empty them now, so that they do not pile up.
        elif self._log.is_scattered:
            with suppress(StorageError):  # If the disk is full, a later start does it.
                self._move_all()

    def _recover_from_loss(self) -> None:
        """Record that the log has lost batches, and move the remaining ones into the tables."""
        # Report the loss only if the batches had been synced. A power failure may leave gaps among
        # unsynced batches, even on an intact disk.
        was_synced = self._log.has_lost_run or self._sequence < self._tables.closed_at
        if self._durability == "commit" or was_synced:
            self._tables.note_lost_batches(self._log.lost_batches)
        # Empty the log now, because the numbers of its batches will be reused.
        self._move_all()
        self._tables.mark_closed(self._sequence)
        self._tables.sync()

    def _move_all(self) -> None:
        """Move all batches of the log into the tables."""
        while self.checkpoint() and self._log.size_bytes:
            pass

    @contextmanager
    def observed_by(self, observer: FileObserver) -> Iterator[None]:
        """Inform ``observer`` during the block, which must enclose all commits and checkpoints."""
        assert isinstance(self._tables, SqliteTables)
        assert not self._recent.batches, "the observer would miss these batches"
        for batch in self._recovered or ():
            observer.on_logged(batch.changes, batch.end)
        observer.on_checkpoint_start()
        self._observer, self._tables.on_main_file = observer, observer.on_main_file
        try:
            self._report_unlisted_rows()
            with suppress(StorageError):  # If the error lasts, the next checkpoint reports it.
                self._tables.checkpoint()
            yield
        finally:
            self._observer, self._tables.on_main_file = None, ignore

    def _report_unlisted_rows(self) -> None:
        """Update the observer. If other threads use the engine, hold the checkpoint lock."""
        if self._observer is not None:
            self._observer.on_unlisted_rows(exist=self.lacks_receipt or self._recovered is None)

    def allow_large_table(self) -> None:
        """Allow large values to be stored in a separate table, which release 0.1 cannot read."""
        if isinstance(self._tables, SqliteTables):
            self._tables.allows_large_table = True

    @property
    def durability(self) -> Durability:
        return self._durability

    def disk_space(self, more_bytes: int = 0) -> DiskSpace:
        try:
            disk = os.statvfs(self._directory)
        except OSError:
            return DiskSpace.ALL  # The next commit will hit the same error, and report it.
        free_bytes = disk.f_bavail * disk.f_frsize
        reserve_bytes = min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 16)
        usable_bytes = free_bytes - reserve_bytes - self._tables.spare_bytes
        # The log's rows need the same space again in the tables, and so does the next segment.
        # Each store may claim only its share. Otherwise, all their checkpoints could fail halfway,
        # and none would ever release its log.
        factor = 2 * self.stores_on_disk
        # Limit the log to half of the size at which writes would be rejected. On a full disk, a
        # checkpoint may fail, so deletes must not wait for one.
        limit_bytes = usable_bytes // factor // 2
        self.log_bytes_max = limit_bytes if limit_bytes >= LOG_LIMIT_BYTES_MIN else math.inf
        if usable_bytes >= factor * self._log.size_bytes + more_bytes:
            return DiskSpace.ALL
        # Deletes may use three quarters of the reserve.
        return DiskSpace.DELETES if free_bytes >= reserve_bytes // 4 else DiskSpace.NOTHING

    @property
    def sequence(self) -> int:
        return self._sequence

    @property
    def hint_bytes(self) -> int:
        return self._hint_bytes

    def table_usage(self) -> list[TableUsage]:
        """Return how full the tables' caches are."""
        return self._tables.table_usage()

    @property
    def log_bytes(self) -> int:
        """The log's size, minus the share that the running checkpoint has already moved."""
        if not self._moved_rows:
            return self._log.size_bytes
        moved = self._moved_rows / self._full_rows
        return self._log.size_bytes - int(self._log.full_bytes * moved)

    # --- reading: the event loop's thread -------------------------------------------------

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        value = self._newer(space, partition, key)
        return self._tables.get(space, partition, key) if value is MISSING else value

    def _newer(self, space: Space, partition: int, key: bytes) -> bytes | Missing | None:
        # The order matters: rows can concurrently move from recent to full, then to the tables.
        value = self._recent.find(space, partition, key)
        return self._full.find(space, partition, key) if value is MISSING else value

    def get_records(
        self, addresses: Sequence[KeyAddress], *, is_for_write: bool = False
    ) -> FoundRecords:
        """See `Engine.get_records`. The memtables take precedence over the tables."""
        found = self._recent.records_among(addresses)  # In the same order as `_newer`.
        if (full := self._full).batches:
            found = full.records_among(addresses) | found
        if not found:
            return self._tables.get_records(addresses, is_for_write=is_for_write)
        older = [each for each in addresses if each not in found]
        if not older:
            return found
        return self._tables.get_records(older, is_for_write=is_for_write) | found

    def unlogged_among(self, addresses: Sequence[KeyAddress]) -> list[KeyAddress]:
        logged = self._recent.records_among(addresses) | self._full.records_among(addresses)
        return [each for each in addresses if each not in logged]

    def fetch_records(self, addresses: Sequence[KeyAddress]) -> dict[KeyAddress, bytes]:
        return self._tables.fetch_records(addresses)

    def warm(self, space: Space, partition: int, keys: KeyRange, limit: int) -> None:
        self._tables.warm(space, partition, keys, limit)

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        """See `Engine.stored_among`. A key in a memtable counts even if its row was removed."""
        recent = self._recent.rows_of(space, partition)  # In the same order as `_newer`.
        full = self._full.rows_of(space, partition)
        newer = (recent.keys() & keys) | (full.keys() & keys)
        older = [key for key in keys if key not in newer] if newer else keys
        if not older:
            return newer
        return newer | self._tables.stored_among(space, partition, older)

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        """See `Engine.scan`. The tables' page is overlaid with each memtable, the newest last."""
        remaining = within.after(start)
        with self._visibility_lock:
            page = self._tables.scan(space, partition, start, limit, within)
            for newer in (self._full, self._recent):
                newer_rows = newer.next_rows(space, partition, remaining, limit)
                page = overlaid(page, newer_rows, remaining)
        return cut(page, limit, remaining)

    def scan_across(self, partitions: Sequence[int], keys: KeyRange, limit: int) -> RowsAcross:
        """See `Engine.scan_across`. The memtables come first, because they may fill the limit."""
        with self._visibility_lock:
            newer = []
            for memtable in (self._full, self._recent):
                changes, covered = memtable.records_across(partitions, keys, limit)
                newer.append(changes)
                partitions = partitions[:covered]
            found = self._tables.scan_across(partitions, keys, limit)
        for changes in newer:
            overlay_across(found, changes, partitions[found.covered - 1], limit)
        return found

    def occupied(self, space: Space) -> set[int]:
        with self._visibility_lock:
            logged = self._recent.occupied(space) | self._full.occupied(space)
            return logged | self._tables.occupied(space)

    def is_empty(self, space: Space) -> bool:
        if space is Space.HINTS:
            return not self._hints
        with self._visibility_lock:
            stored = chain(
                self._recent.stored(space), self._full.stored(space), self._tables.keys(space)
            )
            # The space is empty if a memtable has removed (None) every row that was stored.
            return all(self._newer(space, *row) is None for row in stored)

    def stats(self) -> EngineStats:
        """See `Engine.stats`. The effect of the logged rows is estimated from a sample."""
        newer, weights = self._newer_changes()
        try:
            return replace(self._tables.stats_after(newer, weights), hints=self._hints)
        except DamagedStore:  # The status must stay available, because it reports the damage.
            size_bytes = sum(self._tables.total(space)[1] for space in Space)
            return EngineStats(self._tables.total(Space.RECORDS)[0], self._hints, size_bytes)

    def _newer_changes(self) -> tuple[list[RowChange], dict[Space, float]]:
        """Return a sample of the changes that may not be in the tables yet, and the sample weights.

        A space's weight is the number of changes that each of its sampled changes represents. Each
        space is sampled separately, so that one put adds one to the key count, regardless of the
        other rows in the log.
        """
        sampled: list[RowChange] = []
        weights = {}
        with self._visibility_lock:
            for space, counted in COUNTED_ROWS.items():
                rows = self._recent.count(space) + self._full.count(space)
                # Take one in every ``step`` rows, which gives about ``counted`` rows.
                step = max(1, math.ceil(rows / counted))
                newer = self._recent.sample(space, step)
                older = self._full.sample(space, step)
                weights[space] = rows / max(1, len(newer) + len(older))
                sampled += newer
                # Skip the changes in the full memtable that the recent memtable has replaced.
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
            self.begin_commit(batch, sync_blocking, outcomes.append)
            if outcomes[0] is not None:
                raise outcomes[0]

    def apply_run(self, run: Sequence[RowChange], others: Sequence[RowChange]) -> None:
        """Apply one batch, but write its ``run`` straight into the tables.

        The run consists of sorted changes to the records of one partition. Unlike `apply`, a crash
        or an error can leave ``others`` and a part of the run without the rest. Nothing may rely
        on the run until `apply_with_receipt` has succeeded.
        """
        address = Space.RECORDS, run[0].partition
        keys = list(map(_key_of, run))
        with self._visibility_lock:
            logged = self._recent.logged_among(*address, keys)
            logged |= self._full.logged_among(*address, keys)
        if logged:  # An older version in the log would override the row in the tables.
            others = [*others, *(change for change in run if change.key in logged)]
            run = [change for change in run if change.key not in logged]
        with self._checkpoint_lock:
            # ``others`` go through the log, in the batch that marks the start of the run.
            self._begin_run(others)
            if run:
                # A scrub that is halfway through this partition must count these changes too.
                with self.scrub.following(run):
                    self._tables.apply(run)

    def flush_runs(self) -> None:
        """Write out the tables' own log after runs. Ordinary commits continue meanwhile."""
        with self._checkpoint_lock:
            self._tables.checkpoint()

    @property
    def erases_ranges(self) -> bool:
        """Whether the tables support `end_of_erasure` and `apply_erasure`."""
        return isinstance(self._tables, SqliteTables)

    def end_of_erasure(
        self, space: Space, partition: int, keys: KeyRange, limit: int
    ) -> bytes | None:
        """Return the key up to which a range has about ``limit`` rows, or None if it has fewer."""
        assert isinstance(self._tables, SqliteTables)
        with self._visibility_lock:
            # The tables and each memtable may have rows in the range. Use the earliest of their
            # ends.
            last = self._tables.end_of_erasure(space, partition, keys, limit)
            for newer in (self._full, self._recent):
                newer_rows = newer.next_rows(space, partition, keys.until(last), limit)
                if newer_rows.end:  # The memtable reaches the limit first.
                    last = newer_rows.end
        return last

    def apply_erasure(self, erasure: Erasure, others: Sequence[RowChange]) -> None:
        """Like `apply_run`, for a run that removes a range."""
        assert isinstance(self._tables, SqliteTables)
        assert isinstance(self.scrub, TableScrub)
        part = erasure.space, erasure.partition
        # Rows in the log would reappear in the erased range, so log their removal too.
        logged = [RowChange(*part, key, None) for key in self._logged_in(erasure)]
        with self._checkpoint_lock:
            self._begin_run([*others, *logged])
            # The scrub cannot follow an erasure row by row, so it starts this partition again.
            self.scrub.restart(StorePart(*part))
            self._tables.erase(erasure)

    def _logged_in(self, erasure: Erasure) -> list[bytes]:
        """Return the keys whose rows the log could bring back, now or after a restart."""
        part = erasure.space, erasure.partition
        logged: dict[bytes, bytes | None] = {}
        with self._visibility_lock:
            for newer in (self._full, self._recent):
                logged.update(newer.next_rows(*part, erasure.keys, sys.maxsize).rows)
            moved = self._full.moved_within(*part, erasure.keys)
        # A row whose latest change is a removal (None) cannot come back.
        keys = [key for key, value in logged.items() if value is not None]
        # Rows that a running checkpoint has moved have left the memtable, but a restart would
        # replay them from the log. Only their range is known, so list it from the tables.
        start: bytes | None = b""
        while moved and start is not None:
            page = self._tables.scan(*part, start, STEP_ROWS, moved)
            keys += page.keys_in(moved)
            start = page.next_start
        return keys

    def _begin_run(self, logged: Sequence[RowChange]) -> None:
        """Log a run's batch. Every write that bypasses the log must call this first.

        Hold the checkpoint lock until the run is written, because a checkpoint drops `RUN_START`.
        """
        self.apply([RUN_START, *logged])
        self.lacks_receipt = True
        self._report_unlisted_rows()
        self.sync()  # The run must not survive a crash that loses an earlier batch.

    def apply_with_receipt(self, batch: Sequence[RowChange]) -> None:
        """Sync the rows of earlier runs, then apply and sync a batch that has a `RUN_RECEIPT`.

        It does not matter whether those runs succeeded, failed or were interrupted by a crash. The
        batch takes a new number, which no snapshot from the middle of a run can have.
        """
        # `mark_closed` claims that this batch is on disk, so sync the log first.
        self.sync()
        with self._checkpoint_lock:
            self._tables.mark_closed(self._sequence)
            self._tables.sync()
        self.apply([RUN_RECEIPT, *batch])
        self.sync()
        self.lacks_receipt = False
        if self._observer is not None:
            with self._checkpoint_lock:
                self._report_unlisted_rows()

    def begin_commit(
        self,
        batch: Sequence[RowChange],
        sync: SyncFile,
        on_end: Callable[[StorageError | None], None],
    ) -> None:
        """Start to apply a batch, like `apply`, but do not wait for the disk.

        ``sync`` is called to sync the log, and then ``on_end`` is called with None or the error. If
        this method raises, ``on_end`` is not called. A checkpoint that starts in the meantime
        blocks in its own thread until the commit has finished.
        """

        def end(error: OSError | None) -> None:
            failure = None
            if error is None:
                self._make_visible(batch, hint_growth)
                if self._observer is not None:
                    self._observer.on_logged(batch, self._log.end)
            else:
                failure = self._log.take_back(error)
            self._write_lock.release()
            on_end(failure)

        # The lock stays held until `end` runs, which may be after this method has returned.
        self._write_lock.acquire()
        try:
            unsynced, hint_growth = self._append(batch)
            if unsynced is not None:
                sync(unsynced, end)
        except BaseException:
            self._write_lock.release()
            raise
        # The log has returned no file to sync, because the durability setting does not require it.
        if unsynced is None:
            end(None)

    def _append(self, batch: Sequence[RowChange]) -> tuple[int | None, tuple[int, int]]:
        """Append a batch to the log. Return the file to sync, and the result of `_hint_growth`."""
        assert all(map(_key_of, batch)), "keys are not empty"
        # Count first, because counting can fail, and a logged batch must become visible.
        hint_growth = self._hint_growth(batch)
        return self._log.append(self._sequence + 1, batch), hint_growth

    def _make_visible(self, batch: Sequence[RowChange], hint_growth: tuple[int, int]) -> None:
        """Add a logged batch to the recent memtable, and count the batch and its hints."""
        hints, hint_bytes = hint_growth
        with self._visibility_lock:
            self._recent.put(batch)
            self._sequence += 1
            self._hints += hints
            self._hint_bytes += hint_bytes

    def _hint_growth(self, batch: Sequence[RowChange]) -> tuple[int, int]:
        """Return the net change in the number of hints and in their size that the batch causes."""
        # Looking up every hint is affordable, because there are usually few of them.
        if Space.HINTS not in map(_space_of, batch):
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
            with self._write_lock:
                self._log.sync()

    # --- checkpoints: any thread ------------------------------------------------------------

    def checkpoint(self, rows: int = STEP_ROWS) -> bool:
        """See `Engine.checkpoint`. After the rows have been moved, steps may compact the file."""
        with self._checkpoint_lock:
            log_bytes_max = min(COMPACTING_LOG_BYTES_MAX, self.log_bytes_max)
            if self._is_compacting and self._log.size_bytes < log_bytes_max:
                self._compact(rows)
                return self._is_compacting
            # An empty full memtable means that no checkpoint is under way, so start one if needed.
            if not self._full.batches:
                if not self._recent.batches:
                    return False
                self._begin_checkpoint()
            if not self._moved_rows and self._durability != "commit":
                # Sync the log before the first row moves. Steps move rows in table order, so a
                # power failure could otherwise keep a record and lose its index entries.
                self._log.sync_full()
            if not self._step:  # Otherwise, the previous step failed and is retried.
                self._step = _next_step(self._to_move, rows)
            if self._step:
                self._move_step()
                return True
            self._end_checkpoint()
            return self._is_compacting

    def _begin_checkpoint(self) -> None:
        """Switch to a new segment and a new memtable."""
        if self.disk_space(PREPARING_FREE_BYTES_MIN) is DiskSpace.ALL:
            self._log.prepare_segment()
        with self._write_lock:
            self._log.begin_segment()
            self._set_full()
            if self._observer is not None:
                self._observer.on_checkpoint_start()

    def _move_step(self) -> None:
        """Move the rows of `_step` from the full memtable into the tables."""
        # A scrub that has already passed some of these rows must count their changes.
        with self.scrub.following(self._step):
            self._tables.apply(self._step)
        self._moved_rows += len(self._step)
        # Drop the rows in small groups, because scans have to wait for the lock.
        for first in range(0, len(self._step), DROPPED_ROWS):
            with self._visibility_lock:
                self._full.drop_moved(self._step[first : first + DROPPED_ROWS])
        self._step = []
        # SQLite's own log stores whole pages, up to 8 KB per row. If it grew large, syncing it
        # would delay the commits of every process that writes to this disk.
        self._tables.checkpoint()

    def _end_checkpoint(self) -> None:
        """Drop the full segments and the full memtable, whose rows are all in the tables."""
        # Store the sequence number last. A restart before this point moves all rows again.
        self._tables.sync(self._full_sequence)
        self._recovered = []
        if self._observer is not None:
            self._observer.on_checkpoint_end()
            self._report_unlisted_rows()
        self._log.drop_full()
        self._moved_rows = 0
        with self._visibility_lock:
            self._full = Memtable()
        self._is_compacting = self._tables.needs_compacting(has_room=self._has_room)

    @property
    def _has_room(self) -> bool:
        return self.disk_space() is DiskSpace.ALL

    def _compact(self, rows: int) -> None:
        is_idle = self._sequence == self._compacted_at
        self._compacted_at = self._sequence
        self._tables.compact(rows, has_room=self._has_room, is_idle=is_idle)
        self._tables.checkpoint()
        self._is_compacting = self._tables.needs_compacting(has_room=self._has_room)

    @property
    def keeps_replaced_rows(self) -> bool:
        """Whether the tables need `reclaim_space`, because they do not reuse a row's space."""
        return not isinstance(self._tables, SqliteTables)

    def should_reclaim_space(self) -> bool:
        """Return whether `reclaim_space` has work, without blocking."""
        assert self.keeps_replaced_rows
        return self._tables.needs_compacting(has_room=self._has_room)

    def reclaim_space(self) -> None:
        """Start to drop the replaced rows from the tables' files, even if the log is empty."""
        with self._checkpoint_lock:
            self._tables.compact(STEP_ROWS, has_room=self._has_room, is_idle=False)

    def _set_full(self) -> None:
        """Hand the recent memtable to the next checkpoint, and start an empty recent memtable."""
        with self._visibility_lock:
            # The order matters, because `get` takes no lock and reads the recent memtable first.
            self._full = self._recent
            self._recent = Memtable()
        self._full_sequence = self._sequence
        self._to_move = self._full.changes()
        self._full_rows, self._moved_rows = len(self._full), 0

    def close(self) -> None:
        """Close the files. Rows in the log are moved to the tables after the engine is reopened."""
        # A failure is harmless, because the previous mark is still a valid lower bound.
        with suppress(StorageError):
            self.sync()
            self._tables.mark_closed(self._sequence)
        self._log.close()
        self._tables.close()

    def _check(self) -> None:
        """Check the counts, for tests. This takes O(rows), and requires an empty log."""
        self._tables._check()
        assert not self._full.batches + self._recent.batches, "some is in the log"
        assert self._tables.total(Space.HINTS) == (self._hints, self._hint_bytes)
        assert self._tables.sequence == self._sequence


def sync_blocking(file: int, on_end: Callable[[OSError | None], None], /) -> None:
    """A `SyncFile` that blocks the calling thread."""
    failure = None
    try:
        sync_data(file)
    except OSError as error:
        failure = error
    on_end(failure)


def _next_step(changes: Iterator[RowChange], rows: int) -> list[RowChange]:
    """Take the next changes from the iterator, as much work as writing ``rows`` small rows.

    Returns an empty list if no changes remain.
    """
    step = []
    for change in changes:
        step.append(change)
        rows -= 1 + len(change.value or b"") // ROW_BYTES
        if rows <= 0:
            break
    return step
