"""`python -m bench.strong`: compares puts and gets in a strong bucket and an ordinary bucket.

Both buckets are in the same cluster of three nodes, and take turns receiving the same load. The
benchmark then compares many clients that update one strong key with a single client that puts,
and strong keys that share one coordinator with keys that are spread over all nodes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from itertools import cycle
from statistics import median

import click
import trio

from bench.ratios import ratios
from dyn_cli.bench.measuring import measure
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.results import ResultRow
from dyn_cli.bench.servers import servers_of
from dyn_cli.bench.workloads import WORKLOADS
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.loop.event_loop import run_alone

BUCKETS = ("bench", "strong/bench")
CLIENTS = 16
"""Number of clients that update the same key concurrently."""
KEYS = 500
"""Number of keys on each side of the comparison between one coordinator and three."""
VALUE = bytes(100)


async def per_second(call: Callable[[], Awaitable[object]], clients: int, seconds: float) -> float:
    """Return the calls completed per second when ``clients`` tasks each run ``call`` in a loop."""
    calls, started_s = 0, trio.current_time()

    async def call_in_turn() -> None:
        nonlocal calls
        while trio.current_time() < started_s + seconds:
            await call()
            calls += 1

    await in_parallel(call_in_turn, clients)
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


async def compare_coordinators(store: Store, turns: int, in_flight: int, seconds: float) -> None:
    """Print the rate of requests that share one coordinator, relative to spread requests."""
    bucket = store.bucket("strong/sorted/bench")
    together = [f"group/{number}" for number in range(KEYS)]
    spread = [f"{number}/group" for number in range(KEYS)]
    await bucket.overwrite_many(dict.fromkeys(together + spread, VALUE), timeout=60)

    async def rate(call: Callable[[str], Awaitable[object]], keys: list[str]) -> float:
        next_keys = cycle(keys)
        return await per_second(lambda: call(next(next_keys)), in_flight, seconds)

    calls: dict[str, Callable[[str], Awaitable[object]]] = {
        "put": lambda key: bucket.overwrite(key, VALUE),
        "get": bucket.get,
    }
    for name, call in calls.items():
        found = [await rate(call, together) / await rate(call, spread) for _ in range(turns)]
        click.echo(f"{name} with one coordinator: {median(found):.2f} times the rate with three")


async def compare(turns: int, in_flight: int, seconds: float) -> None:
    """Run the benchmark, and print a line for each workload."""
    found: defaultdict[str, list[tuple[ResultRow, ResultRow]]] = defaultdict(list)
    async with temporary_cluster() as cluster:
        for turn in range(1, turns + 1):
            for name in ("put", "get"):
                rows = {}
                for bucket in BUCKETS if turn % 2 else reversed(BUCKETS):
                    plan = LoadPlan(
                        workload=WORKLOADS[name],
                        records=2000,
                        in_flight=in_flight,
                        warm_up_s=0.4,
                        seconds=seconds,
                        seed=turn,
                        bucket=bucket,
                    )
                    rows[bucket] = await measure(plan, cluster.addresses, servers_of(cluster))
                ordinary, strong = (rows[bucket] for bucket in BUCKETS)
                found[name].append((ordinary, strong))
        for name, pairs in found.items():
            click.echo(ratios(name, pairs))
        async with connect(*cluster.addresses) as store:
            await compare_one_key(store, turns, seconds)
            await compare_coordinators(store, turns, in_flight, seconds)


@click.command()
@click.option("--turns", default=8, show_default=True, help="Measurements per bucket.")
@click.option("--in-flight", default=64, show_default=True, help="Number of concurrent requests.")
@click.option("--seconds", default=1.2, show_default=True, help="Duration of each measurement.")
def main(turns: int, in_flight: int, seconds: float) -> None:
    """Compare a strong bucket with an ordinary one."""
    run_alone(until_signal, lambda: compare(turns, in_flight, seconds))


if __name__ == "__main__":
    main()
