"""`python -m bench.fleet`: shows how the cost of each operation grows with the number of nodes.

All nodes run the production code in the simulator. See docs/reference/fleet-benchmark.md.
"""

from __future__ import annotations

import math
import resource
import time
from collections.abc import Callable, Collection, Mapping

import click

from bench.fleet.meters import WorkClock
from bench.fleet.rows import ROWS, Fleet, FleetRow
from dyn_cli.framework.failures import Failed
from dynamo_py.errors import DynamoError
from dynamo_py.testing.logs import silence_logs
from dynamo_py.testing.simulation import Simulation

TOKENS_PER_NODE = 10
FORGET_AFTER_S = 2.0
"""Much shorter than the default, because each virtual second of a large cluster is expensive."""
KINDS_SHOWN = 4
HEADING = (
    "                  whole cluster                                per node\n"
    "row              bytes      direct    messages      CPU ms       bytes    messages      CPU ms"
)


def measure(
    nodes: int, partitions: int, names: Collection[str], seed: int, show: Callable[[str], None]
) -> dict[str, FleetRow | None]:
    """Measure and show the named rows and `rest`. A row that has failed is None."""
    clock, rows = WorkClock(), dict[str, FleetRow | None]()

    async def run(sim: Simulation) -> None:
        show(f"\n{nodes:,} nodes, {partitions:,} partitions {_used()}\n{HEADING}")
        fleet = Fleet(sim, clock)
        for name in (name for name in ROWS if name == "rest" or name in names):
            try:
                rows[name] = row = await ROWS[name](fleet)
                show(_lines(name, row, nodes))
            except* (Failed, DynamoError) as errors:
                rows[name] = None
                show(f"{name:10}FAILED: {errors.exceptions[0]}")

    with clock.running():
        Simulation(
            seed, nodes, partitions=partitions, is_formed=True, forget_after_s=FORGET_AFTER_S
        ).run(run)
    return rows


def _used() -> str:
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return f"[so far {time.process_time():,.0f} s of CPU time, {peak_mib:,.0f} MiB]"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _per_node(row: FleetRow, nodes: int) -> list[str]:
    cost = row.cost
    totals = (cost.bytes, cost.messages, cost.cpu_s and cost.cpu_s * 1000)
    return [_number(total and total / nodes) for total in totals]


def _lines(name: str, row: FleetRow, nodes: int) -> str:
    size, *others = _per_node(row, 1)
    cells = (size, _number(row.cost.direct_bytes), *others, *_per_node(row, nodes))
    kinds = sorted(row.cost.by_kind.items(), key=lambda item: -item[1])[:KINDS_SHOWN]
    lines = [
        f"{name:10}" + "".join(f"{cell:>12}" for cell in cells),
        ", ".join(f"{kind} {_number(size)}" for kind, size in kinds if size) + f" {_used()}",
        *(f"{label}: {_number(value)}" for label, value in row.figures.items()),
    ]
    return "\n    ".join(lines)


def table(results: Mapping[int, Mapping[str, FleetRow | None]]) -> str:
    """Return the results of all sizes as the Markdown table of the sizing page."""
    lines: dict[str, dict[int, str]] = {}
    for nodes, rows in results.items():
        for name, row in rows.items():
            cell = "; ".join(_per_node(row, nodes)) if row else "failed"
            lines.setdefault(f"`{name}`", {})[nodes] = cell
            for label, value in row.figures.items() if row else ():
                lines.setdefault(f"`{name}`: {label}", {})[nodes] = _number(value)
    cells = [
        ["per node: bytes; messages; CPU ms", *(f"{nodes:,} nodes" for nodes in results)],
        ["---", *["--:"] * len(results)],
        *([label, *(line.get(nodes, "") for nodes in results)] for label, line in lines.items()),
    ]
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


@click.command(epilog="\b\n" + "\n".join(f"{name:9}{row.__doc__}" for name, row in ROWS.items()))
@click.option(
    "--nodes",
    "sizes",
    type=click.IntRange(min=4),
    multiple=True,
    default=(10, 30, 100, 300, 1000),
    show_default=True,
    help="Size of a cluster. May be repeated.",
)
@click.option(
    "--row",
    "names",
    type=click.Choice(list(ROWS)),
    multiple=True,
    help="Measure only this row, and `rest`. May be repeated.",
)
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    help=f"By default, the power of two that is nearest to {TOKENS_PER_NODE} per node.",
)
@click.option("--seed", default=1, help="Seed that determines every event.")
def main(
    *, sizes: tuple[int, ...], names: tuple[str, ...], partitions: int | None, seed: int
) -> None:
    """Measure the bytes, messages and CPU time of each operation in simulated clusters."""
    if partitions is not None and partitions < max(sizes):
        raise click.BadParameter("must be at least the number of nodes", param_hint="--partitions")
    silence_logs()
    results = {}
    for nodes in sizes:
        count = partitions or 2 ** round(math.log2(TOKENS_PER_NODE * nodes))
        try:
            results[nodes] = measure(nodes, count, names or ROWS, seed, click.echo)
        except DynamoError as error:
            raise click.ClickException(error.message) from error
    click.echo("\n" + table(results))
    raise SystemExit(any(None in rows.values() for rows in results.values()))


if __name__ == "__main__":
    main()
