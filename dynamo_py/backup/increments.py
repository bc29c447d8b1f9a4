"""Adds an increment to a finished backup. These are the steps, in order:

1. Check that the chain is intact, and that it has this cluster and scope.
2. Wait for the writes of other regions, record the current position in the change logs, take a cut,
   and then read the settings.
3. Without a cut, wait for replicas that lack acknowledged writes, because their logs lack them too.
4. Read the logs from the previous link's position, and save each listed key as of the cut.
5. Copy the partitions whose logs do not reach back that far, or have mostly moved since.
6. Make sure that release 0.3 rejects the chain, and store the increment's manifest.

An interrupted increment is started again instead of resumed, so that it can still be a cut. So is
an increment whose cut the nodes have lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing, nullcontext, suppress

import trio
from msgspec.structs import replace

from dynamo_py.backup.chains.chain import Chain, folder_of, marker_of, read_chain
from dynamo_py.backup.chains.checking import first_fault
from dynamo_py.backup.chains.merging import KeyTable
from dynamo_py.backup.chains.positions import (
    are_of_different_regions,
    current_positions,
    deferred_partitions,
    feed_position,
    has_fewer_replicas,
    read_page,
    with_backlog,
)
from dynamo_py.backup.claims import MARK
from dynamo_py.backup.cuts import held_cut
from dynamo_py.backup.format import (
    CHAIN_FORMAT,
    FORMAT,
    MANIFEST,
    BackupError,
    Increment,
    LogPosition,
    Manifest,
    SavedSettings,
    document,
)
from dynamo_py.backup.places import BackupPlace, write
from dynamo_py.backup.reading import settings_of
from dynamo_py.backup.regions import wait_for_regions
from dynamo_py.backup.sending import PAUSE_S
from dynamo_py.backup.taking import (
    DAMAGED,
    DAMAGED_WAIT_S,
    BackupRun,
    ReadSettings,
    RecordCopier,
    SavedPage,
    SavePage,
    restarting,
)
from dynamo_py.backup.unfinished import UnfinishedBackup, recover_finished
from dynamo_py.causality import EMPTY, decode_record
from dynamo_py.causality.visibility import visible_values
from dynamo_py.client.scans.arcs import Advance, advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk, WalkedRange
from dynamo_py.client.scans.whole_buckets import PAST_MOST_KEYS, RecordPages
from dynamo_py.errors import CursorExpired, Damaged
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.wire.client.changes import Backlog, ChangePage
from dynamo_py.wire.keys import split_routing_key

DEFERRED_S_MAX = 10.0
"""Maximum time to wait for the logs of a partition before copying the partition instead."""
LOGS_INSUFFICIENT = (
    "the change logs do not reach back to the previous backup, or most replicas are new or down"
)


async def take_increment(
    run: BackupRun, place: BackupPlace, read_settings: ReadSettings
) -> Manifest:
    """Save the changes since the last link of the chain in ``place``, and return the new manifest.

    Raises `BackupError` without changing anything if the chain is damaged, or is of another cluster
    or scope. After any other error, the chain's earlier states can still be restored.
    """
    return await restarting(run, lambda run: _attempt_increment(run, place, read_settings))


async def _attempt_increment(
    run: BackupRun, place: BackupPlace, read_settings: ReadSettings
) -> Manifest:
    requests = run.requests
    await run.check_rights()
    is_damaged = await run.has_known_damage()
    wait_s = DAMAGED_WAIT_S if is_damaged else run.wait_s
    with place.writing():
        chain = await trio.to_thread.run_sync(_checked_chain, run, place)
        run = run._replace(scope=chain.last.manifest.scope)  # It may order the buckets differently.
        description = run.description(CHAIN_FORMAT)
        lag = await wait_for_regions(requests, wait_s=run.wait_s)
        positions = await current_positions(requests, run.scope, wait_s=wait_s, needs_logs=True)
        folder = place.child(folder_of(len(chain.links)))
        with folder.writing(), closing(KeyTable()) as saved:
            files = await trio.to_thread.run_sync(
                UnfinishedBackup, folder, description, requests.write_id()
            )
            # `probes` is used only without a cut. It is created first, so that an unsuccessful wait
            # for a cut counts towards its timeout.
            probes = RecordPages(requests, wait_s=run.wait_s, is_background=False)
            async with (
                nullcontext(DAMAGED)
                if is_damaged
                else held_cut(requests, run.scope.prefixes, wait_s=wait_s)
            ) as cut:
                settings = await read_settings()
                await trio.to_thread.run_sync(files.store_settings, settings)
                # `reason` says why all keys are copied. It is empty if the change logs can be used.
                reason = await trio.to_thread.run_sync(_reason_to_copy_all, chain, settings)
                if has_fewer_replicas(positions, chain.last.manifest.positions):
                    reason = "the cluster keeps fewer replicas than at the previous backup"
                if are_of_different_regions(chain.last.manifest.positions, positions):
                    reason = "the previous backup was taken in another region"
                copier = RecordCopier(run, files, cut)
                if is_damaged:
                    reason = DAMAGED.problem
                elif not cut.id:
                    copier.is_degraded = await _wait_for_replicas(run, probes)
                # Without earlier positions, the reader copies every partition.
                previous = {} if reason else chain.last.manifest.positions
                changes = _ChangeReader(run, copier, settings, previous, saved)
                await copier.write(changes.read)
            # The next increment has to read the logs that this one could not read.
            for bucket in positions.keys() & changes.backlogs.keys():
                positions[bucket] = with_backlog(positions[bucket], changes.backlogs[bucket])
            manifest = await copier.manifest(CHAIN_FORMAT, description.began, positions)
            if changes.copied and not reason:
                reason = DAMAGED.problem if manifest.damage else LOGS_INSUFFICIENT
            manifest.lag = lag
            manifest.increment = Increment(
                chain.last.digest, requests.partitions, changes.copied, reason
            )
            await trio.to_thread.run_sync(_finish, run, chain, files, manifest)
    return manifest


def _checked_chain(run: BackupRun, place: BackupPlace) -> Chain:
    """Read the chain. Raises `BackupError` if it is damaged or of another cluster or scope."""
    chain = read_chain(place)
    manifest = chain.last.manifest
    if manifest.cluster_id != run.requests.cluster_id:
        raise BackupError(
            f"the backup here is of another cluster, {manifest.cluster} with the id"
            f" {manifest.cluster_id}: name another folder"
        )
    if manifest.scope.identity != run.scope.identity:
        options = [f"--bucket {quoted(bucket)}" for bucket in manifest.scope.buckets]
        options += [f"--prefix {quoted(manifest.scope.prefix)}"] if manifest.scope.prefix else []
        advice = f"pass {' '.join(options)}" if options else "leave out --bucket and --prefix"
        raise BackupError(
            f"the backup here is of other buckets, or another prefix: {advice}, or name another"
            " folder"
        )
    if fault := first_fault(chain):
        raise BackupError(
            f"cannot add to a damaged backup: {fault.file} is {fault.what}; take a new full backup"
        )
    return chain


def _reason_to_copy_all(chain: Chain, settings: SavedSettings) -> str:
    """Return why the change logs cannot bring the chain up to date, or "" if they can."""
    last = chain.last
    if not last.manifest.positions:
        return "the previous backup has no position in the change logs"
    if last.manifest.degraded:
        return "the previous backup is degraded"
    # Last-write-wins hides the values that are concurrent with a later delete. A change of resolver
    # therefore hides or reveals keys without any entry in the logs.
    before, with_keys = settings_of(last.place, last.manifest), set(chain.buckets)
    was_hiding, is_hiding = before.last_write_wins(), settings.last_write_wins()
    named = {each.bucket for each in (*before.buckets, *settings.buckets)}
    for bucket in sorted(with_keys | named):
        has_changed = was_hiding(bucket) != is_hiding(bucket)
        may_have_keys = bucket in with_keys or was_hiding(bucket)  # Hidden keys were not saved.
        if has_changed and may_have_keys:
            return f"the resolver of {bucket} has changed"
    return ""


async def _wait_for_replicas(run: BackupRun, pages: RecordPages) -> bool:
    """Wait until each partition has a majority in sync. Return whether the wait timed out."""

    async def probe(part: WalkedRange, start: bytes) -> Advance:
        # A scan waits until the partition's replicas are in sync. Start it after nearly all keys,
        # so that it reads almost nothing, and stop after its first page.
        last = part.prefix + PAST_MOST_KEYS
        page = await pages.read(part.partition, part.prefix, last, part.further)
        return advance_of(page)._replace(next_start=None)

    await PartitionWalk(run.requests, run.scope.prefixes).run(probe)
    return pages.is_degraded


def _finish(run: BackupRun, chain: Chain, files: UnfinishedBackup, manifest: Manifest) -> None:
    """Give the full backup the format of a chain, and store the increment's manifest."""
    _, place, base = chain.links[0]
    with suppress(BackupError):  # There is normally nothing to clean up.
        recover_finished(place, run.description(FORMAT))
    if not base.is_chained:
        # Release 0.3 would otherwise restore the full backup and ignore the increments.
        place.overwrite(MANIFEST, document(replace(base, format=CHAIN_FORMAT, release=run.release)))
    files.finish(manifest)
    # This marker lies outside the increment's folder, so it reveals the loss of that folder.
    with suppress(FileExistsError):
        write(place, marker_of(len(chain.links)), MARK)


