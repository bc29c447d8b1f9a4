"""Restores a backup into a running cluster: of any size, partition count and later release.

Nodes decide key by key (`dynamo_py.coordinator.restoring`). `Restoration.survey` has them say what
would happen, and changes nothing. Complete files are noted beside the backup, if that can be
written to, so that a command that is given again goes on after them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b, sha256

import msgspec

from dynamo_py.backup.format import (
    BackupError,
    BackupFile,
    BackupRow,
    Manifest,
    Scope,
    bytes_of,
    document,
)
from dynamo_py.backup.places import BackupPlace, read_document, write
from dynamo_py.backup.reading import rows_of
from dynamo_py.backup.sending import MESSAGE_S, hybrid_time, in_batches, restore_keys
from dynamo_py.client.bulk import IN_FLIGHT_MAX
from dynamo_py.client.partition_walk import PartitionWalk, Range
from dynamo_py.client.requests import Requests, ask_for
from dynamo_py.client.whole_buckets import PAGE_KEYS, delete_each
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.backups import ABSENT, RestoreMany, SavedKey, SavedValue
from dynamo_py.wire.client.values import MAJORITY, VALUES_MAX, Quorum, Scan
from dynamo_py.wire.keys import bucket_prefix


class RestoreProgress(msgspec.Struct):
    """How far a restoration has come."""

    run: bytes
    since: int
    files: list[str] = []
    outcomes: dict[int, int] = {}
    """How many of their keys had each outcome."""
    samples: dict[str, bytes] = {}
    """A key of each of their buckets: see `are_there`."""


class Restoration:
    """One restoration of a backup, in one run of the command or in several."""

    def __init__(
        self,
        requests: Requests,
        cluster_id: str,
        place: BackupPlace,
        manifest: Manifest,
        scope: Scope,
        *,
        replaces: bool,
        rename_to: str = "",
        skipped: Iterable[str] = (),
        wait_s: float,
        on_progress: Callable[[int], object] = lambda keys: None,
    ) -> None:
        """``scope`` is what is wanted. What the backup was not asked for stays as it is.

        ``rename_to`` names the bucket in which the keys of the only bucket in ``scope`` go.
        ``skipped`` are damaged files: with any of them nothing is deleted. Nodes that are down are
        waited for, until ``wait_s`` seconds have brought nothing.
        """
        self._requests = requests
        self._place = place
        self._manifest = manifest
        self._scope = scope = manifest.scope.narrowed(scope)
        self._replaces = replaces
        self._rename_to = rename_to
        self._skipped = set(skipped)
        self._wait_s = wait_s
        self._on_progress = on_progress
        target = (cluster_id, scope.buckets, scope.prefix, rename_to, replaces)
        name = sha256(msgspec.json.encode((manifest.began, *target))).hexdigest()[:12]
        self._progress_name = f"restoring-{name}.json"
        self._outcomes: Counter[int] = Counter()
        self._samples: dict[str, bytes] = {}
        self.target = Scope((rename_to,), scope.prefix) if rename_to else scope
        """Where the keys go."""

    async def survey(self) -> Counter[int]:
        """How many keys would have each outcome of `RestoredMany`."""
        self._outcomes.clear()
        for file in self._files():
            await self._send(file, RestoreProgress(b"", 0), is_trial=True)
        return self._outcomes

    async def restore(self) -> Counter[int]:
        """Write the keys, and count their outcomes in all runs.

        With ``replaces`` also delete those that are not in the backup.
        """
        progress = self._earlier() or RestoreProgress(
            self._requests.write_id(), await hybrid_time(self._requests) if self._replaces else 0
        )
        self._note(progress)  # Before the first write: the next run finds keys there.
        self._outcomes = Counter(progress.outcomes)
        for file in self._files():
            if file.name not in progress.files:
                await self._send(file, progress)
                progress.files.append(file.name)
                progress.outcomes = dict(self._outcomes)
                progress.samples |= self._samples
                self._note(progress)
        if self._replaces and not self._skipped:  # What is in damaged files stays.
            await self._delete_others(progress.since)
        with suppress(OSError):
            self._place.remove(self._progress_name)
        return self._outcomes

    async def is_going_on(self) -> bool:
        """Whether an earlier run was interrupted, and none of its buckets was dropped since."""
        earlier = self._earlier()
        if earlier is None or await are_there(self._requests, earlier.samples.values()):
            return earlier is not None
        self._place.remove(self._progress_name)
        return False

    # --- progress ---------------------------------------------------------------------------------

    def _earlier(self) -> RestoreProgress | None:
        """How far an interrupted run has come."""
        with suppress(FileNotFoundError, BackupError):
            return read_document(self._place, self._progress_name, RestoreProgress)
        return None

    def _note(self, progress: RestoreProgress) -> None:
        with suppress(OSError):  # The backup may be read-only: then a later run begins again.
            write(self._place, self._progress_name, document(progress))

    # --- reading the backup -----------------------------------------------------------------------

    def _files(self) -> list[BackupFile]:
        buckets = set(self._scope.buckets)
        return [
            file
            for file in self._manifest.records
            if file.name not in self._skipped and (not buckets or buckets & file.keys.keys())
        ]

    def _saved(self, file: BackupFile, run: bytes) -> Iterator[SavedKey]:
        for row in rows_of(self._place, file):
            if self._scope.has(row.routing_key):
                saved = _saved_key(self._renamed(row), run)
                if not any(value.expires_ms for value in saved.values):
                    self._samples[row.bucket] = saved.key
                yield saved

    def _renamed(self, row: BackupRow) -> BackupRow:
        return BackupRow(self._rename_to, row.key, row.values) if self._rename_to else row

    # --- writing ----------------------------------------------------------------------------------

    async def _send(
        self, file: BackupFile, progress: RestoreProgress, *, is_trial: bool = False
    ) -> None:
        requests, wait_s = self._requests, self._wait_s
        batches = in_batches(requests, self._saved(file, progress.run))

        async def send_in_turn() -> None:
            for batch in batches:
                outcomes = await restore_keys(
                    requests, batch, since=progress.since, is_trial=is_trial, wait_s=wait_s
                )
                for outcome in outcomes.values():
                    if isinstance(outcome, DynamoError):
                        raise outcome
                    self._outcomes[outcome] += 1
                self._on_progress(self._outcomes.total())

        await requests.in_parallel(send_in_turn, IN_FLIGHT_MAX)

    # --- deleting ---------------------------------------------------------------------------------

    async def _delete_others(self, since: int) -> None:
        """Delete the keys that were not written since this restoration began."""

        async def delete(part: Range, start: bytes) -> bytes | None:
            asked = (part.partition, part.prefix, start, PAGE_KEYS, Quorum(MAJORITY), 0)
            scan = Scan(*asked, with_contexts=True, until=since)
            page = await ask_for(self._requests, scan, timeout_s=MESSAGE_S)
            found = zip(page.keys, page.contexts, strict=True)
            others = [each for each in found if self.target.has(each[0])]
            await delete_each(self._requests, others, MESSAGE_S)
            return page.next_start

        await PartitionWalk(self._requests, self.target.prefixes).run(delete)


async def check_may_write(requests: Requests, buckets: Iterable[str]) -> None:
    """Raise `PermissionDenied`, with a bucket's name, unless the user may write to all."""
    saved = [SavedKey(bucket_prefix(bucket) + b"key", 0, bytes(16), []) for bucket in buckets]
    for start in range(0, len(saved), VALUES_MAX):
        message = RestoreMany(saved[start : start + VALUES_MAX], 0, is_trial=True)
        await ask_for(requests, message, timeout_s=MESSAGE_S)


