"""Measures how nodes behave when they receive three times as many requests as they can serve.

``python -m studies.overload`` tests gets and then puts on one node. It first measures the node's
capacity with clients that wait for each response, and then sends requests at three times that rate.
Clients time out after a second. Goodput (the rate of responses within the timeout) must barely
drop, and an operator's commands must still succeed. ``--nodes 3`` tests three nodes that share a
core.

The nodes and their clients run in one process, whose clock counts only the nodes' CPU time and idle
time (see `NodeTime`). A busy machine therefore gives the same results as an idle machine, although
the study takes longer.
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
STATUS_INTERVAL_S = 0.25
STATUS_S = 5.0
"""The operator's timeout for `cluster status`."""
WARM_UP_S = 1.0


class NodeTime(trio.abc.Clock, trio.abc.Instrument):
    """An event loop clock that excludes the time used by other programs and by the load generator.

    The clock advances with the CPU time of the event loop's thread, and with real time while the
    loop waits for I/O. It stands still while other programs use the core, and while the clients in
    ``flood`` run. The nodes and the simulated operator all use this clock.
    """

    def __init__(self) -> None:
        self.flood: Flood | None = None
        self._waited_s = 0.0
        self._excluded_s = 0.0
        self._waits_since_s = math.nan
        self._cpu = time.pthread_getcpuclockid(threading.get_ident())

    def monotonic(self) -> float:
        """Return the time in seconds. All threads see the same time."""
        return time.clock_gettime(self._cpu) + self._waited_s - self._excluded_s

    def start_clock(self) -> None:
        """See `trio.abc.Clock`."""

    def current_time(self) -> float:
        """See `trio.abc.Clock`."""
        return self.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """See `trio.abc.Clock`."""
        return deadline - self.monotonic()

    def before_io_wait(self, timeout: float) -> None:
        """Run the flooding clients with the clock stopped. trio calls this in each iteration."""
        if self.flood is not None:
            now_s = self.monotonic()
            self.flood.step(now_s)
            self._excluded_s += self.monotonic() - now_s
        # With a timeout of 0, the loop only polls, and the CPU clock already counts that time.
        self._waits_since_s = time.perf_counter() if timeout > 0 else math.nan

    def after_io_wait(self, timeout: float) -> None:
        """Add the time that the loop spent waiting for I/O to the clock."""
        if timeout > 0:
            self._waited_s += time.perf_counter() - self._waits_since_s


class Operator:
    """Repeatedly requests the cluster's status, using a new connection each time."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.slowest_s = 0.0

    async def run(self) -> None:
        while True:
            started_s = trio.current_time()
            try:
                async with connect(self._address) as store:
                    await store.admin.status(timeout=STATUS_S)
            except DynamoError as error:
                self.slowest_s = math.inf
                click.echo(f"status: {error.message}")
            self.slowest_s = max(self.slowest_s, trio.current_time() - started_s)
            await trio.sleep(STATUS_INTERVAL_S)


@asynccontextmanager
async def _nodes(count: int, parent: Path | None) -> AsyncIterator[list[str]]:
    """Run ``count`` nodes in this process, and yield their client addresses."""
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
            seeds = seeds or (node.addresses["peer"],)  # All later nodes join the first.
        async with connect(*addresses) as store:
            # Wait until the joins are complete.
            await Waiting([pending_changes]).until_met(store)
        yield addresses


class _Study:
    def __init__(self, clock: NodeTime, addresses: Sequence[str], seconds: float) -> None:
        self._clock = clock
        self._addresses = addresses
        self._seconds = seconds
        self.rows: list[tuple[str, ...]] = []

    async def _flooded(self, workload: str, rate: float | None = None) -> Flood:
        """Flood the nodes for a warm-up and one measurement, and return the finished `Flood`."""
        clock = self._clock
        flood = await trio.to_thread.run_sync(
            Flood, self._addresses, workload, clock.monotonic, rate
        )
        # The clock drives the flood in each iteration of the event loop, while `flood` is set.
        flood.counts_from_s = clock.monotonic() + WARM_UP_S
        clock.flood = flood
        await trio.sleep(WARM_UP_S + self._seconds)
        clock.flood = None
        flood.close()
        await trio.sleep(WARM_UP_S)  # Let the nodes read the remaining requests.
        return flood

    async def _capacity(self, workload: str) -> float:
        """Return the capacity in requests per second, with clients that wait for each response."""
        return (await self._flooded(workload)).in_time / self._seconds

    async def overload(self, workload: str, factor: float) -> tuple[Objective, ...]:
        """Send requests at ``factor`` times the nodes' capacity, and return the objectives."""
        before = await self._capacity(workload)
        operator = Operator(self._addresses[0])
        async with background() as nursery:
            nursery.start_soon(operator.run)
            flood = await self._flooded(workload, factor * before)
        # Measure the capacity again and use the mean, because a hot or shared core varies in speed,
        # and nodes slow down as they store more data.
        capacity = (before + await self._capacity(workload)) / 2
        goodput = flood.in_time / self._seconds
        late = flood.late / self._seconds
        refused = flood.refused / self._seconds
        rates = (capacity, factor * before, goodput, late, refused)
        self.rows.append((f"{workload}s", *(f"{rate:,.0f}" for rate in rates)))
        lost = max(0.0, 100 * (1 - goodput / capacity))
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
    """Overload the nodes with each workload in turn, print the rates, and return the objectives."""
    trio.lowlevel.add_instrument(clock)
    async with _nodes(nodes, parent) as addresses:
        gc.collect()
        gc.freeze()
        gc.disable()  # Collecting the clients' garbage would count as the nodes' CPU time.
        study, objectives = _Study(clock, addresses, seconds), list[Objective]()
        for workload in workloads:
            objectives += await study.overload(workload, factor)
    print_table(("per second", "capacity", "sent", "in time", "late", "refused"), study.rows)
    return objectives


@click.command()
@click.option("--workload", "workloads", type=click.Choice(["get", "put"]), multiple=True)
@click.option(
    "--factor", type=float, default=3.0, show_default=True, help="Load divided by capacity."
)
@click.option(
    "--seconds", type=float, default=4.0, show_default=True, help="Duration of each load."
)
@click.option("--nodes", type=int, default=1, show_default=True)
@directory_option
def main(
    workloads: tuple[str, ...], factor: float, seconds: float, nodes: int, directory: Path | None
) -> None:
    """Send nodes more requests than they can serve, and report how much goodput remains."""
    logging.disable()
    clock, chosen = NodeTime(), workloads or ("get", "put")
    # The nodes and the operator's client must use this clock too.
    RealClock.monotonic = staticmethod(clock.monotonic)
    arguments = clock, chosen, factor, seconds, nodes, directory
    raise SystemExit(print_objectives(trio.run(_study, *arguments, clock=clock)))


if __name__ == "__main__":
    main()
