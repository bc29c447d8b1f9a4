"""`make bench`: measures a standard set of loads on a temporary cluster of three nodes.

The cluster uses N = 3 and W = R = 2, so each put is acknowledged after fdatasync on two replicas.
All processes share this machine's cores, so CPU time per operation is the result that best predicts
performance on other machines.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow, Results, show, summary, this_machine, write
from dyn_cli.bench.servers import servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.output import print_text
from dynamo_py.runtime.loop.event_loop import run_alone

WARM_UP_S = 0.5


def standard_set() -> list[LoadPlan]:
    """Return the loads that make up one turn."""
    put, get = (partial(LoadPlan, workload=WORKLOADS[name]) for name in ("put", "get"))
    plans = [each(in_flight=in_flight) for in_flight in (1, 16, 64, 256) for each in (put, get)]
    plans += [each(is_separate=True) for each in (put, get)]
    plans += [each(value_bytes=1024) for each in (put, get)]
    plans += [each(value_bytes=65_536, in_flight=16, records=500) for each in (put, get)]
    plans += [LoadPlan(workload=WORKLOADS[name]) for name in "abcdf"]
    plans.append(LoadPlan(workload=WORKLOADS["e"], in_flight=4))
    plans.append(LoadPlan(workload=WORKLOADS["a"], rate_per_s=500.0))
    return plans


@click.command()
@click.option("--seconds", default=2.0, show_default=True, help="Length of each measurement.")
@click.option("--turns", default=1, show_default=True, help="Repetitions; medians are shown.")
@click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("build/bench/results.json"),
    show_default=True,
    help="JSON file for the full results.",
)
def main(seconds: float, turns: int, output: Path) -> None:
    """Run the standard set of loads on three local nodes."""
    rows = run_alone(until_signal, lambda: _measure(seconds, turns))
    show(rows)
    output.parent.mkdir(parents=True, exist_ok=True)
    write(Results(machine=this_machine(), rows=tuple(rows)), output)
    print_text(f"all figures: {output}")


async def _measure(seconds: float, turns: int) -> list[ResultRow]:
    rows = []
    async with temporary_cluster() as cluster:
        for turn in range(1, turns + 1):
            for plan in standard_set():
                asked = replace(plan, seconds=seconds, warm_up_s=WARM_UP_S, turn=turn, seed=turn)
                rows.append(await measure(asked, cluster.addresses, servers_of(cluster)))
                click.echo(summary(rows[-1]), err=True)
    return rows


if __name__ == "__main__":
    main()
