"""The `backup` command, which saves the keys of a cluster to a folder or an object store."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.bulk_options import (
    DEGRADED,
    WAIT_S,
    buckets_option,
    describe_faults,
    find_faults,
    prefix_option,
)
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import ExitStatus, OutputFailed, TimedOut
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, TextTable, counted, note
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.format import Manifest, Scope
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.backup.taking import BackupProgress
    from dynamo_py.client.bucket import Store


@command("backup")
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
def backup(
    settings: Settings,
    directory: str,
    buckets: tuple[str, ...],
    prefix: str,
    is_check: bool,
    keep: int | None,
) -> Answer:
    """Back up a running cluster to DIR.

    DIR is a new directory, or a URL such as s3://backups/monday. The backup contains all keys with
    all their values, bucket properties, users and rights. It is not a point-in-time snapshot: each
    key is saved as it was at some moment during the backup. After an interruption, run the same
    command again to resume.

    With --keep, each run creates a new directory inside DIR. Old backups are deleted only after the
    new backup has passed its check.

    With --check, no cluster is needed. The command reads every byte of an existing backup, reports
    damaged or missing files, and counts the keys in each bucket.
    """
    from dynamo_py.backup.format import Scope
    from dynamo_py.backup.places import place_of

    if is_check and (buckets or prefix):
        raise usage_error("--check reads all of a backup: leave out --bucket and --prefix")
    if is_check and keep:
        raise usage_error("--keep takes a new backup and checks it: leave out --check")
    place, scope = place_of(directory), Scope(buckets, prefix)
    if is_check:
        return _check(place)
    if keep:
        return _save_in_series(settings, place, scope, keep)
    manifest = with_store_in_trio(
        settings, lambda store: _save(store, place, scope, settings), timeout_s=None
    )
    return _saved_answer(manifest)


def _save_in_series(settings: Settings, parent: BackupPlace, scope: Scope, keep: int) -> Answer:
    """Take a backup in a new subfolder of ``parent`` and verify it. If both steps succeed, delete
    old backups."""
    from datetime import UTC, datetime

    import trio

    from dynamo_py.backup.format import MANIFEST
    from dynamo_py.backup.reading import read_manifest
    from dynamo_py.backup.retention import RECENT_UNFINISHED, Series

    def prepare(cluster_id: str) -> Series:
        series = Series(parent, cluster_id, scope, datetime.now(UTC), os.urandom(2), note)
        series.delete_unfinished(spared=RECENT_UNFINISHED)
        return series

    async def save(store: Store) -> Series:
        series = await trio.to_thread.run_sync(prepare, store.low_level.requests.cluster_id)
        try:
            await _save(store, series.new, scope, settings, resumes=False)
        except Exception as error:
            with suppress(OSError):
                if MANIFEST not in series.new.names():
                    series.discard_new()
            if isinstance(error, OutputFailed):  # Unfinished backups may be filling the disk.
                series.delete_unfinished()
            raise
        return series

    series = with_store_in_trio(settings, save, timeout_s=None)
    manifest = read_manifest(series.new)
    if faults := find_faults(series.new, manifest):
        series.discard_new()
        raise OutputFailed(
            f"the new backup in {parent} failed its check, so the old ones are kept:"
            f" {describe_faults(faults)}"
        )
    answer = _saved_answer(manifest)
    series.delete_unfinished()
    if answer.status is ExitStatus.DONE:
        with progress_line("checking and deleting old backups"):
            series.delete_old(manifest, keep)
    assert isinstance(answer.document, dict)
    return Answer(
        answer.document
        | {"folder": str(series.new), "deleted": series.deleted, "not_deleted": series.not_deleted},
        (
            *answer.text,
            f"{series.new} is checked; {counted(len(series.deleted), 'old backup')} deleted",
        ),
        ExitStatus.ANSWER_IS_NO if series.not_deleted else answer.status,
    )


def _saved_answer(manifest: Manifest) -> Answer:
    """Return the summary of a new backup. The exit status is 1 if a bucket or prefix that the user
    named has no keys."""
    answer, prefix = _answer(manifest, "saved"), manifest.scope.prefix
    missing = [bucket for bucket in manifest.scope.buckets if bucket not in manifest.keys]
    if missing or (prefix and not manifest.keys):
        has = f"bucket {missing[0]} has" if missing else "there are"
        begin = f" that begin with {prefix}" if prefix else ""
        note(f"{has} no keys{begin}: is that its name?")
        return answer._replace(status=ExitStatus.ANSWER_IS_NO)
    return answer


async def _save(
    store: Store, place: BackupPlace, scope: Scope, settings: Settings, *, resumes: bool = True
) -> Manifest:
    """Take the backup while showing a progress line.

    ``resumes`` says whether error messages should tell the user that running the command again
    resumes the backup.
    """
    from dynamo_py.errors import DynamoError

    resume_hint = ", and it goes on" if resumes else ""
    with progress_line("reading keys") as show:

        def on_progress(progress: BackupProgress) -> None:
            share = progress.partitions_done / progress.partitions
            show(f"{counted(progress.keys, 'key')} saved, {share:.0%} of the ring")

        try:
            return await _take(store, place, scope, settings, on_progress, resume_hint)
        except DynamoError:
            raise  # Some of these, such as `PermissionDenied`, are also an OSError.
        except OSError as error:
            raise OutputFailed(
                f"{place} cannot be written: {(error.strerror or str(error)).lower()}; give the"
                f" command again once it can{resume_hint}"
            ) from None


async def _take(
    store: Store,
    place: BackupPlace,
    scope: Scope,
    settings: Settings,
    on_progress: Callable[[BackupProgress], None],
    resume_hint: str,
) -> Manifest:
    from datetime import UTC, datetime

    from dynamo_py import __version__
    from dynamo_py.backup.restore.settings import saved_settings
    from dynamo_py.backup.taking import Backup

    requests = store.low_level.requests
    run = Backup(
        requests,
        place,
        scope,
        __version__,
        now=lambda: datetime.now(UTC).isoformat(timespec="seconds"),
        wait_s=settings.timeout_s or WAIT_S,
        on_progress=on_progress,
    )
    saved, lacks_users = await saved_settings(requests, scope)
    manifest = await run.take(saved)
    if manifest is None:
        numbers = ", ".join(map(str, sorted(run.unread)))
        is_all = len(run.unread) == requests.partitions
        subject = "no partition could" if is_all else f"partitions {numbers} could not"
        raise TimedOut(
            f"{subject} be read: {next(iter(run.unread.values()))}; give the command"
            f" again{resume_hint}"
        )
    if lacks_users:
        note("users and rights are not in it: only an admin of everything may read them")
    if manifest.token_bound is None:
        note(
            "the backup does not record the fencing tokens: that needs release 0.4 and a majority"
            " of every partition in sync"
        )
    return manifest


def _answer(manifest: Manifest, done: str) -> Answer:
    """Return a summary with the number of keys in each bucket of the backup."""
    keys = manifest.keys
    total = sum(keys.values())
    if manifest.degraded:
        note(DEGRADED)
    return Answer(
        {"buckets": keys, "keys": total, "began": manifest.began, "degraded": manifest.degraded},
        (
            *([TextTable(("bucket", "keys"), list(keys.items()))] if keys else ()),
            f"{counted(total, 'key')} {done}, as of {manifest.began} or later",
        ),
    )


# --- checking -------------------------------------------------------------------------------------


def _check(place: BackupPlace) -> Answer:
    from dynamo_py.backup.reading import read_manifest

    manifest = read_manifest(place)
    if faults := find_faults(place, manifest):
        text = f"this backup cannot be restored as a whole: {describe_faults(faults)}"
        return Answer(
            {"faults": [fault._asdict() for fault in faults]}, (text,), ExitStatus.ANSWER_IS_NO
        )
    return _answer(manifest, "can be restored")
