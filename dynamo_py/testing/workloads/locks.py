"""A workload in which clients acquire a lock, renew it, hold it for too long, and abandon it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import trio

from dynamo_py.client.locks import Lease
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.testing.checkers import Checker
from dynamo_py.testing.checkers.locks import Held, check_leases, check_locks
from dynamo_py.testing.history import Outcome
from dynamo_py.testing.workloads.workload import (
    TIMEOUT_S,
    Client,
    FinalReader,
    Workload,
    outcome_of,
)

TTL_S = 1.0
WAIT_S = 3.0
HELD_S_MAX = 1.2
"""Maximum time that a client holds the lock before it renews or releases it. This exceeds `TTL_S`,
so some leases expire before they are released."""


@dataclass(frozen=True, slots=True)
class Habits:
    """Parameters for how clients treat their leases. Each share is a probability between 0
    and 1."""

    held_s_max: float = HELD_S_MAX
    renewals_share: float = 0.4
    abandoned_share: float = 0.2
    """The share of leases that are never released."""
    raced_share: float = 0.2
    """The share of releases during which a renewal is in flight."""


BRIEFLY = Habits(held_s_max=0.0, renewals_share=0.0, abandoned_share=0.0, raced_share=0.0)
"""Clients acquire the lock and release it immediately."""


class Locks(Workload):
    """A workload in which all clients compete for one lock."""

    def __init__(self, name: str = "locks", habits: Habits | None = None) -> None:
        super().__init__(name)
        self.is_strong = True
        self.leases: list[Held] = []
        self.on_renewal: Callable[[Client], None] = lambda client: None
        """Called just before a holder renews its lease."""
        self._habits = habits or Habits()

    async def step(self, client: Client) -> None:
        """Wait for the lock, hold it for a while, and then release or abandon it."""
        async with AsyncExitStack() as stack:
            lock = client.store.lock(self.name, ttl=TTL_S, wait=WAIT_S)
            try:
                lease = await stack.enter_async_context(lock)
            except DynamoError as error:
                self.statistics.count(outcome_of(error))
                return
            self.statistics.count(Outcome.ACKNOWLEDGED)
            held = await self._hold(client, lease)
            release = stack.pop_all()  # Leaving the block must not release an abandoned lease.
        if client.random.random() >= self._habits.abandoned_share:
            async with trio.open_nursery() as nursery:
                # Make a renewal race with the release.
                if client.random.random() < self._habits.raced_share:
                    nursery.start_soon(self._renew, lease)
                    await trio.sleep(client.random.uniform(0, 0.001))
                await self.settle(release.aclose(), ignore)
            held = replace(held, left_after_release_s=lease.left)
        self.leases.append(held)

    async def _hold(self, client: Client, lease: Lease) -> Held:
        """Hold the lease for a while, perhaps renew it, and return the period of its validity."""
        # ``lease.left`` is the lease's remaining time in seconds, and 0 once it has expired.
        since_s = client.now()
        renewed_s = None
        until_s = since_s + lease.left
        await trio.sleep(client.random.uniform(0, self._habits.held_s_max))
        if lease.left and client.random.random() < self._habits.renewals_share:
            self.on_renewal(client)
            if await self._renew(lease):
                renewed_s = client.now()
                if lease.left:
                    until_s = renewed_s + lease.left
                await trio.sleep(client.random.uniform(0, self._habits.held_s_max))
        return Held(client.name, lease.token, since_s, min(until_s, client.now()), renewed_s)

    async def _renew(self, lease: Lease) -> bool:
        """Renew the lease, and return whether that succeeded."""
        outcomes: list[Outcome] = []
        await self.settle(lease.renew(timeout=TIMEOUT_S), outcomes.append)
        return outcomes == [Outcome.ACKNOWLEDGED]

    async def read_final(self, read: FinalReader) -> None:
        """Do nothing, because the final holder of the lock does not matter."""

    def violations(self, checkers: Iterable[Checker], *, is_lossless: bool) -> list[str]:
        """Return violations for overlapping holders, fencing tokens that did not increase, and
        leases that reported a wrong state."""
        checks = (check_locks, check_leases) if is_lossless else ()
        return [line for check in checks for line in check(self.name, self.leases)]
