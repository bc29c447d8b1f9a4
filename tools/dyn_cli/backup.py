"""`backup` and `restore`: the keys of a cluster in a folder or an object store, and back."""

from __future__ import annotations

import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.command import Settings, command, usage_error
from dyn_cli.connection import with_store_in_trio
from dyn_cli.failures import AnswerIsNo, ExitStatus, OutputFailed, Refused, TimedOut
from dyn_cli.key_options import checked_bucket, checked_bucket_if_any
from dyn_cli.output import Answer, TextTable, counted, note, table_text
from dyn_cli.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.format import Manifest, Scope
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.backup.reading import FileFault
    from dynamo_py.backup.taking import Taken
    from dynamo_py.client.bucket import Store

BUCKETS_MAX = 16
"""With more buckets all keys of the cluster are looked at: it takes as long."""
WAIT_S = 60.0
"""How long nodes that are down are waited for, where the user gave no ``--timeout``."""
DEGRADED = (
    "writes from before it began may be missing, since too few replicas had caught up: make another"
    " one after `dyn-cli cluster wait --for hints,sync`"
)


def _checked_buckets(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    return tuple(checked_bucket(context, option, value) for value in values)


_buckets = click.option(
    "--bucket",
    "buckets",
    multiple=True,
    callback=_checked_buckets,
    help="Only this bucket; give it again for others.",
)


def _checked_prefix(context: click.Context, option: click.Parameter, value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise click.BadParameter("it is text, in UTF-8", context, option) from None
    return value


_prefix = click.option(
    "--prefix", default="", callback=_checked_prefix, help="Only keys that begin so."
)


@command("backup")
@click.argument("directory", metavar="DIR")
@_buckets
@_prefix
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
    from dynamo_py.backup.taking import Backup, SourceCluster

    requests: Any = store._requests
    run = Backup(
        requests,
        place,
        scope,
        SourceCluster(requests.cluster, requests.cluster_id, __version__),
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
    if faults := _faults(place, manifest):
        text = f"this backup cannot be restored as a whole: {_named(faults)}"
        return Answer(
            {"faults": [fault._asdict() for fault in faults]}, (text,), ExitStatus.ANSWER_IS_NO
        )
    return _answer(manifest, "can be restored")


def _faults(place: BackupPlace, manifest: Manifest) -> list[FileFault]:
    from dynamo_py.backup.reading import faults_in

    count, found = 1 + len(manifest.records), []
    with progress_line("checking the backup") as show:
        for number, fault in enumerate(faults_in(place, manifest), 1):
            show(f"{number} of {counted(count, 'file')} checked")
            if fault is not None:
                found.append(fault)
    return found


def _named(faults: list[FileFault]) -> str:
    """Each file with its buckets and the number of their keys."""
    texts = []
    for file, what, keys in faults:
        has = ", ".join(f"{counted(count, 'key')} of {bucket}" for bucket, count in keys.items())
        texts.append(f"{file} is {what}{f' ({has})' if has else ''}")
    return "; ".join(texts)


# --- restoring ------------------------------------------------------------------------------------


@command("restore")
@click.argument("directory", metavar="DIR")
@click.option("--merge", is_flag=True, help="Onto existing keys: what was written later stays.")
@click.option("--replace", is_flag=True, help="Onto existing keys: all is as in the backup.")
@_buckets
@click.option(
    "--as",
    "rename_to",
    metavar="BUCKET",
    callback=checked_bucket_if_any,
    help="Restore the one --bucket under this name.",
)
@_prefix
@click.option("--skip-damaged", is_flag=True, help="Restore what is not damaged.")
@click.option("--force", is_flag=True, help="Do not ask before anything is replaced.")
def restore(
    settings: Settings,
    directory: str,
    merge: bool,
    replace: bool,
    buckets: tuple[str, ...],
    rename_to: str | None,
    prefix: str,
    skip_damaged: bool,
    force: bool,
) -> Answer:
    """Bring the keys of a backup into a running cluster.

    The cluster may have any size and partition count. Every byte of the backup is checked
    before the first write. Deleted keys come back. Where keys exist, say which of the two is to
    happen:

    \b
      the key is now           --merge            --replace
      deleted, or never there  comes back         comes back
      written later            stays              as in the backup
      written earlier          as in the backup   as in the backup
      not in the backup        stays              deleted

    With --bucket and --prefix, --replace deletes only there. What has expired stays away. After an
    interruption give the same command again: it goes on.
    """
    from dynamo_py.backup.format import Scope
    from dynamo_py.backup.places import place_of
    from dynamo_py.backup.reading import read_manifest

    if merge and replace:
        raise usage_error("--merge and --replace exclude each other")
    if rename_to and len(buckets) != 1:
        raise usage_error("--as needs one --bucket, whose keys go there")
    place = place_of(directory)
    manifest = read_manifest(place)
    _check_buckets(manifest, buckets)
    faults = _faults(place, manifest)
    if faults and not skip_damaged:
        raise Refused(
            f"nothing was restored: {_named(faults)}; --skip-damaged restores all the rest"
        )
    if faults:
        note(f"missing in what is restored: {_named(faults)}")
    work = _Restore(
        settings,
        place,
        manifest,
        Scope(buckets, prefix),
        rename_to or "",
        [fault.file for fault in faults],
        merges=merge,
        replaces=replace,
        is_forced=force,
    )
    outcomes = with_store_in_trio(settings, work.run, timeout_s=None)
    if prefix and not outcomes.total():
        raise AnswerIsNo(f"this backup has no keys that begin with {prefix}: nothing was restored")
    return _outcome(outcomes)


def _check_buckets(manifest: Manifest, buckets: tuple[str, ...]) -> None:
    """Refuse a bucket of which the backup has nothing."""
    if missing := [bucket for bucket in buckets if bucket not in manifest.keys]:
        known = ", ".join(list(manifest.keys)[:20]) or "nothing"
        raise Refused(f"this backup has no keys of bucket {missing[0]}: it has {known}")


class _Restore:
    """The part of the command that needs the cluster."""

    def __init__(
        self,
        settings: Settings,
        place: BackupPlace,
        manifest: Manifest,
        scope: Scope,
        rename_to: str,
        skipped: list[str],
        *,
        merges: bool,
        replaces: bool,
        is_forced: bool,
    ) -> None:
        self._settings = settings
        self._place = place
        self._manifest = manifest
        self._scope = scope
        self._rename_to = rename_to
        self._skipped = skipped
        self._merges = merges
        self._replaces = replaces
        self._is_forced = is_forced

    async def run(self, store: Store) -> Counter[int]:
        """Say what will happen where keys exist, then restore."""
        from dynamo_py.backup.fencing import raise_tokens_after
        from dynamo_py.backup.restoring import Restoration, check_may_write, count_keys
        from dynamo_py.backup.settings import restore_settings

        requests: Any = store._requests
        buckets = [self._rename_to] if self._rename_to else self._scope.buckets
        wait_s = self._settings.timeout_s or WAIT_S
        await check_may_write(requests, buckets or self._manifest.keys)
        with progress_line("restoring") as show:
            restoration = Restoration(
                requests,
                requests.cluster_id,
                self._place,
                self._manifest,
                self._scope,
                replaces=self._replaces,
                rename_to=self._rename_to,
                skipped=self._skipped,
                wait_s=wait_s,
                on_progress=lambda keys: show(counted(keys, "key") + " done"),
            )
            here = 0
            if not await restoration.is_going_on():
                here = await count_keys(requests, self._where(restoration.target))
            if here:
                found = await restoration.survey()
        if here:
            self._agree(found, here)
        if warning := await raise_tokens_after(
            self._manifest, requests, requests.cluster_id, wait_s=wait_s
        ):
            note(warning)
        if self._manifest.settings.name not in self._skipped:
            names = {name: self._rename_to or name for name in self._scope.buckets} or None
            for left in await restore_settings(
                requests, self._place, self._manifest, names, replaces=self._replaces
            ):
                note(left)
        with progress_line("restoring") as show:
            return await restoration.restore()

    def _where(self, target: Scope) -> Scope:
        """Where keys are looked for that exist already."""
        buckets = tuple(self._manifest.keys)
        if self._replaces or target.buckets or len(buckets) > BUCKETS_MAX:
            return target  # --replace deletes in other buckets, too.
        return type(target)(buckets, target.prefix)

    def _agree(self, found: Counter[int], here: int) -> None:
        """Show how many keys each line of the table concerns; raise where that is not wanted."""
        from dynamo_py.wire.client.backups import ABSENT, OLDER, SAME, YOUNGER

        there = found[SAME] + found[YOUNGER] + found[OLDER]
        others = max(0, here - there)
        if not (there or self._replaces):
            return
        rows = [
            ("deleted, or was never there", found[ABSENT], "comes back", "comes back"),
            ("written later", found[YOUNGER], "stays", "as in the backup"),
            ("written earlier", found[OLDER], "as in the backup", "as in the backup"),
            ("the same", found[SAME], "stays", "stays"),
            ("not in the backup", others, "stays", "stays" if self._skipped else "deleted"),
        ]
        if not self._settings.is_json:
            columns = ("the key is now", "keys", "--merge", "--replace")
            click.echo(table_text(columns, rows), err=True)
        if not (self._merges or self._replaces):
            raise Refused(
                f"{counted(there, 'key')} of the backup exist there: nothing was restored; add"
                " --merge or --replace"
            )
        if self._replaces and not self._is_forced and (found[YOUNGER] or others):
            if not sys.stdin.isatty():
                raise usage_error(
                    "this replaces or deletes keys: add --force, since there is no terminal to ask"
                )
            click.confirm("Replace and delete these keys?", abort=True, err=True)


def _outcome(outcomes: Counter[int]) -> Answer:
    from dynamo_py.wire.client.backups import EXPIRED, RESTORED, SAME, YOUNGER

    counts = {
        "restored": outcomes[RESTORED],
        "same": outcomes[SAME],
        "newer": outcomes[YOUNGER],
        "expired": outcomes[EXPIRED],
    }
    texts = {
        "same": "as in the backup",
        "newer": "newer here",
        "expired": "expired",
    }
    more = "".join(f", {counts[name]} {text}" for name, text in texts.items() if counts[name])
    return Answer(counts, (f"{counted(counts['restored'], 'key')} restored{more}",))
