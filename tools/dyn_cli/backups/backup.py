"""The `backup` command, which saves the keys of a cluster to a folder or an object store.

A backup is a *chain*: one full backup, and the increments that later runs have added. With
``--keep``, the chains in one parent folder form a *series*.
"""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from dyn_cli.backups import backup_report
from dyn_cli.framework.bulk_options import (
    WAIT_S,
    buckets_option,
    describe_faults,
    find_faults,
    prefix_option,
)
from dyn_cli.framework.checks import is_given
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.estimates import ProgressEstimate
from dyn_cli.framework.failures import ExitStatus, OutputFailed, Refused, TimedOut
from dyn_cli.framework.options import REQUEST_TIMEOUT_S, Settings
from dyn_cli.framework.output import Answer, counted, note
from dyn_cli.framework.rules import FILTERS, strict
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.chains.chain import Chain
    from dynamo_py.backup.format import Manifest, SavedSettings, Scope
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.backup.retention import Series
    from dynamo_py.backup.taking import BackupProgress, BackupRun
    from dynamo_py.client.bucket import Store


# With only the last of several prefixes, the backup would lack keys that the user has named.
@command("backup", rules={"--prefix": strict(FILTERS)})
@click.argument("directory", metavar="DIR")
@buckets_option
@prefix_option
@click.option(
    "--check",
    "is_check",
    is_flag=True,
    help="Check the existing backup in DIR instead of taking a new one.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Back up into a new dated directory in DIR, and keep only the newest N backups.",
)
@click.option(
    "--incremental",
    "is_incremental",
    is_flag=True,
    help="Add the changes since the last run to the backup in DIR.",
)
def backup(
    settings: Settings,
    directory: str,
    buckets: tuple[str, ...],
    prefix: str,
    is_check: bool,
    keep: int | None,
    is_incremental: bool,
) -> Answer:
    """Back up a running cluster to DIR.

    DIR is a new directory, or a URL such as s3://backups/monday. The backup contains all keys with
    all their values, bucket properties, users and rights. It is a consistent cut: the state of all
    keys at one time. If it is not, the command says why. After an interruption, run the same
    command again to resume. The exit status is 1 if the backup is degraded, which means that it may
    lack acknowledged writes.

    With --incremental, the first run takes a full backup, and each later run adds the keys that
    have changed. `restore --at` can restore the state of any run.

    With --keep, each run creates a new directory inside DIR, or with --incremental adds to the
    newest one. Old backups are deleted only after the new backup has passed its check. Increments
    do not count towards N, so also run the command regularly without --incremental.

    With --check, no cluster is needed. The command reads every byte of an existing backup, reports
    damaged or missing files, and counts the keys in each bucket.
    """
    from dynamo_py.backup.chains.chain import read_chain
    from dynamo_py.backup.format import Scope
    from dynamo_py.backup.places import place_of

    if is_check and (buckets or prefix):
        raise usage_error("--check reads all of a backup: leave out --bucket and --prefix")
    if is_check and keep:
        raise usage_error("--keep takes a new backup and checks it: leave out --check")
    if is_check and is_incremental:
        raise usage_error("--check reads a backup with all its increments: leave out --incremental")
    place, scope = place_of(directory), Scope(buckets, prefix)
    if is_check:
        # These are no error, because a script may pass them to all its commands.
        if unused := list(filter(is_given, ("--node", "--data", "--timeout"))):
            note(f"--check reads only the backup, and does not use {' or '.join(unused)}")
        return _check(place)
    if keep:
        return _save_in_series(settings, place, scope, keep, is_incremental)

    async def save(store: Store) -> Manifest:
        manifest = await _save(store, place, scope, settings, is_incremental)
        await _record(store, manifest)
        return manifest

    manifest = with_store_in_trio(settings, save, timeout_s=None)
    saved_buckets = manifest.keys if manifest.increment is None else read_chain(place).buckets
    return backup_report.of_backup(manifest, saved_buckets)


