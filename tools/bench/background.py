"""`python -m bench.background`: measures how a backup and a client slow each other down.

Each turn runs a backup alone, the client alone, and then both. The client gets random keys of the
whole store at fixed times, without waiting for earlier replies. The p99 covers the gets of all
turns, and needs several hundred of them to mean much.
"""

from __future__ import annotations

import random
from functools import partial
from statistics import median
from tempfile import TemporaryDirectory

import click
import trio

from bench.backups import run, until_idle
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py import Bucket, connect
from dynamo_py.background.rate_control import QUIET_S, p99_of

VALUE_BYTES = 1024
BATCH_KEYS = 1000


class SteadyReader:
    """A client that makes gets at a fixed rate."""

    def __init__(self, bucket: Bucket[bytes], records: int, per_s: float) -> None:
        self._bucket, self._records, self._per_s = bucket, records, per_s
        self._random = random.Random(1)
        self.latencies_s: list[float] = []
        """The list that receives the latencies of new gets."""

    async def run(self) -> None:
        """Make gets until cancelled."""
        due_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(self._get, self.latencies_s)
                due_s += 1 / self._per_s
                await trio.sleep_until(due_s)

    async def _get(self, latencies_s: list[float]) -> None:
        started_s = trio.current_time()
        await self._bucket.get(str(self._random.randrange(self._records)))
        latencies_s.append(trio.current_time() - started_s)


async def _backup_s(cluster: DevCluster, folder: str) -> float:
    return (await trio.to_thread.run_sync(run, ("backup", folder), cluster, ())).seconds


async def _take_turns(cluster: DevCluster, reader: SteadyReader, turns: int) -> None:
    ratios, without, during = [], list[float](), list[float]()
    for _ in range(turns):
        await trio.sleep(QUIET_S)
        with TemporaryDirectory() as directory:
            alone_s = await _backup_s(cluster, f"{directory}/alone")
            async with trio.open_nursery() as nursery:
                reader.latencies_s = without
                nursery.start_soon(reader.run)
                await trio.sleep(alone_s)
                reader.latencies_s = during
                beside_s = await _backup_s(cluster, f"{directory}/beside")
                nursery.cancel_scope.cancel()
        ratios.append(beside_s / alone_s)
        click.echo(f"backup: {alone_s:.1f} s alone, {beside_s:.1f} s beside the client")
    before_ms, during_ms = p99_of(without) * 1000, p99_of(during) * 1000
    click.echo(f"a backup takes {median(ratios):.2f} times as long beside the client")
    click.echo(
        f"p99: {before_ms:.1f} ms alone ({len(without)} gets), {during_ms:.1f} ms during backups"
        f" ({len(during)} gets), {during_ms - before_ms:.1f} ms added"
    )


async def compare(records: int, per_s: float, turns: int, first_port: int | None) -> None:
    """Fill a cluster of three nodes, and print the measurements."""
    value = partial(random.Random(1).randbytes, VALUE_BYTES)
    async with (
        temporary_cluster(first_port=first_port) as cluster,
        connect(*cluster.addresses) as store,
    ):
        bucket = store.bucket("background")
        for first in range(0, records, BATCH_KEYS):
            numbers = range(first, min(records, first + BATCH_KEYS))
            await bucket.overwrite_many({str(number): value() for number in numbers})
        await until_idle(cluster)
        await _take_turns(cluster, SteadyReader(bucket, records, per_s), turns)


@click.command()
@click.option("--records", default=200_000, show_default=True)
@click.option("--rate", default=10.0, show_default=True, help="The client's gets per second.")
@click.option("--turns", default=9, show_default=True)
@click.option("--first-port", type=int, help="The lowest port that the nodes may use.")
def main(records: int, rate: float, turns: int, first_port: int | None) -> None:
    """Measure a backup's duration beside a client, and the latency that it adds."""
    trio.run(until_signal, partial(compare, records, rate, turns, first_port))


if __name__ == "__main__":
    main()
