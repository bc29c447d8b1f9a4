"""The `cluster` command group, with `cluster status` and `cluster wait`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from dyn_cli.cluster.jobs import job_lines
from dyn_cli.cluster.waiting import CONDITIONS, CONVERGED, REGIONS, noting_unknown, wait_for
from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import CommandGroup, LazyCommands, answer_for_this_store
from dyn_cli.framework.options import FormerlySingle, Settings
from dyn_cli.framework.output import Answer, TextTable, known, size

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.server.diagnosis.machines import Machines, MachineStatus
    from dynamo_py.wire.client.cluster import NodeStatus, Status

_LAZY_COMMANDS = LazyCommands(
    {
        "join": "dyn_cli.cluster.membership:join",
        "leave": "dyn_cli.cluster.membership:leave",
        "remove": "dyn_cli.cluster.membership:remove",
        "replace": "dyn_cli.cluster.membership:replace",
        "plan": "dyn_cli.cluster.plan:plan",
        "commit": "dyn_cli.cluster.membership:commit",
        "clear": "dyn_cli.cluster.membership:clear",
        "transfers": "dyn_cli.cluster.transfers:transfers",
        "replicas": "dyn_cli.cluster.replicas:replicas",
        "ring": "dyn_cli.cluster.ring:ring",
        "drain": "dyn_cli.cluster.drain:drain",
        "fencing": "dyn_cli.cluster.fencing:fencing",
    }
)
NODE_COLUMNS = ("name", "address", "zone", "machine", "weight", "membership", "state")
STAT_COLUMNS = ("tokens", "bytes", "keys", "hints")


@click.group("cluster", cls=CommandGroup, commands=_LAZY_COMMANDS)
def cluster_commands() -> None:
    """Show the cluster's state, and add or remove nodes."""


@cluster_commands.command("status")
@click.option("--all", "lists_all", is_flag=True, help="List every node, and merge no lines.")
async def status(store: Store, timeout_s: float, lists_all: bool) -> Answer:
    """Show all nodes, and anything the cluster is waiting for.

    If nodes share a machine, a second table has each machine's totals. With more than 16 nodes, the
    command summarizes the healthy nodes and merges similar lines. --json always has everything.

    \b
    Columns:
      membership   member, joining or leaving
      state        up, suspect (just stopped responding), drained or down
      tokens       the number of parts of the ring that the node owns
      bytes, keys  stored data, including replicas and tombstones (deleted keys
                   that have not been purged yet)
      hints        writes that the node holds for nodes that did not respond
      machine      shown only if several nodes share a machine
    """
    found = await store.admin.status(timeout=timeout_s)
    return answer_for_this_store(Answer(_document(found), _text(found, lists_all)))


def _document(found: Status) -> dict[str, object]:
    """Return the status as a JSON document. The stats of unreachable nodes are null."""
    from dynamo_py.server.diagnosis.machines import Machines

    machines = Machines(found.nodes)
    return {
        "cluster": found.cluster,
        "table_version": found.table_version,
        "converged": found.converged,
        "nodes": [_node_document(node) for node in found.nodes],
        "waiting_for": found.waiting_for,
        "release": found.release,
        "warnings": found.warnings,
        "partitions": found.partitions,
        "lost_majorities": [each._asdict() for each in found.lost_majorities],
        **({"machines": [each.as_json() for each in machines.all]} if machines.shared else {}),
    }


def _node_document(node: NodeStatus) -> dict[str, object]:
    names = ("name", "id", *NODE_COLUMNS, "release", "region")
    attributes = {name: getattr(node, name) for name in names}
    stats = {name: known(getattr(node, name)) for name in STAT_COLUMNS}
    return {**attributes, **stats, "jobs": [job._asdict() for job in node.jobs]}


