"""Requests must leave no reference cycles, because a node rarely collects old objects."""

from __future__ import annotations

import gc

import pytest
import trio

from dynamo_py.testing import Simulation

ROUNDS = 10


@pytest.mark.parametrize("name", ["plain", "strong/b"])
def test_reads_writes_and_feeds_leave_no_cycles(name):
    async def main(sim):
        bucket = sim.store.bucket(name, codec="json")
        feed = bucket.changes()

        async def use():
            await bucket.update("k", lambda number: (number or 0) + 1)
            await bucket.counter("c").add(1)
            await bucket.get("k")
            while await feed.poll(0.2) is not None:
                pass

        await use()
        gc.collect()
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            for _ in range(ROUNDS):
                await use()
            await trio.sleep(6)  # Timers refer to requests until they are due.
            gc.collect()
            return [f"{type(each).__module__}.{type(each).__name__}" for each in gc.garbage]
        finally:
            gc.set_debug(0)
            gc.garbage.clear()

    kinds = Simulation(1, 3, partitions=8).run(main)
    packages = tuple(f"dynamo_py.{each}." for each in ("strong", "feed", "coordinator", "server"))
    assert not {kind for kind in kinds if kind.startswith(packages)}
