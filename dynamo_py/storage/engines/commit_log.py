"""The commit log, which makes a batch durable long before a checkpoint moves it into the tables.

A commit appends its batch to a file, and syncs that file. The log consists of several files, called
*segments*. The current segment receives new batches. A second segment may be *full*, which means
that a checkpoint is moving its batches into the tables. The remaining segments are spares. When the
checkpoint finishes, the full segment becomes a spare too.

A segment is a sequence of records:

    sequence (8 bytes) | length (4) | CRC-32 of both and of the payload (4) | payload: the changes

Batches are numbered consecutively across all segments. A segment is emptied once its batches are in
the tables, and filled with zeros before it is reused. The data that follows an invalid record
therefore shows what happened:

    valid, valid, torn, zeros             the last write was interrupted, and never acknowledged
    valid, damaged, valid, valid, zeros   a batch is lost; recovery reports it and continues

Zeros are written ahead of the records, because a sync takes 50% longer if it also has to store a
new file length.

`CommitLog.append` does not sync. It returns the file descriptor, which the caller must sync in a
thread or through io_uring. Calls must not overlap, except that `CommitLog.drop_full` may run
concurrently with any other call.

A *run* is a set of rows that bypasses the log, and goes straight into the tables. The log only
marks its start, and has a *receipt* once the tables have the run on disk.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import Any, NamedTuple
from zlib import crc32

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.runtime.large_values import encode_in_segments
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command
from dynamo_py.runtime.process_limits import explanation, msgpack_encode
from dynamo_py.storage.durable_files import rewrite, sync_data, sync_directory, sync_file
from dynamo_py.storage.engine import DamagedStore, RowChange, Space

AHEAD_BYTES = 256 * 1024
"""Number of zero bytes that are preallocated in a new segment, or when a segment has to grow."""

PREPARED_BYTES_MAX = 32 * 1024 * 1024
"""Maximum number of zero bytes that are preallocated in a segment before it receives batches."""

SPARE_MAX = 2
"""Number of empty segments that are kept: the next segment, and one more."""

FOUND_MAX = 4
"""Maximum number of segments that killed processes may leave behind. If there are more, all batches
should be moved into the tables at startup, because a short-lived process never runs a checkpoint.
"""

ZEROS_PER_BATCH = 64 * 1024
"""Maximum number of zero bytes preallocated per batch, however large its values are. Writing more
zeros would take longer than syncing the new file length."""

PAGE_BYTES = 4096
"""Zeros are written one page at a time. Linux caches the data of one write call as a single unit.
Syncing a few bytes of a large unit is slower, and counts as writing the whole unit."""

_NUMBERS = Struct("<QI")
_SUM = Struct("<I")
_ARRAY = Struct(">BI")
"""The header of a MessagePack array: the byte 0xDD, followed by the number of items."""
_HEAD_BYTES = _NUMBERS.size + _SUM.size

_LOST_BATCHES_MAX = 1 << 24
"""Maximum gap in batch numbers after a damaged region. No segment can hold this many batches."""

_encode = msgpack_encode()
_decode = msgspec.msgpack.Decoder(list[RowChange]).decode
decode_row = msgspec.msgpack.Decoder(RowChange).decode
"""Decodes one of the results of `encoded_rows`."""

RUN_START = RowChange(Space.META, -1, b"run start", None)
"""The first change of a run's batch, from which a restart learns that a receipt is due."""
RUN_RECEIPT = RowChange(Space.META, -1, b"run", None)
"""The first change of the batch after a run. It removes a row that never exists.

The log cannot replay a run. The tables therefore store the run's batch number, and this change
proves that they once had it. If either the tables or the log are outdated, the other shows it."""

log = get_logger("dynamo_py.storage.engines.commit_log")


LogPosition = tuple[int, int]
"""The number of a segment, and an offset in its file."""


