"""Reads one committed record of a running store, in the caller's thread.

1. Check that the node admits readers.
2. If the key's slot has not changed since this process last read the key, use that record.
3. Otherwise, follow the slot's chain. If it has the key, read the row from the commit log.
4. Otherwise, read the row from the tables, and check that they have not changed meanwhile.
5. Check that the node still holds its lock. If so, no other node can have changed the record.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from ctypes import CDLL, get_errno
from errno import EWOULDBLOCK
from fcntl import LOCK_NB, LOCK_SH
from pathlib import Path
from zlib import crc32

from mmh3 import mmh3_x64_128_utupledigest as hash_pair

from dynamo_py.ring import partition_of, position_of
from dynamo_py.storage.directory import INDEX_FILE
from dynamo_py.storage.engines.commit_log import decode_row, segment_path
from dynamo_py.storage.inline_reads import index_file as layout
from dynamo_py.storage.inline_reads.index_file import (
    CHECK_FACTOR,
    CHECK_REMAINDER,
    GENERATION,
    RING,
    UNKNOWN,
    Unknown,
)
from dynamo_py.storage.inline_reads.table_file import TableFile

CHAIN_ENTRIES_MAX = 64
"""Maximum number of entries that one read follows. Beyond that, asking the node is cheaper."""
SLOW_READ_S, SLOW_DISK_S = 0.25, 30.0
"""After a read that takes longer than `SLOW_READ_S`, uncached gets go to the node for
`SLOW_DISK_S`. No timeout can end a read in the caller's thread."""
CACHE_BYTES_MAX = 8 * 1024 * 1024
"""Size of a reader's cached records at which it discards them all."""
CACHED_RECORD_BYTES_MAX = 64 * 1024
CACHE_OVERHEAD_BYTES = 250
"""The memory that a cached record takes in addition to its key and its bytes."""

# With access times, the first read after each write would make the next sync write the inode too.
_READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | getattr(os, "O_NOATIME", 0)
_TRY_SHARED = LOCK_SH | LOCK_NB
# `fcntl.flock` would raise an exception each time, which takes a tenth of a get's time.
_flock: Callable[[int, int], int] = CDLL(None, use_errno=True).flock


class _OpenFile:
    """A file that is closed with its last reference, and so never during another thread's read."""

    descriptor = -1
    _close = staticmethod(os.close)  # The module may be gone when the interpreter exits.

    def __init__(self, path: Path) -> None:
        self.descriptor = os.open(path, _READING)

    def __del__(self) -> None:
        if self.descriptor >= 0:
            self._close(self.descriptor)


