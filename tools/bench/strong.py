"""`python -m bench.strong`: measures the cost of strong buckets.

buckets        puts and gets in a strong bucket, and in an ordinary bucket of the same cluster
one-key        many clients that change one strong key, and a single client that puts
coordinators   strong keys that share one coordinator, and keys that are spread over all nodes
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle
from statistics import median

import click
import trio

from bench.clusters import ClusterSetup
from bench.options import (
    cluster_options,
    in_flight_option,
    part_option,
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
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import until_signal
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.loop.event_loop import run_alone

PARTS = ("buckets", "one-key", "coordinators")
ORDINARY, STRONG = "bench", "strong/bench"
CLIENTS = 16
"""Number of clients that update the same key concurrently."""
KEYS_MAX = 500
"""Maximum number of keys on each side of the part `coordinators`."""
VALUE = bytes(100)


async def per_second(call: Callable[[], Awaitable[object]], clients: int, seconds: float) -> float:
    """Return the calls completed per second when ``clients`` tasks each run ``call`` in a loop."""
    calls = 0
    started_s = trio.current_time()

    async def call_repeatedly() -> None:
        nonlocal calls
        while trio.current_time() < started_s + seconds:
            await call()
            calls += 1

    await in_parallel(call_repeatedly, clients)
    return calls / (trio.current_time() - started_s)


async def compare_one_key(store: Store, turns: int, seconds: float) -> None:
    """Print the update rate of many clients on one key, relative to a single client's put rate."""
    bucket = store.bucket("strong/one", codec="json")
    changes: dict[str, Callable[[], Awaitable[object]]] = {
        "update": lambda: bucket.update("value", lambda number: (number or 0) + 1),
        "add": lambda: bucket.counter("counter").add(1),
    }
    for name, change in changes.items():
        found = []
        for _ in range(turns):
            alone = await per_second(lambda: bucket.overwrite("alone", 1), 1, seconds)
            found.append(await per_second(change, CLIENTS, seconds) / alone)
        click.echo(f"{name} of one key by {CLIENTS}: {median(found):.2f} times the puts of one")


async def compare_coordinators(store: Store, load: LoadPlan, turns: int) -> None:
    """Print the rate of requests that share one coordinator, relative to spread requests."""
    bucket = store.bucket("strong/sorted/bench")
    numbers = range(min(load.records, KEYS_MAX))
    # In a sorted bucket, keys with the same part before the slash share a partition, and thus a
    # coordinator.
    together = [f"group/{number}" for number in numbers]
    spread = [f"{number}/group" for number in numbers]
    await bucket.overwrite_many(dict.fromkeys(together + spread, VALUE), timeout=60)

    async def rate(call: Callable[[str], Awaitable[object]], keys: list[str]) -> float:
        next_keys = cycle(keys)
        return await per_second(lambda: call(next(next_keys)), load.in_flight, load.seconds)

    calls: dict[str, Callable[[str], Awaitable[object]]] = {
        "put": lambda key: bucket.overwrite(key, VALUE),
        "get": bucket.get,
    }
    for name, call in calls.items():
        found = [await rate(call, together) / await rate(call, spread) for _ in range(turns)]
        click.echo(f"{name} with one coordinator: {median(found):.2f} times the rate with all")


async def compare_buckets(cluster: DevCluster, load: LoadPlan, turns: int) -> None:
    """Print the cost of puts and of gets in a strong bucket, relative to an ordinary bucket."""
    pairs: defaultdict[str, list[tuple[ResultRow, ResultRow]]] = defaultdict(list)
    for turn in range(1, turns + 1):
        for name in ("put", "get"):
            rows = {}
            for bucket in order_of_turn(turn, [ORDINARY, STRONG]):
                plan = replace(load, workload=WORKLOADS[name], seed=turn, bucket=bucket)
                rows[bucket] = await measure(plan, cluster.addresses, servers_of(cluster))
            pairs[name].append((rows[ORDINARY], rows[STRONG]))
    for name, its_pairs in pairs.items():
        click.echo(cost_ratios(name, its_pairs))


async def compare(setup: ClusterSetup, parts: Sequence[str], load: LoadPlan, turns: int) -> None:
    """Start a cluster, and measure ``parts``."""
    async with setup.started() as cluster:
        if "buckets" in parts:
            await compare_buckets(cluster, load, turns)
        async with connect(*cluster.addresses) as store:
            if "one-key" in parts:
                await compare_one_key(store, turns, load.seconds)
            if "coordinators" in parts:
                await compare_coordinators(store, load, turns)


@click.command()
@part_option(PARTS)
@records_option(2000)
@in_flight_option(64)
@seconds_option(1.2)
@warm_up_option(0.4)
@turns_option(8)
@cluster_options
def main(
    *,
    setup: ClusterSetup,
    parts: tuple[str, ...],
    records: int,
    in_flight: int,
    seconds: float,
    warm_up: float,
    turns: int,
) -> None:
    """Compare a strong bucket with an ordinary one."""
    load = LoadPlan(
        workload=WORKLOADS["put"],
        records=records,
        in_flight=in_flight,
        warm_up_s=warm_up,
        seconds=seconds,
    )
    run_alone(until_signal, partial(compare, setup, parts, load, turns))


if __name__ == "__main__":
    main()
