"""Concurrent calls succeed on idle nodes, even if they wait for distance, keys or user code."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from dynamo_py.client.routing import pacing
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow


def move_apart(sim, delay_s):
    machines = [host.machine for host in sim.hosts]
    sim.network.slow({(a, b): delay_s for a in machines for b in machines if a != b})


def test_a_burst_to_distant_replicas_is_not_rejected():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.put("first", b"")
        move_apart(sim, 0.04)
        async with trio.open_nursery() as nursery:
            for number in range(1000):
                nursery.start_soon(partial(bucket.put, f"k{number}", b"", timeout=0.2))
        return sum(node.requests.shed for node in sim.nodes.values())

    assert Simulation(1, 3).run(main) == 0


def test_a_burst_of_snapshots_of_distant_nodes_succeeds():
    async def main(sim):
        async def take():
            async with sim.store.snapshot("strong/b", timeout=2):
                pass

        move_apart(sim, 0.06)
        async with trio.open_nursery() as nursery:
            for _ in range(500):
                nursery.start_soon(take)

    Simulation(1, 3, partitions=8).run(main)


@pytest.mark.parametrize("function_s", [0, 5], ids=["contended key", "slow function"])
def test_waiting_transactions_do_not_block_the_other_transactions(monkeypatch, function_s):
    monkeypatch.setattr(pacing, "SLOTS_MAX", 16)

    async def main(sim):
        bucket = sim.store.bucket("strong/b", codec="json")

        async def add(key, pause_s, tx):
            tx.write(bucket, key, await tx.read(bucket, key, 0) + 1)
            await trio.sleep(pause_s)

        await sim.store.transaction(partial(add, "hot", 0))
        move_apart(sim, 0.01)
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                function = partial(add, "hot", function_s)
                nursery.start_soon(partial(sim.store.transaction, function, timeout=60))
            await trio.sleep(0.5)
            await sim.store.transaction(partial(add, "other", 0), timeout=1)
            nursery.cancel_scope.cancel()
        return (await bucket.get("other")).one()

    assert Simulation(1, 3).run(main) == 1