def _text(found: Status, lists_all: bool) -> Iterator[str | TextTable]:
    """Yield the output of `cluster status`: the nodes, their jobs, pending work and warnings.

    Unless ``lists_all`` is set, a large cluster gets a short form, which lists only the nodes that
    need attention and merges similar lines.
    """
    from dynamo_py.server.diagnosis.condensing import condensed_lines, is_large
    from dynamo_py.server.diagnosis.machines import Machines
    from dynamo_py.server.diagnosis.words import counted, listed, without_majority

    machines = Machines(found.nodes)
    is_short = is_large(found.nodes) and not lists_all
    agreement = "converged" if found.converged else "not converged"
    partitions = counted(found.partitions, "partition")
    yield f"cluster {found.cluster}, {partitions}, table version {found.table_version}, {agreement}"
    # "main" is the default region, the only one of a cluster that does not use regions.
    has_regions = any(node.region != "main" for node in found.nodes)
    yield from _tables(machines, is_short=is_short, has_regions=has_regions)
    if is_short and not all(map(_needs_attention, found.nodes)):
        yield _healthy_line(found.nodes)
    # During an upgrade, name the nodes that still run the oldest release, `found.release`.
    if len({node.release for node in found.nodes if node.release}) > 1:
        names = machines.labels([n.name for n in found.nodes if n.release == found.release])
        older = listed(names) if is_short else ", ".join(names)
        yield f"of release {found.release}: {older}; upgrade them as well"
    is_merged = is_short or (bool(machines.shared) and not lists_all)
    lines = [*job_lines(found, is_summed=is_merged), *_reason_lines(found, machines, lists_all)]
    if is_merged:
        yield from condensed_lines(lines, machines.names)
    else:
        yield from lines
    # Each entry counts a region's partitions that lack a majority of usable replicas.
    for lost in found.lost_majorities:
        where = f"in region {lost.region}, " if has_regions else ""
        out_of_sync = machines.labels(lost.out_of_sync)
        problem = without_majority(lost.partitions, found.partitions, out_of_sync)
        advice = f": bring back {machines.listed(lost.down)}" if lost.down else ""
        yield f"warning: {where}{problem}{advice}"
    if any(node.state == "down" for node in found.nodes):
        yield "note: a node that seems down may be cut off, so run `dyn-cli doctor` before you act"


def _reason_lines(found: Status, machines: Machines, lists_all: bool) -> Iterator[str]:
    """Yield the pending work and the warnings. Without --all, a common cause gets one line."""
    from dynamo_py.server.diagnosis.condensing import reasons_by_machine, summed_token_waits
    from dynamo_py.wire.reasons.compat import waits_of, warnings_of
    from dynamo_py.wire.reasons.sentences import warning_line

    waits, warnings = found.waiting_for, found.warnings
    if not lists_all:
        waits = summed_token_waits(reasons_by_machine(waits_of(found), machines))
        warnings = list(map(warning_line, reasons_by_machine(warnings_of(found), machines)))
    yield from (f"waiting: {reason}" for reason in waits)
    yield from (f"warning: {warning}" for warning in warnings)


def _tables(machines: Machines, *, is_short: bool, has_regions: bool) -> Iterator[str | TextTable]:
    """Yield the table of the nodes, ordered by machine, and the table of the machines."""
    from dynamo_py.server.diagnosis.condensing import is_large

    shown = machines.all
    nodes = [node for machine in shown for node in machine.nodes]
    has_machines = any(node.machine for node in nodes)
    if is_short:
        # The row of a machine that is down or drained stands for its nodes.
        whole = {each for each in machines.shared if each.state in ("down", "drained")}
        nodes = [n for n in nodes if _needs_attention(n) and machines.of[n.name] not in whole]
        if is_large(shown):
            shown = [each for each in shown if any(map(_needs_attention, each.nodes))]
    if nodes:
        yield _node_table(nodes, has_machines=has_machines, has_regions=has_regions)
    if machines.shared and shown:
        if nodes:
            yield ""
        yield _machine_table(shown, has_regions=has_regions)