def _save_in_series(
    settings: Settings, parent: BackupPlace, scope: Scope, keep: int, is_incremental: bool
) -> Answer:
    """Take a backup in a subfolder of ``parent``, verify it, and only then delete old backups."""
    import trio

    from dynamo_py.backup.chains.chain import read_chain
    from dynamo_py.backup.format import MANIFEST
    from dynamo_py.backup.retention import RECENT_UNFINISHED, Series

    # An unfinished backup may belong to a run that is still going on. An increment can be so quick
    # that such a run writes no file in the meantime and looks abandoned. So after an increment, the
    # newest unfinished backups are spared.
    spared = RECENT_UNFINISHED if is_incremental else 0

    def prepare(cluster_id: str) -> Series:
        # The run id only makes the folder names of concurrent runs differ.
        series = Series(
            parent, cluster_id, scope, now=datetime.now(UTC), run_id=os.urandom(2), warn=note
        )
        series.delete_unfinished(spared=RECENT_UNFINISHED)
        if is_incremental:
            series.continue_newest()
        return series

    async def save(store: Store) -> Series:
        series = await trio.to_thread.run_sync(prepare, store.low_level.requests.cluster_id)
        try:
            # A failed full backup is not resumed, because the next one gets a new folder.
            await _save(store, series.new, scope, settings, is_incremental, resumes=False)
        except Exception as error:
            with suppress(OSError):
                # Without a manifest, the new folder holds no finished backup.
                if MANIFEST not in series.new.names():
                    series.discard_new()
            if isinstance(error, OutputFailed):  # Unfinished backups may be filling the disk.
                series.delete_unfinished(spared=spared)
            raise
        return series

    series = with_store_in_trio(settings, save, timeout_s=None)
    chain = read_chain(series.new)
    _check_new_backup(series, chain, parent)
    manifest = chain.last.manifest
    answer = backup_report.of_backup(manifest, chain.buckets)
    series.delete_unfinished(spared=spared)
    # A backup that may lack writes, or has no keys for a named bucket or prefix, must not displace
    # older backups.
    if answer.status is ExitStatus.DONE:
        _connect_and_record(settings, manifest)
        with progress_line("checking and deleting old backups"):
            series.delete_old(chain, keep)
    return _with_deletions(answer, series)


def _check_new_backup(series: Series, chain: Chain, parent: BackupPlace) -> None:
    """Raise `OutputFailed` if the new backup is damaged. Discard it if it is a full backup.

    The folder of a chain with increments is never discarded, because it also holds earlier states.
    """
    _, folder, manifest = chain.last
    # `chain.fault` is set if one of the increments cannot be read.
    faults = [chain.fault] if chain.fault else find_faults(folder, manifest)
    if not faults:
        return
    if manifest.increment is None and not chain.fault:
        series.discard_new()
    raise OutputFailed(
        f"the new backup in {parent} failed its check, so the old ones are kept:"
        f" {describe_faults(faults)}"
    )


def _with_deletions(answer: Answer, series: Series) -> Answer:
    """Add the new folder and the deleted old backups to the summary of a backup."""
    assert isinstance(answer.document, dict)
    fields = {
        "folder": str(series.new),
        "deleted": series.deleted,
        "not_deleted": series.not_deleted,
    }
    line = f"{series.new} is checked; {counted(len(series.deleted), 'old backup')} deleted"
    status = ExitStatus.ANSWER_IS_NO if series.not_deleted else answer.status
    return Answer(answer.document | fields, (*answer.text, line), status)


async def _record(store: Store, manifest: Manifest) -> None:
    """Tell the nodes about the backup if it is complete, so that `doctor` knows its age.

    Complete means that the backup covers all buckets and keys, and that no writes may be missing
    because of lagging or damaged replicas (``degraded``) or a lagging region (``lag.gaps``).
    """
    from dynamo_py.errors import DynamoError, PermissionDenied
    from dynamo_py.wire.client.vitals import RecordBackup

    is_partial = manifest.scope.buckets or manifest.scope.prefix
    is_behind_other_regions = manifest.lag and manifest.lag.gaps
    if is_partial or manifest.degraded or is_behind_other_regions:
        return
    with suppress(DynamoError):  # The backup is good even if the nodes are old or have stopped.
        try:
            await store.low_level.requests.ask(RecordBackup(), timeout_s=REQUEST_TIMEOUT_S)
        except PermissionDenied:
            note("`dyn-cli doctor` does not count this backup, because no cluster admin took it")


