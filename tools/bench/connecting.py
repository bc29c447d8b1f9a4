"""`python -m bench.connecting`: the cost of a store that is opened for one get.

The figure is the client's CPU time for connecting, one get and closing, divided by the CPU time of
a get on an open store. Both use the synchronous client, which is given all addresses.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median

import click
import trio

from bench.clusters import ClusterSetup
from bench.options import cluster_options, turns_option
from bench.turns import median_and_range
from dyn_cli.dev.temporary import until_signal
from dynamo_py import sync
from dynamo_py.runtime.loop.event_loop import run_alone

STORES, GETS = 10, 300
"""Numbers of short-lived stores, and of gets on the open store, in each turn."""


def _cpu_s(work: Callable[[], object], count: int) -> float:
    began_s = time.process_time()
    for _ in range(count):
        work()
    return (time.process_time() - began_s) / count


def measure(connect: Callable[[], sync.Store], turns: int) -> str:
    """Return the cost of a short-lived store, in milliseconds and in gets."""

    def visit() -> None:
        with connect() as store:
            store.bucket("bench").get("key")

    with connect() as store:
        bucket = store.bucket("bench")
        bucket.overwrite("key", bytes(100))
        get = partial(bucket.get, "key")
        pairs = [(_cpu_s(visit, STORES), _cpu_s(get, GETS)) for _ in range(turns)]
    visit_ms = median(visit_s for visit_s, _ in pairs) * 1000
    ratios = [visit_s / get_s for visit_s, get_s in pairs]
    return f"{visit_ms:.2f} ms, or {median_and_range(ratios, 0)} gets"


async def compare(setup: ClusterSetup, turns: int) -> None:
    """Print a line for a cluster without TLS, and a line for a secure cluster."""
    for name, is_secure in (("plain", False), ("TLS and a token", True)):
        async with setup.started(is_secure=is_secure) as cluster:
            connect = partial(sync.connect, *cluster.addresses, **cluster.access)
            click.echo(f"{name}: {await trio.to_thread.run_sync(measure, connect, turns)}")


@click.command()
@turns_option(9)
@cluster_options
def main(*, setup: ClusterSetup, turns: int) -> None:
    """Measure the CPU time of connecting, one get and closing."""
    run_alone(until_signal, partial(compare, setup, turns))


if __name__ == "__main__":
    main()
