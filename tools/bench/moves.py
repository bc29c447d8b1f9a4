"""`python -m bench.moves`: measures the CPU time that it takes to move a record to another node.

A second node joins a node with N = 1, and takes over half of its partitions. The time covers both
nodes from the start of the change until the old copies are deleted. It includes the changes of the
ring, but not the start of a process, later checkpoints or the shrinking of the file. A small store
therefore flatters a version that moves its records through the commit log.

The first join is a warm-up, in which the first node also builds its Merkle trees. After each join,
the older node leaves. Finally, keys from the whole store are read back.
"""

from __future__ import annotations

import random
from pathlib import Path

import click
import trio

from bench.filling import BUCKET, fill, key_of, value_of
from dyn_cli.bench.servers import cpu_s
from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal, wait_until
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.loop.event_loop import run_alone

MOVED_S = 1800.0
CHECKED_KEYS = 1000


async def join_and_leave(cluster: DevCluster) -> str:
    """Replace the only node with a new one, and describe the cost of the join."""
    old, node = cluster.nodes[-1], await cluster.add(is_staged=True)
    async with connect(cluster.addresses[-1]) as store:

        async def has_left() -> bool:
            return len((await store.admin.status()).nodes) == 1

        cost = await join(cluster, store)
        await store.admin.leave(old.name)
        await wait_until(has_left, f"{node.name} is not alone", within_s=MOVED_S)
    return cost


async def join(cluster: DevCluster, store: Store) -> str:
    """Commit the join of the newest node, and describe its cost."""
    old, node = cluster.nodes[-2:]
    pids = [pid for pid in (cluster.pid(old.number), cluster.pid(node.number)) if pid]
    started_s, before_s = trio.current_time(), list(map(cpu_s, pids))
    await store.admin.commit()
    await cluster.wait_for(CONVERGED, TRANSFERS, within_s=MOVED_S, poll_s=0.5)
    took_s, after_s = trio.current_time() - started_s, list(map(cpu_s, pids))
    moved = next(each.keys for each in (await store.admin.status()).nodes if each.name == node.name)
    sender, receiver = ((b - a) * 1e6 / moved for a, b in zip(before_s, after_s, strict=True))
    return (
        f"{moved} records in {took_s:.1f} s, {sender + receiver:.1f} µs of CPU time each"
        f" (sender {sender:.1f}, receiver {receiver:.1f})"
    )


async def study(
    records: int, partitions: int, turns: int, port: int | None, source: Path | None
) -> None:
    """Run the benchmark, and print a line for each join."""
    async with temporary_cluster(
        nodes=1, replicas=1, partitions=partitions, first_port=port, source=source
    ) as cluster:
        await cluster.stop(1)
        fill(cluster.directory.data_of(cluster.node(1)), records, partitions=partitions)
        await cluster.start(1)
        for turn in range(turns + 1):
            click.echo(f"{'join' if turn else 'warm-up'}: {await join_and_leave(cluster)}")
        async with connect(cluster.addresses[-1]) as store:
            for number in random.Random(1).choices(range(records), k=CHECKED_KEYS):
                if (await store.bucket(BUCKET).get(key_of(number))).values != (value_of(number),):
                    raise click.ClickException(f"{key_of(number)} has lost its value")


@click.command()
@click.option("--records", default=1_000_000, show_default=True, help="Records in the store.")
@click.option("--partitions", default=16, show_default=True, help="Partitions of the ring.")
@click.option("--turns", default=3, show_default=True, help="Joins after the warm-up.")
@click.option("--port", type=int, help="The first port to use.")
@click.option("--source", type=Path, help="A checkout of another version for the nodes to run.")
def main(records: int, partitions: int, turns: int, port: int | None, source: Path | None) -> None:
    """Measure the CPU time that it takes to move a record to another node."""
    run_alone(until_signal, lambda: study(records, partitions, turns, port, source))


if __name__ == "__main__":
    main()
