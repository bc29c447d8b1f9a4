"""A RocksDB database as an ordered map of bytes: its settings, its errors and its threads.

This is the only module that calls ``rocksdict``, always in raw mode, which never unpickles. Only
some of its calls release the global interpreter lock (GIL):

    release it    a get of a list of keys, syncing the log, a manual compaction
    hold it       a get of one key, a write, every call of an iterator

So threads get lists of keys, a write never waits inside RocksDB, and long scans use `read_ahead`.

After damage to its log or its manifest, RocksDB may silently open an earlier state. The file
``store.rocksdb-synced`` therefore has the number of a write that is known to have been on disk. It
is a lower bound, so it needs no sync, and is ignored if it fails its own check.
"""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import Struct
from typing import Literal

import rocksdict

from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.runtime.observability.table_usage import TableUsage
from dynamo_py.runtime.process_limits import explanation, files_max
from dynamo_py.storage.durable_files import sync_directory
from dynamo_py.storage.engine import SCAN_BYTES_MAX, DamagedStore, KeyRange
from dynamo_py.storage.engines.rocksdb.space import write_buffer_bytes
from dynamo_py.storage.engines.sqlite_file import marked_damage

BLOCK_CACHE_BYTES = 48 * 1024 * 1024
"""Size of the cache for all blocks. It includes indexes and filters, which grow with the store."""
OPEN_FILES_MAX = 4096
"""Maximum number of open files. RocksDB gets at most a quarter of the process's limit."""
STALL_POLL_S, STALL_POLLS_MAX = 0.01, 6000
"""How a write waits while flushes or compactions are behind. It fails after a minute."""
LOOKUP_THREADS, THREAD_KEYS_MIN = 8, 64
"""Maximum number of threads that share a list of keys, and minimum number of keys for each."""
SCANS_MAX = 16
"""Maximum number of concurrent scans for which reading ahead is tracked."""
PAGE_ROWS = 256
"""Number of rows that `RocksDatabase.rows` reads at a time."""

_SYNCED = Struct(">qq")
"""The number of a write, and its negation as a check."""
SKIPPED_ROWS_MAX = 64
"""Maximum number of consecutive deleted rows that an iterator without an upper bound steps over."""

StoredPage = tuple[list[tuple[bytes, bytes]], bool]


