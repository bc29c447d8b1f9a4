"""`python -m bench.encryption`: measures the cost of TLS.

A cluster with TLS and a cluster without it run side by side, and take turns receiving the same
load. Each result with TLS is divided by the result without TLS from the same turn, and the medians
of these ratios are printed.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial

import click

from bench.clusters import ClusterSetup
from bench.options import (
    cluster_options,
    in_flight_option,
    records_option,
    seconds_option,
    turns_option,
    warm_up_option,
)
from bench.turns import cost_ratios, order_of_turn
from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow
from dyn_cli.bench.servers import servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.dev.temporary import until_signal
from dynamo_py.runtime.loop.event_loop import run_alone


async def compare(setup: ClusterSetup, load: LoadPlan, turns: int) -> None:
    """Measure ``load`` with puts and with gets, and print a line for each."""
    pairs: defaultdict[str, list[tuple[ResultRow, ResultRow]]] = defaultdict(list)
    async with setup.started() as plain, setup.started(is_secure=True) as secure:
        for turn in range(1, turns + 1):
            for name in ("put", "get"):
                plan = replace(load, workload=WORKLOADS[name], seed=turn)
                rows = {}
                for cluster in order_of_turn(turn, [plain, secure]):
                    rows[cluster] = await measure(
                        plan, cluster.addresses, servers_of(cluster), access=cluster.access
                    )
                pairs[name].append((rows[plain], rows[secure]))
    for name, its_pairs in pairs.items():
        click.echo(cost_ratios(name, its_pairs))


@click.command()
@records_option(2000)
@in_flight_option(64)
@seconds_option(1.2)
@warm_up_option(0.4)
@turns_option(8)
@cluster_options
def main(
    *, setup: ClusterSetup, records: int, in_flight: int, seconds: float, warm_up: float, turns: int
) -> None:
    """Compare a cluster that uses TLS with a cluster that does not."""
    load = LoadPlan(
        workload=WORKLOADS["put"],
        records=records,
        in_flight=in_flight,
        warm_up_s=warm_up,
        seconds=seconds,
    )
    run_alone(until_signal, partial(compare, setup, load, turns))


if __name__ == "__main__":
    main()