def _connect_and_record(settings: Settings, manifest: Manifest) -> None:
    """Call `_record` on a new connection. The backup is good even if connecting fails."""
    from dynamo_py.errors import DynamoError

    with suppress(DynamoError):
        with_store_in_trio(settings, lambda store: _record(store, manifest), timeout_s=None)


async def _save(
    store: Store,
    place: BackupPlace,
    scope: Scope,
    settings: Settings,
    is_incremental: bool,
    *,
    resumes: bool = True,
) -> Manifest:
    """Take the backup while showing a progress line.

    ``resumes`` says whether error messages should tell the user that running the command again
    resumes the backup.
    """
    from dynamo_py import __version__
    from dynamo_py.backup.taking import BackupRun, UnreadPartitions
    from dynamo_py.errors import DynamoError

    resume_hint = ", and it goes on" if resumes and not is_incremental else ""
    estimate, restarts = ProgressEstimate(), 0
    with progress_line("reading keys") as show:

        def on_progress(progress: BackupProgress) -> None:
            nonlocal estimate, restarts
            if progress.restarts > restarts:
                estimate, restarts = ProgressEstimate(), progress.restarts
                note("starting again, because the store has lost the backup's snapshot")
            share = progress.partitions_done / progress.partitions
            suffix = estimate.suffix(share, progress.keys)
            show(f"{counted(progress.keys, 'key')} saved, {share:.0%} of the ring{suffix}")

        run = BackupRun(
            store.low_level.requests,
            scope,
            __version__,
            now=lambda: datetime.now(UTC).isoformat(timespec="seconds"),
            wait_s=settings.timeout_s or WAIT_S,
            on_progress=on_progress,
        )
        try:
            return await _take(run, place, is_incremental)
        except UnreadPartitions as unread:
            numbers = ", ".join(map(str, sorted(unread.errors)))
            is_all = len(unread.errors) == run.requests.partitions
            subject = "no partition could" if is_all else f"partitions {numbers} could not"
            raise TimedOut(
                f"{subject} be read: {next(iter(unread.errors.values()))}; give the command"
                f" again{resume_hint}"
            ) from None
        except DynamoError:
            raise  # Some of these, such as `PermissionDenied`, are also an OSError.
        except OSError as error:
            raise OutputFailed(
                f"{place} cannot be written: {(error.strerror or str(error)).lower()}; give the"
                f" command again once it can{resume_hint}"
            ) from None


async def _take(run: BackupRun, place: BackupPlace, is_incremental: bool) -> Manifest:
    """Add an increment if that is wanted and ``place`` has a backup, otherwise take a full one."""
    import trio

    from dynamo_py.backup.chains.discovery import NAME
    from dynamo_py.backup.format import MANIFEST
    from dynamo_py.backup.increments import take_increment
    from dynamo_py.backup.restore.settings import saved_settings
    from dynamo_py.backup.taking import take_full

    async def read_settings() -> SavedSettings:
        saved, lacks_users = await saved_settings(run.requests, run.scope)
        if lacks_users:
            note("users and rights are not in it: only an admin of everything may read them")
        return saved

    names = await trio.to_thread.run_sync(place.names) if is_incremental else []
    # A manifest marks a finished backup. `NAME` matches the dated folders that --keep creates.
    if MANIFEST in names:
        manifest = await take_increment(run, place, read_settings)
    elif any(map(NAME.fullmatch, names)):
        raise Refused(f"{place} has a series of backups: pass --keep N to add to the newest one")
    else:
        manifest = await take_full(run, place, read_settings, starts_chain=is_incremental)
    # A restore uses this bound to avoid issuing the fencing tokens of locks a second time.
    if manifest.token_bound is None:
        note(
            "the backup does not record the fencing tokens: that needs release 0.4 and a majority"
            " of every partition in sync"
        )
    return manifest


def _check(place: BackupPlace) -> Answer:
    """Verify every file of the backup in ``place`` and of its increments, for ``--check``."""
    from dynamo_py.backup.chains.chain import read_chain
    from dynamo_py.backup.chains.checking import check_chain

    chain = read_chain(place)
    with progress_line("checking the backup") as show:
        checked = check_chain(
            chain, lambda done, total: show(f"{done} of {counted(total, 'file')} checked")
        )
    return backup_report.of_check(chain, checked)