class _ChangeReader:
    """Reads the keys of one increment, each of them once."""

    def __init__(
        self,
        run: BackupRun,
        copier: RecordCopier,
        settings: SavedSettings,
        previous: dict[str, LogPosition],
        saved: KeyTable,
    ) -> None:
        self._run = run
        self._copier = copier
        self._is_last_write_wins = settings.last_write_wins()
        self._previous = previous
        self._saved = saved
        self.copied: dict[str, list[int]] = {}
        """See `Increment.copied`."""
        self.backlogs: dict[str, Backlog] = {}
        """The logs that could not be read, by bucket as in `Manifest.positions`."""

    async def read(self, save: SavePage) -> None:
        """Pass the changed keys to ``save``, and then the partitions that have to be copied.

        A partition is copied whole if its change logs may lack a change since the previous backup.
        """
        prefixes = self._run.scope.prefix_by_bucket
        partitions = set(range(self._run.requests.partitions))
        # The scan's position in each *range*, which is one prefix within one partition. The ranges
        # are numbered by partition, and then by prefix. None marks a range as complete.
        done: dict[int, bytes | None] = {}
        for index, (bucket, prefix) in enumerate(prefixes.items()):
            to_copy = partitions
            if bucket in self._previous:
                # If the bucket's logs cannot be read, `to_copy` keeps all partitions.
                with suppress(CursorExpired, Damaged):
                    to_copy = await self._sweep(bucket, prefix, save)
            if to_copy:
                self.copied[bucket] = sorted(to_copy)
            for partition in partitions - to_copy:
                range_number = partition * len(prefixes) + index
                # The logs have covered this range, so the scan has to skip it.
                done[range_number] = None

        async def save_rest(page: SavedPage) -> None:
            # Omit the keys that were saved from a partition's logs before those logs expired.
            rest = [(key, record) for key, record in page.rows if key not in self._saved]
            await save(page._replace(rows=rest))

        await self._copier.scan(self._copier.new_pages(), done, save_rest)

    async def _sweep(self, bucket: str, prefix: bytes, save: SavePage) -> set[int]:
        """Save the keys in the logs, and return the partitions whose logs are not sufficient.

        A *sweep* is one pass over the logs of all partitions. It defers the partitions that have no
        majority. Further sweeps try them again for up to `DEFERRED_S_MAX`, and then they are
        returned too.
        """
        requests, wait_s = self._run.requests, self._run.wait_s
        position = feed_position(self._previous[bucket])
        cut = self._copier.cut.id
        expired: set[int] = set()  # The partitions whose logs do not reach back far enough.
        pending = set(range(requests.partitions))  # The partitions that no sweep has finished.
        deadline_s = None
        while True:
            page = await read_page(requests, prefix, position, cut, wait_s=wait_s)
            self._copier.is_cut &= page.is_cut
            expired |= pending.intersection(page.expired)
            if rows := list(self._new_rows(page, pending)):
                await save(SavedPage(rows, {}))
            position = page.next
            has_more_pages = bool(position.until)
            if has_more_pages:
                continue

            # The sweep has ended. Only the deferred partitions need another sweep, except the
            # expired ones, which are copied anyway.
            pending &= deferred_partitions(position) - expired
            # Collect the nodes whose logs could not be read, for the position in the manifest.
            earlier = self.backlogs.get(bucket, Backlog())
            self.backlogs[bucket] = Backlog((*earlier.nodes, *position.backlog.nodes))
            if deadline_s is None:  # The wait starts at the end of the first sweep.
                deadline_s = requests.monotonic() + min(wait_s, DEFERRED_S_MAX)
            if not pending or requests.monotonic() >= deadline_s:
                return expired | pending
            await requests.pause(PAUSE_S)

    def _new_rows(self, page: ChangePage, partitions: set[int]) -> Iterable[tuple[bytes, bytes]]:
        """Yield the unsaved keys of ``partitions`` with their records, empty if deleted."""
        for (partition, _, _, key), encoded in zip(page.offsets, page.records, strict=True):
            # `add` records the key, and returns False if it has been saved before.
            if partition in partitions and self._run.scope.has(key) and self._saved.add(key):
                record = EMPTY if encoded is None else decode_record(encoded)
                has_one_winner = self._is_last_write_wins(split_routing_key(key)[0])
                exists = visible_values(record, page.now_ms, has_one_winner)
                yield key, encoded if encoded and exists else b""