class LoggedBatch(NamedTuple):
    """A batch that was read from the log during recovery."""

    sequence: int
    changes: list[RowChange]
    follows_damage: bool
    """Whether the batch directly follows a damaged region of its file."""
    end: LogPosition


class _Record(NamedTuple):
    """A record in a segment whose checksum is valid."""

    sequence: int
    payload: memoryview
    end: int
    """The offset of the next record."""


class _Segment:
    """One file of the log. It stays open, so that a commit never needs a new file descriptor."""

    def __init__(self, path: Path) -> None:
        self.path = path
        suffix = path.suffix[1:]
        self.number = int(suffix) % 2**32 if suffix.isdecimal() else 0
        """The number in the file's name. A renamed file only makes inline reads ask the node."""
        self.file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self.size_bytes = 0
        """The offset at which the next record will be written."""
        self.length_bytes = os.fstat(self.file).st_size
        """The length of the file, including the zeros after the records."""
        self.batches_count = 0
        """The number of batches that were appended."""

    def append(self, parts: Sequence[bytes]) -> None:
        """Append a record. The end offset advances only after the whole record is written."""
        if _is_deleted(self.file):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        record_bytes = sum(map(len, parts))
        end = self.size_bytes + record_bytes
        try:
            _write(self.file, parts, self.size_bytes)
            if end > self.length_bytes:
                # The file has had to grow. After a small record, preallocate for the next ones.
                ahead_bytes = AHEAD_BYTES if record_bytes < ZEROS_PER_BATCH else 0
                self._write_zeros(end, end + ahead_bytes)
                self.length_bytes = end + ahead_bytes
        except OSError:
            # Erase the partial record. It takes disk space, and would look like damage if a shorter
            # record were written over it.
            with suppress(OSError):
                os.ftruncate(self.file, self.length_bytes)
                self._write_zeros(self.size_bytes, min(end, self.length_bytes))
            raise
        self.size_bytes = end
        self.batches_count += 1

    def lengthen(self, length_bytes: int) -> None:
        """Extend the file with zeros to ``length_bytes``, and sync it."""
        # Work in pieces, so that a concurrent commit's sync waits for at most one piece.
        while self.length_bytes < length_bytes:
            end = min(self.length_bytes + AHEAD_BYTES, length_bytes)
            self._write_zeros(self.length_bytes, end)
            sync_file(self.file)
            self.length_bytes = end

    def _write_zeros(self, start: int, end: int) -> None:
        while start < end:
            size_bytes = min(PAGE_BYTES - start % PAGE_BYTES, end - start)
            _write(self.file, (bytes(size_bytes),), start)
            start += size_bytes

    def empty(self) -> None:
        """Remove all records, and sync the file."""
        os.ftruncate(self.file, 0)
        sync_file(self.file)
        self.size_bytes = self.length_bytes = self.batches_count = 0

    def _read(self) -> bytes:
        try:
            return self.path.read_bytes()
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            # A read error may be temporary. Raising `DamagedStore` itself would make the node set
            # its store aside, so it is only the cause of the error.
            raise StorageError(
                f"{self.path} could not be read ({error.strerror}): check its disk. If the error"
                " stays, copy the intact rows with"
                f" {command('salvage', self.path.parent, 'NEW_DIR')}"
            ) from DamagedStore(str(error))

    def batches(self, after: int) -> Iterator[LoggedBatch]:
        """Yield the segment's valid batches in order, skipping damaged batches.

        After a damaged region, only batches with a number above ``after`` are accepted.
        """
        content = self._read()
        record = _record_at(content, 0)
        at = 0  # The offset after the last valid record.
        last = 0  # The batch number of that record.
        while True:
            follows_damage = record is None
            if follows_damage:
                record = _next_record(content, at, max(last, after))
            if record is None:
                return
            last, payload, at = record
            self.size_bytes = at
            yield LoggedBatch(last, _decode(payload), follows_damage, (self.number, at))
            record = _record_at(content, at)
            # Batch numbers only increase, so treat any other record as damage.
            if record is not None and record.sequence <= last:
                record = None


