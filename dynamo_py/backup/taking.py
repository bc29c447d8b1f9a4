"""Takes a backup, partition by partition: nodes keep nothing for it.

The keys of one partition that begin with one prefix are a *range*. `READERS` of them are read at
once, a page at a time. One task writes the pages to a file in the order in which they come. Each
complete file has a `Receipt` beside it, with the last key of each range until there: a command
that is given again goes on after it.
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
    MANIFEST,
    SETTINGS,
    UNFINISHED,
    BackupError,
    BackupFile,
    Manifest,
    Receipt,
    SavedSettings,
    Scope,
    Unfinished,
    document,
    lines_of,
    row_of,
)
from dynamo_py.backup.places import BackupPlace, read_document, write
from dynamo_py.backup.reading import read_manifest
from dynamo_py.client.partition_walk import PartitionWalk, Range
from dynamo_py.client.requests import Requests, ask_for
from dynamo_py.client.whole_buckets import RecordPages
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
        on_progress: Callable[[Taken], object] = lambda taken: None,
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
        self._files: list[BackupFile] = []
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
        with self._place.writing():
            begun = self._begin()
            if MANIFEST in self._place.names():  # The last run was ended at its last step.
                self._remove_state()
                return read_manifest(self._place)
            pages, arriving = trio.open_memory_channel[_Page](0)
            async with background() as nursery:
                nursery.start_soon(self._read_all, pages)
                await self._write_all(arriving)
            if self.unread:
                return None
            token_bound = await read_token_bound(self._requests, wait_s=self._wait_s)
            return self._finish(begun, settings, token_bound)

    # --- the state in the folder ------------------------------------------------------------------

    def _begin(self) -> Unfinished:
        """Begin in an empty folder, or go on with what an earlier run has left."""
        names = self._place.names()
        partitions, cluster_id = self._requests.partitions, self._requests.cluster_id
        if MANIFEST in names and UNFINISHED not in names:
            raise BackupError("there is a finished backup here: name another folder")
        if UNFINISHED not in names:
            if names:
                raise BackupError(f"the folder has other files, such as {names[0]}: name a new one")
            cluster = self._requests.cluster
            new = Unfinished(FORMAT, cluster, cluster_id, partitions, self._scope, self._now())
            write(self._place, UNFINISHED, document(new))
            return new
        begun = read_document(self._place, UNFINISHED, Unfinished)
        if (begun.cluster_id, begun.partitions) != (cluster_id, partitions):
            raise BackupError(
                f"the unfinished backup here is of another cluster, {begun.cluster}: name another"
                " folder"
            )
        if begun.scope != self._scope:
            raise BackupError(
                "the unfinished backup here is of other buckets, or another prefix: name another"
                " folder"
            )
        if MANIFEST in names:
            return begun
        for name in names:
            if name.endswith(".part.json"):
                part = read_document(self._place, name, Receipt)
                self._files.append(part.file)
                self._read |= part.read
                self._pages.is_degraded |= part.degraded
                self._keys += sum(part.file.keys.values())
        known = {file.name for file in self._files}
        for name in names:  # A file of records without its part was not complete.
            if name.endswith(".zst") and name not in known:
                self._place.remove(name)
        return begun

    def _finish(
        self, begun: Unfinished, settings: SavedSettings, token_bound: int | None
    ) -> Manifest:
        content = document(settings)
        write(self._place, SETTINGS, content)
        manifest = Manifest(
            FORMAT,
            self._release,
            begun.cluster,
            begun.cluster_id,
            begun.began,
            self._now(),
            begun.scope,
            BackupFile(SETTINGS, len(content), hashlib.sha256(content).hexdigest()),
            self._files,
            self._pages.is_degraded,
            token_bound,
        )
        write(self._place, MANIFEST, document(manifest))
        self._remove_state()
        return manifest

    def _remove_state(self) -> None:
        for name in self._place.names():
            if name.endswith(".part.json"):
                self._place.remove(name)
        self._place.remove(UNFINISHED)

    # --- reading ----------------------------------------------------------------------------------

    async def _read_all(self, pages: trio.MemorySendChannel[_Page]) -> None:
        async def read(part: Range, start: bytes) -> bytes | None:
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

    async def _write_all(self, pages: trio.MemoryReceiveChannel[_Page]) -> None:
        made: _RecordFile | None = None
        try:
            async for page in pages:
                if made is None:
                    made = _RecordFile(self._place.new_file(), self._requests.monotonic())
                await trio.to_thread.run_sync(made.add, page, self._scope)
                is_old = self._requests.monotonic() >= made.began_s + FILE_S
                if made.size_bytes >= FILE_BYTES or (is_old and made.size_bytes):
                    await trio.to_thread.run_sync(self._complete, made)
                    made = None
            if made is not None and (made.size_bytes or not self._files):
                await trio.to_thread.run_sync(self._complete, made)
        finally:
            if made is not None:
                with suppress(OSError):  # A disk that is full refuses what was not written yet.
                    made.file.close()

    def _complete(self, made: _RecordFile) -> None:
        number = 1 + max((int(file.name[8:14]) for file in self._files), default=0)
        name = f"records-{number:06}.jsonl.zst"
        with made.file:
            file = made.end(name)
            self._place.store(made.file, name)
        part = Receipt(file, made.read, self._pages.is_degraded)
        write(self._place, f"records-{number:06}.part.json", document(part))
        self._files.append(file)
        self._read |= made.read
        self._keys += sum(file.keys.values())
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
