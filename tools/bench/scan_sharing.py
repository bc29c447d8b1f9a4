"""`python -m bench.scan_sharing`: measures gets beside another client's concurrent counts.

The counts run in their own process, so that the gets wait only for the three nodes.
"""

from __future__ import annotations

import multiprocessing
import random
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from pathlib import Path
from statistics import median, quantiles

import click
import trio

from bench.backups import until_idle
from bench.scans import fill
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.loop.event_loop import run_alone

BUCKET = "people"
GET_PAUSE_S = 0.01


async def count_repeatedly(addresses: Sequence[str], concurrency: int, seconds: float) -> str:
    """Start counts for ``seconds``, and return a description of their rate and errors."""
    done = failed = 0
    async with connect(*addresses) as store:
        started_s = time.monotonic()

        async def count() -> None:
            nonlocal done, failed
            while time.monotonic() < started_s + seconds:
                try:
                    await store.bucket(BUCKET).count()
                    done += 1
                except DynamoError:
                    failed += 1

        await in_parallel(count, concurrency)
        return f"{done / (time.monotonic() - started_s):.1f} counts/s, {failed} failed"


async def measure(
    pool: Executor, addresses: Sequence[str], records: int, concurrency: int, seconds: float
) -> None:
    """Print the rate of counts without gets, and then with gets, whose latencies it prints too."""
    alone = pool.submit(trio.run, count_repeatedly, addresses, concurrency, seconds)
    click.echo(f"{concurrency} concurrent, alone: {await trio.to_thread.run_sync(alone.result)}")
    generator, took_ms = random.Random(1), []
    async with connect(*addresses) as store, trio.open_nursery() as nursery:

        async def get() -> None:
            started_s = time.monotonic()
            await store.bucket(BUCKET).get(f"{generator.randrange(records):09}", timeout=60)
            took_ms.append((time.monotonic() - started_s) * 1000)

        counts = pool.submit(trio.run, count_repeatedly, addresses, concurrency, seconds)
        while not counts.done():  # A slow get must not delay the next, or stalls would be hidden.
            nursery.start_soon(get)
            await trio.sleep(GET_PAUSE_S)
    p99_ms = quantiles(took_ms, n=100, method="inclusive")[-1]
    click.echo(
        f"{concurrency} concurrent, beside gets: {counts.result()};"
        f" {len(took_ms)} gets, median {median(took_ms):.1f} ms, p99 {p99_ms:.1f} ms"
    )


@click.command()
@click.option("--records", default=10_000, show_default=True, help="Records in the bucket.")
@click.option("--counts", default=64, show_default=True, help="Concurrent counts.")
@click.option("--seconds", default=4.0, show_default=True, help="Time in which counts start.")
@click.option("--first-port", type=int, help="The lowest port for the nodes.")
@click.option("--source", type=Path, help="Run the nodes from this checkout, to compare with it.")
def main(
    records: int, counts: int, seconds: float, first_port: int | None, source: Path | None
) -> None:
    """Measure gets beside one count, and beside many concurrent counts."""

    async def study() -> None:
        async with temporary_cluster(first_port=first_port, source=source) as cluster:
            async with connect(*cluster.addresses) as store:
                await fill(store.bucket(BUCKET, codec="json"), records)
            await until_idle(cluster)
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                for concurrency in (1, counts):
                    await measure(pool, cluster.addresses, records, concurrency, seconds)

    run_alone(until_signal, study)


if __name__ == "__main__":
    main()
