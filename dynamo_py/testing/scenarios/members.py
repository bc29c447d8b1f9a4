"""Scenarios in which strong keys and locks must survive changes of the cluster's membership."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import trio

from dynamo_py.testing.final_state import proposals_of
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.scenarios.testbed import Testbed, concurrently
from dynamo_py.testing.simulation import seed_of
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.locks import BRIEFLY, Locks
from dynamo_py.testing.workloads.registers import Registers
from dynamo_py.testing.workloads.strong import StrongCounters, StrongRegisters
from dynamo_py.wire.client.buckets import STRONG
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_FIELDS, RELEASES

KEYS = 6
GROWN = 4
"""The number of nodes at the end of `grow`."""
SPLIT_SHARE = 0.75
DETECTION_S = 5.0
"""Time until each side of a network split considers the other side down."""
GROWTH_S = 35.0
"""Time for both sides of a network split to integrate their new nodes."""
SYNCED_S = 3.0
"""Time until an idle node has synced all its changes to disk."""
COLLECTED_S = 8.0
"""Typical delay between the expiry of a tombstone and its collection."""


async def grow(testbed: Testbed) -> None:
    """Grow a cluster that has fewer nodes than replicas, usually on both sides of a split."""
    ordinary = testbed.add(Registers("growing", keys_count=KEYS))
    registers = testbed.add(StrongRegisters(f"{STRONG}growing", keys_count=KEYS))
    counters = testbed.add(StrongCounters(f"{STRONG}growing counters", keys_count=KEYS))
    is_split = len(testbed.hosts) > 1 and testbed.random.random() < SPLIT_SHARE
    end_s = testbed.sim.now + (DETECTION_S + GROWTH_S if is_split else DETECTION_S)

    async def use(client: Client) -> None:
        while testbed.sim.now < end_s:
            await ordinary.step(client)
            key = client.random.choice(registers.keys)
            await registers.put(client, key, context=await registers.get(client, key))
            await counters.step(client)
            await trio.sleep(client.random.uniform(0, 2 if is_split else 0.2))

    async with testbed.clients(2) as clients, trio.open_nursery() as nursery:
        if is_split:
            _split_in_two(testbed, clients)
        nursery.start_soon(concurrently, clients, use)
        # Add the nodes only after each side of a split considers the other side down.
        await trio.sleep(DETECTION_S if is_split else testbed.random.uniform(0, 1))
        while len(testbed.hosts) < GROWN:
            testbed.note(f"grow: n{testbed.sim.add()} joins")
    # A founder that was alone has no seeds, and would found a second cluster on a new disk.
    founder = testbed.hosts[0]
    founder.config = msgspec.structs.replace(founder.config, seeds=testbed.sim.seeds_of(founder))
    testbed.sim.heal()
    await testbed.converge()


def _split_in_two(testbed: Testbed, clients: Sequence[Client]) -> None:
    """Separate the odd from the even nodes, including future nodes, with a client on each side."""
    names = [f"n{k}" for k in range(1, GROWN + 1)]
    left = [clients[0].name, *names[::2]]
    right = [clients[1].name, *names[1::2]]
    testbed.note(f"split: {' '.join(left)} | {' '.join(right)}")
    testbed.sim.network.block(
        pair for one in left for two in right for pair in ((one, two), (two, one))
    )


async def move(testbed: Testbed) -> None:
    """Move a cluster that serves only locks to new machines, after its tombstones are collected.

    No record of the locks is left by then, but their fencing tokens must keep increasing.
    """
    locks = [testbed.add(Locks(f"moved-{number}", BRIEFLY)) for number in range(KEYS)]
    for _ in range(2):
        await _take_each(testbed, locks)
    testbed.note("move: no lock is held")
    # Wait until the released locks' tombstones have expired and have been collected.
    await trio.sleep(testbed.hosts[0].config.forget_after_s + COLLECTED_S)
    await replace_all_nodes(testbed)
    await _take_each(testbed, locks)


async def downgrade(testbed: Testbed) -> None:
    """Downgrade all nodes to an earlier release, move them to new machines, and upgrade again."""
    registers = testbed.add(StrongRegisters(f"{STRONG}downgraded", keys_count=KEYS))

    async def change(client: Client, key: str) -> None:
        await registers.put(client, key, context=await registers.get(client, key))
        await registers.get(client, key)

    async def change_each() -> None:
        async with testbed.clients(1) as (client,):
            await concurrently(registers.keys, partial(change, client))

    await change_each()
    for _ in range(testbed.random.randint(1, 2)):
        await testbed.restart(testbed.hosts)  # Each restart raises the ballots.
        await change_each()
    # Older releases ignore Paxos proposals, so each write must be stored as a record first.
    await trio.sleep(SYNCED_S)
    await testbed.wait_for("all proposals", lambda: not any(proposals_of(testbed.sim).values()))
    # Prefer the oldest release that can read the records, because it supports the fewest features.
    level = testbed.random.choice((LEVEL_WITH_FIELDS, *range(LEVEL_WITH_FIELDS, LEVEL)))
    await _install(testbed, level, f"downgrade: all nodes run release {RELEASES[level]}")
    await replace_all_nodes(testbed)
    await _install(testbed, LEVEL, f"upgrade: all nodes run release {RELEASES[LEVEL]}")
    for _ in range(2):
        await change_each()


async def _take_each(testbed: Testbed, locks: Sequence[Locks]) -> None:
    async with testbed.clients(1) as (client,):
        await concurrently(locks, lambda lock: lock.step(client))


async def _install(testbed: Testbed, level: int, text: str) -> None:
    """Restart all nodes as the release with protocol ``level``, and note ``text``."""
    testbed.note(text)
    for host in testbed.hosts:
        host.level = level
    await testbed.restart(testbed.hosts)


async def replace_all_nodes(testbed: Testbed) -> None:
    """Replace every node with a new node of the same release, in one staged membership change."""
    sim, old = testbed.sim, testbed.hosts
    new = [sim.host(sim.add(is_staged=True)) for _ in old]
    for host in new:
        host.level = old[0].level
    testbed.note(f"join: {_names(new)}; leave: {_names(old)}")
    await testbed.converge()
    # Stage all joins and leaves, so that the commit starts them as one change.
    for host in new:
        await sim.store.admin.join(host.name, staged=True)
    for host in old:
        await sim.store.admin.leave(host.name, staged=True)
    await sim.store.admin.commit()
    await testbed.wait_for("the old nodes to leave", lambda: all(host.is_retired for host in old))
    for host in new:
        # The old seeds have left, so give each node a configuration with which it can restart.
        seeds = tuple(seed_of(other.config) for other in new if other is not host)
        host.config = msgspec.structs.replace(host.config, seeds=seeds, stage=False)
    await testbed.converge()


def _names(hosts: Sequence[Host]) -> str:
    return " ".join(host.name for host in hosts)
