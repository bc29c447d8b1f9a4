"""`python -m bench.groups`: measures how one large group of sorted keys affects other clients.

A group is a set of keys in a sorted bucket that share a prefix and are stored together. The
benchmark has these steps:

1. Write one large group to a cluster of three nodes.
2. Freeze a node, change some of the group's records, and resume the node. No hints are kept for it,
   so it must find the missed writes itself. ``--changed 0`` skips this step.
3. With ``--join``, add nodes until a new node holds the group.
4. Read the group's newest records, before and after writing many more.
5. Kill a node, delete the first records of another group, and read the records that follow them.

During the first three steps, other clients read and write unrelated keys, with the same mean
pause between requests throughout.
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
BATCH_RECORDS = 500
"""Number of records per call to `overwrite_many`."""
OTHERS = 8
"""Number of clients that use keys outside the group."""
PAUSE_S = 0.02
"""Mean pause between two requests from one of the other clients."""
BEFORE_S = 15.0
REPAIRED_S = 300.0
JOINED_S = 1800.0
DOWN_S = 60.0
READS = 15
TURNS = 100
PAGE = 20
GROUP_PREFIX = "one/"


class Others:
    """Clients that use keys outside the group, and the latencies of their requests."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._latencies_s: list[float] = []
        self._since_s = -math.inf

    async def run(self, seed: int) -> None:
        """Send random gets and puts until cancelled."""
        generator = random.Random(seed)
        while True:
            await trio.sleep(generator.uniform(0, 2 * PAUSE_S))
            key, started_s = f"key{generator.randrange(1000)}", trio.current_time()
            try:
                if generator.random() < 0.5:
                    await self._bucket.get(key)
                else:
                    await self._bucket.overwrite(key, bytes(100))
            except DynamoError as error:
                click.echo(f"a request of the others failed: {error.message}")
            if started_s >= self._since_s:
                self._latencies_s.append(trio.current_time() - started_s)

    def p99_ms(self) -> float:
        """Return the p99 latency of the requests that started since the previous call.

        Earlier requests are excluded because they may have waited for a frozen node.
        """
        latencies_s, self._latencies_s = sorted(self._latencies_s), []
        self._since_s = trio.current_time()
        return latencies_s[int(len(latencies_s) * 0.99)] * 1000 if latencies_s else math.nan


def key_of(number: int) -> str:
    return f"{GROUP_PREFIX}2026-12-22T{number:09}"


async def fill(store: Store, records: int, *, first: int = 0) -> None:
    """Write ``records`` records to the group, starting with the number ``first``."""
    bucket, end = store.bucket(GROUP), first + records
    for start in range(first, end, BATCH_RECORDS):
        numbers = range(start, min(start + BATCH_RECORDS, end))
        await bucket.overwrite_many({key_of(each): bytes(100) for each in numbers}, timeout=60)


def memory_mb(cluster: DevCluster) -> float:
    """Return the largest anonymous memory usage of any node."""
    pids = [cluster.pid(node.number) for node in cluster.nodes]
    found = [used(pid) for pid in pids if pid is not None]
    return max(each.anonymous_bytes for each in found if each) / 1e6


async def measured(
    what: str, work: Callable[[], Awaitable[None]], others: Others, cluster: DevCluster
) -> None:
    """Run ``work``, and print its duration, the other clients' p99 latency and the peak memory."""
    others.p99_ms()
    started_s, peak_mb = trio.current_time(), memory_mb(cluster)
    async with background() as nursery:

        async def watch() -> None:
            nonlocal peak_mb
            while True:
                peak_mb = max(peak_mb, memory_mb(cluster))
                await trio.sleep(0.5)

        nursery.start_soon(watch)
        await work()
    took_s = trio.current_time() - started_s
    click.echo(f"{what}: {took_s:.1f} s, others' p99 {others.p99_ms():.1f} ms, {peak_mb:.0f} MB")


async def study(records: int, changed: int, written: int, deleted: int, joins: bool) -> None:
    """Run the benchmark, and print a line for each step."""
    async with temporary_cluster() as cluster, connect(*cluster.addresses) as store:
        if records:
            await study_large(cluster, store, records, changed, written, joins)
        if deleted:
            await read_after_deleted(cluster, store, deleted)


