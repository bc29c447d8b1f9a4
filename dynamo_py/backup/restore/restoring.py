"""Restores the keys of a backup into a running cluster with any number of nodes and partitions.

1. `Restoration.read` checks every file, and sorts the selected keys into a table.
2. `Restoration.survey` waits for unfinished transactions, and then compares the cluster with that
   table, without changing anything.
3. `Restoration.write` sends the keys that differ. Because clients may have written in the meantime,
   the nodes decide again for each key whether to restore it (see
   `dynamo_py.requests.coordinator.multi_key.restoring`).
4. `Restoration.verify` compares again. Only this comparison determines whether the restore
   succeeded.

No step depends on state from an earlier run. After an interruption, the survey finds the keys that
have already been restored, and they are not sent again.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dynamo_py.backup.chains.chain import ChainLink
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.format import BackupFile, SavedSettings, Scope, bytes_of
from dynamo_py.backup.reading import DamagedBackupFile, FileFault, settings_of
from dynamo_py.backup.restore.comparing import SCANNED_PER_GET, Comparison, KeyStatus, prefixes_for
from dynamo_py.backup.restore.cursors import expire_cursors
from dynamo_py.backup.restore.expected import (
    EXPIRE_TIMESTAMP,
    ExpectedKey,
    ExpectedKeys,
    fingerprint_of,
)
from dynamo_py.backup.restore.values import ValueChooser
from dynamo_py.backup.sending import (
    MESSAGE_S,
    check_may_write,
    has_transactions,
    hybrid_time,
    in_batches,
    restore_keys,
    saved_bytes,
    until_answered,
)
from dynamo_py.causality import Record
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.routing.bulk import IN_FLIGHT_MAX
from dynamo_py.client.routing.everywhere import confirm_prefix
from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.routing.upload_window import UploadWindow
from dynamo_py.client.scans.whole_buckets import PAGE_KEYS, await_commits, delete_each
from dynamo_py.errors import DynamoError, PermissionDenied
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.client.backups import SavedKey, last_saved_expire
from dynamo_py.wire.client.values import Scan, ScanPage
from dynamo_py.wire.keys import named_key, routing_key

ROWS_PER_STEP = 1024
UNREADABLE_FILE = "unreadable"
"""The start of the fault description for a file that may be intact, but that the disk or object
store refuses to read."""
FAILURES_MAX = 100
"""Maximum number of rejected keys that are reported individually."""

UNORDERED = (
    "this backup and one that you have restored before differ in the siblings of some keys, so the"
    " order of the merges may matter: merge the newer backup last; if siblings have expired or got"
    " another TTL in between, that merge keeps their keys unless you delete them"
)

log = get_logger("dynamo_py.backup.restore.restoring")

_EQUAL = (KeyStatus.SAME, KeyStatus.SAME_BUT_OLDER)
_ERRORS_OF_ONE_FILE = (errno.EIO, errno.EACCES, errno.EPERM, errno.ELOOP, errno.EISDIR)
"""Error numbers that indicate a problem with one particular file. Any other error, such as a lost
connection, may be transient."""
_AHEAD = 0x80
"""A flag that is added to a key's status if the cluster's value has a timestamp later than the
start of the survey."""


class Wanted(NamedTuple):
    """The user's choices for a restore: which keys, into which bucket, and whether to overwrite."""

    scope: Scope
    replaces: bool = False
    """Whether to overwrite values that are newer than the backup, and to delete keys that are not
    in the backup. If false, both are kept."""
    rename_to: str = ""
    """If set, the single bucket in ``scope`` is restored under this name."""


