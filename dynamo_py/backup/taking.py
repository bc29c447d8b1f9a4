"""Takes a full backup by scanning all partitions, as of a consistent cut.

A *range* is the set of keys in one partition that start with one prefix. `READERS` ranges are read
concurrently, one page at a time. A single task writes the pages to a file in the order in which
they arrive. After each completed file, it stores a `Receipt` with the last key read from each
range, so that a later run can resume (see `dynamo_py.backup.unfinished`).

Nodes keep a cut in memory, so a restart loses it. The backup then starts again with a new cut (see
`restarting`).
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import IO, NamedTuple

import trio
import zstandard

from dynamo_py.backup.chains.positions import check_resumable, current_positions
from dynamo_py.backup.cuts import Cut, held_cut
from dynamo_py.backup.damage import find_damage, has_known_damage
from dynamo_py.backup.fencing import read_token_bound
from dynamo_py.backup.format import (
    CHAIN_FORMAT,
    FORMAT,
    WAS_RESUMED,
    BackupFile,
    LogPosition,
    Manifest,
    Receipt,
    RegionLag,
    SavedSettings,
    Scope,
    Unfinished,
    lines_of,
    row_of,
)
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.regions import wait_for_regions
from dynamo_py.backup.sending import has_transactions
from dynamo_py.backup.unfinished import UnfinishedBackup, recover_finished
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.scans.arcs import Advance, advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk, Positions, WalkedRange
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
RESTARTS_MAX = 3
"""Maximum number of times that a backup starts again because the nodes have lost its cut. The last
attempt continues without a cut, because such a backup is better than no backup."""
DAMAGED = Cut(b"", 0, "the store is damaged")
"""Stands in for the cut of a store with known damage."""
DAMAGED_WAIT_S = 0.5
"""Maximum wait for a damaged only replica, which may never be in sync again."""
RESUMED = Cut(b"", 0, WAS_RESUMED)
"""Stands in for the cut of a run that adopts files, which were read as of another cut."""


class BackupProgress(NamedTuple):
    """The progress of a backup."""

    partitions: int
    partitions_done: int
    keys: int
    restarts: int = 0
    """The number of times that the backup has started again."""


class SavedPage(NamedTuple):
    """One page of keys to write to a backup."""

    rows: Sequence[tuple[bytes, bytes]]
    """Routing keys with their records. The record of a deleted key is empty."""
    read: dict[int, bytes | None]
    """The page's contribution to `Receipt.read`."""


SavePage = Callable[[SavedPage], Awaitable[None]]
ReadSettings = Callable[[], Awaitable[SavedSettings]]
"""Reads the current bucket properties and users. A backup calls it after taking its cut, so that it
saves no access that was revoked before the cut."""


class UnreadPartitions(Exception):
    """A backup remains unfinished because some partitions could not be read."""

    def __init__(self, errors: dict[int, DynamoError]) -> None:
        super().__init__(errors)
        self.errors = errors
        """The last error of each of these partitions."""


class _CutLost(Exception):
    """The nodes have lost the cut, and the backup should start again."""


class BackupRun(NamedTuple):
    """The parameters of one run of the backup command."""

    requests: Requests
    scope: Scope
    release: str
    now: Callable[[], str]
    """Returns the current time in ISO 8601."""
    wait_s: float
    """The time without progress after which the run gives up on a partition."""
    on_progress: Callable[[BackupProgress], object]
    restarts: int = 0
    """The number of earlier attempts of this run that have lost their cut."""

    async def check_rights(self) -> None:
        """Raise `PermissionDenied` unless the user may read the keys in the scope."""
        for prefix in self.scope.prefixes:
            # Ask one replica of partition 0 for one key. Only the permission check matters.
            scan = Scan(0, prefix, b"", 1, Quorum(1), self.requests.ring_digest)
            await ask_for(self.requests, scan, timeout_s=self.wait_s)

    async def has_known_damage(self) -> bool:
        """Return whether an only replica is damaged, so that the backup cannot be complete."""
        return await has_known_damage(self.requests, wait_s=self.wait_s)

    def description(self, version: int) -> Unfinished:
        """Describe a backup with this format number that starts now."""
        requests = self.requests
        return Unfinished(
            format=version,
            cluster=requests.cluster,
            cluster_id=requests.cluster_id,
            partitions=requests.partitions,
            scope=self.scope,
            began=self.now(),
        )