async def study_large(
    cluster: DevCluster, store: Store, records: int, changed: int, written: int, joins: bool
) -> None:
    """Print how writing, repairing and moving a large group affect the other clients."""
    async with background() as nursery:
        others = Others(store.bucket("others"))
        for number in range(OTHERS):
            nursery.start_soon(others.run, number)

        async def rest() -> None:
            await trio.sleep(BEFORE_S)

        await measured("without the group", rest, others, cluster)
        await measured(f"{records} records put", lambda: fill(store, records), others, cluster)
        await measured("at rest", rest, others, cluster)
        bucket = store.bucket(GROUP)
        if changed:
            await measured("at rest", rest, others, cluster)
            keys = [key_of(each) for each in random.Random(1).sample(range(records), changed)]
            await study_repair(cluster, store, keys, others)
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


async def study_repair(cluster: DevCluster, store: Store, keys: list[str], others: Others) -> None:
    """Change ``keys`` while a node is frozen, and print how long their repair takes."""
    bucket, count = store.bucket(GROUP), len(keys)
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

    await measured(f"{count} records repaired", repair, others, cluster)


async def holders(store: Store) -> list[str]:
    """Return the names of the nodes that hold the group."""
    return (await store.admin.explain(GROUP, key_of(0))).primaries


async def read_newest(bucket: Bucket, records: int, which: str) -> None:
    """Print the latency of reading the group's newest records, and of a single get."""
    newest = [key_of(number) for number in range(records - 1, records - PAGE - 1, -1)]
    scans_s, gets_s = [], []
    for _ in range(TURNS):
        started_s = trio.current_time()
        page = bucket.scan(GROUP_PREFIX, reverse=True, limit=PAGE, values=True)
        assert [found.key async for found in page] == newest
        scanned_s = trio.current_time()
        await bucket.get(newest[0])
        scans_s.append(scanned_s - started_s)
        gets_s.append(trio.current_time() - scanned_s)
    click.echo(
        f"the newest {PAGE} {which}: {median(scans_s) * 1000:.1f} ms,"
        f" a get {median(gets_s) * 1000:.1f} ms"
    )


async def wait_down(cluster: DevCluster, store: Store) -> None:
    """Wait until the cluster marks the failed node as down and stops sending to it."""
    name = cluster.node(FROZEN).name

    async def is_noticed() -> bool:
        status = await store.admin.status()
        return any(node.name == name and node.state == "down" for node in status.nodes)

    await wait_until(is_noticed, f"{name} is not seen to be down", within_s=DOWN_S)


async def read_after_deleted(cluster: DevCluster, store: Store, deleted: int) -> None:
    """Print the latency of a scan that must skip many deleted records while a node is down."""
    bucket = store.bucket(GROUP)
    keys = [f"two/{number:09}" for number in range(deleted + PAGE)]
    for first in range(0, len(keys), BATCH_RECORDS):
        await bucket.overwrite_many(dict.fromkeys(keys[first : first + BATCH_RECORDS], bytes(100)))
    await cluster.kill(FROZEN)
    await wait_down(cluster, store)
    await bucket.delete_many(keys[:deleted], timeout=600)
    took_s = []
    for _ in range(READS):
        started_s = trio.current_time()
        assert [key async for key in bucket.scan("two/", limit=PAGE)] == keys[deleted:]
        took_s.append(trio.current_time() - started_s)
    click.echo(
        f"the first {PAGE} after {deleted} deleted records: {median(took_s) * 1000:.0f} ms,"
        f" at best {min(took_s) * 1000:.0f} ms"
    )


@click.command()
@click.option("--records", default=100_000, show_default=True, help="Records in the group.")
@click.option("--changed", default=100, show_default=True, help="Records that need repair.")
@click.option("--written", default=50_000, show_default=True, help="Records to add at the end.")
@click.option("--deleted", default=10_000, show_default=True, help="Records to delete.")
@click.option("--join", is_flag=True, help="Also add nodes until a new node holds the group.")
def main(records: int, changed: int, written: int, deleted: int, join: bool) -> None:
    """Measure how a large group of sorted keys affects clients that use other keys."""
    run_alone(until_signal, lambda: study(records, changed, written, deleted, join))


if __name__ == "__main__":
    main()
