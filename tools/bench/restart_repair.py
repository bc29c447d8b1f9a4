"""`python -m bench.restart_repair`: the time from a restart until repair works, by store size.

Each size gets a cluster of two nodes with the same records. The clusters then take turns. A turn
overwrites keys from the whole store, kills one node, starts it again, and waits until anti-entropy
has found all its partitions in sync.
"""

from __future__ import annotations

import random
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click
import trio

from bench.filling import BUCKET, fill, key_of, value_of
from dyn_cli.bench.servers import cpu_s, named_numbers
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.state import STATE_FILE
from dyn_cli.dev.temporary import (
    cluster_directory,
    start_on_free_ports,
    stopped_afterwards,
    until_signal,
)
from dyn_cli.framework.failures import Failed
from dynamo_py import Store, connect
from dynamo_py.repair.anti_entropy.tree_builder import SAVE_S

PARTITIONS = 256
BATCH_KEYS = 500
POLL_S = 0.1
WAIT_S = 7200.0
"""Timeout for getting in sync. The first start has to build the trees from all records."""


class RestartCost(NamedTuple):
    """The resources that a node has used from its start until it was in sync."""

    elapsed_s: float
    cpu_s: float
    read_mb: float
    """This includes the program's code, and the checkpoint that follows each start."""
    peak_memory_mb: float


async def _wait_in_sync(store: Store, since_s: float) -> None:
    """Wait until a comparison that started after ``since_s`` has found each partition in sync."""
    with trio.fail_after(WAIT_S):
        while True:
            age_ms_max = (trio.current_time() - since_s) * 1000
            pairs = (await store.admin.sync(compare=True, timeout=60)).pairs
            if sum(0 <= pair.age_ms < age_ms_max for pair in pairs) == PARTITIONS:
                return
            await trio.sleep(POLL_S)


async def _prepare(cluster: DevCluster, keys: int) -> None:
    """Fill both nodes, let them build and save their trees, and stop them."""
    async with connect(*cluster.addresses) as store:
        # Otherwise, the second node might resume its bootstrap with a full store.
        await _wait_in_sync(store, trio.current_time())
    await cluster.down()
    for node in cluster.nodes:
        fill(cluster.directory.data_of(node), keys, partitions=PARTITIONS)
    await cluster.up()
    async with connect(*cluster.addresses) as store:
        await _wait_in_sync(store, trio.current_time())
    await trio.sleep(2 * SAVE_S)
    await cluster.down()


async def _cluster(
    directory: Path, keys: int, port: int | None, stack: AsyncExitStack
) -> DevCluster:
    """Return the stopped cluster in ``directory``. Create and fill it if it is new."""
    if (filled := directory / "filled").exists():
        return await stack.enter_async_context(stopped_afterwards(DevCluster.open(directory)))
    if (directory / STATE_FILE).exists():
        raise Failed(f"an earlier run has not finished filling {directory}: delete it")
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    ports = stack.enter_context(ExitStack())
    cluster = await start_on_free_ports(
        directory, ports, nodes=2, replicas=2, partitions=PARTITIONS, first_port=port
    )
    await _prepare(await stack.enter_async_context(stopped_afterwards(cluster)), keys)
    filled.touch()
    return cluster


def _cost(pid: int, elapsed_s: float) -> RestartCost:
    files = (Path("/proc", str(pid), name) for name in ("io", "status"))
    numbers = named_numbers("".join(file.read_text() for file in files))
    return RestartCost(elapsed_s, cpu_s(pid), numbers["rchar"] / 1e6, numbers["VmHWM"] * 1024 / 1e6)


async def _turn(cluster: DevCluster, keys: int, writes: int, seed: int) -> RestartCost:
    await cluster.up()
    numbers = random.Random(seed).choices(range(keys), k=writes)
    async with connect(*cluster.addresses) as store:
        for first in range(0, writes, BATCH_KEYS):
            values = {key_of(n): value_of(n + 1) for n in numbers[first : first + BATCH_KEYS]}
            await store.bucket(BUCKET).overwrite_many(values, timeout=60)
        await cluster.kill(2)
        started_s = trio.current_time()
        await cluster.start(2)
        await _wait_in_sync(store, started_s)
        if (pid := cluster.pid(2)) is None:
            raise Failed("the restarted node has exited")
        cost = _cost(pid, trio.current_time() - started_s)
    await cluster.down()
    return cost


async def _measure(
    keys: tuple[int, ...], writes: int, turns: int, port: int | None, keep: Path | None
) -> None:
    async with AsyncExitStack() as stack:
        clusters = {}
        for size in keys:
            directory = keep / str(size) if keep else stack.enter_context(cluster_directory())
            clusters[size] = await _cluster(directory, size, port, stack)
        costs = [
            {size: await _turn(clusters[size], size, writes, turn) for size in keys}
            for turn in range(turns)
        ]
    click.echo("       keys  in sync after s  CPU s  read MB  peak memory MB  time ÷ first size")
    for size in keys:
        cost = RestartCost(*map(median, zip(*(turn[size] for turn in costs), strict=True)))
        ratio = median(turn[size].elapsed_s / turn[keys[0]].elapsed_s for turn in costs)
        click.echo(
            f"{size:11,}  {cost.elapsed_s:15.2f}  {cost.cpu_s:5.2f}  {cost.read_mb:7.0f}"
            f"  {cost.peak_memory_mb:14.0f}  {ratio:17.2f}"
        )


@click.command(context_settings={"show_default": True})
@click.option("--keys", type=click.IntRange(1), multiple=True, default=[1_000_000, 10_000_000])
@click.option("--writes", type=click.IntRange(0), default=100_000, help="Writes before each kill.")
@click.option("--turns", type=click.IntRange(1), default=3, help="Restarts for each size.")
@click.option("--port", type=int, help="First port to try.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep and reuse the data here.")
def main(**options: Any) -> None:
    """Measure how long a killed node needs until its replicas are compared again."""
    try:
        trio.run(until_signal, partial(_measure, **options))
    except Failed as error:
        raise click.ClickException(error.message) from error


if __name__ == "__main__":
    main()
