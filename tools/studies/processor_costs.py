"""Compares the simulator's CPU costs with the CPU time of real nodes, and fits new costs.

``python -m studies.processor_costs`` makes the same calls on three real nodes and on three
simulated ones, from one task and from 32. It reads the real nodes' CPU time from the kernel, and
counts the simulated nodes' units of work (`dynamo_py.testing.machines.processor`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

import click
import trio

from bench.clusters import ClusterSetup, nodes_cpu_s
from dyn_cli.bench.servers import servers_of
from dynamo_py.client.connecting import connect
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.testing import Simulation
from dynamo_py.testing.logs import silence_logs
from dynamo_py.testing.machines.processor import COSTS_S
from dynamo_py.testing.spikes.calls import KINDS, SpikeCaller
from dynamo_py.testing.spikes.http_client import HttpClient
from dynamo_py.testing.spikes.measurement import PARTITIONS, callers_of, run_with_http, slowed

NODES = 3
CALLS_BY_TASKS = {1: 300, 32: 1500}
LARGE_VALUE = bytes(50_000)
LARGE_SET = [f"member {number}" for number in range(1000)]
INERTIA = 0.05
"""The penalty for changing a cost. It decides between units that nearly always occur together."""

Usage = Mapping[str, float]
Cases = dict[str, Usage]
"""The usage of one call in each case."""


async def _put_large_value(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket("large").put(str(number), LARGE_VALUE)


async def _add_to_large_set(caller: SpikeCaller, number: int) -> None:
    await caller.store.bucket("large").set_of("set").add(LARGE_SET[number % len(LARGE_SET)])


async def _measure(caller: SpikeCaller, used_so_far: Callable[[], Usage]) -> Cases:
    for kind in KINDS.values():
        await kind.prepare(caller.store)
    await caller.store.bucket("large").set_of("set").add(*LARGE_SET)
    plan = [(name, kind.call, tasks) for name, kind in KINDS.items() for tasks in CALLS_BY_TASKS]
    plan += [("large set", _add_to_large_set, 1), ("large value", _put_large_value, 1)]
    cases: Cases = {}
    numbers = range(0)
    for name, call, tasks in plan:
        numbers = range(numbers.stop, numbers.stop + CALLS_BY_TASKS[tasks])
        before = used_so_far()
        await for_each(numbers, partial(call, caller), at_once=tasks)
        cases[f"{name} x {tasks}"] = {
            unit: (used - before.get(unit, 0)) / len(numbers)
            for unit, used in used_so_far().items()
        }
    return cases


async def _on_real_nodes(first_port: int | None) -> Cases:
    setup = ClusterSetup(NODES, PARTITIONS, first_port, None)
    async with setup.started() as cluster, connect(*cluster.addresses) as store:
        addresses = [server.http or "" for server in servers_of(cluster)]
        caller = SpikeCaller(store, HttpClient(real_environment().transport, addresses))
        return await _measure(caller, lambda: {"seconds": nodes_cpu_s(cluster)})


async def _on_simulated_nodes(sim: Simulation) -> Cases:
    def work() -> Usage:
        return sum((host.processor.work for host in sim.hosts), Counter[str]())

    async with callers_of(sim, 1) as (caller,):
        with slowed(sim.hosts, 1.0):
            return await _measure(caller, work)


def _cost_s(work: Usage, costs_s: Usage) -> float:
    return sum(count * costs_s[unit] for unit, count in work.items())


def fit(real: Cases, simulated: Cases) -> Usage:
    """Return the costs that minimise the squared logarithms of simulated over real CPU time."""

    def error(costs_s: Usage) -> float:
        ratios = (_cost_s(simulated[case], costs_s) / real[case]["seconds"] for case in real)
        changes = sum(math.log(costs_s[unit] / COSTS_S[unit]) ** 2 for unit in COSTS_S)
        return sum(math.log(ratio) ** 2 for ratio in ratios) + INERTIA * changes

    best = COSTS_S
    while True:
        steps = [best | {unit: best[unit] * factor} for unit in best for factor in (0.98, 1.02)]
        if (better := min(best, *steps, key=error)) is best:
            return best
        best = better


@click.command(help=__doc__)
@click.option("--port", "first_port", type=int, help="First port of the real nodes.")
def main(first_port: int | None) -> None:
    """Print the CPU time of each case, and the fitted costs."""
    silence_logs()
    real = trio.run(_on_real_nodes, first_port)
    simulated = run_with_http(_on_simulated_nodes, seed=1, nodes=NODES)
    fitted = fit(real, simulated)
    click.echo(f"{'microseconds per call':<22}{'real':>10}{'simulated':>10}{'fitted':>10}")
    for case, work in simulated.items():
        times_s = real[case]["seconds"], _cost_s(work, COSTS_S), _cost_s(work, fitted)
        click.echo(f"{case:<22}" + "".join(f"{1e6 * each:>10.0f}" for each in times_s))
    for unit, cost_s in fitted.items():
        click.echo(f"{unit:<32}{1e6 * COSTS_S[unit]:>10.3g}{1e6 * cost_s:>10.3g}")


if __name__ == "__main__":
    main()
