"""Clients that continuously read, modify and write keys, and a check of every response.

Each client has its own keys, and some keys are shared by all clients. Every written value is
unique, so the simulator's checkers can detect a read that missed an acknowledged write, and a write
that is missing at the end.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import trio

from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background, in_parallel
from dynamo_py.testing.checkers import WITHIN_BOUNDS
from dynamo_py.testing.workloads.history_workload import HistoryWorkload, writes_shown
from dynamo_py.testing.workloads.workload import Client

SHARED_PROBABILITY = 0.2
"""Probability that a client chooses a shared key instead of one of its own."""
FINAL_S = 20.0
FINAL_IN_FLIGHT = 16


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a load: the number of clients and keys, and the clients' pace."""

    clients: int = 64
    own_keys: int = 32
    """Keys per client. Many keys keep checking fast, which is quadratic in the writes per key."""
    shared_keys: int = 128
    think_s: float = 0.5
    """A client's mean pause between two steps."""


@dataclass(frozen=True, slots=True)
class FailedRequest:
    """A request that raised an error."""

    operation: str
    key: str
    error: str
    began: datetime
    """The time of day, for finding the request in the nodes' logs."""
    took_s: float
    phase: str
    """The phase in which the request began."""
    phase_s: float
    """The time from the start of that phase to the start of the request."""

    def __str__(self) -> str:
        return (
            f"{self.began.time().isoformat('milliseconds')} UTC, {self.phase_s:.1f} s into "
            f"'{self.phase}': {self.operation} of {self.key} failed after {self.took_s:.2f} s: "
            f"{self.error}"
        )


@asynccontextmanager
async def stepping(
    clients: Iterable[Client], step: Callable[[Client], Awaitable[None]], *, think_s: float
) -> AsyncIterator[None]:
    """Call ``step`` repeatedly for each client for the duration of the block.

    On exit, wait for the steps that are in progress to complete.
    """
    stopping, stopped = trio.Event(), trio.Event()

    async def run(client: Client) -> None:
        while not stopping.is_set():
            await step(client)
            with trio.move_on_after(client.random.uniform(0, 2 * think_s)):
                await stopping.wait()

    async def run_all() -> None:
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(run, client)
        stopped.set()

    async with background() as nursery:
        nursery.start_soon(run_all)
        yield
        stopping.set()
        await stopped.wait()


class CheckedLoad(HistoryWorkload):
    """A workload in which each get is followed by a put that replaces the values that it read."""

    ttl_s = 365 * 86_400.0  # A study can run for hours or days.

    def __init__(self, size: Size, name: str = "checked") -> None:
        """``name`` is also used as the name of the bucket."""
        self.size = size
        self.failures: list[FailedRequest] = []
        """The requests that raised an error, in the order in which they ended."""
        self._phases: list[tuple[float, str]] = []
        self._shared = [f"shared-{number}" for number in range(size.shared_keys)]
        self._own = {
            f"client-{client}": [f"own-{client}-{number}" for number in range(size.own_keys)]
            for client in range(size.clients)
        }
        super().__init__(
            name, (*self._shared, *(key for keys in self._own.values() for key in keys))
        )

    @asynccontextmanager
    async def running(self, store: Store) -> AsyncIterator[None]:
        """Run the clients for the duration of the block, and let them finish their last steps."""
        clients = [
            Client(f"client-{number}", store, random.Random(number), trio.current_time)
            for number in range(self.size.clients)
        ]
        self.begin_phase("start of the load")
        async with stepping(clients, self.step, think_s=self.size.think_s):
            yield

    def begin_phase(self, name: str) -> None:
        """Attribute the requests that begin from now on to the phase ``name``."""
        self._phases.append((trio.current_time(), name))

    def _on_failure(self, operation: str, key: str, began_s: float, error: DynamoError) -> None:
        """Record a failed request, together with the phase of the study in which it began."""
        took_s = trio.current_time() - began_s
        earlier_phases = [(at_s, name) for at_s, name in self._phases if at_s <= began_s]
        since_s, phase = earlier_phases[-1]
        began = datetime.now(UTC) - timedelta(seconds=took_s)
        text = f"{type(error).__name__} ({error.outcome}): {error.message}"
        failure = FailedRequest(operation, key, text, began, took_s, phase, began_s - since_s)
        self.failures.append(failure)

    async def step(self, client: Client) -> None:
        """Read a random key, and replace its value."""
        is_shared = client.random.random() < SHARED_PROBABILITY
        key = client.random.choice(self._shared if is_shared else self._own[client.name])
        found = await self.get(client, key)
        if found is not None:
            await self.put(client, key, context=found)

    @property
    def failed(self) -> int:
        """The number of operations that were not acknowledged."""
        done = self.statistics
        return done.unknown + done.not_applied

    async def find_violations(self, store: Store) -> list[str]:
        """Read all keys from all replicas, and return a line for each lost or missed write.

        Raises `DynamoError` if a key cannot be read.
        """
        bucket, waiting = store.bucket(self.name), iter(self.keys)

        async def read() -> None:
            # All tasks share one iterator, so each key is read once.
            for key in waiting:
                found = await bucket.get(key, r="all", timeout=FINAL_S)
                self.history.final[key] = writes_shown(found)

        await in_parallel(read, FINAL_IN_FLIGHT)
        # `WITHIN_BOUNDS` lists all checkers, and ``is_lossless`` says that no write may be lost.
        return self.violations(WITHIN_BOUNDS, is_lossless=True)
