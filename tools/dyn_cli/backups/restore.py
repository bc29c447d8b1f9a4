"""The `restore` command, which loads a backup into a running cluster and verifies the result."""

from __future__ import annotations

from datetime import datetime

import click

from dyn_cli.framework.bulk_options import buckets_option, prefixes_option
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.key_options import checked_bucket_if_any
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, note


def _checked_time(
    context: click.Context, option: click.Parameter, value: str | None
) -> datetime | None:
    """Parse the value of ``--at``, as a click callback."""
    if value is None:
        return None
    try:
        time = datetime.fromisoformat(value)
        if time.tzinfo is None:
            time = time.astimezone()
            note(f"--at has no time zone, so local time is used: {time.isoformat()}")
    except ValueError, OverflowError:
        reason = f"{value!r} is not a time such as 2027-01-31T14:30:00Z or '2027-01-31 14:30'"
        raise click.BadParameter(reason, context, option) from None
    return time


@command("restore")
@click.argument("directory", metavar="DIR")
@click.option(
    "--merge",
    is_flag=True,
    help="Restore over existing keys, but keep values that are newer than the backup.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Restore over existing keys, and make the cluster match the backup.",
)
@click.option(
    "--at",
    metavar="TIME",
    callback=_checked_time,
    help="Restore the last consistent cut at or before this ISO 8601 time.",
)
@buckets_option
@click.option(
    "--as",
    "rename_to",
    metavar="BUCKET",
    callback=checked_bucket_if_any,
    help="Restore a single --bucket under this name.",
)
@prefixes_option
@click.option("--skip-damaged", is_flag=True, help="Skip damaged files and restore the rest.")
@click.option("--force", is_flag=True, help="Do not ask for confirmation before replacing data.")
@click.option("--dry-run", is_flag=True, help="Show what would change, without writing anything.")
@click.option(
    "--verify",
    is_flag=True,
    help="Only compare the cluster with the backup. The exit status is 1 if they differ.",
)
def restore(
    settings: Settings,
    directory: str,
    buckets: tuple[str, ...],
    rename_to: str | None,
    prefixes: tuple[str, ...],
    at: datetime | None,
    **flags: bool,
) -> Answer:
    """Restore a backup into a running cluster.

    The cluster may have any number of nodes and partitions. The whole backup is checked before
    anything is written. If some of the backup's keys already exist in the cluster, you must choose
    --merge or --replace:

    \b
      key in the cluster        --merge      --replace
      deleted or missing        restored     restored
      newer than the backup     kept         restored
      older than the backup     restored     restored
      not in the backup         kept         deleted

    With --bucket or --prefix, --replace deletes only matching keys. Expired values are not
    restored.

    If the backup has increments, its newest state is restored unless you pass --at. With --at, DIR
    can also be the parent directory of `backup --keep`.

    Finally, the cluster is compared with the backup. The exit status is 1 if any key does not match
    the table above. After an interruption, run the same command again to resume.
    """
    from dyn_cli.backups.restore_job import Flags, run_restore
    from dynamo_py.backup.format import scope_of

    chosen = Flags(**flags, has_empty_prefix="" in prefixes)
    if chosen.merge and chosen.replace:
        raise usage_error("--merge and --replace exclude each other")
    if chosen.dry_run and chosen.verify:
        raise usage_error("--dry-run and --verify exclude each other")
    if rename_to and len(buckets) != 1:
        raise usage_error("--as needs one --bucket, whose keys go there")
    writes = not (chosen.dry_run or chosen.verify)
    if not (chosen.replace and writes):
        without_effect("--force", reason="here, because only a real --replace asks to confirm")
    settings, scope = settings._replace(may_create_store=writes), scope_of(buckets, prefixes)
    return run_restore(settings, directory, scope, rename_to or "", at, chosen)