class Restoration:
    """One run of a restore. Call `read`, `survey`, `write` and `verify`, in that order."""

    def __init__(
        self,
        requests: Requests,
        backup: MergedChain,
        wanted: Wanted,
        expected: ExpectedKeys,
        *,
        wait_s: float,
        on_progress: Callable[[str, int], object],
    ) -> None:
        """Prepare the restore. ``expected`` must be an empty table, which `read` fills.

        If nodes are down, requests are retried until ``wait_s`` seconds pass without progress.
        Raises `BackupError` if ``wanted`` names a bucket that the backup's scope excludes, or a
        prefix that has no keys in common with the backup's prefix.
        """
        self._requests = requests
        self._backup = backup
        self._manifest = manifest = backup.chain.last.manifest
        self._wanted = wanted
        self.replaces = wanted.replaces
        self._expected = expected
        self._wait_s = wait_s
        self._on_progress = on_progress
        self.scope = scope = manifest.scope.narrowed(wanted.scope)
        self._target = scope.in_buckets(wanted.rename_to) if wanted.rename_to else scope
        self._files: list[tuple[ChainLink, BackupFile, range]] = []
        """The intact records files, each with the row numbers of its selected keys."""
        self._statuses = bytearray()
        """The `KeyStatus` that the survey found for each row, indexed by row number. The status is
        0 if another row has the same key and takes precedence."""
        self._bounds: dict[str, tuple[bytes, bytes]] = {}
        # A placeholder, until `read` has the backup's settings and the cluster's time.
        self._chooser = ValueChooser(SavedSettings(), 0)
        self._survey: Comparison | None = None
        self._counts_all = False
        self._survey_started = 0
        """The hybrid logical clock time at the start of the survey."""
        self.faults: list[FileFault] = [backup.chain.fault] if backup.chain.fault else []
        self.saved_buckets: set[str] = set()
        """The buckets that have keys in the backup, whether or not they are selected."""
        self.unexpired_buckets: list[str] = []
        """The buckets whose change feed cursors the user has no permission to expire."""
        self.failures: dict[bytes, str] = {}
        """The error message for each routing key that the cluster has rejected."""
        self.restored = self.deleted = 0
        self.has_seen_all_buckets = True
        """False if the user lacks permission to scan the buckets that are not in the backup, so
        that extra keys there cannot be found."""

    @property
    def buckets(self) -> dict[str, str]:
        """Maps the name of each restored bucket in the backup to its name in the cluster."""
        return {name: self._wanted.rename_to or name for name in self.scope.buckets or self._bounds}

    @property
    def has_all_keys(self) -> bool:
        """Whether all records files of the backup are intact."""
        return len(self._files) == len(self._backup.files) and not self._backup.chain.fault

    @property
    def is_exact(self) -> bool:
        """Whether the restore deletes the keys that are not in the backup. This requires
        ``--replace`` and a backup whose records files are all intact."""
        return self.replaces and self.has_all_keys

    @property
    def has_counted_all_keys(self) -> bool:
        """Whether the survey has counted every key that ``--replace`` would delete."""
        is_wide = self.is_exact or self._counts_all or bool(self._target.buckets)
        return is_wide and self.has_seen_all_buckets

    def differences(self, comparison: Comparison) -> dict[KeyStatus, int]:
        """Return, by status, the number of keys that are not in the state that this restore should
        produce."""
        wrong = [KeyStatus.MISSING, KeyStatus.OLDER]
        if self.replaces:
            wrong.append(KeyStatus.NEWER)
        if self.is_exact:
            wrong.append(KeyStatus.EXTRA)
        return {status: count for status in wrong if (count := comparison.counts[status])}

    # --- reading the backup -----------------------------------------------------------------------

    async def read(self, *, skips_unreadable: bool = False) -> int:
        """Check every file of the backup, load the selected keys into the table, and return their
        number.

        Damaged files are recorded in `faults`. If ``skips_unreadable`` is true, a file that the
        disk refuses to read is recorded there too, instead of raising `OSError`.
        """
        settings, last = SavedSettings(), self._backup.chain.last
        with self._recording_faults(last, self._manifest.settings, skips_unreadable):
            settings = settings_of(last.place, self._manifest)
        self._chooser = ValueChooser(settings, milliseconds(await hybrid_time(self._requests)))
        count = 0
        for link, file in self._backup.files:
            first = intact_count = count
            numbered = enumerate(self._keys(link, file), first)
            keys = (self._expected_key(number, saved) for number, saved in numbered)
            with self._recording_faults(link, file, skips_unreadable):
                while step := list(islice(keys, ROWS_PER_STEP)):
                    self._expected.add(step)
                    count += len(step)
                    self._on_progress("checked", count)
                    await trio.lowlevel.checkpoint()
                self._files.append((link, file, range(first, count)))
                intact_count = count
            # If the file has turned out to be damaged, take its rows out of the table again.
            count = intact_count
            self._expected.remove_from(count)
        self._statuses = bytearray(count)
        self._bounds = self._expected.bounds()
        return count

    @contextmanager
    def _recording_faults(
        self, link: ChainLink, file: BackupFile, skips_unreadable: bool
    ) -> Iterator[None]:
        """Add a damaged or unreadable ``file`` to `faults`, instead of raising its error."""
        try:
            yield
        except DamagedBackupFile as error:
            self.faults.append(link.located(error.fault))
        except OSError as error:
            if not skips_unreadable or error.errno not in _ERRORS_OF_ONE_FILE:
                raise
            what = f"{UNREADABLE_FILE}: {error.strerror}"
            self.faults.append(FileFault(link.path_of(file.name), what, file.keys))

    def _keys(
        self, link: ChainLink, file: BackupFile, *, is_checked: bool = False
    ) -> Iterator[SavedKey]:
        """Yield the selected keys of a file, with the names and values to restore but no
        write IDs."""
        is_all, rename_to = self.scope == self._manifest.scope, self._wanted.rename_to
        for row in self._backup.rows(link, file, is_checked=is_checked):
            self.saved_buckets.add(row.bucket)
            key = row.routing_key
            if is_all or self.scope.has(key):
                key = routing_key(rename_to, bytes_of(row.key)) if rename_to else key
                timestamp, values = self._chooser.choose(row, key)
                yield SavedKey(key, timestamp, b"", values)

    def _expected_key(self, number: int, saved: SavedKey) -> ExpectedKey:
        values = [fingerprint_of(v.value, v.expires_ms, v.fields.items()) for v in saved.values]
        if timestamp := last_saved_expire(saved.values):
            values.append(EXPIRE_TIMESTAMP.pack(timestamp))
        partition = self._requests.partition_of(saved.key)
        return ExpectedKey(number, partition, saved.key, saved.timestamp, b"".join(values))

    async def check_rights(self) -> None:
        """Raise `PermissionDenied` unless the user may write each bucket's first and last key."""
        keys = {key for bounds in self._bounds.values() for key in bounds}
        await check_may_write(self._requests, sorted(keys))

    # --- comparing --------------------------------------------------------------------------------

    async def survey(self, *, counts_all: bool = False) -> Comparison:
        """Compare the cluster with the backup, and record which keys `write` has to change.

        If ``counts_all`` is true, also count the keys in buckets that are not in the backup, as a
        restore with ``--replace`` does.
        """
        self._counts_all = counts_all
        # Let interrupted transactions finish first. Their remaining writes would otherwise look
        # newer than the survey, and the restore would keep them.
        await self._await_commits()
        began = self._survey_started = await hybrid_time(self._requests)

        def remember(key: ExpectedKey, status: KeyStatus, record: Record) -> None:
            is_ahead = bool(record.siblings) and record.timestamp() > began
            self._statuses[key.number] = status + _AHEAD if is_ahead else status

        # Record all extra keys for deletion if the restore is exact. -1 records none.
        until = math.inf if self.is_exact else -1
        self._survey = await self._compare("compared", remember, saves_extra_until=until)
        if self._survey.unordered and not self.replaces:
            log.warning(UNORDERED, examples=", ".join(map(named_key, self._survey.unordered)))
        return self._survey

    async def _await_commits(self) -> None:
        """Wait for the transactions that hold keys which this restore may change."""

        async def ask(scan: Scan) -> ScanPage:
            call = partial(ask_for, self._requests, scan, timeout_s=MESSAGE_S)
            return await until_answered(self._requests, call, wait_s=self._wait_s)

        # Use the widest scan that the user may run. If there is none, the survey uses gets, which
        # wait for transactions too.
        scans = self._scans()
        if not self.is_exact:  # Only the backup's buckets change, and the last scan covers them.
            scans = scans[-1:]
        for prefixes in scans:
            with suppress(PermissionDenied):
                await await_commits(self._requests, prefixes, ask)
                return

    async def split_risks(self) -> list[str]:
        """Return the reasons why `write` may leave half of a transaction.

        Records do not say which keys a transaction wrote together, so this cannot name the keys.
        """
        assert self._survey is not None, "the survey comes first"
        statuses = self._survey.strong_statuses
        # There is no risk if the restore changes no strong key.
        if statuses.isdisjoint(self.differences(self._survey)):
            return []
        ask = partial(has_transactions, self._requests)
        in_cluster = await until_answered(self._requests, ask, wait_s=self._wait_s)
        if not (in_cluster or self._manifest.has_transactions):
            return []
        # Without --replace, later writes are kept. If the cluster has run transactions, assume such
        # writes even if no key is newer, because they may be in buckets that were not scanned.
        keeps_writes = not self.replaces and (in_cluster or KeyStatus.NEWER in statuses)
        risks = {
            "it keeps later writes, but brings back deleted and older keys": keeps_writes,
            "it covers only some buckets or keys": self.scope != Scope(),
            "it skips damaged files": not self.has_all_keys,
            "the backup is not a cut": not self._manifest.cut,
        }
        return [reason for reason, applies in risks.items() if applies]

    async def survey_again(self) -> None:
        """Repeat the comparison after a bucket's conflict resolver has changed, because that can
        reveal or hide old values.

        A key that was written after the first survey started keeps the status from that survey.
        """

        def remember(key: ExpectedKey, status: KeyStatus, record: Record) -> None:
            if not record.siblings or record.timestamp() <= self._survey_started:
                self._statuses[key.number] = status

        # Record for deletion only the extra keys from before the first survey. -1 records none.
        until = self._survey_started if self.is_exact else -1
        await self._compare("compared", remember, saves_extra_until=until)

    async def verify(self) -> Comparison:
        """Compare the cluster with the backup after writing, and count the restored keys in
        `restored`."""
        assert self._survey is not None, "the survey comes first"
        restored = bytearray(len(self._statuses))

        def mark(key: ExpectedKey, status: KeyStatus, record: Record) -> None:
            before = self._statuses[key.number] & ~_AHEAD
            # A key counts as restored if it differed in the survey, and is equal now.
            restored[key.number] = status in _EQUAL and before not in _EQUAL

        # If the backup has few of the cluster's keys, a get for each is faster than a scan.
        is_sparse = self._survey.counts[KeyStatus.EXTRA] > SCANNED_PER_GET * len(self._statuses)
        scans = self.is_exact or not is_sparse
        result = await self._compare("verified", mark, scans=scans, is_written=True)
        self.restored = restored.count(1)
        return result

    async def _compare(
        self,
        step: str,
        on_key: Callable[[ExpectedKey, KeyStatus, Record], object],
        *,
        scans: bool = True,
        is_written: bool = False,
        saves_extra_until: float = -1,
    ) -> Comparison:
        """Compare the cluster with the backup, using the widest of `_scans` that the user may run.

        If no scan is permitted or ``scans`` is false, read the keys one by one. ``step`` names the
        comparison in progress reports, and ``is_written`` says that `write` has already run. Keys
        that the backup lacks are recorded for deletion if their timestamp is at most
        ``saves_extra_until``, so -1 records none.
        """

        def new() -> Comparison:
            def report(keys: int) -> None:
                self._on_progress(step, keys)

            return Comparison(
                self._requests,
                self._expected,
                on_key,
                report,
                wait_s=self._wait_s,
                # --replace must also undo a later write of the same value, which may differ only by
                # a few seconds of its TTL. After writing, allow for nodes that restore expiry times
                # only approximately.
                needs_exact_expiry=self.replaces and not is_written,
                awaits_commits=self.replaces,
            )

        denied = None
        candidates = self._scans() if scans else []
        for prefixes in candidates:
            try:
                result = new()
                await result.scan(prefixes, self._target.has, saves_extra_until=saves_extra_until)
            except PermissionDenied as error:
                denied = error
                # A restore of everything has now missed the buckets that are not in the backup. A
                # restore of named buckets does not need to see those, so the flag stays true.
                self.has_seen_all_buckets = bool(self._target.buckets)
            else:
                return result
        if denied is not None and self.is_exact:
            raise denied  # Only a scan can find the keys that the backup does not have.
        result = new()
        await result.look_up()
        return result

    def _scans(self) -> list[Sequence[bytes]]:
        """Return the scans to try, widest first. Each scan is a list of prefixes."""
        target = self._target
        if target.buckets:
            return [sorted(set(target.prefixes))]
        # `own` has the prefixes for each bucket in the backup. The empty prefix scans all buckets.
        own = target.in_buckets(*self._bounds).prefixes if self._bounds else []
        widest = [b""] if self.is_exact or self._counts_all else prefixes_for(own)
        return [widest] if widest == own else [widest, own]

    # --- writing ----------------------------------------------------------------------------------

    async def write(self) -> None:
        """Write the keys that the survey found to differ. With ``--replace``, also delete the keys
        that are not in the backup.

        Cursors of change feeds are expired first, because the restore may be interrupted, and again
        at the end, because a reader may have started in between.
        """
        expire = partial(expire_cursors, self._requests, self._target, self._bounds)
        await expire(wait_s=self._wait_s)
        await self._write_keys()
        self.unexpired_buckets = await expire(wait_s=self._wait_s)
        # With w="everywhere", wait until all regions have the keys. An earlier run may have written
        # some of them in this region only, and the survey has found those to be equal.
        scans = self._scans()
        widest, narrowest = scans[0], scans[-1]
        prefixes = widest if self.is_exact and self.has_seen_all_buckets else narrowest
        for prefix in prefixes:
            confirm = partial(confirm_prefix, self._requests, prefix)
            await until_answered(self._requests, confirm, wait_s=self._wait_s)

    async def _write_keys(self) -> None:
        """Send the keys that the survey found to differ, and delete extra keys if replacing.

        A status plus `_AHEAD` marks a key whose timestamp was later than the start of the survey.
        With ``since=0``, the nodes keep every value that is newer than the backup.
        """
        assert self._survey is not None, "the survey comes first"
        # The statuses of the keys to send.
        due = {KeyStatus.MISSING, KeyStatus.OLDER, KeyStatus.SAME_BUT_OLDER}
        if not self.replaces:
            await self._send({*due, *(each + _AHEAD for each in due)}, since=0)
            return
        # Keep values that were written after the survey, because the user has not agreed to replace
        # them. But replace every value that the survey has seen, even if a wrong clock gave it a
        # timestamp in the future.
        due.add(KeyStatus.NEWER)
        since = self._survey_started
        await self._send({*due}, since=since)
        ahead = {each + _AHEAD for each in due}
        await self._send(ahead, since=max(since, self._survey.latest_timestamp))
        await self._delete_extra()

    async def _send(self, statuses: set[int], *, since: int) -> None:
        """Restore the keys whose status in the survey is one of ``statuses``.

        The nodes keep the values that were written after the timestamp ``since``, or, if it is 0,
        the values that are newer than the backup.
        """
        requests, sent = self._requests, 0
        batches = in_batches(requests, self._saved(statuses))
        window = UploadWindow(requests, lambda: MESSAGE_S)

        async def send_batches() -> None:
            nonlocal sent
            for batch in batches:
                async with window.room(sum(map(saved_bytes, batch))):
                    outcomes = await restore_keys(requests, batch, since=since, wait_s=self._wait_s)
                for key, outcome in outcomes.items():
                    if isinstance(outcome, DynamoError) and len(self.failures) < FAILURES_MAX:
                        self.failures[key] = outcome.message
                sent += len(batch)
                self._on_progress("written", sent)

        await requests.in_parallel(send_batches, IN_FLIGHT_MAX)

    def _saved(self, statuses: set[int]) -> Iterator[SavedKey]:
        """Yield the backup's keys whose status in the survey is one of ``statuses``."""
        for link, file, numbers in self._files:
            # Skip a file without decoding it if none of its keys is to be sent.
            found = self._statuses[numbers.start : numbers.stop]
            if statuses.isdisjoint(found):
                continue
            keys = self._keys(link, file, is_checked=True)
            for status, (key, timestamp, _, values) in zip(found, keys, strict=True):
                if status in statuses:
                    yield SavedKey(key, timestamp, self._requests.write_id(), values)

    async def _delete_extra(self) -> None:
        """Delete the keys that the backup does not have, unless they changed after the survey."""
        requests, extra = self._requests, self._expected.extra()

        async def delete_batches() -> None:
            while keys := list(islice(extra, PAGE_KEYS)):
                delete = partial(delete_each, requests, keys, MESSAGE_S, keeps_changed=True)
                deleted = await until_answered(requests, delete, wait_s=self._wait_s)
                self.deleted += deleted
                self._on_progress("deleted", self.deleted)

        await requests.in_parallel(delete_batches, IN_FLIGHT_MAX)