async def restarting(
    run: BackupRun, attempt: Callable[[BackupRun], Awaitable[Manifest]]
) -> Manifest:
    """Repeat ``attempt`` while it loses its cut, up to `RESTARTS_MAX` times.

    Each attempt claims the folder like a new run, so its files have their own names. The attempt
    that finishes removes the files of the others.
    """
    while True:
        with suppress(_CutLost):
            return await attempt(run)
        run = run._replace(restarts=run.restarts + 1)
        run.on_progress(BackupProgress(run.requests.partitions, 0, 0, run.restarts))


async def take_full(
    run: BackupRun, place: BackupPlace, read_settings: ReadSettings, *, starts_chain: bool = False
) -> Manifest:
    """Take or resume a full backup, and return its manifest. Raises `UnreadPartitions`.

    With ``starts_chain``, all nodes must have a change log, and the backup gets the format of a
    chain immediately, so that its first increment does not have to overwrite the manifest.
    """
    return await restarting(run, lambda run: _attempt_full(run, place, read_settings, starts_chain))


async def _attempt_full(
    run: BackupRun, place: BackupPlace, read_settings: ReadSettings, starts_chain: bool
) -> Manifest:
    requests = run.requests
    await run.check_rights()
    is_damaged = await run.has_known_damage()
    wait_s = DAMAGED_WAIT_S if is_damaged else run.wait_s
    wanted = run.description(FORMAT)
    wanted.lag = await wait_for_regions(requests, wait_s=run.wait_s)
    wanted.positions = await current_positions(
        requests, run.scope, wait_s=wait_s, needs_logs=starts_chain
    )
    with place.writing():
        if finished := await trio.to_thread.run_sync(recover_finished, place, wanted):
            return finished
        files = await trio.to_thread.run_sync(UnfinishedBackup, place, wanted, requests.write_id())
        # Positions name their region, so `UnfinishedBackup` has rejected a backup from another
        # region. If this run has no positions to compare, ask the nodes instead.
        if not wanted.positions:
            await check_resumable(requests, run.scope, files.description.positions)
        # The receipts of the intact files that an interrupted run has left. After a restart,
        # the files in the folder belong to the lost cut.
        adopted = []
        while not run.restarts and (receipt := await trio.to_thread.run_sync(files.adopt_next)):
            adopted.append(receipt)
        # This reader of the current records is used if there is no cut. It is created first, so
        # that an unsuccessful wait for a cut counts towards its timeout.
        current = RecordPages(requests, wait_s=run.wait_s)
        holding: AbstractAsyncContextManager[Cut]
        if is_damaged:
            holding = nullcontext(DAMAGED)
        elif adopted:
            holding = nullcontext(RESUMED)
        else:
            holding = held_cut(requests, run.scope.prefixes, wait_s=wait_s)
        async with holding as cut:
            await trio.to_thread.run_sync(files.store_settings, await read_settings())
            copier = RecordCopier(run, files, cut)
            for receipt in adopted:
                copier.count(receipt)
            pages = copier.new_pages() if cut.id else current
            await copier.write(partial(copier.scan, pages, {}))
        # The log positions and the lag must precede all files, so use the first run's values.
        first = files.description if adopted else wanted
        version = CHAIN_FORMAT if starts_chain else FORMAT
        manifest = await copier.manifest(version, files.description.began, first.positions)
        manifest.lag = first.lag
        if first.lag is None and wanted.lag is not None:
            # Release 0.4 wrote the first files, and has not recorded their lag.
            manifest.lag = RegionLag(wanted.lag.region, behind=None)
        await trio.to_thread.run_sync(files.finish, manifest)
        return manifest


