"""A set keeps its size and its members while nodes restart, and real collectors trim it."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.causality.compaction import IDLE_MS, IDLE_PARTS_MAX
from dynamo_py.causality.data_types import merged_state
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation


@pytest.mark.slow
def test_a_set_loses_the_parts_of_restarted_nodes():
    async def main(sim):
        members = sim.store.bucket("b").set_of("k")
        await members.add("first")
        for number in range(2 * IDLE_PARTS_MAX):
            for host in sim.hosts:
                boots = host.boots
                host.restart_gracefully()
                while host.boots == boots or not sim.is_converged():  # noqa: ASYNC110
                    await trio.sleep(0.25)
            await members.add(number)
            await members.remove(number - 1)
            await sim.skip(IDLE_MS / 1000)
            await trio.sleep(5)
        assert await members.value() == {"first", number}
        for host in sim.hosts:
            rows = host.rows.current()
            (row,) = (value for address, value in rows.items() if address[0] == Space.RECORDS)
            assert len(merged_state(decode_record(row).siblings, "set").parts) <= IDLE_PARTS_MAX

    Simulation(1, 3, partitions=4).run(main)
