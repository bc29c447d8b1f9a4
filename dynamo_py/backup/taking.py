"""Takes a backup, partition by partition: nodes keep nothing for it.

The keys of one partition that begin with one prefix are a *range*. `READERS` of them are read at
once, a page at a time. One task writes the pages to a file in the order in which they come. Each
complete file has a `Receipt` beside it, with the last key of each range so far, so that a later
run can resume (`dynamo_py.backup.unfinished`).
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
"""Ranges that are read at once: so many keep three nodes and this client busy."""
FILE_BYTES = 64 * 1024 * 1024
"""A file ends once it has so much, before compression. Values have up to 16 MiB."""
FILE_S = 0.5
"""A file ends after this time, too. So little is done again after an interruption."""
LEVEL = 1
"""Of the compression: higher ones take longer than the nodes do."""


class Taken(NamedTuple):
    """How far a backup has come."""

    partitions: int
    partitions_done: int
    keys: int


class _Page(NamedTuple):
    """What was read of a range."""

    range: int
    keys: Sequence[bytes]
    records: Sequence[bytes]
    last: bytes | None
    """The last key until here; None: the range is complete."""


class Backup:
    """One run of the command."""

    def __init__(
        self,
        requests: Requests,
        place: BackupPlace,
        scope: Scope,
        release: str,
        *,
        now: Callable[[], str],
        wait_s: float,
        on_progress: Callable[[Taken], object],
    ) -> None:
        """``now`` returns the time as text. A partition that cannot be read is waited for, until
        ``wait_s`` seconds have brought nothing."""
        self._requests = requests
        self._place = place
        self._scope = scope
        self._prefixes = scope.prefixes
        self._release = release
        self._now = now
        self._wait_s = wait_s
        self._on_progress = on_progress
        self._read: dict[int, bytes | None] = {}
        """As `Receipt.read`, of all complete files."""
        self._keys = 0
        self._pages = RecordPages(requests, wait_s=wait_s)
        self.unread: dict[int, DynamoError] = {}
        """The partitions that could not be read, and why."""

    async def take(self, settings: SavedSettings) -> Manifest | None:
        """Take the backup, or go on with it; None if some partitions could not be read."""
        for prefix in self._prefixes:  # Raises where the user may not read them.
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
                backup.begun.cluster,
                backup.begun.cluster_id,
                backup.begun.began,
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
        made: _RecordFile | None = None
        try:
            async for page in pages:
                if made is None:
                    made = _RecordFile(backup.new_file(), self._requests.monotonic())
                await trio.to_thread.run_sync(made.add, page, self._scope)
                is_old = self._requests.monotonic() >= made.began_s + FILE_S
                if made.size_bytes >= FILE_BYTES or (is_old and made.size_bytes):
                    await trio.to_thread.run_sync(self._complete, made, backup)
                    made = None
            if made is not None and (made.size_bytes or not backup.files):
                await trio.to_thread.run_sync(self._complete, made, backup)
        finally:
            if made is not None:
                with suppress(OSError):  # A disk that is full refuses what was not written yet.
                    made.file.close()

    def _complete(self, made: _RecordFile, backup: UnfinishedBackup) -> None:
        with made.file:
            receipt = Receipt(made.end(backup.next_name), made.read, self._pages.is_degraded)
            backup.add(made.file, receipt)
        self._count(receipt)
        done = sum(last is None for last in self._read.values()) // len(self._prefixes)
        self._on_progress(Taken(self._requests.partitions, done, self._keys))


class _RecordFile:
    """A file of records that is being written."""

    def __init__(self, file: IO[bytes], began_s: float) -> None:
        self.file = file
        self.began_s = began_s
        self.size_bytes = 0
        """Before compression."""
        self.read: dict[int, bytes | None] = {}
        self._keys: Counter[str] = Counter()
        self._compressor = zstandard.ZstdCompressor(LEVEL).compressobj()
        self._hash = hashlib.sha256()
        self._written_bytes = 0

    def add(self, page: _Page, scope: Scope) -> None:
        """Write the keys of a page that are wanted."""
        for key, record in zip(page.keys, page.records, strict=True):
            if scope.has(key):
                row = row_of(key, record)
                self._keys[row.bucket] += 1
                line = lines_of([row])
                self.size_bytes += len(line)
                self._write(self._compressor.compress(line))
        self.read[page.range] = page.last

    def end(self, name: str) -> BackupFile:
        """Write the rest; returns what the file has."""
        self._write(self._compressor.flush())
        return BackupFile(name, self._written_bytes, self._hash.hexdigest(), dict(self._keys))

    def _write(self, data: bytes) -> None:
        if data:
            self._hash.update(data)
            self._written_bytes += len(data)
            self.file.write(data)
