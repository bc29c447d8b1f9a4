"""Takes a backup by scanning one partition after another. Nodes keep no state for the backup.

A *range* is the set of keys in one partition that start with one prefix. `READERS` ranges are read
concurrently, one page at a time. A single task writes the pages to a file in the order in which
they arrive. After each completed file, it stores a `Receipt` with the last key read from each
range, so that a later run can resume (see `dynamo_py.backup.unfinished`).
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, NamedTuple

import trio
import zstandard

from dynamo_py.backup.fencing import read_token_bound
from dynamo_py.backup.format import (
    FORMAT,
    BackupFile,
    Manifest,
    Receipt,
    SavedSettings,
    Scope,
    Unfinished,
    lines_of,
    row_of,
)
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.unfinished import UnfinishedBackup, recover_finished
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.scans.partition_walk import PartitionWalk, WalkedRange
from dynamo_py.client.scans.whole_buckets import RecordPages
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.wire.client.values import Quorum, Scan

READERS = 3
"""Number of ranges that are read concurrently. This is enough to keep three nodes and the client
busy."""
FILE_BYTES = 64 * 1024 * 1024
"""Uncompressed size at which a records file is closed and the next file is started. For comparison,
a single value can be up to 16 MiB."""
FILE_S = 0.5
"""Age at which the first records file is closed after its next page, so that an interruption loses
little work."""
FILE_S_MAX = 4.0
"""Each further file stays open twice as long, up to this age. Closing a file syncs it, which delays
the commits of a node that uses the same disk."""
LEVEL = 1
"""The zstd compression level. At higher levels, compressing takes longer than the nodes need to
deliver the data."""


class BackupProgress(NamedTuple):
    """The progress of a backup."""

    partitions: int
    partitions_done: int
    keys: int


class _Page(NamedTuple):
    """One page of keys and records that was read from a range."""

    range: int
    keys: Sequence[bytes]
    records: Sequence[bytes]
    last: bytes | None
    """The key after which the next page starts, or None if the range is complete."""


class Backup:
    """One run of the backup command, which reads keys from the cluster and writes them to files."""

    def __init__(
        self,
        requests: Requests,
        place: BackupPlace,
        scope: Scope,
        release: str,
        *,
        now: Callable[[], str],
        wait_s: float,
        on_progress: Callable[[BackupProgress], object],
    ) -> None:
        """Prepare a backup of the keys in ``scope`` to ``place``.

        ``now`` returns the current time as a string. If a partition cannot be read, the backup
        retries it, and gives up on it after ``wait_s`` seconds without progress.
        """
        self._requests = requests
        self._place = place
        self._scope = scope
        self._prefixes = scope.prefixes
        self._release = release
        self._now = now
        self._wait_s = wait_s
        self._on_progress = on_progress
        self._read: dict[int, bytes | None] = {}
        """The position reached in each range: `Receipt.read`, merged over all completed files."""
        self._keys = 0
        self._pages = RecordPages(requests, wait_s=wait_s)
        self.unread: dict[int, DynamoError] = {}
        """The error for each partition that could not be read."""

    async def take(self, settings: SavedSettings) -> Manifest | None:
        """Take or resume the backup, and return its manifest.

        Returns None, and leaves the backup unfinished, if some partitions could not be read.
        """
        for prefix in self._prefixes:  # Fail early if the user may not read these keys.
            scan = Scan(0, prefix, b"", 1, Quorum(1), self._requests.ring_digest)
            await ask_for(self._requests, scan, timeout_s=self._wait_s)
        requests = self._requests
        wanted = Unfinished(
            FORMAT,
            requests.cluster,
            requests.cluster_id,
            requests.partitions,
            self._scope,
            self._now(),
        )
        with self._place.writing():
            if finished := await trio.to_thread.run_sync(recover_finished, self._place, wanted):
                return finished
            backup = await trio.to_thread.run_sync(
                UnfinishedBackup, self._place, wanted, settings, requests.write_id()
            )
            while receipt := await trio.to_thread.run_sync(backup.adopt_next):
                self._count(receipt)
                self._pages.is_degraded |= receipt.degraded
            pages, arriving = trio.open_memory_channel[_Page](0)
            async with background() as nursery:
                nursery.start_soon(self._read_all, pages)
                await self._write_all(arriving, backup)
            if self.unread:
                return None
            token_bound = await read_token_bound(requests, wait_s=self._wait_s)
            manifest = Manifest(
                FORMAT,
                self._release,
                backup.description.cluster,
                backup.description.cluster_id,
                backup.description.began,
                self._now(),
                self._scope,
                backup.settings,
                backup.files,
                self._pages.is_degraded,
                token_bound,
            )
            await trio.to_thread.run_sync(backup.finish, manifest)
            return manifest

    def _count(self, receipt: Receipt) -> None:
        self._read |= receipt.read
        self._keys += sum(receipt.file.keys.values())

    # --- reading ----------------------------------------------------------------------------------

    async def _read_all(self, pages: trio.MemorySendChannel[_Page]) -> None:
        async def read(part: WalkedRange, start: bytes) -> bytes | None:
            try:
                page = await self._pages.read(part.partition, part.prefix, start)
            except DynamoError as error:
                if not error.retryable:
                    raise
                self.unread[part.partition] = error
                return None
            await pages.send(_Page(part.number, page.keys, page.records, page.next_start))
            return page.next_start

        walk = PartitionWalk(self._requests, self._prefixes, concurrency=READERS)
        async with pages:
            await walk.run(read, dict(self._read))

    # --- writing ----------------------------------------------------------------------------------

    async def _write_all(
        self, pages: trio.MemoryReceiveChannel[_Page], backup: UnfinishedBackup
    ) -> None:
        current: _RecordFile | None = None
        file_s = FILE_S
        try:
            async for page in pages:
                if current is None:
                    current = _RecordFile(backup.new_file(), self._requests.monotonic())
                await trio.to_thread.run_sync(current.add, page, self._scope)
                is_old = self._requests.monotonic() >= current.started_s + file_s
                if current.size_bytes >= FILE_BYTES or (is_old and current.size_bytes):
                    await trio.to_thread.run_sync(self._complete, current, backup)
                    current, file_s = None, min(2 * file_s, FILE_S_MAX)
            if current is not None and (current.size_bytes or not backup.files):
                await trio.to_thread.run_sync(self._complete, current, backup)
        finally:
            if current is not None:
                with suppress(OSError):  # Closing flushes, which fails if the disk is full.
                    current.file.close()

    def _complete(self, current: _RecordFile, backup: UnfinishedBackup) -> None:
        with current.file:
            receipt = Receipt(current.end(backup.next_name), current.read, self._pages.is_degraded)
            backup.add(current.file, receipt)
        self._count(receipt)
        done = sum(last is None for last in self._read.values()) // len(self._prefixes)
        self._on_progress(BackupProgress(self._requests.partitions, done, self._keys))


class _RecordFile:
    """A records file that is being written."""

    def __init__(self, file: IO[bytes], started_s: float) -> None:
        self.file = file
        self.started_s = started_s
        self.size_bytes = 0
        """The number of bytes added so far, before compression."""
        self.read: dict[int, bytes | None] = {}
        self._keys: Counter[str] = Counter()
        self._compressor = zstandard.ZstdCompressor(LEVEL).compressobj()
        self._hash = hashlib.sha256()
        self._written_bytes = 0

    def add(self, page: _Page, scope: Scope) -> None:
        """Write the keys of ``page`` that are in ``scope``."""
        for key, record in zip(page.keys, page.records, strict=True):
            if scope.has(key):
                row = row_of(key, record)
                self._keys[row.bucket] += 1
                line = lines_of([row])
                self.size_bytes += len(line)
                self._write(self._compressor.compress(line))
        self.read[page.range] = page.last

    def end(self, name: str) -> BackupFile:
        """Flush the compressor, and return the file's entry for the manifest."""
        self._write(self._compressor.flush())
        return BackupFile(name, self._written_bytes, self._hash.hexdigest(), dict(self._keys))

    def _write(self, data: bytes) -> None:
        if data:
            self._hash.update(data)
            self._written_bytes += len(data)
            self.file.write(data)
