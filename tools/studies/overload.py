"""Nodes are asked for three times as much as they can serve.

``python -m studies.overload`` measures how many gets, and then puts, one node answers in time when
each client waits for its answer, and then at a constant rate of three times that. Clients give up
after a second. Goodput must hardly fall, and the commands of an operator must pass. With
``--nodes 3`` it asks three nodes that share a core.

The nodes and their clients are one process, whose time is that of the nodes' own CPU (`NodeTime`).
So a busy machine gives the same figures as an idle one: it only takes longer.
"""

from __future__ import annotations

import gc
import logging
import math
import threading
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import trio

from dyn_cli.cluster.transfers import pending_changes
from dyn_cli.cluster.waiting import Waiting
from dyn_cli.framework.output import print_table
from dynamo_py.client.connecting import connect
from dynamo_py.config import NodeConfig
from dynamo_py.errors import DynamoError
from dynamo_py.net.tcp.real_environment import real_environment
from dynamo_py.node.node import Node
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.storage.node_storage import open_storage
from studies.flood import Flood
from studies.objectives import Objective, directory_option, print_objectives

LOST_PERCENT_MAX = 20.0
STATUS_S_MAX = 1.0
ASKED_EACH_S = 0.25
STATUS_S = 5.0
"""How long an operator waits for `cluster status`."""
WARM_UP_S = 1.0


class NodeTime(trio.abc.Clock, trio.abc.Instrument):
    """The clock of the event loop, and of the nodes and the operator in it.

    It goes on while the event loop works, by the CPU time of its thread, and while it waits. It
    stands still while other programs have the core, and while the clients of ``flood`` work.
    """

    def __init__(self) -> None:
        self.flood: Flood | None = None
        self._waited_s = 0.0
        self._left_out_s = 0.0
        self._waits_since_s = math.nan
        self._cpu = time.pthread_getcpuclockid(threading.get_ident())

    def monotonic(self) -> float:
        """The time in seconds, the same for all threads."""
        return time.clock_gettime(self._cpu) + self._waited_s - self._left_out_s

    def start_clock(self) -> None:
        """Called by trio."""

    def current_time(self) -> float:
        """Called by trio."""
        return self.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Called by trio."""
        return deadline - self.monotonic()

    def before_io_wait(self, timeout: float) -> None:
        """Called by trio in each iteration: the clients have their turn."""
        if self.flood is not None:
            now_s = self.monotonic()
            self.flood.step(now_s)
            self._left_out_s += self.monotonic() - now_s
        self._waits_since_s = time.perf_counter() if timeout > 0 else math.nan

    def after_io_wait(self, timeout: float) -> None:
        """Called by trio."""
        if timeout > 0:
            self._waited_s += time.perf_counter() - self._waits_since_s


class Operator:
    """Asks for the cluster's status again and again, over a new connection each time."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.slowest_s = 0.0

    async def run(self) -> None:
        while True:
            began_s = trio.current_time()
            try:
                async with connect(self._address) as store:
                    await store.admin.status(timeout=STATUS_S)
            except DynamoError as error:
                self.slowest_s = math.inf
                click.echo(f"status: {error.message}")
            self.slowest_s = max(self.slowest_s, trio.current_time() - began_s)
            await trio.sleep(ASKED_EACH_S)


@asynccontextmanager
async def _nodes(count: int, parent: Path | None) -> AsyncIterator[list[str]]:
    """The addresses of nodes that run meanwhile."""
    environment, addresses = real_environment(), list[str]()
    seeds: tuple[str, ...] = ()
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(TemporaryDirectory(prefix="dynamo-", dir=parent))
        for number in range(1, count + 1):
            config = NodeConfig(
                name=f"n{number}",
                data_dir=f"{directory}/n{number}",
                listen="127.0.0.1:0",
                peer_listen="127.0.0.1:0",
                seeds=seeds,
                partitions=64,
            )
            storage = stack.enter_context(open_storage(config, environment))
            node = await stack.enter_async_context(Node(config, environment, storage).running())
            await node.wait_ready()
            addresses.append(node.addresses["client"])
            seeds = seeds or (node.addresses["peer"],)
        async with connect(*addresses) as store:
            await Waiting([pending_changes]).until_met(store)
        yield addresses


