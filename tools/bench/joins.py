"""`python -m bench.joins`: measures how long a join takes, and the latency that it adds.

Three nodes hold one large group of sorted keys, and serve the light load of `bench.groups`. Nodes
join until a new node holds the group. With ``--spread``, the records are in all partitions instead,
and the fourth node receives three quarters of them.

The time runs from the commit of the join until the old copies are deleted. It excludes the start of
the new process, which would compete with the other nodes only because they share a machine.
"""

from __future__ import annotations

import random
from pathlib import Path

import click
import trio

from bench.filling import BUCKET, fill, key_of, value_of
from bench.groups import GROUP, GROUP_PREFIX, JOINED_S, OTHERS, Others, holders
from bench.moves import CHECKED_KEYS
from dyn_cli.bench.servers import cpu_s
from dyn_cli.cluster.waiting import CONVERGED, TRANSFERS
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import run_alone

PARTITIONS = 64
REST_S = 8.0
"""Time for which the p99 is measured before a join."""
IDLE_CORES = 0.1
"""CPU use of all nodes below which they have finished building their Merkle trees."""


def used_s(cluster: DevCluster) -> float:
    """Return the CPU time of all nodes."""
    return sum(cpu_s(pid) for node in cluster.nodes if (pid := cluster.pid(node.number)))


async def fill_nodes(cluster: DevCluster, records: int, bucket: str, group: str) -> None:
    """Give all nodes the same records, and wait until they are idle."""
    for node in cluster.nodes:
        await cluster.stop(node.number)
    for node in cluster.nodes:
        fill(
            cluster.directory.data_of(node),
            records,
            bucket=bucket,
            group=group,
            partitions=PARTITIONS,
        )
    for node in cluster.nodes:
        await cluster.start(node.number)
    before_s = 0.0
    while (now_s := used_s(cluster)) - before_s > 3 * IDLE_CORES:
        before_s = now_s
        await trio.sleep(3)


async def join(cluster: DevCluster, store: Store) -> None:
    """Add a node under load, and print the measurements."""
    node, others = await cluster.add(is_staged=True), Others(store.bucket("others"))
    async with background() as nursery:
        for number in range(OTHERS):
            nursery.start_soon(others.run, number)
        await trio.sleep(1)  # The first requests open connections.
        others.p99_ms()
        await trio.sleep(REST_S)
        rest_ms, started_s, before_s = others.p99_ms(), trio.current_time(), used_s(cluster)
        await store.admin.commit()
        await cluster.wait_for(CONVERGED, TRANSFERS, within_s=JOINED_S, poll_s=0.5)
        took_s, join_ms = trio.current_time() - started_s, others.p99_ms()
    moved = next(each.keys for each in (await store.admin.status()).nodes if each.name == node.name)
    click.echo(
        f"{node.name} received {moved} records in {took_s:.1f} s;"
        f" p99 {rest_ms:.1f} ms before, {join_ms:.1f} ms during, {join_ms - rest_ms:.1f} ms added;"
        f" {used_s(cluster) - before_s:.1f} s of CPU time on all nodes"
    )


async def study(records: int, is_spread: bool, port: int | None, source: Path | None) -> None:
    """Run the benchmark, and print a line for each join."""
    bucket, group = (BUCKET, "") if is_spread else (GROUP, GROUP_PREFIX)
    async with temporary_cluster(partitions=PARTITIONS, first_port=port, source=source) as cluster:
        await fill_nodes(cluster, records, bucket, group)
        async with connect(*cluster.addresses) as store:
            await join(cluster, store)
            while group and cluster.nodes[-1].name not in await holders(store):
                await join(cluster, store)
            node = cluster.nodes[-1].name if group else None
            for number in random.Random(1).choices(range(records), k=CHECKED_KEYS):
                found = await store.bucket(bucket).get(group + key_of(number), node=node)
                if found.values != (value_of(number),):
                    raise click.ClickException(f"{key_of(number)} has lost its value")


@click.command()
@click.option("--records", default=1_000_000, show_default=True, help="Records in the store.")
@click.option("--spread", is_flag=True, help="Use ordinary keys instead of one sorted group.")
@click.option("--port", type=int, help="The first port to use.")
@click.option("--source", type=Path, help="A checkout of another version for the nodes to run.")
def main(records: int, spread: bool, port: int | None, source: Path | None) -> None:
    """Measure the duration of a join under a light load, and the latency that it adds."""
    run_alone(until_signal, lambda: study(records, spread, port, source))


if __name__ == "__main__":
    main()
