"""The commit log: makes a batch durable long before a checkpoint moves it into the tables.

A commit appends its batch to the end of one file, and that is synced. The log has several files,
its *segments*. One takes the new batches; another one is *full*, which is to say that a checkpoint
moves its batches into the tables; the others are spare. When the checkpoint is done, its segment
is spare as well.

A segment is a sequence of records:

    sequence (8 bytes) | length (4) | CRC-32 of both and of the payload (4) | payload: the changes

Batches are numbered without gaps, through all segments. A segment is emptied when its batches are
in the tables, and filled with zeros before it takes others. So a sound record behind one that is
not sound shows what has happened:

    sound, sound, torn, zeros             the last write was cut off: it was never acknowledged
    sound, damaged, sound, sound, zeros   a batch is lost; recovery reports it, and reads on

Zeros are there ahead of the records because a sync that has to store a new file length takes half
as long again.

`CommitLog.append` does not sync: it returns the file that its caller has to sync, in a thread or by
io_uring. Calls must not overlap, but `CommitLog.drop_full` may run beside any other.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Any, NamedTuple
from zlib import crc32

import msgspec

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.large_values import encode_in_segments
from dynamo_py.runtime.process_limits import explanation, msgpack_encode
from dynamo_py.storage.durable_files import rewrite, sync_directory
from dynamo_py.storage.durable_files import sync_file as sync_whole_file
from dynamo_py.storage.engine import DamagedStore, RowChange

AHEAD_BYTES = 256 * 1024
"""How far zeros are written ahead, in a new segment and in one that has become too short."""

PREPARED_BYTES_MAX = 16 * 1024 * 1024
"""For how much a segment has zeros at most before it takes batches."""

SPARE_MAX = 2
"""Empty segments that are kept: the next one, and one more."""

FOUND_MAX = 4
"""From more segments than these, each of a process that was killed, all batches should be moved
into the tables at the start: a process that ends soon makes no checkpoint."""

ZEROS_PER_BATCH = 64 * 1024
"""A segment gets no more zeros for a batch, however large its values are: they would take longer to
write than syncing the new length does."""

PAGE_BYTES = 4096
"""Zeros are written page by page. Linux keeps what one call writes in one piece, and syncing some
bytes of a large piece takes longer, and counts as writing all of it."""

_NUMBERS = Struct("<QI")
_SUM = Struct("<I")
_ARRAY = Struct(">BI")
"""The head of an array in MessagePack: 0xDD, and how many items follow."""
_HEAD_BYTES = _NUMBERS.size + _SUM.size

# macOS has no fdatasync.
sync_file: Callable[[int], None] = getattr(os, "fdatasync", sync_whole_file)

_LOST_BATCHES_MAX = 1 << 24
"""How far ahead the number behind a damaged place may be: more batches than a segment can hold."""

_encode = msgpack_encode()
_decode = msgspec.msgpack.Decoder(list[RowChange]).decode

log = get_logger(__name__)


class LoggedBatch(NamedTuple):
    """A batch that recovery has read."""

    sequence: int
    changes: list[RowChange]
    is_behind_damage: bool
    """Whether what is in front of it in its file is not sound."""


class _Record(NamedTuple):
    """A sound record of a segment."""

    sequence: int
    payload: memoryview
    end: int
    """Where the next record begins."""


class _Segment:
    """One file of the log. It stays open, so that a commit never needs a new file descriptor."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self.size_bytes = 0
        """Where the next record goes."""
        self.length_bytes = os.fstat(self.file).st_size
        """The file's length, with the zeros after the records."""
        self.batches_count = 0
        """How many batches were appended."""

    def append(self, parts: Sequence[bytes]) -> None:
        """Write a record at the end, which moves only once all of it is written."""
        if not os.fstat(self.file).st_nlink:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        record_bytes = sum(map(len, parts))
        end = self.size_bytes + record_bytes
        try:
            _write(self.file, parts, self.size_bytes)
            if end > self.length_bytes:
                ahead_bytes = AHEAD_BYTES if record_bytes < ZEROS_PER_BATCH else 0
                self._write_zeros(end, end + ahead_bytes)
                self.length_bytes = end + ahead_bytes
        except OSError:
            # What was written takes room, and would look like damage behind a shorter record.
            with suppress(OSError):
                os.ftruncate(self.file, self.length_bytes)
                self._write_zeros(self.size_bytes, min(end, self.length_bytes))
            raise
        self.size_bytes = end
        self.batches_count += 1

    def lengthen(self, length_bytes: int) -> None:
        """Write zeros up to this length, synced on return."""
        # Piece by piece: a commit that is synced meanwhile waits for one piece at most.
        while self.length_bytes < length_bytes:
            end = min(self.length_bytes + AHEAD_BYTES, length_bytes)
            self._write_zeros(self.length_bytes, end)
            sync_whole_file(self.file)
            self.length_bytes = end

    def _write_zeros(self, begin: int, end: int) -> None:
        while begin < end:
            size_bytes = min(PAGE_BYTES - begin % PAGE_BYTES, end - begin)
            _write(self.file, (bytes(size_bytes),), begin)
            begin += size_bytes

    def empty(self) -> None:
        """Remove all records, synced on return."""
        os.ftruncate(self.file, 0)
        sync_whole_file(self.file)
        self.size_bytes = self.length_bytes = self.batches_count = 0

    def batches(self, after: int) -> Iterator[LoggedBatch]:
        """The sound batches from the front. Those that are damaged are left out.

        Behind a damaged place, only numbers above ``after`` count.
        """
        content = self.path.read_bytes()
        record = _record_at(content, 0)
        at = last = 0
        while True:
            is_behind_damage = record is None
            record = record or _next_record(content, at, max(last, after))
            if record is None:
                return
            last, payload, at = record
            self.size_bytes = at
            yield LoggedBatch(last, _decode(payload), is_behind_damage)
            record = _record_at(content, at)
            if record is not None and record.sequence <= last:
                record = None