class _Study:
    def __init__(self, clock: NodeTime, addresses: Sequence[str], seconds: float) -> None:
        self._clock = clock
        self._addresses = addresses
        self._seconds = seconds
        self.rows: list[tuple[str, ...]] = []

    async def _flooded(self, workload: str, rate: float | None = None) -> Flood:
        """The clients after their time, beside a warm-up."""
        clock = self._clock
        arguments = self._addresses, workload, clock.monotonic, rate
        flood = await trio.to_thread.run_sync(Flood, *arguments)
        clock.flood, flood.counts_from_s = flood, clock.monotonic() + WARM_UP_S
        await trio.sleep(WARM_UP_S + self._seconds)
        clock.flood = None
        flood.close()
        await trio.sleep(WARM_UP_S)  # The nodes still read what they have sent.
        return flood

    async def _best(self, workload: str) -> float:
        """How many requests a second are answered where each client waits for its answer."""
        return (await self._flooded(workload)).in_time / self._seconds

    async def overload(self, workload: str, factor: float) -> tuple[Objective, ...]:
        """Ask for ``factor`` times the best rate."""
        before = await self._best(workload)
        operator = Operator(self._addresses[0])
        async with background() as nursery:
            nursery.start_soon(operator.run)
            flood = await self._flooded(workload, factor * before)
        # A core that others heat or share is not always as fast; and nodes slow down as they fill.
        best = (before + await self._best(workload)) / 2
        found = [each / self._seconds for each in (flood.in_time, flood.late, flood.refused)]
        figures = (f"{figure:,.0f}" for figure in (best, factor * before, *found))
        self.rows.append((f"{workload}s", *figures))
        lost = max(0.0, 100 * (1 - found[0] / best))
        return (
            Objective(f"goodput of {workload}s lost", lost, LOST_PERCENT_MAX, "%"),
            Objective(f"slowest status beside {workload}s", operator.slowest_s, STATUS_S_MAX, "s"),
        )


async def _study(
    clock: NodeTime,
    workloads: Sequence[str],
    factor: float,
    seconds: float,
    nodes: int,
    parent: Path | None,
) -> list[Objective]:
    trio.lowlevel.add_instrument(clock)
    async with _nodes(nodes, parent) as addresses:
        gc.collect()
        gc.freeze()
        gc.disable()  # The clients' garbage would count as the nodes'.
        study, objectives = _Study(clock, addresses, seconds), list[Objective]()
        for workload in workloads:
            objectives += await study.overload(workload, factor)
    print_table(("a second", "at best", "asked", "in time", "late", "refused"), study.rows)
    return objectives


@click.command()
@click.option("--workload", "workloads", type=click.Choice(["get", "put"]), multiple=True)
@click.option("--factor", type=float, default=3.0, show_default=True, help="Asked by served.")
@click.option("--seconds", type=float, default=4.0, show_default=True, help="Of each load.")
@click.option("--nodes", type=int, default=1, show_default=True)
@directory_option
def main(
    workloads: tuple[str, ...], factor: float, seconds: float, nodes: int, directory: Path | None
) -> None:
    """Ask nodes for more than they can serve; say what is left of their goodput."""
    logging.disable()
    clock, chosen = NodeTime(), workloads or ("get", "put")
    RealClock.monotonic = staticmethod(clock.monotonic)  # Of the nodes and the operator's client.
    arguments = clock, chosen, factor, seconds, nodes, directory
    raise SystemExit(print_objectives(trio.run(_study, *arguments, clock=clock)))


if __name__ == "__main__":
    main()
