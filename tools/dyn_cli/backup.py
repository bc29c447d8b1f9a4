"""`backup`: saves the keys of a cluster in a folder or an object store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from dyn_cli.bulk_options import (
    DEGRADED,
    WAIT_S,
    buckets_option,
    describe_faults,
    find_faults,
    prefix_option,
)
from dyn_cli.command import Settings, command, usage_error
from dyn_cli.connection import with_store_in_trio
from dyn_cli.failures import ExitStatus, OutputFailed, TimedOut
from dyn_cli.output import Answer, TextTable, counted, note
from dyn_cli.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.format import Manifest, Scope
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.backup.taking import Taken
    from dynamo_py.client.bucket import Store


@command("backup")
@click.argument("directory", metavar="DIR")
@buckets_option
@prefix_option
@click.option("--check", "is_check", is_flag=True, help="Read the backup, and name what is wrong.")
def backup(
    settings: Settings, directory: str, buckets: tuple[str, ...], prefix: str, is_check: bool
) -> Answer:
    """Save all keys of a running cluster in DIR.

    DIR is a new folder, or a URL such as s3://backups/monday. It gets all keys with all their
    values, properties of buckets, users and rights. Each key is as it was at some moment of the
    backup. After an interruption give the same command again: it goes on.

    With --check it needs no cluster: it reads every byte of a backup, names what is damaged or
    missing, and counts the keys of each bucket.
    """
    from dynamo_py.backup.format import Scope
    from dynamo_py.backup.places import place_of
    from dynamo_py.errors import DynamoError

    place = place_of(directory)
    if is_check:
        if buckets or prefix:
            raise usage_error("--check reads all of a backup: leave out --bucket and --prefix")
        return _check(place)
    scope = Scope(buckets, prefix)
    with progress_line("reading keys") as show:

        def on_progress(taken: Taken) -> None:
            share = taken.partitions_done / taken.partitions
            show(f"{counted(taken.keys, 'key')} saved, {share:.0%} of the ring")

        try:
            manifest = with_store_in_trio(
                settings,
                lambda store: _take(store, place, scope, settings, on_progress),
                timeout_s=None,
            )
        except DynamoError:
            raise  # Some are an OSError, too, such as `PermissionDenied`.
        except OSError as error:
            raise OutputFailed(
                f"{directory} cannot be written: {(error.strerror or str(error)).lower()}; give"
                " the command again once it can, and it goes on"
            ) from None
    answer = _answer(manifest, "saved")
    missing = [bucket for bucket in buckets if bucket not in manifest.keys]
    if missing or (prefix and not manifest.keys):
        has = f"bucket {missing[0]} has" if missing else "there are"
        begin = f" that begin with {prefix}" if prefix else ""
        note(f"{has} no keys{begin}: is that its name?")
        return answer._replace(status=ExitStatus.ANSWER_IS_NO)
    return answer


async def _take(
    store: Store, place: BackupPlace, scope: Scope, settings: Settings, on_progress: Any
) -> Manifest:
    from datetime import UTC, datetime

    from dynamo_py import __version__
    from dynamo_py.backup.settings import saved_settings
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
        left = "no partition could" if is_all else f"partitions {numbers} could not"
        raise TimedOut(
            f"{left} be read: {next(iter(run.unread.values()))}; give the command again, and it"
            " goes on"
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
    """How many keys each bucket has in the backup."""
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