def _machine_table(machines: list[MachineStatus], *, has_regions: bool) -> TextTable:
    columns = ["machine", *(["region"] if has_regions else []), "state", "up", *STAT_COLUMNS]
    rows = []
    for machine in machines:
        cells = machine.as_json()
        cells |= {"machine": machine.name, "up": f"{cells['up']}/{len(machine.nodes)}"}
        rows.append(["?" if cells[name] is None else cells[name] for name in columns])
    return TextTable(columns, rows)


def _node_table(nodes: list[NodeStatus], *, has_machines: bool, has_regions: bool) -> TextTable:
    columns = [*NODE_COLUMNS, *STAT_COLUMNS]
    if not has_machines:
        columns.remove("machine")
    if has_regions:
        columns.insert(columns.index("zone"), "region")
    rows = []
    for node in nodes:
        cells = [getattr(node, name) for name in columns]
        rows.append(["?" if cell == -1 else cell for cell in cells])  # -1 means unknown.
    return TextTable(columns, rows)


def _needs_attention(node: NodeStatus) -> bool:
    """Return whether the node is listed even in the summary of a large cluster.

    Holding hints does not count, because many nodes hold them for one node that is down.
    """
    # A negative number of keys means that the node has not reported its stats.
    is_serving = (node.membership, node.state) == ("member", "up") and node.keys >= 0
    # `incomplete` counts replicas that are not in sync, and `ahead_ms` is excessive clock skew.
    problems = node.starting, node.incomplete, node.disk_full, node.is_damaged, node.ahead_ms
    return not is_serving or any(problems)


def _healthy_line(nodes: list[NodeStatus]) -> str:
    healthy = [node for node in nodes if not _needs_attention(node)]
    sizes = [node.bytes for node in healthy]
    return (
        f"healthy: {len(healthy):,} of {len(nodes):,} nodes, with {size(min(sizes))} to"
        f" {size(max(sizes))} each and {size(sum(sizes))} in total; --all lists them"
    )


def _conditions(
    ctx: click.Context, param: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    wanted = tuple(dict.fromkeys(each.strip() for value in values for each in value.split(",")))
    for each in wanted:
        if each not in CONDITIONS:
            raise click.BadParameter(f"{each!r} is not one of {', '.join(CONDITIONS)}", ctx, param)
    return wanted


@cluster_commands.command("wait")
@click.option(
    "--for",
    "conditions",
    cls=FormerlySingle,
    required=True,
    multiple=True,
    callback=_conditions,
    metavar="CONDITION[,CONDITION…]",
    help="; ".join(f"{name}: {each.meaning}" for name, each in CONDITIONS.items())
    + ". May be repeated.",
)
@click.option(
    "--ignore",
    multiple=True,
    metavar="NODE",
    help="Do not wait for this dead node or machine, or for hints for it. Can be repeated.",
)
def wait(settings: Settings, conditions: tuple[str, ...], ignore: tuple[str, ...]) -> Answer:
    """Wait until the cluster meets one or more conditions.

    While waiting, the command shows what is still pending. Without --timeout, at least one node
    must respond at the start; after that, the command waits indefinitely, even if nodes stop
    responding. With --timeout, it also waits for the nodes to start.

    \b
    Example:
      dyn-cli cluster wait --for converged,hints --timeout 60
    """
    if {CONVERGED, REGIONS}.issuperset(conditions):
        without_effect("--ignore", reason=f"on the wait for {' and '.join(conditions)}")
    ignore = tuple(filter(None, ignore))
    checks = [CONDITIONS[name].new_check(ignore) for name in conditions]
    found = wait_for(settings, [noting_unknown(ignore), *checks])
    rest = f" (ignoring {', '.join(ignore)})" if ignore else ""
    lines = (CONDITIONS[name].done.format(found) + rest for name in conditions)
    return answer_for_this_store(Answer(_document(found), lines))
