"""The throttle notices every kind of client."""

from __future__ import annotations

import math

import pytest

from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("nodes", "call"),
    [
        pytest.param(2, lambda bucket: bucket.get("k"), id="direct get"),
        pytest.param(1, lambda bucket: bucket.overwrite_many({"j": b"", "k": b""}), id="bulk"),
        pytest.param(1, lambda bucket: bucket.count(), id="scan"),
    ],
)
def test_background_work_is_paced_on_each_node_that_serves_a_client(nodes, call):
    async def main(sim):
        throttles = [node.background.throttle for node in sim.nodes.values()]
        assert all(each.rate == math.inf for each in throttles)
        await call(sim.store.bucket("b"))
        assert all(each.rate < math.inf for each in throttles)

    Simulation(nodes=nodes, partitions=8).run(main)
