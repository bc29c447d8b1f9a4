"""`python -m bench.clients`: compares the sync, asyncio and HTTP clients with the trio client.

The clients take turns running the same loads on a temporary cluster of three nodes. Each result is
divided by the trio client's result from the same turn, and the medians of these ratios are printed.

``--than ../old`` compares with another source tree instead, such as a release. Each tree runs its
own cluster, the trees take turns, and each client is compared with the same client in the other
tree.

The figures of ``get_many`` are per key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click
import trio

from bench.client_program import RECORDS
from bench.programs import Program, running
from dyn_cli.bench.servers import cpu_s, servers_of
from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dyn_cli.framework.failures import Failed
from dyn_cli.framework.output import print_table

LOADS = {
    **{each: (each, 1, 1) for each in ("get", "put", "update", "overwrite", "add", "get_many")},
    **{f"{each}, 16 in flight": (each, 16, 1) for each in ("get", "put")},
    **{f"{each}, 64 in flight": (each, 64, 1) for each in ("get", "put")},
    **{f"{each}, 64 connections": (each, 64, 64) for each in ("get", "put")},
    "scan of a prefix": ("scan", 1, 1),
}
"""Maps each load's name to its operation, its concurrency and its number of clients."""
WAYS = {
    "trio": tuple(LOADS),
    "threads": tuple(LOADS)[:8],
    "asyncio": tuple(LOADS),
    "http": ("get", "get, 64 connections"),
}
"""The loads that each client runs."""
WARM_UP_S = 0.05


class Cost(NamedTuple):
    """The cost of one request, in microseconds."""

    cpu_us: float
    client_us: float
    servers_us: float
    """CPU time of the nodes. ``client_us`` is the client's CPU time, and ``cpu_us`` is the sum."""
    wall_us: float


class Tree:
    """A cluster and the clients of one source tree."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = pids
        self.programs: dict[str, Program] = {}
        self.found: defaultdict[tuple[str, str], list[Cost]] = defaultdict(list)
        """The cost in each turn, by client and load."""

    async def measure(self, way: str, load: str, seconds: float) -> None:
        """Run one load with the client ``way``, and record its cost per request."""
        before_s = sum(map(cpu_s, self._pids))
        done = await self.programs[way].run(*LOADS[load], warm_up_s=WARM_UP_S, seconds=seconds)
        servers_s = sum(map(cpu_s, self._pids)) - before_s
        if done.failed:
            raise click.ClickException(f"{way}, {load}: {done.failed} failed: {done.failure}")
        if not done.operations:
            raise click.ClickException(f"{way}, {load}: no request ended within a turn")
        keys = RECORDS if load == "get_many" else 1
        servers_us = servers_s / (done.ended * keys) * 1e6
        client_us, wall_us = (
            s / (done.operations * keys) * 1e6 for s in (done.cpu_s, done.seconds)
        )
        cost = Cost(client_us + servers_us, client_us, servers_us, wall_us)
        self.found[way, load].append(cost)


async def _started(stack: AsyncExitStack, source: Path | None, ways: Sequence[str]) -> Tree:
    cluster = await stack.enter_async_context(temporary_cluster(source=source))
    tree = Tree([server.pid for server in servers_of(cluster)])
    for way in ways:
        addresses = [node.http for node in cluster.nodes] if way == "http" else cluster.addresses
        program = await stack.enter_async_context(running("store", way, addresses, source))
        tree.programs[way] = program
    return tree


async def _compare(
    turns: int, than: Path | None, ways: Sequence[str], loads: Sequence[str], seconds: float
) -> None:
    async with AsyncExitStack() as stack:
        sources = [None] if than is None else [None, than]
        trees = [await _started(stack, source, ways) for source in sources]
        for _ in range(turns):
            trees.reverse()
            for way in ways:
                for load in (each for each in WAYS[way] if each in loads):
                    for tree in trees:
                        await tree.measure(way, load, seconds)
        if turns % 2:
            trees.reverse()
    rows = []
    for (way, load), costs in trees[0].found.items():
        base = trees[0].found["trio", load] if than is None else trees[1].found[way, load]
        pairs = list(zip(costs, base, strict=True))
        ratios = [median(ours[i] / theirs[i] for ours, theirs in pairs) for i in range(4)]
        used = [median(each[i] for each in costs) for i in (1, 2)]
        rows.append((way, load, *(f"{us:.0f}" for us in used), *(f"{each:.3f}" for each in ratios)))
    columns = ("client µs", "servers µs", "times the CPU", "client's", "servers'", "wall time")
    print_table(("", "", *columns), rows)


@click.command()
@click.option("--turns", default=10, show_default=True, help="Measurements per client.")
@click.option(
    "--than",
    type=click.Path(exists=True, resolve_path=True, path_type=Path),
    help="Another source tree to compare with.",
)
@click.option("--client", "ways", type=click.Choice(list(WAYS)), multiple=True, default=list(WAYS))
@click.option("--load", "loads", type=click.Choice(list(LOADS)), multiple=True, default=list(LOADS))
@click.option("--seconds", default=0.2, show_default=True, help="Duration of each load.")
def main(
    turns: int, than: Path | None, ways: tuple[str, ...], loads: tuple[str, ...], seconds: float
) -> None:
    """Compare the clients with the trio client, or with the same clients in another source tree."""
    asked = ways if than else dict.fromkeys(("trio", *ways))
    try:
        trio.run(until_signal, lambda: _compare(turns, than, list(asked), loads, seconds))
    except Failed as error:
        raise click.ClickException(error.message) from None


if __name__ == "__main__":
    main()
