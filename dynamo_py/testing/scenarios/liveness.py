"""Scenarios that check progress: throughput must recover after a fault, and Paxos ballots must stop
increasing if there is no fault."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.checkers.locks import check_tokens_are_steady
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.scenarios.testbed import Testbed, concurrently
from dynamo_py.testing.workloads import Client, Workload
from dynamo_py.testing.workloads.locks import BRIEFLY, Locks
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.strong import StrongCounters
from dynamo_py.wire.client.buckets import STRONG

STRONG_CLIENTS = 16
ORDINARY_CLIENTS = 3
THINK_S = 0.5
"""The pause between two steps of a client."""
WARM_UP_S = 2.0
WINDOW_S = 3.0
"""Length of the window over which throughput is measured."""
FAULT_S = (2.0, 6.0)
GRACE_S = 3.0
"""Delay between the end of the fault and the first measurement."""
WINDOWS_MAX = 4
"""Throughput must have recovered in one of this many consecutive windows."""
RECOVERED_SHARE = 0.7
"""Throughput counts as recovered at this fraction of its level before the fault. Each client takes
only a few steps per window, so the count varies by about a quarter."""
CALM_S = 8.0
CALM_LOCKS = 3


async def recovery(testbed: Testbed) -> None:
    """Pause or crash a hot key's coordinator under steady load, and check that throughput recovers
    afterwards."""
    counters = testbed.add(StrongCounters(f"{STRONG}recovery", keys_count=1))
    registers = testbed.add(Registers("recovery", keys_count=ORDINARY_CLIENTS))
    (hot,) = counters.keys

    async def replace_value(client: Client, key: str) -> None:
        if seen := await registers.get(client, key):
            await registers.put(client, key, context=seen)

    async with testbed.clients(STRONG_CLIENTS) as clients, background() as nursery:
        for client in clients:
            nursery.start_soon(_repeat, client, partial(counters.add, client, hot))
        # The first few clients also update one ordinary key each.
        for client, key in zip(clients, registers.keys, strict=False):
            nursery.start_soon(_repeat, client, partial(replace_value, client, key))
        await trio.sleep(WARM_UP_S)
        before = await _throughput([counters, registers])
        await _fail(testbed, (await testbed.replicas_of(counters.name, hot))[0])
        await trio.sleep(GRACE_S)
        # The workloads whose throughput has not recovered yet.
        slow = list(before)
        for _ in range(WINDOWS_MAX):
            after = await _throughput(slow)
            slow = [each for each in slow if after[each] < RECOVERED_SHARE * before[each]]
            if not slow:
                return
        testbed.violations += [
            f"{each.name}: {GRACE_S + WINDOWS_MAX * WINDOW_S:g} s after the end of the fault,"
            f" {after[each]} operations succeed in {WINDOW_S:g} s; before it, {before[each]} did"
            for each in slow
        ]


async def _repeat(client: Client, step: Callable[[], Awaitable[None]]) -> None:
    await trio.sleep(client.random.uniform(0, THINK_S))
    while True:
        await step()
        await trio.sleep(THINK_S)


async def _throughput(workloads: Sequence[Workload]) -> dict[Workload, int]:
    """Wait for `WINDOW_S`, and return each workload's successful operations in that time."""
    before = {each: each.statistics.acknowledged for each in workloads}
    await trio.sleep(WINDOW_S)
    return {each: each.statistics.acknowledged - count for each, count in before.items()}


async def _fail(testbed: Testbed, host: Host) -> None:
    """Pause or crash ``host``, and bring it back after a few seconds."""
    is_pause = testbed.random.random() < 0.75
    text = f"{'pause' if is_pause else 'crash'}: {host.name}"
    testbed.note(f"recovery: {text}")
    if is_pause:
        host.pause()
    else:
        host.crash()
    await trio.sleep(testbed.random.uniform(*FAULT_S))
    # Undo both faults. The call for the other fault has no effect.
    host.resume()
    host.start()
    testbed.note(f"ended: {text}")


async def calm(testbed: Testbed) -> None:
    """Acquire locks repeatedly without any fault, and check that their fencing tokens do not keep
    jumping."""
    locks = [testbed.add(Locks(f"calm-{number}", BRIEFLY)) for number in range(CALM_LOCKS)]
    testbed.note(f"calm: no fault for {CALM_S:g} s")
    end_s = testbed.sim.now + CALM_S

    async def take(client: Client, lock: Locks) -> None:
        while testbed.sim.now < end_s:
            await lock.step(client)
            await trio.sleep(THINK_S)

    async with testbed.clients(1) as (client,):
        await concurrently(locks, partial(take, client))
    for lock in locks:
        testbed.violations += check_tokens_are_steady(
            lock.name, [each.token for each in lock.leases]
        )