def _is_deleted(file: int) -> bool:
    """Return whether an open file has no name any more, so that writes to it would be lost."""
    # Avoid fstat if possible. Once a file's times have been read, Linux 6.13 and later give its
    # next write an exact time, and the sync may then have to write the inode too.
    try:
        if not os.readlink(f"/proc/self/fd/{file}").endswith(" (deleted)"):
            return False
    except OSError:
        pass  # This system has no /proc.
    return not os.fstat(file).st_nlink


def _record_at(content: bytes, at: int) -> _Record | None:
    """Return the record at the offset ``at``, or None if there is no valid record there."""
    start = at + _HEAD_BYTES
    if start > len(content):
        return None
    sequence, length = _NUMBERS.unpack_from(content, at)
    # Batches are numbered from 1, so a 0 comes from the preallocated zeros.
    if not sequence or start + length > len(content):
        return None
    payload = memoryview(content)[start : start + length]
    (sum_,) = _SUM.unpack_from(content, at + _NUMBERS.size)
    if sum_ != crc32(payload, crc32(content[at : at + _NUMBERS.size])):
        return None
    return _Record(sequence, payload, start + length)


def _next_record(content: bytes, at: int, after: int) -> _Record | None:
    """Find the first valid record after the damage at offset ``at``, numbered above ``after``."""

    def record_at(start: int) -> _Record | None:
        record = _record_at(content, start)
        return record if record and after < record.sequence <= after + _LOST_BATCHES_MAX else None

    end = len(content.rstrip(b"\0"))
    if at >= end:
        return None
    if at + _HEAD_BYTES <= len(content):
        # The length field is usually intact. If it is, do not search inside the damaged record,
        # because a value can contain bytes that look like a record.
        _, length = _NUMBERS.unpack_from(content, at)
        if record := record_at(at + _HEAD_BYTES + length):
            return record
    # Otherwise, search for a plausible batch number. It has eight bytes, little-endian, and is at
    # most 2**24 above ``after``. So any three low bytes are followed by one of at most two values
    # for the five high bytes. The pattern skips eight zeros, which are no number.
    highs = {(number >> 24).to_bytes(5, "little") for number in (after, after + _LOST_BATCHES_MAX)}
    numbers = re.compile(rb"(?s)(?!\0{8})(?=...(?:%s))" % b"|".join(map(re.escape, sorted(highs))))
    for found in numbers.finditer(content, at + 1, end + _NUMBERS.size):
        if record := record_at(found.start()):
            return record
    return None


def segment_path(store: Path, number: int | str) -> Path:
    """Return the path of one segment of a store's log."""
    return store.with_name(f"{store.name}.log.{number}")


def segment_paths(store: Path) -> list[Path]:
    """Return the segment files that belong to a store's main file. Raises `OSError`."""
    prefix = f"{store.name}.log."
    return sorted(path for path in store.parent.iterdir() if path.name.startswith(prefix))


