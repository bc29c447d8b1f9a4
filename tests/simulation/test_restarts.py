"""Nodes that restart again and again leave no trace in the keys that are written meanwhile."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.storage.replica.tombstones.collection_candidates import UNNEEDED_MAX
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key

RESTARTS = 24


@pytest.mark.slow
def test_a_key_that_is_written_all_the_time_stays_small_while_nodes_restart():
    async def main(sim: Simulation) -> None:
        routing = routing_key("jobs", "last run")
        entries: list[int] = []

        async def write_again_and_again() -> None:
            jobs = sim.store.bucket("jobs")
            while True:
                await jobs.overwrite("last run", b"done", timeout=30)
                await trio.sleep(0.5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_again_and_again)
            for number in range(RESTARTS):
                sim.crash(number % 3 + 1)
                sim.restart(number % 3 + 1)
                await sim.wait_converged()
                await trio.sleep(5)
                for node in sim.nodes.values():
                    copy = node.replica.get(node.view.partition_of(routing), routing)
                    assert copy is not None
                    entries.append(len(decode_record(copy).vector.entries))
            nursery.cancel_scope.cancel()
        assert max(entries) <= UNNEEDED_MAX + 4

    Simulation(seed=1, nodes=3).run(main)
