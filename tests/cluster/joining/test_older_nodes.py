"""Which features keep nodes of an older release out of a cluster."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS


@pytest.mark.slow
@pytest.mark.parametrize("is_reset", [False, True])
def test_an_older_node_cannot_join_while_a_bucket_waits_for_every_region(is_reset):
    async def main(sim):
        await sim.store.admin.set_bucket("b", w="everywhere")
        if is_reset:
            await sim.store.admin.set_bucket("b", w="quorum")
        await sim.wait_converged()
        older = sim.host(sim.add())
        older.level = LEVEL_WITH_REGIONS - 1
        await trio.sleep(5)
        assert len(sim.nodes[1].view.nodes) == 3 + is_reset
        assert is_reset or "0.4" in older.exit_error.message

    Simulation(nodes=3, partitions=8).run(main)
