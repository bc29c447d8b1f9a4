"""Slow nodes keep serving at ten times their capacity, and recover by themselves."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.client.routing import pacing
from dynamo_py.errors import DynamoError
from dynamo_py.net.admission import TASK_WEIGHT, WINDOW_AT_REST
from dynamo_py.requests.coordinator.planning import is_first_primary_up
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.server.clients.tasks import ClientTasks
from dynamo_py.testing import Simulation
from dynamo_py.testing.spikes.calls import KINDS
from dynamo_py.testing.spikes.load import Ended, SimulatedLoad
from dynamo_py.testing.spikes.measurement import Spike, SpikeResult, run_spike, slowed
from dynamo_py.wire.client.values import Put, Quorum

SHORT_S = 6.0
"""Just longer than the calls' timeout."""
PASSED = SpikeResult(
    Spike("put"),
    capacity=100,
    goodput=0.7,
    unknown_share=0.049,
    slowest_s=5,
    errors={},
    late_calls=200,
    late_failures=1,
    light_calls=40,
    light_failures=0,
    light_slowest_s=1,
    miscount=0,
)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_a_spike_passes(kind):
    # These calls take seconds under load, so too few of them would end within a short spike.
    is_slow = kind in ("delete-many", "locks")
    result = run_spike(Spike(kind) if is_slow else Spike(kind, duration_s=SHORT_S))
    assert list(result.shortfalls()) == [], str(result)
    assert result.errors, "the nodes were not overloaded"


@pytest.mark.long
def test_a_spike_passes_on_nodes_that_finish_only_a_few_concurrent_commits_in_time():
    result = run_spike(Spike("transactions", factor=3, duration_s=20, slowdown=30))
    assert list(result.shortfalls()) == [], str(result)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["hot-counter", "strong", "update"])
def test_the_cluster_recovers_if_a_node_is_killed_during_a_spike(kind):
    result = run_spike(Spike(kind, duration_s=SHORT_S, clients=4, kills=True), seed=2)
    assert list(result.lasting_harm()) == [], str(result)


@pytest.mark.parametrize(
    "worse",
    [
        {"goodput": 0.69},
        {"unknown_share": 0.05},
        {"late_failures": 2},
        {"late_calls": 0, "late_failures": 0},
        {"light_failures": 1},
        {"miscount": -1},
    ],
)
def test_each_missed_requirement_is_reported(worse):
    assert list(PASSED.shortfalls()) == []
    assert len(list(replace(PASSED, **worse).shortfalls())) == 1


def test_only_calls_with_an_unknown_outcome_may_count_or_not():
    load = SimulatedLoad(KINDS["counters"].call, [], random.Random(1))
    load.ended = [Ended(0, 1), Ended(0, 1, "late", is_unknown=True), Ended(0, 1, "rejected")]
    assert [load.miscount(applied) for applied in range(4)] == [-1, 0, 0, 1]


def test_waiting_puts_of_a_hot_key_take_full_room_on_a_node_that_only_forwards_them(monkeypatch):
    key, resume, weights = b"strong/b\0hot", ClientTasks.resume, set()

    def record_weight(tasks, job, ticket):
        if job.queue_ticket is not None and not job.is_forwarded:
            weights.add(job.weight)
        resume(tasks, job, ticket)

    async def main(sim):
        nodes = sim.nodes.values()
        node = next(n for n in nodes if not is_first_primary_up(n.view, n.view.partition_of(key)))

        async def put():
            with suppress(DynamoError):
                await node.writes.put(
                    node.requests.ask, Put(key, b"v", b"", b"", 0, Quorum(), 0), 5
                )

        await in_parallel(put, 2 * WINDOW_AT_REST)

    monkeypatch.setattr(ClientTasks, "resume", record_weight)
    Simulation(1, 3, partitions=8).run(main)
    assert weights == {TASK_WEIGHT}


@pytest.mark.long
def test_a_store_keeps_its_lock_during_its_own_burst():
    async def main(sim):
        bucket = sim.store.bucket("b")
        async with sim.store.lock("l", ttl=5, renew=True) as lease:
            with slowed(sim.hosts, 40):
                async with trio.open_nursery() as nursery:
                    for number in range(4000):
                        add = bucket.counter(f"k{number % 500}").add
                        nursery.start_soon(partial(add, 1, timeout=60))
                    while nursery.child_tasks:
                        await trio.sleep(0.1)
                        assert lease.left

    Simulation(1, 3, partitions=8).run(main)


@pytest.mark.long
def test_bulk_calls_without_a_timeout_wait_for_their_turn_and_let_small_ones_pass(monkeypatch):
    monkeypatch.setattr(pacing, "SLOTS_MAX", 32)
    monkeypatch.setattr(pacing, "BULK_KEYS_MIN", 1)

    async def main(sim):
        bucket = sim.store.bucket("b")
        with slowed(sim.hosts, 100):
            async with trio.open_nursery() as nursery:
                for number in range(2):
                    nursery.start_soon(bucket.delete_many, [f"{number}/{n}" for n in range(2000)])
                await trio.sleep(4)
                await bucket.delete_many(["a", "b"])
                assert len(nursery.child_tasks) == 2

    Simulation(1, 3, partitions=8).run(main)