class RecordCopier:
    """Copies records from the cluster to the files of a full backup or an increment."""

    def __init__(self, run: BackupRun, files: UnfinishedBackup, cut: Cut) -> None:
        self._run = run
        self._requests = run.requests
        self._files = files
        self.cut = cut
        self.is_cut = bool(cut.id)
        """Whether all pages so far were read as of the cut."""
        self.is_degraded = cut is DAMAGED
        """See `Manifest.degraded`."""
        self._read: dict[int, bytes | None] = {}
        """The position reached in each range: `Receipt.read`, merged over all completed files."""
        self._keys = 0
        self._unread: dict[int, DynamoError] = {}

    def count(self, receipt: Receipt) -> None:
        """Account for a completed file of this run or an earlier run."""
        self._read |= receipt.read
        self._keys += sum(receipt.file.keys.values())
        self.is_degraded |= receipt.degraded

    async def manifest(
        self, version: int, began: str, positions: dict[str, LogPosition]
    ) -> Manifest:
        """Return a manifest with this format number for the files that have been written."""
        run, files = self._run, self._files
        damage = await find_damage(self._requests, wait_s=run.wait_s)
        problem = DAMAGED.problem if damage else self._cut_problem()
        wait_s = DAMAGED_WAIT_S if damage else run.wait_s
        token_bound = await read_token_bound(self._requests, wait_s=wait_s)
        time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self.cut.time_ms)
        return Manifest(
            version,
            run.release,
            files.description.cluster,
            files.description.cluster_id,
            began,
            run.now(),
            run.scope,
            files.settings,
            files.files,
            self.is_degraded or bool(damage),
            token_bound,
            cut="" if problem else time.isoformat(timespec="milliseconds"),
            cut_problem=problem,
            positions=positions,
            damage=damage,
            whole_transactions=not problem,
            has_transactions=await self._has_transactions(),
        )

    async def _has_transactions(self) -> bool:
        """Return whether the cluster has run a transaction. Without an intact cut, ask a node."""
        if not self.is_cut and not self.cut.has_transactions:
            with suppress(DynamoError):  # The answer only enables a warning of the restore.
                return await has_transactions(self._requests)
        return self.cut.has_transactions

    def _cut_problem(self) -> str:
        """Return the reason that the backup is not a consistent cut, or "" if it is one."""
        if not self.is_cut:
            return self.cut.problem or (
                "too few replicas kept the cut until all keys were read, or a transaction was"
                " unfinished"
            )
        if self.cut.is_outside_home and self.cut.has_transactions:
            return (
                "outside the home region, or while it moves, strong buckets may have half of a"
                " transaction, and the cluster either uses transactions or could not reach the home"
                " to rule them out; connect to the home region"
            )
        return "too few replicas had caught up" if self.is_degraded else ""

    # --- reading ----------------------------------------------------------------------------------

    def new_pages(self) -> RecordPages:
        """Return a reader of the cut, whose timeout starts now."""
        return RecordPages(self._requests, wait_s=self._run.wait_s, cut=self.cut.id)

    async def scan(self, pages: RecordPages, done: Positions, save: SavePage) -> None:
        """Pass all pages to ``save`` that neither a completed file nor ``done`` covers.

        Both ``done`` and `_read` map a range to its last key that has been read, or to None if the
        range is complete.
        """
        pages.is_degraded = self.is_degraded

        async def read(part: WalkedRange, start: bytes) -> Advance | None:
            """Read and save one page. After a retryable error, give its partition up."""
            try:
                page = await pages.read(part.partition, part.prefix, start, part.further)
            except DynamoError as error:
                if not error.retryable:
                    raise
                self._unread[part.partition] = error
                return None
            self.is_degraded |= pages.is_degraded
            self.is_cut &= pages.is_cut
            rows = list(zip(page.keys, page.records, strict=True))
            await save(SavedPage(rows, part.positions_after(page)))
            return advance_of(page)

        self._read.update(done)
        walk = PartitionWalk(self._requests, self._run.scope.prefixes, concurrency=READERS)
        await walk.run(read, dict(self._read))

    # --- writing ----------------------------------------------------------------------------------

    async def write(self, read: Callable[[SavePage], Awaitable[None]]) -> None:
        """Run ``read``, and write the pages that it saves. Raises `UnreadPartitions`."""
        pages, arriving = trio.open_memory_channel[SavedPage](0)

        async def read_all() -> None:
            await read(pages.send)
            pages.close()

        async with background() as nursery:
            nursery.start_soon(read_all)
            await self._write_all(arriving, self._files)
        if self._unread:
            raise UnreadPartitions(self._unread)
        await self._restart_if_cut_is_lost()

    async def _restart_if_cut_is_lost(self) -> None:
        """Raise `_CutLost` if the nodes have lost the cut, and another attempt is worthwhile."""
        is_lost = bool(self.cut.id) and not self.is_cut
        # A degraded backup has too few replicas, so another attempt would get no cut either.
        if is_lost and not self.is_degraded and self._run.restarts < RESTARTS_MAX:
            # The next attempt must not take the folder back from a later run.
            await trio.to_thread.run_sync(self._files.check_claim)
            raise _CutLost

    async def _write_all(
        self, pages: trio.MemoryReceiveChannel[SavedPage], backup: UnfinishedBackup
    ) -> None:
        """Write the pages to records files, and start a new file when one is large or old."""
        current: _RecordFile | None = None
        file_s = FILE_S
        try:
            async for page in pages:
                await self._restart_if_cut_is_lost()
                if current is None:
                    current = _RecordFile(backup.new_file(), self._requests.monotonic())
                await trio.to_thread.run_sync(current.add, page, self._run.scope)
                is_old = self._requests.monotonic() >= current.started_s + file_s
                if current.size_bytes >= FILE_BYTES or (is_old and current.size_bytes):
                    await self._complete(current, backup)
                    current = None
                    file_s = min(2 * file_s, FILE_S_MAX)
            # An empty file is stored only if the backup has no other records file.
            if current is not None and (current.size_bytes or not backup.files):
                await self._complete(current, backup)
        finally:
            if current is not None:
                with suppress(OSError):  # Closing flushes, which fails if the disk is full.
                    current.file.close()

    async def _complete(self, current: _RecordFile, backup: UnfinishedBackup) -> None:
        """Store a records file with its receipt, and report the progress."""

        def store() -> Receipt:
            with current.file:
                receipt = Receipt(current.end(backup.next_name), current.read, self.is_degraded)
                backup.add(current.file, receipt)
            return receipt

        self.count(await trio.to_thread.run_sync(store))
        # A position of None marks a range that has been read to its end.
        complete_ranges = sum(last_key is None for last_key in self._read.values())
        done = complete_ranges // len(self._run.scope.prefixes)  # One range per prefix.
        partitions = self._requests.partitions
        self._run.on_progress(BackupProgress(partitions, done, self._keys, self._run.restarts))


