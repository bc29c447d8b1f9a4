"""Every read quorum has all acknowledged writes at each moment of a change of N."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing import Simulation
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.testing.workloads.keys import numbered

PARTITIONS = 8


@pytest.mark.slow
@pytest.mark.parametrize(("first", "last"), [(1, 3), (5, 3)])
def test_no_quorum_misses_a_write_while_some_replicas_lag(first, last):
    for seed in (1, 2, 3):  # In some schedules, repair is fast enough to hide a fault.
        change_n_while_some_replicas_lag(seed, first, last)


def change_n_while_some_replicas_lag(seed, first, last):
    puts = HistoryWorkload("b", numbered("k", 16))

    async def write(client, key):
        seen = None
        while True:
            seen = await puts.put(client, key, context=seen)
            await trio.sleep(client.random.uniform(0.1, 1.0))

    async def main(sim):
        monitor = DurabilityMonitor(sim, [puts], partitions=PARTITIONS)
        client = Client("c", sim.store, random.Random(1), trio.current_time)
        for key in puts.keys:
            await puts.put(client, key, context=None)
        for k in (2, 3):
            sim.host(k).disk_delays_s.append(0.2)
        async with background() as nursery:
            for key in puts.keys[4:]:
                nursery.start_soon(write, client, key)
            await sim.store.admin.set_replicas(last)
            await sim.wait_converged()
        assert {node.view.ring.replicas for node in sim.nodes.values()} == {last}
        assert monitor.check() == []

    Simulation(seed, nodes=max(first, last), replicas=first, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_step_up_copies_no_partition_that_moving_tokens_make_unnecessary(monkeypatch):
    copied, prefetch = set(), TransferReceiver.prefetch

    def record(receiver, partition, source):
        copied.add((partition, receiver._view().me))
        return prefetch(receiver, partition, source)

    async def main(sim):
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(numbered("k", 32), b"x"))
        sim.slow(1, delay_s=0.07)
        sim.add()
        await trio.sleep(1)
        await sim.store.admin.set_replicas(3)
        assert not sim.has_tokens_in_place()
        await sim.wait_converged()
        assert copied
        assert all(sim.nodes[1].view.is_primary(*each) for each in copied)

    monkeypatch.setattr(TransferReceiver, "prefetch", record)
    Simulation(1, nodes=4, replicas=2, partitions=16).run(main)
