"""`restore`: brings a backup into a running cluster, and verifies the result."""

from __future__ import annotations

import sys
from collections import Counter
from typing import TYPE_CHECKING

import click

from dyn_cli.bulk_options import WAIT_S, buckets_option, describe_faults, find_faults, prefix_option
from dyn_cli.command import Settings, command, usage_error
from dyn_cli.connection import with_store_in_trio
from dyn_cli.failures import AnswerIsNo, Refused
from dyn_cli.key_options import checked_bucket_if_any
from dyn_cli.output import Answer, counted, note, table_text
from dyn_cli.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.format import Manifest, Scope
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.client.bucket import Store


BUCKETS_MAX = 16


@command("restore")
@click.argument("directory", metavar="DIR")
@click.option("--merge", is_flag=True, help="Onto existing keys: what was written later stays.")
@click.option("--replace", is_flag=True, help="Onto existing keys: all is as in the backup.")
@buckets_option
@click.option(
    "--as",
    "rename_to",
    metavar="BUCKET",
    callback=checked_bucket_if_any,
    help="Restore the one --bucket under this name.",
)
@prefix_option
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
    faults = find_faults(place, manifest)
    if faults and not skip_damaged:
        raise Refused(
            f"nothing was restored: {describe_faults(faults)}; --skip-damaged restores all the rest"
        )
    if faults:
        note(f"missing in what is restored: {describe_faults(faults)}")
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

        requests = store.low_level.requests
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
