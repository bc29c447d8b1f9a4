"""The `cluster replicas` command, which changes the replication factor."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from dyn_cli.cluster.membership import CHANGE_S
from dyn_cli.framework.command import command, next_command
from dyn_cli.framework.output import Answer, TextTable, counted, known, size

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.members import ReplicasPlan


@command("replicas", timeout_s=CHANGE_S)
@click.argument("count", metavar="N", type=int)
@click.option("--region", help="The region to change. Required if the cluster has several.")
@click.option(
    "--force",
    is_flag=True,
    help="Allow a single replica, or bucket quorums that no longer overlap.",
)
@click.option("--dry-run", is_flag=True, help="Only show the disk space that each node needs.")
async def replicas(
    store: Store, timeout_s: float, count: int, region: str | None, force: bool, dry_run: bool
) -> Answer:
    """Change the number of replicas of each key.

    The nodes move to N in the background, in steps of one, and keep serving requests. To reverse
    the change, run the command with the previous number.

    \b
    Example:
      dyn-cli cluster replicas 5
      dyn-cli cluster wait --for transfers
    """
    plan = await store.admin.set_replicas(
        count, region, force=force, dry_run=dry_run, timeout=timeout_s
    )
    document = {
        "region": plan.region,
        "replicas": plan.replicas,
        "target_replicas": plan.target_replicas,
        "dry_run": dry_run,
        "nodes": [
            {"name": node.name, "bytes": known(node.bytes), "bytes_after": known(node.bytes_after)}
            for node in plan.nodes
        ],
        "waiting_for": plan.waiting_for,
    }
    return Answer(document, _text(plan, dry_run))


def _text(plan: ReplicasPlan, is_dry_run: bool) -> Iterator[str | TextTable]:
    target = counted(plan.target_replicas, "replica")
    if plan.replicas == plan.target_replicas:
        yield f"region {plan.region} has {target} of each key"
    else:
        verb = "would change" if is_dry_run else "is changing"
        yield f"region {plan.region} {verb} from {plan.replicas} to {target} of each key"
    rows = [(node.name, size(node.bytes), size(node.bytes_after)) for node in plan.nodes]
    yield TextTable(("node", "disk space now", "disk space needed"), rows)
    yield from (f"waiting: {reason}" for reason in plan.waiting_for)
    if not is_dry_run:
        yield f"next: {next_command('cluster wait --for transfers')}"
