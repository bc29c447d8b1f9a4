"""What locks leave behind, on the disk and in the memory of a node.

``python -m studies.locks`` (in ``tools``) runs one real node. Programs take locks and release them,
as many as you like. Then it waits until the node has moved its log into its tables, and has nothing
left to collect, and compares with what it used after the first of these locks.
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
FIRST = 1_000
"""So many locks come before the first look: a node that has just started grows in any case."""
SETTLED_S = 180.0
"""Tombstones are kept for a minute, and collected at the pace of background work."""
MB = 1e6
LEFT_MB_MAX = 10.0


class Footprint(NamedTuple):
    """What a node uses, in bytes."""

    disk: int
    memory: int
    """That which belongs to no file."""


def size_of(cluster: DevCluster) -> Footprint:
    """What the only node of ``cluster`` uses; raises `Failed` if it has ended."""
    ((server,), (node,)) = servers_of(cluster), cluster.nodes
    seen, disk = used(server.pid), 0
    if seen is None:
        raise Failed("the node has ended")
    for file in cluster.directory.data_of(node).iterdir():
        with suppress(FileNotFoundError):  # Segments of the log come and go.
            disk += file.stat().st_size
    return Footprint(disk, seen.anonymous_bytes)


async def take(store: Store, count: int, names: int) -> None:
    """Take and release ``count`` locks, with so many ``names`` in turn."""

    async def run(program: int) -> None:
        for number in range(program, count, PROGRAMS):
            async with store.lock(f"job {number % names}"):
                pass

    programs = iter(range(PROGRAMS))
    await in_parallel(lambda: run(next(programs)), PROGRAMS)


async def _study(count: int, names: int, directory: Path | None) -> tuple[Objective, ...]:
    async with temporary_cluster(nodes=1, replicas=1, parent=directory) as cluster:
        async with connect(*cluster.addresses) as store:
            await take(store, FIRST, names)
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
    help="How many different locks these are.",
)
@directory_option
def main(locks: int, names: int, directory: Path | None) -> None:
    """Take and release locks, and say what that leaves on disk and in memory."""
    raise SystemExit(run_study(lambda: _study(locks, names, directory)))


if __name__ == "__main__":
    main()