def _record_at(content: bytes, at: int) -> _Record | None:
    """The record that begins here, if it is sound."""
    begin = at + _HEAD_BYTES
    if begin > len(content):
        return None
    sequence, length = _NUMBERS.unpack_from(content, at)
    if not sequence or begin + length > len(content):
        return None
    payload = memoryview(content)[begin : begin + length]
    (sum_,) = _SUM.unpack_from(content, at + _NUMBERS.size)
    if sum_ != crc32(payload, crc32(content[at : at + _NUMBERS.size])):
        return None
    return _Record(sequence, payload, begin + length)


def _next_record(content: bytes, at: int, after: int) -> _Record | None:
    """The first sound record behind a place that is not sound, with a number above ``after``."""

    def record_at(begin: int) -> _Record | None:
        record = _record_at(content, begin)
        return record if record and after < record.sequence <= after + _LOST_BATCHES_MAX else None

    end = len(content.rstrip(b"\0"))
    if at >= end:
        return None
    if at + _HEAD_BYTES <= len(content):
        # Most often the length is sound. A value may hold what looks like a record, so nothing
        # within the damaged one is looked at then.
        _, length = _NUMBERS.unpack_from(content, at)
        if record := record_at(at + _HEAD_BYTES + length):
            return record
    # The numbers that may come differ in their lowest three bytes, and perhaps in one of the rest.
    highs = {(number >> 24).to_bytes(5, "little") for number in (after, after + _LOST_BATCHES_MAX)}
    numbers = re.compile(rb"(?s)(?!\0{8})(?=...(?:%s))" % b"|".join(map(re.escape, sorted(highs))))
    for found in numbers.finditer(content, at + 1, end + _NUMBERS.size):
        if record := record_at(found.start()):
            return record
    return None