class _RecordFile:
    """A records file that is being written."""

    def __init__(self, file: IO[bytes], started_s: float) -> None:
        self.file = file
        self.started_s = started_s
        self.size_bytes = 0
        """The number of bytes added so far, before compression."""
        self.read: dict[int, bytes | None] = {}
        self._keys: Counter[str] = Counter()
        self._deleted = 0
        self._compressor = zstandard.ZstdCompressor(LEVEL).compressobj()
        self._hash = hashlib.sha256()
        self._written_bytes = 0

    def add(self, page: SavedPage, scope: Scope) -> None:
        """Write the keys of ``page`` that are in ``scope``."""
        for key, record in page.rows:
            if scope.has(key):
                row = row_of(key, record)
                if row.values:
                    self._keys[row.bucket] += 1
                else:
                    self._deleted += 1
                line = lines_of([row])
                self.size_bytes += len(line)
                self._write(self._compressor.compress(line))
        self.read |= page.read

    def end(self, name: str) -> BackupFile:
        """Flush the compressor, and return the file's entry for the manifest."""
        self._write(self._compressor.flush())
        checksum = self._hash.hexdigest()
        return BackupFile(name, self._written_bytes, checksum, dict(self._keys), self._deleted)

    def _write(self, data: bytes) -> None:
        if data:
            self._hash.update(data)
            self._written_bytes += len(data)
            self.file.write(data)
