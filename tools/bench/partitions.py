"""`python -m bench.partitions`: the costs of three nodes, by the number of partitions.

Each count gets its own cluster with the same keys. The clusters take turns at each activity, and
the nodes' CPU time is added up. The first count is the reference for the ratios.

The calls on a bucket of ten keys run in the simulator, which also counts bytes and messages.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import click
import trio

from bench.filling import BUCKET, key_of, value_of
from bench.fleet.meters import Interval
from bench.joins import used_s
from bench.partition_requests import CALLS, measure_calls
from dyn_cli.bench.servers import named_numbers
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import free_base_port, temporary_cluster, until_signal
from dynamo_py import Store, connect
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.event_loop import run_alone
from dynamo_py.testing.logs import silence_logs

BATCH_KEYS = 1000
TURN_REQUESTS = 2000
IN_FLIGHT = 64
SETTLE_S = 5.0
"""Time after a start that still counts towards it, because the nodes build and compare trees."""
REST_S = 10
"""Length of one turn at rest, which covers one round of anti-entropy."""
WAIT_S = 1800.0
SIMULATED_TURNS_MAX = 3
COUNT_RATIO_MAX = 2.0
"""Maximum cost of counting ten keys, relative to the first cluster."""
UNITS: dict[str, Callable[[Interval], float]] = {
    "KB": lambda work: work.bytes.total() / 1000,
    "messages": lambda work: work.messages.total(),
    "CPU ms": lambda work: work.cpu_s * 1000,
}


@dataclass
class _Contender:
    """One cluster, and the activities that are measured on it."""

    cluster: DevCluster
    store: Store
    keys: int

    async def load(self) -> None:
        for first in range(0, self.keys, BATCH_KEYS):
            numbers = range(first, min(first + BATCH_KEYS, self.keys))
            values = {key_of(number): value_of(number) for number in numbers}
            await self.store.bucket(BUCKET).overwrite_many(values, timeout=60)

    async def put(self) -> None:
        async def put(number: int) -> None:
            await self.store.bucket(BUCKET).overwrite(key_of(number), value_of(number), timeout=60)

        await for_each(self._sample(), put, at_once=IN_FLIGHT)

    async def get(self) -> None:
        async def get(number: int) -> None:
            await self.store.bucket(BUCKET).get(key_of(number), timeout=60)

        await for_each(self._sample(), get, at_once=IN_FLIGHT)

    def _sample(self) -> list[int]:
        return random.sample(range(self.keys), TURN_REQUESTS)

    async def count(self) -> None:
        await self.store.bucket(BUCKET).count()

    async def start(self) -> None:
        await self.cluster.start(3)
        await trio.sleep(SETTLE_S)

    async def join(self) -> None:
        await self.cluster.add(is_staged=False)
        await self.cluster.wait_for("converged", "transfers", within_s=WAIT_S, poll_s=3)

    async def cost_s(self, activity: _Activity) -> float:
        before_s = used_s(self.cluster)
        await activity(self)
        return used_s(self.cluster) - before_s

    def memory_mb(self) -> float:
        status = Path("/proc", str(self.cluster.pid(2)), "status").read_text()
        return named_numbers(status)["VmRSS"] * 1024 / 1e6


_Activity = Callable[[_Contender], Awaitable[None]]


def _print_row(name: str, turns: Sequence[Sequence[float]]) -> float:
    """Print each cluster's median, and the median of its ratios to the first cluster.

    Return the largest of these ratios.
    """
    values = map(median, zip(*turns, strict=True))
    by_turn = ([each / turn[0] for each in turn] for turn in turns)
    ratios: list[float] = list(map(median, zip(*by_turn, strict=True)))
    cells = (f"{value:9.3f} {ratio:5.2f}x" for value, ratio in zip(values, ratios, strict=True))
    click.echo(f"{name:28}{''.join(cells)}")
    return max(ratios)


def _compare_calls(nodes: int, partitions: Sequence[int], turns: int) -> bool:
    """Print the simulated rows, and return whether counting stays within its limit."""
    silence_logs()
    runs = [[measure_calls(nodes, count, seed) for count in partitions] for seed in range(turns)]
    ratios = {}
    for name in CALLS:
        for unit, figure in UNITS.items():
            costs = [[median(map(figure, each[name])) for each in turn] for turn in runs]
            ratios[name, unit] = _print_row(f"{name}, {unit}", costs)
    worst = max(ratios["count", unit] for unit in UNITS)
    click.echo(f"counting ten keys: at most {worst:.2f}x, and the limit is {COUNT_RATIO_MAX:g}x")
    return worst <= COUNT_RATIO_MAX


async def _compare(contenders: Sequence[_Contender], turns: int, idle_s: int, joins: bool) -> None:
    async def measure(name: str, activity: _Activity, times: int = 1) -> None:
        costs = [[await each.cost_s(activity) for each in contenders] for _ in range(times)]
        _print_row(f"{name}, CPU s", costs)

    await measure("bulk load", _Contender.load)
    await trio.sleep(SETTLE_S)
    rests = []
    for _ in range(max(1, idle_s // REST_S)):
        before = [(each.cluster, used_s(each.cluster)) for each in contenders]
        await trio.sleep(REST_S)
        rests.append([used_s(each) - was_s for each, was_s in before])
    _print_row(f"{REST_S} s at rest, CPU s", rests)
    _print_row("memory of a node, MB", [[each.memory_mb() for each in contenders]])
    await measure(f"{TURN_REQUESTS} puts", _Contender.put, turns)
    await measure(f"{TURN_REQUESTS} gets", _Contender.get, turns)
    await measure("counting the keys", _Contender.count, min(turns, 3))
    for each in contenders:
        await each.cluster.stop(3)
    await measure("restart of a node", _Contender.start)
    if joins:
        await measure("join of a fourth", _Contender.join)


async def _measure(
    partitions: tuple[int, ...], keys: int, port: int | None, source: Path | None, **options: Any
) -> None:
    async with AsyncExitStack() as stack:
        contenders, formed_s = [], []
        for count in partitions:
            base = free_base_port(4, first=port)  # Leave room for the node that joins.
            starting = temporary_cluster(partitions=count, first_port=base, source=source)
            cluster = await stack.enter_async_context(starting)
            await trio.sleep(SETTLE_S)
            formed_s.append(used_s(cluster))
            store = await stack.enter_async_context(connect(*cluster.addresses))
            contenders.append(_Contender(cluster, store, keys))
        _print_row("forming, CPU s", [formed_s])
        await _compare(contenders, **options)


@click.command(context_settings={"show_default": True})
@click.option("--partitions", type=int, multiple=True, default=[256, 512, 1024, 4096])
@click.option("--keys", type=click.IntRange(TURN_REQUESTS), default=20_000)
@click.option("--turns", type=click.IntRange(1), default=9, help="Turns of puts and of gets.")
@click.option("--idle", "idle_s", type=click.IntRange(1), default=60, help="Seconds at rest.")
@click.option("--join/--no-join", "joins", default=True, help="Add a fourth node at the end.")
@click.option("--port", type=int, help="First port to try.")
@click.option(
    "--source", type=Path, help="A checkout of another version for the real nodes to run."
)
@click.option("--only", type=click.Choice(["simulated", "real"]), help="Run only these clusters.")
@click.option("--simulated-nodes", type=click.IntRange(1), default=3, help="Nodes per simulation.")
def main(only: str | None, simulated_nodes: int, **options: Any) -> None:
    """Measure how the number of partitions affects a cluster of three nodes."""
    partitions, is_within_limit = options["partitions"], True
    click.echo(f"{'partitions':28}{''.join(f'{count:16,}' for count in partitions)}")
    if only != "real":
        turns = min(options["turns"], SIMULATED_TURNS_MAX)
        is_within_limit = _compare_calls(simulated_nodes, partitions, turns)
    if only != "simulated":
        run_alone(until_signal, partial(_measure, **options))
    raise SystemExit(not is_within_limit)


if __name__ == "__main__":
    main()
