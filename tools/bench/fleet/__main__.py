"""`python -m bench fleet`: shows how the cost of each operation grows with the number of nodes.

All nodes run the production code in the simulator. See docs/reference/performance.md.
"""

from __future__ import annotations

import math
import resource
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import click

from bench import cli
from bench.fleet.meters import WorkClock
from bench.fleet.rows import ROWS, Fleet, FleetRow
from bench.tables import markdown
from dyn_cli.framework.failures import Failed
from dynamo_py.errors import DynamoError
from dynamo_py.testing.logs import silence_logs
from dynamo_py.testing.simulation import Simulation

TOKENS_PER_NODE = 10
FORGET_AFTER_S = 2.0
"""Much shorter than the default, because each virtual second of a large cluster is expensive."""
KINDS_SHOWN = 4
UNITS = ("bytes", "messages", "CPU ms")
HEADING = (
    "                  whole cluster                                per node\n"
    "row              bytes      direct    messages      CPU ms       bytes    messages      CPU ms"
)


def measure(
    nodes: int,
    partitions: int,
    names: Collection[str],
    seed: int,
    show: Callable[[str], None],
    *,
    processes: int = 1,
) -> dict[str, FleetRow | None]:
    """Run one simulated cluster, and measure and show the operations in ``names``.

    The row `rest` is always measured, because the other rows subtract it. In the result, a row that
    has failed is None.
    """
    clock = WorkClock()
    rows: dict[str, FleetRow | None] = {}

    async def run(sim: Simulation) -> None:
        show(f"\n{nodes:,} nodes, {partitions:,} partitions {_used()}\n{HEADING}")
        fleet = Fleet(sim, clock)
        for name, measure_row in ROWS.items():
            if name != "rest" and name not in names:
                continue
            try:
                row = await measure_row(fleet)
                rows[name] = row
                show(_lines(name, row, nodes))
            except* (Failed, DynamoError) as errors:
                rows[name] = None
                show(f"{name:10}FAILED: {errors.exceptions[0]}")

    with clock.running():
        Simulation(
            seed,
            nodes,
            processes=processes,
            partitions=partitions,
            is_formed=True,
            forget_after_s=FORGET_AFTER_S,
        ).run(run)
    return rows


@contextmanager
def _without_neighbourhoods() -> Iterator[None]:
    """Keep clusters of any size from starting with neighbourhoods, and from switching to them."""
    with (
        patch("dynamo_py.ring.NEIGHBOURS_MIN", math.inf),
        patch("dynamo_py.background.purging.neighbourhoods.service.NEIGHBOURS_MIN", math.inf),
    ):
        yield


def _used() -> str:
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return f"[so far {time.process_time():,.0f} s of CPU time, {peak_mib:,.0f} MiB]"


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _per_node(row: FleetRow, nodes: int) -> dict[str, str]:
    """Format the cost of a row divided by ``nodes``, in each unit."""
    cost = row.cost
    cpu_ms = None if cost.cpu_s is None else cost.cpu_s * 1000 / nodes
    return {
        "bytes": _number(cost.bytes / nodes),
        "messages": _number(cost.messages / nodes),
        "CPU ms": _number(cpu_ms),
    }


def _lines(name: str, row: FleetRow, nodes: int) -> str:
    """Format a row's costs below `HEADING`, its largest kinds of messages, and its figures."""
    # Dividing by one node gives the cost for the whole cluster.
    total = _per_node(row, nodes=1)
    cells = [total["bytes"], _number(row.cost.direct_bytes), total["messages"], total["CPU ms"]]
    cells += _per_node(row, nodes).values()
    largest_kinds = Counter(row.cost.by_kind).most_common(KINDS_SHOWN)
    lines = [
        f"{name:10}" + "".join(f"{cell:>12}" for cell in cells),
        ", ".join(f"{kind} {_number(size)}" for kind, size in largest_kinds if size),
        *(f"{label}: {_number(value)}" for label, value in row.figures.items()),
        _used(),
    ]
    return "\n    ".join(lines)


def tables(results: Mapping[int, Mapping[str, FleetRow | None]]) -> str:
    """Return one Markdown table for each unit, and one for the rows' further figures."""
    # By table, then by line, then by number of nodes.
    cells: dict[str, dict[str, dict[int, str]]] = {
        title: defaultdict(dict) for title in (*(f"{unit} per node" for unit in UNITS), "figure")
    }
    for nodes, rows in results.items():
        for name, row in rows.items():
            costs = _per_node(row, nodes) if row else dict.fromkeys(UNITS, "failed")
            for unit, cell in costs.items():
                cells[f"{unit} per node"][f"`{name}`"][nodes] = cell
            figures = row.figures if row else {}
            for label, value in figures.items():
                cells["figure"][f"`{name}`: {label}"][nodes] = _number(value)
    return "\n\n".join(_table(title, list(results), lines) for title, lines in cells.items())


def _table(title: str, sizes: Sequence[int], lines: Mapping[str, Mapping[int, str]]) -> str:
    rows = [[label, *(cells.get(nodes, "") for nodes in sizes)] for label, cells in lines.items()]
    return markdown([title, *(f"{nodes:,} nodes" for nodes in sizes)], rows)


@cli.workload(epilog="\b\n" + "\n".join(f"{name:9}{row.__doc__}" for name, row in ROWS.items()))
@cli.part_option(ROWS)
@cli.nodes_option((10, 30, 100, 300, 1000), minimum=4)
@cli.partitions_option(
    None, shown_default=f"the power of two nearest to {TOKENS_PER_NODE} per node"
)
@cli.seed_option(1)
@click.option("--processes", type=click.IntRange(min=1), default=1, help="Nodes on each machine.")
@click.option("--no-neighbourhoods", is_flag=True, help="Purge as in a small cluster, to compare.")
def main(
    *,
    parts: tuple[str, ...],
    nodes: tuple[int, ...],
    partitions: int | None,
    seed: int,
    processes: int,
    no_neighbourhoods: bool,
) -> None:
    """Measure the bytes, messages and CPU time of each operation in simulated clusters.

    The part `rest` is always measured, because the other parts subtract it.
    """
    if partitions is not None and partitions < max(nodes):
        raise click.BadParameter("must be at least the number of nodes", param_hint="--partitions")
    silence_logs()
    results = {}
    for size in nodes:
        its_partitions = partitions or 2 ** round(math.log2(TOKENS_PER_NODE * size))
        try:
            with _without_neighbourhoods() if no_neighbourhoods else nullcontext():
                results[size] = measure(
                    size, its_partitions, parts, seed, click.echo, processes=processes
                )
        except DynamoError as error:
            raise click.ClickException(error.message) from error
    click.echo("\n" + tables(results))
    if any(None in rows.values() for rows in results.values()):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
