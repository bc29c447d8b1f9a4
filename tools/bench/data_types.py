"""`python -m bench.data_types`: measures the CPU time of changes to counters, sets and maps.

counters   additions to 256 counters
one-key    additions to one counter
set        additions to one set of 10,000 members
map        assignments to one map of 10,000 fields

Each part takes turns with plain puts of new keys. The CPU time includes the client and all nodes.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from statistics import median

import click

from bench.clusters import ClusterSetup, nodes_cpu_s
from bench.options import (
    cluster_options,
    in_flight_option,
    part_option,
    seconds_option,
    turns_option,
)
from bench.strong import VALUE, per_second
from dyn_cli.dev.temporary import until_signal
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.loop.event_loop import run_alone

PARTS = ("counters", "one-key", "set", "map")
COUNTERS = 256
ENTRIES = 10_000

Call = Callable[[int], Awaitable[object]]


async def compare(
    setup: ClusterSetup, parts: Sequence[str], in_flight: int, seconds: float, turns: int
) -> None:
    """Start a cluster, and print the cost of each of ``parts``."""
    async with setup.started() as cluster, connect(*cluster.addresses) as store:
        bucket, numbers = store.bucket("bench"), count()

        async def cost_us(call: Call) -> float:
            first, before_s = next(numbers), nodes_cpu_s(cluster) + time.process_time()
            await per_second(lambda: call(next(numbers)), in_flight, seconds)
            used_s = nodes_cpu_s(cluster) + time.process_time() - before_s
            return used_s * 1e6 / (next(numbers) - first - 1)

        async def assign(*some: int) -> None:
            async with bucket.map("map").change() as fields:
                for number in some:
                    fields.register(f"field {number % ENTRIES}").assign(str(number))

        await assign(*range(ENTRIES))
        await bucket.set_of("set").add(*map(str, range(ENTRIES)))
        changes: dict[str, Call] = {
            "counters": lambda number: bucket.counter(f"counter {number % COUNTERS}").add(1),
            "one-key": lambda number: bucket.counter("counter").add(1),
            "set": lambda number: bucket.set_of("set").add(str(number % ENTRIES)),
            "map": assign,
        }
        for part in parts:
            costs, ratios = [], []
            for _ in range(turns):
                put_us = await cost_us(lambda number: bucket.put(f"key {number}", VALUE))
                costs.append(await cost_us(changes[part]))
                ratios.append(costs[-1] / put_us)
            click.echo(f"{part}: {median(costs):.0f} µs, {median(ratios):.2f} times a plain put")


@click.command()
@part_option(PARTS)
@in_flight_option(64)
@seconds_option(1.2)
@turns_option(5)
@cluster_options
def main(
    *, setup: ClusterSetup, parts: tuple[str, ...], in_flight: int, seconds: float, turns: int
) -> None:
    """Compare changes of counters, sets and maps with plain puts."""
    run_alone(until_signal, partial(compare, setup, parts, in_flight, seconds, turns))


if __name__ == "__main__":
    main()
