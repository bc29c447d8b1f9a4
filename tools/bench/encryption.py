"""`python -m bench.encryption`: measures the cost of TLS.

A cluster with TLS and a cluster without it run side by side, and take turns receiving the same
load. Each result with TLS is divided by the result without TLS from the same turn, and the medians
of these ratios are printed.
"""

from __future__ import annotations

from collections import defaultdict

import click

from bench.ratios import ratios
from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow
from dyn_cli.bench.servers import servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py.runtime.loop.event_loop import run_alone


async def compare(turns: int, in_flight: int, seconds: float, port: int | None) -> None:
    """Run the benchmark, and print a line for each workload."""
    found: defaultdict[str, list[tuple[ResultRow, ResultRow]]] = defaultdict(list)
    async with (
        temporary_cluster(first_port=port) as plain,
        temporary_cluster(first_port=port, is_secure=True) as secure,
    ):
        for turn in range(1, turns + 1):
            for name in ("put", "get"):
                plan = LoadPlan(
                    workload=WORKLOADS[name],
                    records=2000,
                    in_flight=in_flight,
                    warm_up_s=0.4,
                    seconds=seconds,
                    seed=turn,
                )
                rows = {}
                for cluster in (plain, secure) if turn % 2 else (secure, plain):
                    servers, access = servers_of(cluster), cluster.access
                    rows[cluster] = await measure(plan, cluster.addresses, servers, access=access)
                found[name].append((rows[plain], rows[secure]))
    for name, pairs in found.items():
        click.echo(ratios(name, pairs))


@click.command()
@click.option("--turns", default=8, show_default=True, help="Measurements per cluster.")
@click.option("--in-flight", default=64, show_default=True, help="Number of concurrent requests.")
@click.option("--seconds", default=1.2, show_default=True, help="Duration of each measurement.")
@click.option("--port", type=int, help="First port to try.")
def main(turns: int, in_flight: int, seconds: float, port: int | None) -> None:
    """Compare a cluster that uses TLS with a cluster that does not."""
    run_alone(until_signal, lambda: compare(turns, in_flight, seconds, port))


if __name__ == "__main__":
    main()
