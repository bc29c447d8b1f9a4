"""Scenarios in which a fault hits a client's request at the worst possible moment."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.faults import STALL_S_MAX
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.scenarios.testbed import Testbed, concurrently
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import Seen
from dynamo_py.testing.workloads.locks import Habits, Locks
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.strong import StrongCounters, StrongRegisters
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.locks import LOCKS

CROWD = (24, 48)
"""Minimum and maximum number of clients on one key."""
BURSTS = 2
QUIET_S_MAX = 4.0
IDLE_S = (60.0, 75.0)
IDLE_CLIENTS = 16
SHORT_TIMEOUT_S = 0.5
LATE_S = 2.0
"""Time for a resumed node to execute the requests that queued up while it was paused."""
HOLDERS = 4
CONTEST_S = 10.0


async def crowd(testbed: Testbed) -> None:
    """Make dozens of clients write one key in bursts, while its replicas stall and crash.

    The clients' retries then arrive after many other writes to the key. The first bursts increment
    a strong counter. The last burst reads, overwrites and deletes a key in an ordinary bucket.
    """
    counters = testbed.add(StrongCounters(f"{STRONG}crowd", keys_count=1))
    registers = testbed.add(Registers("crowd", keys_count=1))
    (counter,), (register,) = counters.keys, registers.keys
    async with testbed.clients(testbed.random.randint(*CROWD)) as clients:
        testbed.note(f"crowd: {len(clients)} clients on one key")
        for _ in range(BURSTS):
            await _burst(
                testbed, clients, counters.name, counter, partial(counters.add, key=counter)
            )
        await _burst(testbed, clients, registers.name, register, registers.step)


async def _burst(
    testbed: Testbed,
    clients: Sequence[Client],
    bucket: str,
    key: str,
    write: Callable[[Client], Awaitable[None]],
) -> None:
    """Make all clients write ``key`` concurrently while its replicas fail, then wait for the
    cluster to recover."""
    # Write once without faults, and then leave the key idle for a random time.
    await write(clients[0])
    await trio.sleep(testbed.random.uniform(0, QUIET_S_MAX))
    replicas = await testbed.replicas_of(bucket, key)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stall_and_crash, testbed, replicas)
        await concurrently(clients, write)
    # Restart the coordinator if it has crashed. This has no effect on running hosts.
    for host in replicas:
        host.start()
    await testbed.converge()


async def _stall_and_crash(testbed: Testbed, replicas: Sequence[Host]) -> None:
    """Briefly pause either the coordinator or the other replicas, and usually crash the coordinator
    meanwhile."""
    coordinator, *others = replicas
    stalled = [coordinator] if testbed.random.random() < 0.25 else others
    testbed.note(f"stall: {' '.join(host.name for host in stalled)}")
    for host in stalled:
        host.pause()
    await trio.sleep(testbed.random.uniform(0, STALL_S_MAX / 2))
    if testbed.random.random() < 0.75:
        testbed.note(f"crash: {coordinator.name}")
        coordinator.crash()
    await trio.sleep(testbed.random.uniform(0, STALL_S_MAX / 2))
    for host in stalled:
        host.resume()


async def idle(testbed: Testbed) -> None:
    """Leave the clients idle for a minute or more, then make them write while a node is paused.

    The clients' contexts then date from before the tombstones were collected. When the node
    resumes, it receives requests that the clients abandoned long before. Each client uses its own
    keys.
    """
    registers = testbed.add(StrongRegisters(f"{STRONG}idle", keys_count=IDLE_CLIENTS))
    counters = testbed.add(StrongCounters(f"{STRONG}idle counters", keys_count=IDLE_CLIENTS))
    async with testbed.clients(IDLE_CLIENTS) as clients:
        users = [
            _IdleUser(client, number, registers, counters) for number, client in enumerate(clients)
        ]
        await concurrently(users, _IdleUser.prepare)
        idle_s = testbed.random.uniform(*IDLE_S)
        testbed.note(f"idle: no requests for {idle_s:.0f} s")
        await trio.sleep(idle_s)
        host = testbed.random.choice(testbed.hosts)
        testbed.note(f"pause: {host.name}")
        host.pause()
        await concurrently(users, _IdleUser.write)
        testbed.note(f"resumed: pause: {host.name}")
        host.resume()
        await trio.sleep(LATE_S)
        await concurrently(users, _IdleUser.read)


class _IdleUser:
    """One client of the `idle` scenario, with its own register and counter."""

    def __init__(
        self, client: Client, number: int, registers: StrongRegisters, counters: StrongCounters
    ) -> None:
        self._client = client
        self._registers, self._register = registers, registers.keys[number]
        self._counters, self._counter = counters, counters.keys[number]
        self._seen: Seen | None = None

    async def prepare(self) -> None:
        """Leave a value or a tombstone in the register, and remember its context."""
        await self._registers.put(self._client, self._register, context=None)
        await self._maybe_delete()
        self._seen = await self._registers.get(self._client, self._register)

    async def write(self) -> None:
        """Write both keys, and read them to learn the outcomes."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_register)
            await self._counters.add(self._client_with_random_timeout(), self._counter)
            await self._counters.read(self._client, self._counter)

    async def read(self) -> None:
        """Read both keys."""
        await self._registers.get(self._client, self._register)
        await self._counters.read(self._client, self._counter)

    async def _write_register(self) -> None:
        """Overwrite the register, or put with the old context or none. Then perhaps delete it."""
        client = self._client_with_random_timeout()
        if client.random.random() < 0.25:
            await self._registers.overwrite(client, self._register)
        else:
            context = client.random.choice((None, self._seen))
            await self._registers.put(client, self._register, context=context)
        # The delete exposes late duplicates: if the paused node executes a rejected put again, and
        # that put expected no value, it would now succeed.
        await self._maybe_delete()

    async def _maybe_delete(self) -> None:
        seen = await self._registers.get(self._client, self._register)
        if seen is not None and not seen.is_empty and self._client.random.random() < 0.5:
            await self._registers.delete(self._client, self._register, context=seen)

    def _client_with_random_timeout(self) -> Client:
        if self._client.random.random() < 0.5:
            return replace(self._client, timeout_s=SHORT_TIMEOUT_S)
        return self._client


async def leases(testbed: Testbed) -> None:
    """Make clients compete for a lock, while replies to renewals are lost and releases race with
    renewals."""
    habits = Habits(held_s_max=0.3, renewals_share=0.6, abandoned_share=0.1, raced_share=0.7)
    locks = testbed.add(Locks("contested", habits))
    coordinator = (await testbed.replicas_of(LOCKS, locks.name))[0]
    testbed.note(f"leases: {coordinator.name} loses replies to renewals")
    end_s = testbed.sim.now + CONTEST_S

    async def lose_replies(client: Client) -> None:
        heal = testbed.sim.network.block([(coordinator.machine, client.name)])
        try:
            await trio.sleep(testbed.random.uniform(0.5, 3.0))
        finally:
            heal()

    def on_renewal(client: Client) -> None:
        if testbed.random.random() < 0.5:
            # ``nursery`` is opened below, before any client renews its lease.
            nursery.start_soon(lose_replies, client)

    async def compete(client: Client) -> None:
        while testbed.sim.now < end_s:
            await locks.step(client)
            await trio.sleep(client.random.uniform(0, 0.5))

    async with testbed.clients(HOLDERS) as clients, background() as nursery:
        locks.on_renewal = on_renewal
        await concurrently(clients, compete)