class CommitLog:
    """The commit log of one store, kept in files next to the store's main file.

    Its methods raise `StorageError` or a subclass.
    """

    def __init__(self, store: Path, *, is_synced: bool) -> None:
        """Open the existing segment files. Call `recover` before any other method.

        If ``is_synced`` is True, the caller must sync each batch after appending it.
        """
        self._store = store
        self._is_synced = is_synced
        self._end_before = 0
        """The offset of the last appended batch, for `take_back`."""
        self._files: list[int] = []
        self._found: list[_Segment] = []
        """Segments left by an earlier process, whose batches are not in the tables yet."""
        self._full: _Segment | None = None
        """The segment that the current checkpoint is moving into the tables."""
        self._spare: list[_Segment] = []
        """Empty segments."""
        self.complete_until: int | None = None
        """The number of the last batch before the first loss that `recover` found, or None."""
        self.has_lost_run = False
        """Whether `recover` found a `RUN_RECEIPT` for a run that the tables lack."""
        self.lost_batches = 0
        """The number of batches that `recover` found to be lost."""
        with self._translating():
            self._found += map(self._opened, segment_paths(store))

    def first_sequence(self) -> int:
        """Return the number of the oldest intact batch, or 0. Call this only before `recover`."""
        with self._translating():
            firsts = (next(segment.batches(0), None) for segment in self._found)
            return min((first.sequence for first in firsts if first), default=0)

    def recover(self, after: int, closed_at: int = 0) -> Iterator[LoggedBatch]:
        """Yield the batches with numbers above ``after``, in order. You must consume all of them.

        ``closed_at`` is the number of a batch that is known to have been on disk. Without it, a log
        that has lost its end looks like a log whose last write was interrupted.

        Raises `DamagedStore`, without changing anything, if the tables contain no batch but the log
        starts at a later batch. That means that the tables were lost.

        Damaged batches are skipped and logged, and `complete_until` is set. In that case, the
        caller must move all batches into the tables and call `drop_full` before it appends.
        """
        with self._translating():
            in_order = self._by_first_batch(after)
            first_sequences = {sequence for sequence, _ in in_order}
            has_tables = after > 0
            needed: list[_Segment] = []
            for _, segment in in_order:
                for batch in segment.batches(after):
                    if batch.sequence <= after:
                        continue  # This batch is already in the tables.
                    # ``after`` is always the last yielded number, so a higher one means a gap.
                    if batch.sequence > after + 1:
                        if after + 1 in first_sequences:
                            break  # An earlier recovery stopped here, and reused the numbers.
                        if not (has_tables or batch.follows_damage):
                            raise DamagedStore(
                                f"{self._store} is lost, or was emptied: it has no batch, and its"
                                f" log goes on at {batch.sequence}"
                            )
                        # For the report, find the file that should have had the lost batches.
                        is_in_this_segment = batch.follows_damage or not needed
                        damaged = segment if is_in_this_segment else needed[-1]
                        self._report_lost(damaged.path, after, batch.sequence - 1)
                    after = batch.sequence
                    self._check_receipt(batch, closed_at)
                    if segment not in needed:
                        needed.append(segment)
                    yield batch
            # The log ends before a batch that is known to have been on disk.
            if after < closed_at:
                self._report_lost(needed[-1].path if needed else self._path("*"), after, closed_at)
            self._prepare_appending(needed)

    def _by_first_batch(self, after: int) -> list[tuple[int, _Segment]]:
        """Return the found segments that have batches, in order, each with its first number."""
        numbered = []
        for segment in self._found:
            if first := next(segment.batches(after), None):
                numbered.append((first.sequence, segment))
        return sorted(numbered, key=itemgetter(0))

    def _prepare_appending(self, needed: list[_Segment]) -> None:
        """Keep the ``needed`` segments, turn the others into spares, and start a new segment."""
        for segment in self._found:
            if segment not in needed:
                segment.empty()
                self._spare.append(segment)
        # If an earlier process failed to sync them, the batches may be only in the page cache.
        for segment in needed:
            rewrite(segment.path, segment.size_bytes)
        self._found = needed
        while len(self._spare) < SPARE_MAX:
            self._spare.append(self._new_segment())
        self._remove_surplus()
        self._segment = self._spare.pop()
        self._segment.lengthen(AHEAD_BYTES)

    @property
    def is_scattered(self) -> bool:
        """Whether `recover` found batches in more than `FOUND_MAX` segments."""
        return len(self._found) > FOUND_MAX

    def _remove_surplus(self) -> None:
        """Delete surplus empty segments, which killed processes have left behind.

        Their descriptors stay open until `close`, because another thread may be syncing them.
        """
        while len(self._spare) > SPARE_MAX:
            self._spare.pop(0).path.unlink(missing_ok=True)

    def _check_receipt(self, batch: LoggedBatch, closed_at: int) -> None:
        """Report a loss if ``batch`` is the receipt of a run that the tables do not have.

        The tables store each run's number as ``closed_at`` before the receipt is logged. If
        ``closed_at`` is lower, the tables are therefore older than the run.
        """
        run = batch.sequence - 1
        if run > closed_at and RUN_RECEIPT in batch.changes[:1]:
            self.has_lost_run = True
            self._report_lost(self._store, run - 1, run)

    def _report_lost(self, path: Path, after: int, last: int) -> None:
        """Count and log the loss of the batches numbered from ``after`` + 1 to ``last``."""
        self.lost_batches += last - after
        if self.complete_until is None:
            self.complete_until = after
        log.error(
            "commit log damaged: acknowledged writes are lost on this node; check its disk."
            " Other nodes that have copies fill them in again",
            file=str(path),
            batches_lost=last - after,
            after_batch=after,
        )

    def _new_segment(self) -> _Segment:
        number = 0
        while (path := self._path(str(number))).exists():
            number += 1
        segment = self._opened(path)
        sync_directory(path.parent)
        return segment

    def _opened(self, path: Path) -> _Segment:
        segment = _Segment(path)
        self._files.append(segment.file)
        return segment

    def _path(self, number: str) -> Path:
        return segment_path(self._store, number)

    def _needed(self) -> list[_Segment]:
        return [*self._full_segments(), self._segment]

    def _full_segments(self) -> list[_Segment]:
        """Return the segments that `drop_full` will drop."""
        full = self._full  # Read it once, because a checkpoint may drop it at any time.
        return self._found if full is None else [*self._found, full]

    @property
    def size_bytes(self) -> int:
        """The total size of the batches that are not in the tables yet."""
        return self.full_bytes + self._segment.size_bytes

    @property
    def full_bytes(self) -> int:
        """The total size of the segments that the current checkpoint is moving into the tables."""
        return sum(segment.size_bytes for segment in self._full_segments())

    @property
    def end(self) -> LogPosition:
        """The position after the last appended batch."""
        return self._segment.number, self._segment.size_bytes

    def append(self, sequence: int, changes: Sequence[RowChange]) -> int | None:
        """Append a batch, and return the file descriptor to sync, or None if no sync is required.

        If this raises, the batch is not in the log.
        """
        try:
            payload = _encode_in_parts(changes)
            numbers = _NUMBERS.pack(sequence, sum(map(len, payload)))
            sum_ = crc32(numbers)
            for part in payload:
                sum_ = crc32(part, sum_)
            parts = (numbers + _SUM.pack(sum_), *payload)
        except MemoryError as error:
            raise StorageError(f"not written: {explanation(error)}") from error
        self._end_before = self._segment.size_bytes
        try:  # `_translating` is avoided here, because a context manager would slow every commit.
            self._segment.append(parts)
        except OSError as error:
            raise self._translated(error) from error
        return self._segment.file if self._is_synced else None

    def take_back(self, error: OSError) -> SyncFailed:
        """Remove the last batch after its sync failed, and return the error to report.

        The batch may still reappear after a restart.
        """
        self._segment.size_bytes = self._end_before
        return self._not_synced(self._segment, error)

    def sync(self) -> None:
        """Wait until all batches are on disk."""
        for segment in self._needed():
            self._sync(segment)

    def sync_full(self) -> None:
        """Wait until the batches of the full segment are on disk. Commits can continue."""
        if self._full is not None:
            self._sync(self._full)

    def prepare_segment(self) -> None:
        """Preallocate the next segment to about the size of the current one. This can be slow."""
        needed_bytes = min(self._segment.size_bytes, self._segment.batches_count * ZEROS_PER_BATCH)
        length_bytes = min(max(AHEAD_BYTES, needed_bytes), PREPARED_BYTES_MAX)
        with self._translating():
            self._spare[-1].lengthen(length_bytes)

    def begin_segment(self) -> None:
        """Mark the current segment as full, and switch to the next segment for new batches."""
        assert self._full is None, "one at a time"
        self._full, self._segment = self._segment, self._spare.pop()

    def drop_full(self) -> None:
        """Empty the full segment and the recovered segments, once the tables have their batches."""
        with self._translating():
            while self._found:
                # Empty the oldest first. If the process exits midway, before the tables have
                # recorded that they contain these batches, recovery still finds the newest batches.
                self._found[0].empty()
                self._spare.insert(0, self._found.pop(0))
            if self._full is not None:
                self._full.empty()
                self._spare.append(self._full)
                self._full = None
            self._remove_surplus()

    def close(self) -> None:
        """Close all segment files."""
        while self._files:
            os.close(self._files.pop())

    def _sync(self, segment: _Segment) -> None:
        try:
            sync_data(segment.file)
        except OSError as error:
            raise self._not_synced(segment, error) from error

    def _not_synced(self, segment: _Segment, error: OSError) -> SyncFailed:
        return SyncFailed(
            f"{segment.path} could not be synced to disk: restart the node ({error.strerror})"
        )

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._translated(error) from error

    def _translated(self, error: OSError) -> StorageError:
        """Convert an error of the operating system into a `StorageError` that says what to do."""
        log = self._path("*")
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return DiskFull(f"no room left to write {log}: free some space on its disk")
        if error.errno == errno.ENOENT:
            return StorageError(f"{log} is gone: check the disk, and restart the node")
        return StorageError(f"{log} could not be read or written ({error.strerror})")


