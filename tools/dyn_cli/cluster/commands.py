"""`cluster status` and `cluster wait`: the members, and the conditions to wait for."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from dyn_cli.cluster.waiting import CONDITIONS, wait_for
from dyn_cli.framework.command import CommandGroup, LazyCommands
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, TextTable, known

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Status

ELSEWHERE = LazyCommands(
    {
        "join": "dyn_cli.cluster.membership:join",
        "leave": "dyn_cli.cluster.membership:leave",
        "remove": "dyn_cli.cluster.membership:remove",
        "replace": "dyn_cli.cluster.membership:replace",
        "plan": "dyn_cli.cluster.plan:plan",
        "commit": "dyn_cli.cluster.membership:commit",
        "clear": "dyn_cli.cluster.membership:clear",
        "transfers": "dyn_cli.cluster.transfers:transfers",
        "ring": "dyn_cli.cluster.ring:ring",
        "drain": "dyn_cli.cluster.drain:drain",
        "fencing": "dyn_cli.cluster.fencing:fencing",
    }
)
SHOWN = ("name", "address", "zone", "machine", "weight", "membership", "state")
FIGURES = ("tokens", "bytes", "keys", "hints")


@click.group("cluster", cls=CommandGroup, commands=ELSEWHERE)
def cluster_commands() -> None:
    """Show the cluster's state, and add or remove nodes."""


@cluster_commands.command("status")
async def status(store: Store, timeout_s: float) -> Answer:
    """Show all nodes, and what the cluster is waiting for.

    \b
    membership   member, joining or leaving
    state        up, suspect (has stopped answering just now), drained or down
    tokens       how many parts of the ring the node owns
    bytes, keys  what it stores: replicas, and deleted keys until they are collected
    hints        writes that it holds for nodes that did not answer
    machine      shown where nodes share one
    """
    found = await store.admin.status(timeout=timeout_s)
    return Answer(_document(found), _text(found))


def _document(found: Status) -> dict[str, object]:
    """Stats of nodes that do not answer are null."""
    return {
        "cluster": found.cluster,
        "table_version": found.table_version,
        "converged": found.converged,
        "nodes": [
            {name: getattr(node, name) for name in ("name", "id", *SHOWN, "release")}
            | {name: known(getattr(node, name)) for name in FIGURES}
            for node in found.nodes
        ],
        "waiting_for": found.waiting_for,
        "release": found.release,
        "warnings": found.warnings,
    }


def _text(found: Status) -> Iterator[str | TextTable]:
    agreement = "converged" if found.converged else "not converged"
    yield f"cluster {found.cluster}, table version {found.table_version}, {agreement}"
    has_machines = any(node.machine for node in found.nodes)
    columns = [name for name in (*SHOWN, *FIGURES) if name != "machine" or has_machines]
    rows = [[getattr(node, name) for name in columns] for node in found.nodes]
    yield TextTable(columns, [["?" if cell == -1 else cell for cell in row] for row in rows])
    if len({node.release for node in found.nodes if node.release}) > 1:
        older = ", ".join(node.name for node in found.nodes if node.release == found.release)
        yield f"of release {found.release}: {older}; upgrade them as well"
    yield from (f"waiting: {reason}" for reason in found.waiting_for)
    yield from (f"warning: {warning}" for warning in found.warnings)


def _conditions(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, ...]:
    wanted = tuple(dict.fromkeys(each.strip() for each in value.split(",")))
    for each in wanted:
        if each not in CONDITIONS:
            raise click.BadParameter(f"{each!r} is not one of {', '.join(CONDITIONS)}", ctx, param)
    return wanted


@cluster_commands.command("wait")
@click.option(
    "--for",
    "conditions",
    required=True,
    callback=_conditions,
    metavar="CONDITION[,CONDITION…]",
    help="; ".join(f"{name}: {each.meaning}" for name, each in CONDITIONS.items()) + ".",
)
def wait(settings: Settings, conditions: tuple[str, ...]) -> Answer:
    """Wait until the cluster meets one or more conditions.

    Shows what is still missing. Without --timeout it waits as long as it takes, also while nodes
    do not answer. At the beginning one has to; with --timeout they may still be starting.

    \b
    Example:
      dyn-cli cluster wait --for converged,hints --timeout 60
    """
    found = wait_for(settings, [CONDITIONS[name].begin() for name in conditions])
    return Answer(_document(found), (CONDITIONS[name].done.format(found) for name in conditions))
