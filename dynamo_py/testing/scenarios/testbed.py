"""`Testbed`: the clients, workloads and controls that a scenario uses."""

from __future__ import annotations

import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import trio

from dynamo_py.client.admin import Admin
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.testing.faults import COMMAND_RETRY_S
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads import Client, Workload

STALL_TIMEOUT_S = 120.0
"""Maximum time that a scenario waits for the cluster to finish a step."""
POLL_S = 0.25


class Stalled(Exception):
    """The cluster did not finish a step of a scenario, although no fault was active."""


@dataclass(slots=True)
class Testbed:
    """A healthy simulated cluster, with the helpers that a scenario uses to drive it."""

    sim: Simulation
    random: random.Random
    note: Callable[[str], None]
    """Adds a line to the timeline of the run."""
    workloads: list[Workload] = field(default_factory=list)
    """The scenario's workloads. The run checks them at its end, together with its own."""
    violations: list[str] = field(default_factory=list)
    _names: Iterator[str] = field(default_factory=lambda: (f"s{k}" for k in itertools.count(1)))
    """Yields client names.

    A name is never reused, because a client's write IDs are derived from it.
    """

    @property
    def hosts(self) -> list[Host]:
        """The hosts whose nodes have not left the cluster for good."""
        return [host for host in self.sim.hosts if not host.is_retired]

    def add[W: Workload](self, workload: W) -> W:
        """Add ``workload`` to the workloads that the run checks at its end, and return it."""
        self.workloads.append(workload)
        return workload

    @asynccontextmanager
    async def clients(self, count: int) -> AsyncIterator[list[Client]]:
        """Connect ``count`` clients, each on a separate host."""
        async with AsyncExitStack() as stack:
            clients = []
            for name in itertools.islice(self._names, count):
                store = await stack.enter_async_context(self.sim.client(name))
                generator = random.Random(self.random.getrandbits(64))
                clients.append(Client(name, store, generator, trio.current_time))
            yield clients

    async def replicas_of(self, bucket: str, key: str) -> list[Host]:
        """Return the hosts of a key's primaries, with the coordinator first."""
        explained = await self.sim.store.admin.explain(bucket, key)
        hosts = [host for host in self.hosts if host.name in explained.primaries]
        return sorted(hosts, key=lambda host: host.name != explained.coordinator)

    async def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` returns true. Raise `Stalled` after `STALL_TIMEOUT_S`."""
        end_s = self.sim.now + STALL_TIMEOUT_S
        while not condition():
            if self.sim.now > end_s:
                raise Stalled(f"waited {STALL_TIMEOUT_S:g} s without success for {what}")
            await trio.sleep(POLL_S)

    async def command(self, text: str, call: Callable[[Admin], Awaitable[object]]) -> None:
        """Repeat a command until the cluster accepts it, and note ``text``, or raise `Stalled`."""
        end_s = self.sim.now + STALL_TIMEOUT_S
        while True:
            try:
                await call(self.sim.store.admin)
                break
            except DynamoError as error:
                if self.sim.now > end_s:
                    raise Stalled(f"{text}: refused: {error.message}") from error
            await trio.sleep(COMMAND_RETRY_S)
        self.note(text)

    async def converge(self) -> None:
        """Wait until the cluster has converged. Raise `Stalled` if that takes too long."""
        await self.wait_for("the cluster to converge", self.sim.is_converged)

    async def restart(self, hosts: Iterable[Host]) -> None:
        """Crash and restart ``hosts`` simultaneously, and wait until the cluster has converged."""
        for host in hosts:
            host.crash()
            host.start()
        await self.converge()


async def concurrently[T](items: Sequence[T], action: Callable[[T], Awaitable[None]]) -> None:
    """Call ``action`` for each of ``items`` concurrently."""
    await for_each(items, action, at_once=len(items))