def encoded_rows(changes: Sequence[RowChange]) -> list[bytes]:
    """Return each change as the log stores it. Together, they are the end of their batch.

    If any value is large, all results are empty, so that the value is not copied.
    """
    return [b""] * len(changes) if any(map(_is_large, changes)) else list(map(_encode, changes))


def _encode_in_parts(changes: Sequence[RowChange]) -> list[bytes]:
    """Encode changes as a list of buffers, in which each large value is included without copying.

    Copying a large value would block the event loop, even if another thread made the copy.
    """
    if max([len(change.value or b"") for change in changes], default=0) < LARGE_VALUE_BYTES:
        return [_encode(changes)]
    # Build the MessagePack array by hand. Each large value becomes a buffer of its own, and all the
    # bytes between two large values are joined into one buffer.
    parts: list[bytes] = []
    since_last_large = [_ARRAY.pack(0xDD, len(changes))]
    for change in changes:
        if change.value is not None and _is_large(change):
            encoded = encode_in_segments(_encode, partial(_with_value, change), change.value)
            parts += (b"".join((*since_last_large, encoded.before)), encoded.value)
            since_last_large = [encoded.after]
        else:
            since_last_large.append(_encode(change))
    return [*parts, b"".join(since_last_large)]


def _is_large(change: RowChange) -> bool:
    return change.value is not None and len(change.value) >= LARGE_VALUE_BYTES


def _with_value(change: RowChange, value: Any) -> RowChange:
    return msgspec.structs.replace(change, value=value)


def _write(file: int, parts: Sequence[bytes], at: int) -> None:
    """Write all parts consecutively at offset ``at``, continuing after a short write.

    Short writes occur if the disk is nearly full.
    """
    # Joining the parts first would copy large values, and block the event loop.
    written = _write_some(file, parts, at)
    size_bytes = sum(map(len, parts))
    while written < size_bytes:
        written += _write_some(file, (b"".join(parts)[written:],), at + written)


def _write_some(file: int, parts: Sequence[bytes], at: int) -> int:
    if hasattr(os, "pwritev"):  # Missing if Python was built for a macOS older than 11.
        return os.pwritev(file, parts, at)
    return os.pwrite(file, b"".join(parts), at)
