"""`python -m bench.groups`: what one large group costs the others, while it is repaired and copied.

A cluster of three nodes gets one group. Then one node is frozen, some records of the group change,
and the node goes on: no hint is kept for it, so it must find out what it lacks. Afterwards other
nodes join, until one of them holds the group. Meanwhile clients read and write other keys, at the
same pace as before. At the end the newest records are read, also when many were just written.

Then one node is killed, the first records of another group are deleted, and the next ones read.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable
from statistics import median

import click
import trio

from dyn_cli.bench.servers import used
from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal, wait_until
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.connecting import connect
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import run_alone

FROZEN = 3
GROUP = "sorted/bench"
PUTS = 500
"""Records of one call of `overwrite_many`."""
OTHERS = 8
"""Clients of other keys."""
PAUSE_S = 0.02
"""How long each of them waits between two requests."""
BEFORE_S = 15.0
REPAIRED_S = 300.0
JOINED_S = 1800.0
DOWN_S = 60.0
READS = 15
TURNS = 100
PAGE = 20
GROUP_PREFIX = "one/"


class Others:
    """Clients of other keys, and how long their requests take."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._latencies_s: list[float] = []
        self._since_s = -math.inf

    async def run(self, seed: int) -> None:
        """Get and put until cancelled."""
        generator = random.Random(seed)
        while True:
            await trio.sleep(generator.uniform(0, 2 * PAUSE_S))
            key, began_s = f"key{generator.randrange(1000)}", trio.current_time()
            try:
                if generator.random() < 0.5:
                    await self._bucket.get(key)
                else:
                    await self._bucket.overwrite(key, bytes(100))
            except DynamoError as error:
                click.echo(f"a request of the others failed: {error.message}")
            if began_s >= self._since_s:
                self._latencies_s.append(trio.current_time() - began_s)

    def p99_ms(self) -> float:
        """Of the requests that have begun since the last call.

        Others may have waited for a node that was frozen.
        """
        latencies_s, self._latencies_s = sorted(self._latencies_s), []
        self._since_s = trio.current_time()
        return latencies_s[int(len(latencies_s) * 0.99)] * 1000 if latencies_s else math.nan


def key_of(number: int) -> str:
    return f"{GROUP_PREFIX}2026-12-22T{number:09}"


async def fill(store: Store, records: int, *, first: int = 0) -> None:
    """Put the group, or the records from ``first`` on."""
    bucket, end = store.bucket(GROUP), first + records
    for begin in range(first, end, PUTS):
        numbers = range(begin, min(begin + PUTS, end))
        await bucket.overwrite_many({key_of(each): bytes(100) for each in numbers}, timeout=60)


def memory_mb(cluster: DevCluster) -> float:
    """Of the node that has most."""
    pids = [cluster.pid(node.number) for node in cluster.nodes]
    found = [used(pid) for pid in pids if pid is not None]
    return max(each.anonymous_bytes for each in found if each) / 1e6


async def measured(
    what: str, work: Callable[[], Awaitable[None]], others: Others, cluster: DevCluster
) -> None:
    """Carry out ``work``, and print how long it took, and how the others fared."""
    others.p99_ms()
    began_s, most_mb = trio.current_time(), memory_mb(cluster)
    async with background() as nursery:

        async def watch() -> None:
            nonlocal most_mb
            while True:
                most_mb = max(most_mb, memory_mb(cluster))
                await trio.sleep(0.5)

        nursery.start_soon(watch)
        await work()
    took_s = trio.current_time() - began_s
    click.echo(f"{what}: {took_s:.1f} s, others' p99 {others.p99_ms():.1f} ms, {most_mb:.0f} MB")


async def study(records: int, changed: int, written: int, deleted: int, joins: bool) -> None:
    """Measure, and print a line for each part."""
    async with temporary_cluster() as cluster, connect(*cluster.addresses) as store:
        if records:
            await study_large(cluster, store, records, changed, written, joins)
        if deleted:
            await read_behind_deleted(cluster, store, deleted)


