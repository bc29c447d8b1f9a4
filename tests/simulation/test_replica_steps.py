"""Every read quorum has all acknowledged writes at each moment of a change of N."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
import trio

from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing import Simulation
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.testing.workloads.keys import numbered
from simulated_regions import eventually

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


@pytest.mark.slow
def test_a_distant_node_does_not_step_down_partition_by_partition():
    partitions, round_trip_s = 64, 0.15

    async def main(sim):
        strong = sim.store.bucket("strong/b")
        for key in numbered("k", 2 * partitions):  # Most partitions get Paxos state.
            await strong.overwrite(key, b"x")
        sim.slow(3, delay_s=round_trip_s / 2)
        await sim.store.admin.set_replicas(2, force=True)
        logs_s = await time_until(sim, is_handing_over)
        handover_s = await time_until(sim, lambda count: not is_handing_over(count))
        # The distant node keeps two thirds of the partitions. One after another, each log would
        # take at least two round trips, and so would the Paxos state of the two other primaries.
        in_turn_s = 2 / 3 * partitions * 2 * round_trip_s
        assert logs_s < in_turn_s
        assert handover_s < 0.75 * in_turn_s  # Some partitions have no Paxos state.

    Simulation(1, nodes=3, partitions=partitions).run(main)


async def time_until(sim, is_reached):
    """Return how long it takes until the first node's current N satisfies ``is_reached``."""
    started_s, node = sim.now, sim.nodes[1]
    await eventually(
        lambda: is_reached(node.view.regions[node.view.region].current), timeout_s=60, poll_s=0.1
    )
    return sim.now - started_s


def test_concurrent_copies_of_logs_fetch_one_page_at_a_time(monkeypatch):
    fetch, periods = DepartingLogs._page, []

    async def record(*args):
        started_s = trio.current_time()
        page = await fetch(*args)
        if page.entries:
            periods.append((started_s, trio.current_time()))
        return page

    async def main(sim):
        await sim.store.bucket("b").overwrite_many(dict.fromkeys(numbered("k", 128), b"x"))
        sim.crash(1)
        sim.host(1).disk.wipe()  # Only this node's logs are short, so only this node copies.
        sim.restart(1)
        await sim.wait_converged()
        sim.slow(1, delay_s=0.05)
        monkeypatch.setattr(DepartingLogs, "_page", record)
        await sim.store.admin.set_replicas(1, force=True)
        await time_until(sim, is_handing_over)
        assert len(periods) >= 4
        assert all(ended_s <= next_s for (_, ended_s), (next_s, _) in pairwise(periods))

    Simulation(1, nodes=2, replicas=2, partitions=16).run(main)


def test_a_failed_copy_of_a_log_delays_the_step_but_cancels_no_other_copy(monkeypatch):
    extend, started, finished = DepartingLogs.extend, [], []
    is_repaired = trio.Event()

    async def extend_or_fail(logs, partition, source):
        if partition == PARTITIONS // 2 and not is_repaired.is_set():
            raise NodeUnavailable("planted")
        started.append(partition)
        await extend(logs, partition, source)
        finished.append(partition)

    async def main(sim):
        sim.slow(1, delay_s=0.05)
        await sim.store.admin.set_replicas(1, force=True)
        await trio.sleep(5)
        assert sim.nodes[1].view.ring.replicas == 2
        is_repaired.set()
        await time_until(sim, is_handing_over)
        assert sorted(started) == sorted(finished)

    monkeypatch.setattr(DepartingLogs, "extend", extend_or_fail)
    Simulation(1, nodes=2, replicas=2, partitions=PARTITIONS).run(main)
