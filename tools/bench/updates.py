"""`python -m bench.updates`: concurrent updates of one key, from one process and from many.

Every update adds 1 to the same number, with the default timeout, on a cluster of three nodes. Each
line shows how many updates failed, how often the function ran per update, and the total time.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from threading import Barrier, Lock
from typing import Any

import click
import trio

from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py import aio, sync
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.runtime.loop.event_loop import run_alone

BUCKETS = ("bench", "strong/bench")
START_S = 120
"""Maximum time for all processes to start and connect."""


@dataclass(frozen=True)
class Job:
    """The work for one process."""

    addresses: Sequence[str]
    bucket: str
    key: str
    updates: int
    start: Barrier
    """A barrier that makes all processes start together."""


class Tally:
    """Counts the attempts and the successful updates of one process."""

    def __init__(self, job: Job) -> None:
        """Wait for the other processes, then start the clock."""
        self._lock = Lock()
        self._attempts = self._succeeded = 0
        job.start.wait(START_S)
        self._started_s = time.monotonic()

    def increment(self, number: int | None) -> int:
        """Count an attempt, and add 1. This is the function that is passed to `update`."""
        with self._lock:
            self._attempts += 1
        return (number or 0) + 1

    def succeeded(self) -> None:
        """Count a successful update."""
        with self._lock:
            self._succeeded += 1

    def result(self) -> Result:
        """Return the counts and the elapsed time."""
        return self._succeeded, self._attempts, time.monotonic() - self._started_s


Result = tuple[int, int, float]
"""The number of successful updates, the number of attempts, and the elapsed seconds."""


async def _update(store: Any, job: Job, tally: Tally) -> None:
    with suppress(DynamoError):
        await store.bucket(job.bucket, codec="json").update(job.key, tally.increment)
        tally.succeeded()


def trio_tasks(job: Job) -> Result:
    """Run each update in a trio task of its own."""

    async def run() -> Result:
        async with connect(*job.addresses) as store:
            tally = await trio.to_thread.run_sync(Tally, job)
            await in_parallel(lambda: _update(store, job, tally), job.updates)
            return tally.result()

    return trio.run(run)


def asyncio_tasks(job: Job) -> Result:
    """Run each update in an asyncio task of its own."""

    async def run() -> Result:
        async with aio.connect(*job.addresses) as store:
            tally = await asyncio.to_thread(Tally, job)
            await asyncio.gather(*(_update(store, job, tally) for _ in range(job.updates)))
            return tally.result()

    return asyncio.run(run())


def threads(job: Job) -> Result:
    """Run each update in a thread of its own."""
    return _in_threads(job, job.updates)


def sequential(job: Job) -> Result:
    """Run the updates one after the other."""
    return _in_threads(job, 1)


def _in_threads(job: Job, count: int) -> Result:
    ready = Barrier(count + 1)

    def run() -> None:
        ready.wait()
        for _ in range(job.updates // count):
            with suppress(DynamoError):
                store.bucket(job.bucket, codec="json").update(job.key, tally.increment)
                tally.succeeded()

    with sync.connect(*job.addresses) as store, ThreadPoolExecutor(count) as pool:
        running = [pool.submit(run) for _ in range(count)]
        tally = Tally(job)
        ready.wait()
        for each in running:
            each.result()
        return tally.result()


def measure(
    addresses: Sequence[str], processes: int, updates: int, ways: Sequence[Callable[[Job], Result]]
) -> None:
    """Spread ``updates`` over ``processes``, and print a line per bucket and concurrency model."""
    context, share = multiprocessing.get_context("spawn"), updates // processes
    with (
        context.Manager() as manager,
        ProcessPoolExecutor(processes, context) as pool,
        sync.connect(*addresses) as store,
    ):
        for bucket in BUCKETS:
            for way in ways:
                key = f"{processes} x {share}, {way.__name__}"
                job = Job(addresses, bucket, key, share, manager.Barrier(processes))
                succeeded, attempts, seconds = zip(*pool.map(way, [job] * processes), strict=True)
                total, stored = share * processes, store.bucket(bucket, codec="json").get(key)
                click.echo(
                    f"{bucket}: {key}: {total - sum(succeeded)} failed, value {stored.one()},"
                    f" {sum(attempts) / total:.2f} attempts per update, {max(seconds):.2f} s"
                )


@click.command()
@click.option("--updates", default=1000, show_default=True, help="Updates from one process.")
@click.option("--processes", default=20, show_default=True, help="Processes that compete.")
@click.option("--each", default=10, show_default=True, help="Updates of each competing process.")
def main(updates: int, processes: int, each: int) -> None:
    """Measure concurrent updates of one key."""

    def measure_all(addresses: Sequence[str]) -> None:
        measure(addresses, 1, updates, (trio_tasks, asyncio_tasks, threads))
        measure(addresses, processes, processes * each, (sequential, asyncio_tasks))

    async def run() -> None:
        async with temporary_cluster() as cluster:
            await trio.to_thread.run_sync(measure_all, tuple(cluster.addresses))

    run_alone(until_signal, run)


if __name__ == "__main__":
    main()