class StoreReader:
    """Reads the files of one run of a node. Thread-safe, but not usable after a fork."""

    def __init__(self, store: Path, monotonic: Callable[[], float]) -> None:
        """Open the index next to a store's main file. Raises `OSError` if there is no valid one."""
        self._store = store
        self._monotonic = monotonic
        self._slow_until_s = monotonic()
        self._index = _OpenFile(store.with_name(INDEX_FILE))
        status = os.fstat(self._index.descriptor)
        # Root must not trust files that another user controls.
        if status.st_uid != os.geteuid() or status.st_size < layout.MAPPED_BYTES:
            raise OSError("the index is incomplete, or belongs to another user")
        memory = mmap.mmap(self._index.descriptor, layout.MAPPED_BYTES, access=mmap.ACCESS_READ)
        self._words = words = memoryview(memory).cast("Q")
        if words[layout.FORMAT] != layout.INDEX_FORMAT:
            raise OSError("the index is not ready, or has another format")
        name = memory[layout.NAME_OFFSET : layout.NAME_OFFSET + words[layout.NAME_BYTES]]
        self.node_name = name.decode(errors="replace")
        self._partitions = layout.number_in(words[layout.PARTITIONS])
        self._tables = TableFile(store, words[layout.TABLES_INODE])
        self._segments: dict[int, _OpenFile] = {}
        self._cache: dict[bytes, tuple[bytes | None, int, int, int]] = {}
        """Each key's record, its slot, and the slot's value and the generation before the read."""
        self._cache_bytes = 0

    def read(self, key: bytes, ring_digest: int) -> bytes | Unknown | None:
        """Return the latest committed record of a routing key, or None if it has none."""
        words = self._words
        generation = words[GENERATION]
        if generation % CHECK_FACTOR != CHECK_REMAINDER or words[RING] != ring_digest:
            return UNKNOWN
        record: bytes | Unknown | None
        cached = self._cache.get(key)
        if cached is not None and words[cached[1]] == cached[2] and generation == cached[3]:
            record = cached[0]
        else:
            record = self._read_and_cache(key, generation)
        return record if self.is_current() and words[GENERATION] == generation else UNKNOWN

    def is_current(self) -> bool:
        """Return whether the node still runs. Once it does not, this reader is useless."""
        is_locked = _flock(self._index.descriptor, _TRY_SHARED) < 0 and get_errno() == EWOULDBLOCK
        return is_locked and self._words[layout.FORMAT] != 0

    def _read_and_cache(self, key: bytes, generation: int) -> bytes | Unknown | None:
        hashed = hash_pair(key)[0]
        slot = layout.FIRST_SLOT + hashed % layout.SLOTS
        version, started_s = self._words[slot], self._monotonic()
        if started_s < self._slow_until_s:
            return UNKNOWN
        try:
            newest = layout.number_in(version)
            record = self._read_files(key, hashed >> layout.TAG_SHIFT, newest)
        except OSError:
            record = UNKNOWN
        if (ended_s := self._monotonic()) - started_s > SLOW_READ_S:
            self._slow_until_s = ended_s + SLOW_DISK_S
        if record is not UNKNOWN and (size_bytes := len(record or b"")) <= CACHED_RECORD_BYTES_MAX:
            self._cache_bytes += len(key) + size_bytes + CACHE_OVERHEAD_BYTES
            if self._cache_bytes > CACHE_BYTES_MAX:
                self._cache, self._cache_bytes = {}, 0
            self._cache[key] = record, slot, version, generation
        return record

    def _read_files(self, key: bytes, tag: int, number: int) -> bytes | Unknown | None:
        """Look for a key in the chain that starts at the entry ``number``, then in the tables."""
        words, followed = self._words, 0
        while number >= layout.number_in(words[layout.FIRST_LOGGED]):
            position = layout.entry_offset(number)
            entry = os.pread(self._index.descriptor, layout.ENTRY_BYTES, position)
            fields = entry[: layout.ENTRY.size]
            followed += 1
            # The entry may be overwritten, missing after a full disk, or damaged.
            if entry != layout.with_checksum(number, fields) or followed > CHAIN_ENTRIES_MAX:
                return UNKNOWN
            number, its_tag, segment, offset, size_bytes, checksum = layout.ENTRY.unpack(fields)
            if its_tag == tag:
                return self._read_log(key, segment, offset, size_bytes, checksum)
        # The version must be read after `FIRST_LOGGED`, so that these tables have the moved rows.
        version = words[layout.TABLES_VERSION]
        if version % CHECK_FACTOR != CHECK_REMAINDER:
            return UNKNOWN
        record = self._tables.read(partition_of(position_of(key), self._partitions), key, version)
        return record if words[layout.TABLES_VERSION] == version else UNKNOWN

    def _read_log(
        self, key: bytes, segment: int, offset: int, size_bytes: int, checksum: int
    ) -> bytes | Unknown | None:
        file = self._segments.get(segment)
        if file is None:
            file = self._segments[segment] = _OpenFile(segment_path(self._store, segment))
        row = os.pread(file.descriptor, size_bytes, offset)
        # The checksum also fails if a checkpoint has emptied the segment since the entry was read.
        if not row or crc32(row) != checksum:
            return UNKNOWN
        change = decode_row(row)
        return change.value if change.key == key else UNKNOWN
