"""`restore`: brings a backup into a running cluster, and verifies the result."""

from __future__ import annotations

import click

from dyn_cli.framework.bulk_options import buckets_option, prefix_option
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.key_options import checked_bucket_if_any
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer


@command("restore")
@click.argument("directory", metavar="DIR")
@click.option("--merge", is_flag=True, help="Onto existing keys: values written later stay.")
@click.option("--replace", is_flag=True, help="Onto existing keys: make all as in the backup.")
@buckets_option
@click.option(
    "--as",
    "rename_to",
    metavar="BUCKET",
    callback=checked_bucket_if_any,
    help="Restore the one --bucket under this name.",
)
@prefix_option
@click.option("--skip-damaged", is_flag=True, help="Restore the files that are not damaged.")
@click.option("--force", is_flag=True, help="Do not ask before anything is replaced.")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--verify", is_flag=True, help="Only compare; exit with 1 if anything differs.")
def restore(
    settings: Settings,
    directory: str,
    buckets: tuple[str, ...],
    rename_to: str | None,
    prefix: str,
    **flags: bool,
) -> Answer:
    """Bring the keys of a backup into a running cluster.

    The cluster may have any size and partition count. The whole backup is checked before the first
    write. If keys of the backup exist in the cluster, choose --merge or --replace:

    \b
      the key is now           --merge            --replace
      deleted, or never there  comes back         comes back
      written later            stays              as in the backup
      written earlier          as in the backup   as in the backup
      not in the backup        stays              deleted

    With --bucket and --prefix, --replace deletes only there. Expired values are not restored.

    At the end the cluster is compared with the backup, and the exit status is 1 if any key is not
    as this table says. After an interruption, run the same command again to resume.
    """
    from dyn_cli.backups.restore_job import Flags, run_restore
    from dynamo_py.backup.format import Scope

    chosen = Flags(**flags)
    if chosen.merge and chosen.replace:
        raise usage_error("--merge and --replace exclude each other")
    if chosen.dry_run and chosen.verify:
        raise usage_error("--dry-run and --verify exclude each other")
    if rename_to and len(buckets) != 1:
        raise usage_error("--as needs one --bucket, whose keys go there")
    return run_restore(settings, directory, Scope(buckets, prefix), rename_to or "", chosen)