class CommitLog:
    """The log of one store, in files beside it. Raises `StorageError` and its kinds."""

    def __init__(self, store: Path, *, is_synced: bool) -> None:
        """Opens the files that are there. Call `recover` before anything else.

        With ``is_synced`` each batch has to be synced when it is appended.
        """
        self._store = store
        self._is_synced = is_synced
        self._end_before = 0
        """Where the last batch begins, for `take_back`."""
        self._files: list[int] = []
        self._found: list[_Segment] = []
        """Segments of an earlier process whose batches are not in the tables yet."""
        self._full: _Segment | None = None
        """The segment that a checkpoint moves into the tables."""
        self._spare: list[_Segment] = []
        """Empty segments."""
        self.complete_until: int | None = None
        """After `recover`: the last batch before the first one that is lost; None if none is."""
        with self._translating():
            names = sorted(path.name for path in store.parent.iterdir())
            prefix = self._path("").name
            for name in names:
                if name.startswith(prefix):
                    self._found.append(self._opened(store.with_name(name)))

    def recover(self, after: int) -> Iterator[LoggedBatch]:
        """The batches with numbers above ``after``, in order. Read all of them.

        Raises `DamagedStore` if the tables have no batch, and the log goes on at a later one: then
        the tables are lost. Nothing was changed then.

        Damaged ones are left out, and reported. If there are any, `complete_until` is set: the
        caller then has to move all batches into the tables, and `drop_full`, before it appends.
        """
        with self._translating():
            firsts = [(next(segment.batches(after), None), segment) for segment in self._found]
            in_order = sorted(
                ((first.sequence, segment) for first, segment in firsts if first),
                key=lambda each: each[0],
            )
            begins = {sequence for sequence, _ in in_order}
            has_tables = after > 0
            needed: list[_Segment] = []
            for _, segment in in_order:
                for batch in segment.batches(after):
                    if batch.sequence <= after:
                        continue  # It is in the tables.
                    if batch.sequence > after + 1:
                        if after + 1 in begins:
                            break  # An earlier start has ended here, and given the numbers again.
                        if not (has_tables or batch.is_behind_damage):
                            raise DamagedStore(
                                f"{self._store} is lost, or was emptied: it has no batch, and its"
                                f" log goes on at {batch.sequence}"
                            )
                        is_here = batch.is_behind_damage or not needed
                        damaged = segment if is_here else needed[-1]
                        self._report_lost(damaged, after, batch.sequence - after - 1)
                    after = batch.sequence
                    if segment not in needed:
                        needed.append(segment)
                    yield batch
            for _, segment in firsts:
                if segment not in needed:
                    segment.empty()
                    self._spare.append(segment)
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
        """Whether `recover` has found batches in more than `FOUND_MAX` segments."""
        return len(self._found) > FOUND_MAX

    def _remove_surplus(self) -> None:
        """Remove empty segments that killed processes have left. Their files close with the rest:
        another thread may be syncing them."""
        while len(self._spare) > SPARE_MAX:
            self._spare.pop(0).path.unlink(missing_ok=True)

    def _report_lost(self, segment: _Segment, after: int, batches: int) -> None:
        if self.complete_until is None:
            self.complete_until = after
        log.error(
            "commit log damaged: acknowledged writes are lost on this node; check its disk."
            " Other nodes that have copies fill them in again",
            file=str(segment.path),
            batches_lost=batches,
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
        return self._store.with_name(f"{self._store.name}.log.{number}")

    def _needed(self) -> list[_Segment]:
        return [*self._full_segments(), self._segment]

    def _full_segments(self) -> list[_Segment]:
        """The segments that `drop_full` will drop."""
        full = self._full  # Read once: a checkpoint may drop it at any time.
        return self._found if full is None else [*self._found, full]

    @property
    def size_bytes(self) -> int:
        """Size of all batches that are not in the tables yet."""
        return self.full_bytes + self._segment.size_bytes

    @property
    def full_bytes(self) -> int:
        """Size of the part that the current checkpoint moves into the tables."""
        return sum(segment.size_bytes for segment in self._full_segments())

    def append(self, sequence: int, changes: Sequence[RowChange]) -> int | None:
        """Append a batch. Returns the file to be synced, if the log is synced with each batch.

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
        try:  # Not by `_translating`, whose context would cost time: each commit waits for this.
            self._segment.append(parts)
        except OSError as error:
            raise self._translated(error) from error
        return self._segment.file if self._is_synced else None

    def take_back(self, error: OSError) -> SyncFailed:
        """Remove the last batch, which could not be synced. A restart may still find it."""
        self._segment.size_bytes = self._end_before
        return self._not_synced(self._segment, error)

    def sync(self) -> None:
        """Wait until all batches are on disk."""
        for segment in self._needed():
            self._sync(segment)

    def prepare_segment(self) -> None:
        """Give the next segment zeros for as much as the current one has. This may take a while."""
        needed_bytes = min(self._segment.size_bytes, self._segment.batches_count * ZEROS_PER_BATCH)
        length_bytes = min(max(AHEAD_BYTES, needed_bytes), PREPARED_BYTES_MAX)
        with self._translating():
            self._spare[-1].lengthen(length_bytes)

    def begin_segment(self) -> None:
        """Make the current segment the full one, and append to the next."""
        assert self._full is None, "one at a time"
        self._full, self._segment = self._segment, self._spare.pop()

    def drop_full(self) -> None:
        """Drop what `recover` found and what `begin_segment` set apart: it is in the tables now."""
        with self._translating():
            while self._found:
                # The oldest first: if the process ends meanwhile, and the tables do not know yet
                # that they have these batches, the newest still count.
                self._found[0].empty()
                self._spare.insert(0, self._found.pop(0))
            if self._full is not None:
                self._full.empty()
                self._spare.append(self._full)
                self._full = None
            self._remove_surplus()

    def close(self) -> None:
        """Close the files."""
        while self._files:
            os.close(self._files.pop())

    def _sync(self, segment: _Segment) -> None:
        try:
            sync_file(segment.file)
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
        log = self._path("*")
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return DiskFull(f"no room left to write {log}: free some space on its disk")
        if error.errno == errno.ENOENT:
            return StorageError(f"{log} is gone: check the disk, and restart the node")
        return StorageError(f"{log} could not be read or written ({error.strerror})")


def _encode_in_parts(changes: Sequence[RowChange]) -> list[bytes]:
    """The encoded changes. Large values are parts of their own, and not copied.

    A copy would hold up the event loop, also when a thread makes it.
    """
    if max([len(change.value or b"") for change in changes], default=0) < LARGE_VALUE_BYTES:
        return [_encode(changes)]
    parts: list[bytes] = []
    between = [_ARRAY.pack(0xDD, len(changes))]
    for change in changes:
        if change.value is not None and _is_large(change):
            encoded = encode_in_segments(_encode, partial(_with_value, change), change.value)
            parts += (b"".join((*between, encoded.before)), encoded.value)
            between = [encoded.after]
        else:
            between.append(_encode(change))
    return [*parts, b"".join(between)]


def _is_large(change: RowChange) -> bool:
    return change.value is not None and len(change.value) >= LARGE_VALUE_BYTES


def _with_value(change: RowChange, value: Any) -> RowChange:
    return msgspec.structs.replace(change, value=value)


def _write(file: int, parts: Sequence[bytes], at: int) -> None:
    """Write all parts in a row: a disk that is nearly full takes only some of it at first."""
    # Not joined beforehand: that would copy large values, and keep the event loop waiting.
    written = os.pwritev(file, parts, at)
    size_bytes = sum(map(len, parts))
    while written < size_bytes:
        written += os.pwritev(file, (b"".join(parts)[written:],), at + written)
