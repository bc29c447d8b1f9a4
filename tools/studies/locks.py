"""Measures how much disk space and memory released locks leave behind on a node.

``python -m studies.locks`` (run in ``tools``) starts one real node, and acquires and releases a
configurable number of locks. It then waits for the node to move its log into its tables and purge
its tombstones. Finally, it compares the node's usage with a baseline taken after a warm-up.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click
import trio

from dyn_cli.bench.servers import servers_of, used
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster
from dyn_cli.framework.failures import Failed
from dynamo_py.client.bucket import Store
from dynamo_py.client.connecting import connect
from dynamo_py.runtime.lifetimes import in_parallel
from studies.objectives import Objective, directory_option, print_progress, run_study

PROGRAMS = 64
WARM_UP_LOCKS = 1_000
"""Number of locks taken before the baseline, because a newly started node grows in any case."""
SETTLED_S = 180.0
"""Time to wait at the end. Tombstones are kept for a minute, and then purged in the background."""
MB = 1e6
LEFT_MB_MAX = 10.0


class Footprint(NamedTuple):
    """A node's disk and memory usage, in bytes."""

    disk: int
    memory: int
    """Anonymous memory, which is not backed by a file."""


def size_of(cluster: DevCluster) -> Footprint:
    """Return the usage of the cluster's only node. Raises `Failed` if the node has exited."""
    ((server,), (node,)) = servers_of(cluster), cluster.nodes
    seen, disk = used(server.pid), 0
    if seen is None:
        raise Failed("the node has ended")
    for file in cluster.directory.data_of(node).iterdir():
        with suppress(FileNotFoundError):  # Log segments can be deleted at any time.
            disk += file.stat().st_size
    return Footprint(disk, seen.anonymous_bytes)


async def take(store: Store, count: int, names: int) -> None:
    """Acquire and release ``count`` locks, cycling through ``names`` different lock names."""

    async def run(program: int) -> None:
        for number in range(program, count, PROGRAMS):
            async with store.lock(f"job {number % names}"):
                pass

    programs = iter(range(PROGRAMS))
    await in_parallel(lambda: run(next(programs)), PROGRAMS)


async def _study(count: int, names: int, directory: Path | None) -> tuple[Objective, ...]:
    async with temporary_cluster(nodes=1, replicas=1, parent=directory) as cluster:
        async with connect(*cluster.addresses) as store:
            await take(store, WARM_UP_LOCKS, names)
            before = size_of(cluster)
            await take(store, count, names)
        print_progress(f"{count:,} locks were taken and released")
        await trio.sleep(SETTLED_S)
        after = size_of(cluster)
    return (
        Objective("left on disk", (after.disk - before.disk) / MB, LEFT_MB_MAX, "MB"),
        Objective("left in memory", (after.memory - before.memory) / MB, LEFT_MB_MAX, "MB"),
    )


@click.command()
@click.option("--locks", type=click.IntRange(min=1), default=100_000, show_default=True)
@click.option(
    "--names",
    type=click.IntRange(min=PROGRAMS),
    default=PROGRAMS,
    show_default=True,
    help="Number of distinct lock names.",
)
@directory_option
def main(locks: int, names: int, directory: Path | None) -> None:
    """Acquire and release locks, and report how much disk space and memory remain in use."""
    raise SystemExit(run_study(lambda: _study(locks, names, directory)))


if __name__ == "__main__":
    main()