def _options(cache: rocksdict.Cache, buffer_bytes: int) -> rocksdict.Options:
    """Return the settings of the database, which keeps all its blocks in ``cache``."""
    blocks = rocksdict.BlockBasedOptions()
    blocks.set_format_version(5)  # A newer rocksdict must not change the disk format.
    blocks.set_block_cache(cache)
    # Filters have 10 bits per key. Indexes and filters grow with the store, so they are split into
    # small blocks that share the cache with the data.
    blocks.set_bloom_filter(10, False)
    blocks.set_cache_index_and_filter_blocks(True)
    blocks.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    blocks.set_partition_filters(True)
    blocks.set_pin_top_level_index_and_filter(True)
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(True)
    options = rocksdict.Options(raw_mode=True)
    options.set_block_based_table_factory(blocks)
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    # All sizes follow the memtable's, including the space that RocksDB preallocates for its log.
    options.set_write_buffer_size(buffer_bytes)
    options.set_target_file_size_base(buffer_bytes // 2)  # The unit of `read_ahead`.
    options.set_max_bytes_for_level_base(8 * buffer_bytes)
    options.set_max_manifest_file_size(buffer_bytes // 2)
    options.set_manifest_preallocation_size(buffer_bytes // 8)
    # Compared with the defaults of 4 and 10, each compaction rewrites fewer old rows per new row.
    options.set_level_zero_file_num_compaction_trigger(8)
    options.set_max_bytes_for_level_multiplier(6)
    # Scans must step over deleted rows until a compaction drops them. So compact a file if 24,576
    # of any 32,768 consecutive entries are deletions, or half of all its entries.
    options.add_compact_on_deletion_collector_factory(32_768, 24_576, 0.5)
    options.set_bytes_per_sync(1024 * 1024)  # A large sync would delay the commit log's syncs.
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_max_open_files(min(OPEN_FILES_MAX, files_max() // 4))
    # These settings limit RocksDB's log of messages, not its write-ahead log.
    options.set_max_log_file_size(min(1024 * 1024, buffer_bytes // 4))
    options.set_keep_log_file_num(4)
    options.set_stats_dump_period_sec(0)
    return options


def _lacks_descriptors(error_text: str) -> bool:
    return any(os.strerror(code) in error_text for code in (errno.EMFILE, errno.ENFILE))


def _needs_reopening(error_text: str) -> bool:
    """Return whether a write has hit a limit. RocksDB resumes by itself only after ENOSPC."""
    limits = errno.EMFILE, errno.ENFILE, errno.EDQUOT, errno.EFBIG
    return any(os.strerror(code) in error_text for code in limits)


def _load_file(path: str) -> None:
    """Read a file into the page cache, unless a compaction has removed it."""
    piece = bytearray(1024 * 1024)
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        while file.readinto(piece):
            pass


def _page_at(cursor: rocksdict.RdictIter, keys: KeyRange, limit: int) -> StoredPage:
    """Read the first rows of a range. For a reversed range, ``cursor`` must end where it ends."""
    rows: list[tuple[bytes, bytes]] = []
    size_bytes, low, high = 0, keys.low, keys.high
    advance = cursor.prev if keys.is_reversed else cursor.next
    try:
        if keys.is_reversed:
            cursor.seek_to_last()
        else:
            cursor.seek(low)
        while cursor.valid() and low <= (key := cursor.key()) < high:
            value = cursor.value()
            rows.append((key, value))
            size_bytes += len(value)
            if len(rows) == limit or size_bytes >= SCAN_BYTES_MAX:
                return rows, True
            advance()
        cursor.status()  # An error looks like the end of the rows.
    finally:
        del cursor, advance  # In a traceback, they would keep the database open.
    return rows, False


def synced_path(path: Path) -> Path:
    """Return the file with the number of a database's last synced write."""
    return path.with_name(f"{path.name}-synced")


class RocksDatabase:
    """A database in the directory ``path``, which is created if it has never existed.

    The constructor raises `DamagedStore`, and changes no file, if synced writes are missing.
    ``check`` can reject a database before it becomes writable, which deletes unlisted files.
    The mode ``rebuild`` is like ``read``, but first replaces the manifest with a list of the intact
    files. That can bring back outdated rows, so use it only on a copy.
    """

    def __init__(
        self,
        path: Path,
        mode: Literal["write", "read", "rebuild"] = "write",
        check: Callable[[RocksDatabase], None] | None = None,
    ) -> None:
        self.path, self._mode = path.absolute(), mode
        self._synced_path = synced_path(self.path)
        self._cache = rocksdict.Cache(BLOCK_CACHE_BYTES)
        self._without_waiting = rocksdict.WriteOptions()
        self._without_waiting.no_slowdown = True
        self._read_ahead: deque[KeyRange] = deque(maxlen=SCANS_MAX)
        self._compaction: threading.Thread | None = None
        self._lookups = ThreadPoolExecutor(LOOKUP_THREADS, "lookup")
        self.has_failed_compaction = False
        """Whether the last compaction from `start_compaction` has ended early."""
        self._must_reopen = False
        with self._translating(is_open=False):
            self.path.mkdir(mode=0o700, exist_ok=True)
            buffer_bytes = write_buffer_bytes(shutil.disk_usage(self.path).total)
            self._options = _options(self._cache, buffer_bytes)
            self._buffers_bytes_max = 2 * buffer_bytes
            if mode == "rebuild":
                self._synced_path.unlink(missing_ok=True)
                (self.path / "MANIFEST-000000").touch()  # RocksDB rejects an empty directory.
                rocksdict.Rdict.repair(str(self.path), self._options)
            if mode != "write":
                self._db = self._open_checked()
                return
            has_existed = self._last_synced() or any(self.path.glob("*.sst"))
            if has_existed:  # Check it with a read-only instance, which changes no file.
                self._db = self._open_checked()
                try:
                    if check is not None:
                        check(self)
                finally:
                    del self._db
            sync_directory(self.path.parent)
            self._db = self._open(rocksdict.AccessType.read_write())

    def _open_checked(self) -> rocksdict.Rdict:
        """Open the database for reading, and check that it has all synced writes."""
        self._options.create_if_missing(False)
        # False lets RocksDB open the database although it has a write-ahead log to replay.
        reader = self._open(rocksdict.AccessType.read_only(False))
        if reader.latest_sequence_number() < self._last_synced():
            del reader  # In a traceback, it would keep the files open.
            raise DamagedStore(f"{self.path} is damaged: check its disk (writes are missing)")
        return reader

    def _open(self, access: rocksdict.AccessType) -> rocksdict.Rdict:
        # Without the families, rocksdict would take the settings from the files, with a new cache.
        return rocksdict.Rdict(str(self.path), self._options, {"default": self._options}, access)

    def _reopen(self) -> None:
        """Open the database again, because RocksDB rejects all writes after a failed write.

        A read-only instance serves reads until this succeeds. An instance closes with its last
        reference, so a running read is safe, but may make this attempt fail.
        """
        with self._translating():
            reader = self._open(rocksdict.AccessType.read_only(False))
            if reader.latest_sequence_number() != self._db.latest_sequence_number():
                raise StorageError(f"{self.path} could not be opened again: restart the node")
            # Replacing the writable instance closes it, which must happen before another can open.
            self._db = reader
            self._db = self._open(rocksdict.AccessType.read_write())
        self._must_reopen = False

    def _last_synced(self) -> int:
        with suppress(FileNotFoundError):
            if len(content := self._synced_path.read_bytes()) == _SYNCED.size:
                number, negation = _SYNCED.unpack(content)
                return int(number) if number == -negation else 0
        return 0

    # --- reading ----------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return a key's value, or None. This holds the GIL."""
        try:  # This inlines `_translating`, because it is the most frequent call.
            return self._db.get(key)
        except Exception as error:
            raise self._translated(error) from error

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None. This releases the GIL."""
        instance = id(self._db)
        try:
            return self._db.get([*keys]) or []
        except Exception as error:
            # After `_reopen`, a compaction may remove the files of the previous instance.
            raise self._translated(error, is_open=instance == id(self._db)) from error

    def get_concurrently(self, keys: list[bytes]) -> list[bytes | None]:
        """Like `get_many`, which reads one block after another, but with several threads."""
        # This is the number of keys for each thread.
        size = max(THREAD_KEYS_MIN, len(keys) // LOOKUP_THREADS + 1)
        if len(keys) > size:
            shares = [keys[first : first + size] for first in range(0, len(keys), size)]
            with suppress(RuntimeError):  # No thread can be started.
                return [row for rows in self._lookups.map(self.get_many, shares) for row in rows]
        return self.get_many(keys)

    def page(self, keys: KeyRange, limit: int) -> StoredPage:
        """Return the first rows of a range, and whether a limit has cut them short."""
        options = rocksdict.ReadOptions()
        # The lower bound stays unset, because rocksdict 0.3.29 takes it for an upper bound.
        options.set_iterate_upper_bound(keys.high)
        with self._translating():
            cursor = self._db.iter(options)
            try:
                return _page_at(cursor, keys, limit)
            finally:
                del cursor  # In a traceback, it would keep the database open.

    @contextmanager
    def pages(self) -> Iterator[Callable[[KeyRange, int], StoredPage | None]]:
        """Provide a cheaper `page` for many forward ranges, which share one iterator.

        It returns None after an error, and if it has to step over many deleted rows. The iterator
        has no upper bound, so those rows may lie beyond the range.
        """
        options = rocksdict.ReadOptions()
        options.set_max_skippable_internal_keys(SKIPPED_ROWS_MAX)
        with self._translating():
            cursors = [self._db.iter(options)]

        def page(keys: KeyRange, limit: int) -> StoredPage | None:
            try:
                return _page_at(cursors[0], keys, limit)
            except Exception:  # rocksdict raises only plain exceptions.
                return None

        try:
            yield page
        finally:
            cursors.clear()

    def rows(self, keys: KeyRange) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range. Each page of them uses a new snapshot."""
        while True:
            rows, is_cut = self.page(keys, PAGE_ROWS)
            yield from rows
            if not is_cut:
                return
            keys = keys.after(rows[-1][0])

    def rows_until_damage(self, keys: KeyRange) -> Iterator[tuple[bytes, bytes]]:
        """Like `rows`, but yield every row before a damaged block, and only then raise."""
        last = b""
        with suppress(DamagedStore):
            for last, value in self.rows(keys):
                yield last, value
            return
        # The page that failed may start with intact rows, so read them one at a time.
        while rows := self.page(keys.after(last), 1)[0]:
            yield rows[0]
            last = rows[0][0]

    def read_ahead(self, keys: KeyRange) -> None:
        """Load the files in which a range starts into the page cache, without holding the GIL.

        This does nothing if a recent call has already loaded the files with the first key.
        """
        first = keys.high if keys.is_reversed else keys.low
        if any(first in each for each in tuple(self._read_ahead)):
            return
        # Narrow the range to the keys that all loaded files cover, and remember it as loaded.
        low, high = keys.low, keys.high
        with self._translating():
            files = self._db.live_files()
        for file in files:
            if file["start_key"] <= first <= file["end_key"]:
                low, high = max(low, file["start_key"]), min(high, file["end_key"])
                _load_file(f"{self.path}{file['name']}")
        self._read_ahead.append(KeyRange(low, high))

    def forget_blocks(self) -> None:
        """Empty the block cache, which would hide damage in the files."""
        self._cache.set_capacity(0)
        self._cache.set_capacity(BLOCK_CACHE_BYTES)

    def verify(self) -> None:
        """Read all rows. Raises `DamagedStore` if a block fails its checksum."""
        self.forget_blocks()
        deque(self.rows(KeyRange()), maxlen=0)

    # --- writing: one thread at a time ------------------------------------------------------------

    @contextmanager
    def written(self, rows: Mapping[bytes, bytes | None], lock: threading.Lock) -> Iterator[None]:
        """Store or remove rows atomically, and then run the block, both while holding ``lock``.

        RocksDB rejects a write while its compactions are behind (a *stall*), so the write is
        retried for about a minute. Waiting inside RocksDB would hold the GIL.
        """
        if self._must_reopen:
            with lock:
                self._reopen()
        # Each pass is one attempt. RocksDB reports a stall with the text "Result incomplete".
        for _ in range(STALL_POLLS_MAX):
            batch = rocksdict.WriteBatch(raw_mode=True)  # Even a failed write consumes its batch.
            for key, value in rows.items():
                if value is None:
                    batch.delete(key)
                else:
                    batch.put(key, value)
            with lock:
                try:
                    self._db.write(batch, self._without_waiting)
                except Exception as error:
                    is_stalled = str(error).startswith("Result incomplete")
                    if not is_stalled:
                        self._must_reopen = _needs_reopening(str(error))
                        raise self._translated(error) from error
                else:
                    yield
                    return
            threading.Event().wait(STALL_POLL_S)
        raise StorageError(f"{self.path} accepts no writes, because its compactions are too slow")

    def sync(self) -> None:
        """Wait until all writes are on disk."""
        with self._translating():
            self._db.flush_wal(True)
        number = self._db.latest_sequence_number()
        # Record the last synced write. A failure is harmless, because it is only a lower bound.
        with suppress(OSError):
            file = os.open(self._synced_path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(file, _SYNCED.pack(number, -number))
            finally:
                os.close(file)

    @property
    def is_compacting(self) -> bool:
        """Whether the compaction from `start_compaction` is running."""
        return self._compaction is not None and self._compaction.is_alive()

    def sizes(self) -> tuple[int, int, int]:
        """Return the size of the disk, its free space, and the size of the sorted files."""
        try:
            disk = shutil.disk_usage(self.path)
        except OSError as error:
            raise StorageError(f"{self.path} could not be read ({error.strerror})") from error
        return disk.total, disk.free, self._number("live-sst-files-size")

    def table_usage(self) -> list[TableUsage]:
        """Return how full the block cache and the two memtables are."""
        buffered_bytes = self._number("cur-size-all-mem-tables")
        return [
            TableUsage("rocksdb_blocks", "bytes", self._cache.get_usage(), BLOCK_CACHE_BYTES),
            TableUsage("rocksdb_memtables", "bytes", buffered_bytes, self._buffers_bytes_max),
        ]

    def _number(self, name: str) -> int:
        return self._db.property_int_value(f"rocksdb.{name}") or 0

    def start_compaction(self, lock: threading.Lock) -> None:
        """Start to drop all replaced and deleted rows from the files, in a thread.

        ``lock`` is the lock of `written`. Raises `StorageError` if RocksDB rejects writes.
        """
        # The empty write reports damage or a failed sync, which opening again would hide.
        with self.written({}, lock):
            if self.has_failed_compaction:
                # Once a compaction has run out of space, RocksDB starts no other until the whole
                # input would fit on the disk again, however small the output is.
                self._must_reopen = True
                self._reopen()
                self.has_failed_compaction = False
        thread = threading.Thread(target=self._compact, name="compaction", daemon=True)
        with suppress(RuntimeError):  # Without a free thread, only ordinary compactions run.
            thread.start()
            self._compaction = thread

    def _compact(self) -> None:
        # rocksdict does not report the outcome, so look for new errors and for files left behind.
        errors, files = self._number("background-errors"), self._upper_files()
        self._db.compact_range(None, None)
        has_errors = self._number("background-errors") > errors
        self.has_failed_compaction = has_errors or bool(files & self._upper_files())

    def _upper_files(self) -> set[tuple[int, str]]:
        """Return the level and the name of each file that has not reached the last level."""
        files = {(file["level"], file["name"]) for file in self._db.live_files()}
        last_level = max([1, *(level for level, _ in files)])
        return {(level, name) for level, name in files if level < last_level}

    def close(self) -> None:
        """Stop the compactions, and release files and memory."""
        self._lookups.shutdown()
        if self._compaction is not None and self.is_compacting:
            self._db.cancel_all_background(False)
            self._compaction.join()
        with suppress(Exception):  # Closing flushes the memtable, whose rows are in the log too.
            self._db.close()
        del self._db

    # --- errors -----------------------------------------------------------------------------------

    @contextmanager
    def _translating(self, *, is_open: bool = True) -> Iterator[None]:
        try:
            yield
        except StorageError:
            raise
        except Exception as error:
            raise self._translated(error, is_open=is_open) from error

    def _translated(self, error: Exception, *, is_open: bool = True) -> StorageError:
        """Classify an error by its text, because rocksdict raises only plain exceptions.

        If ``is_open`` is set and the database is writable, damage also creates the marker file,
        which makes the next start verify all rows.
        """
        path, text = self.path, explanation(error) or str(error)
        if "No space left" in text or "quota exceeded" in text:
            return DiskFull(f"no room left to write {path}: free some space on its disk")
        # RocksDB reports any file that it cannot open during its start as corruption.
        is_transient = _lacks_descriptors(text) or "Permission denied" in text
        is_bad_sector = "While pread" in text and os.strerror(errno.EIO) in text
        is_damage = is_bad_sector or text.startswith("Corruption") or "No such file" in text
        # In a footer or a manifest, damage can also look like an unknown version or setting.
        is_damage |= self._mode == "read" and not text.startswith("IO error")
        if is_damage and not is_transient:
            if is_open and self._mode == "write":
                return marked_damage(path, text)
            return DamagedStore(f"{path} is damaged: check its disk ({text})")
        if "While fsync" in text or "While fdatasync" in text:
            return SyncFailed(f"{path} could not be synced to disk: restart the node ({text})")
        return StorageError(f"{path} could not be read or written ({text})")