async def study_large(
    cluster: DevCluster, store: Store, records: int, changed: int, written: int, joins: bool
) -> None:
    """Print what a large group costs the others."""
    async with background() as nursery:
        others = Others(store.bucket("others"))
        for number in range(OTHERS):
            nursery.start_soon(others.run, number)

        async def rest() -> None:
            await trio.sleep(BEFORE_S)

        await measured("without the group", rest, others, cluster)
        await measured(f"{records} records put", lambda: fill(store, records), others, cluster)
        await measured("at rest", rest, others, cluster)
        await measured("at rest", rest, others, cluster)
        bucket = store.bucket(GROUP)
        keys = [key_of(each) for each in random.Random(1).sample(range(records), changed)]
        await cluster.pause(FROZEN)
        await wait_down(cluster, store)
        for key in keys:
            await bucket.overwrite(key, b"new", timeout=30)
        await cluster.resume(FROZEN)

        async def is_repaired() -> bool:
            name = cluster.node(FROZEN).name
            for key in list(keys):
                if (await bucket.get(key, node=name)).values != (b"new",):
                    return False
                keys.remove(key)
            return True

        async def repair() -> None:
            await wait_until(is_repaired, "records still differ", within_s=REPAIRED_S)

        await measured(f"{changed} records repaired", repair, others, cluster)
        await measured("at rest", rest, others, cluster)
        if joins:

            async def join() -> None:
                await cluster.add(is_staged=False)
                await cluster.wait_for(CONVERGED, TRANSFERS, within_s=JOINED_S)

            is_moved = False
            while not is_moved:
                await measured("a node has joined", join, others, cluster)
                is_moved = cluster.nodes[-1].name in await holders(store)
            click.echo("the last one holds the group")
        nursery.cancel_scope.cancel()
    await read_newest(bucket, records, f"among {records} records")
    await fill(store, written, first=records)
    await read_newest(bucket, records + written, f"with {written} of them just written")


async def holders(store: Store) -> list[str]:
    """The nodes that hold the group."""
    return (await store.admin.explain(GROUP, key_of(0))).primaries


async def read_newest(bucket: Bucket, records: int, which: str) -> None:
    """Print how long the newest records of the group take, and a get, in turns."""
    newest = [key_of(number) for number in range(records - 1, records - PAGE - 1, -1)]
    scans_s, gets_s = [], []
    for _ in range(TURNS):
        began_s = trio.current_time()
        page = bucket.scan(GROUP_PREFIX, reverse=True, limit=PAGE, values=True)
        assert [found.key async for found in page] == newest
        scanned_s = trio.current_time()
        await bucket.get(newest[0])
        scans_s.append(scanned_s - began_s)
        gets_s.append(trio.current_time() - scanned_s)
    click.echo(
        f"the newest {PAGE} {which}: {median(scans_s) * 1000:.1f} ms,"
        f" a get {median(gets_s) * 1000:.1f} ms"
    )


async def wait_down(cluster: DevCluster, store: Store) -> None:
    """Wait until others take the node for down, and send it nothing more."""
    name = cluster.node(FROZEN).name

    async def is_noticed() -> bool:
        status = await store.admin.status()
        return any(node.name == name and node.state == "down" for node in status.nodes)

    await wait_until(is_noticed, f"{name} is not seen to be down", within_s=DOWN_S)


async def read_behind_deleted(cluster: DevCluster, store: Store, deleted: int) -> None:
    """Print how long the first records behind deleted ones take, while one node is down."""
    bucket = store.bucket(GROUP)
    keys = [f"two/{number:09}" for number in range(deleted + PAGE)]
    for first in range(0, len(keys), PUTS):
        await bucket.overwrite_many(dict.fromkeys(keys[first : first + PUTS], bytes(100)))
    await cluster.kill(FROZEN)
    await wait_down(cluster, store)
    await bucket.delete_many(keys[:deleted], timeout=600)
    took_s = []
    for _ in range(READS):
        began_s = trio.current_time()
        assert [key async for key in bucket.scan("two/", limit=PAGE)] == keys[deleted:]
        took_s.append(trio.current_time() - began_s)
    click.echo(
        f"the first {PAGE} behind {deleted} deleted records: {median(took_s) * 1000:.0f} ms,"
        f" at best {min(took_s) * 1000:.0f} ms"
    )


@click.command()
@click.option("--records", default=100_000, show_default=True, help="How many the group has.")
@click.option("--changed", default=100, show_default=True, help="How many differ.")
@click.option("--written", default=50_000, show_default=True, help="How many are added at the end.")
@click.option("--deleted", default=10_000, show_default=True, help="How many are deleted.")
@click.option("--join", is_flag=True, help="Have a node join afterwards.")
def main(records: int, changed: int, written: int, deleted: int, join: bool) -> None:
    """Measure what a large group costs the clients of other keys."""
    run_alone(until_signal, lambda: study(records, changed, written, deleted, join))


if __name__ == "__main__":
    main()