async def are_there(requests: Requests, keys: Iterable[bytes]) -> bool:
    """Whether all these routing keys have values.

    A command that goes on after an interruption must not skip what was dropped meanwhile.
    """
    saved = [SavedKey(key, 0, bytes(16), [SavedValue(b"", 0, {})]) for key in keys]
    for start in range(0, len(saved), VALUES_MAX):
        message = RestoreMany(saved[start : start + VALUES_MAX], 0, is_trial=True)
        if ABSENT in (await ask_for(requests, message, timeout_s=MESSAGE_S)).outcomes:
            return False
    return True


async def count_keys(requests: Requests, scope: Scope) -> int:
    """How many keys in ``scope`` have a value now."""
    total = 0

    async def count(part: Range, start: bytes) -> bytes | None:
        nonlocal total
        scan = Scan(part.partition, part.prefix, start, PAGE_KEYS, Quorum(MAJORITY), 0)
        page = await ask_for(requests, scan, timeout_s=MESSAGE_S)
        total += sum(map(scope.has, page.keys))
        return page.next_start

    await PartitionWalk(requests, scope.prefixes).run(count)
    return total


def _saved_key(row: BackupRow, run: bytes) -> SavedKey:
    key = row.routing_key
    return SavedKey(
        key,
        max(value.timestamp for value in row.values),
        blake2b(key, key=run, digest_size=16).digest(),
        [
            SavedValue(
                bytes_of(value.value),
                value.expires_ms,
                {name: bytes_of(content) for name, content in value.fields.items()},
            )
            for value in row.values
        ],
    )
