"""A healthy simulation logs no warnings, and one that cannot start still says why."""

from __future__ import annotations

import logging

import pytest
import trio

from dynamo_py.config import SecurityConfig
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def default_level(caplog):
    caplog.set_level(logging.WARNING, "dynamo_py")


@pytest.mark.parametrize(
    "options",
    [{}, {"expect": 3}, {"regions": {"eu": 2, "us": 1}}, {"security": SecurityConfig(trust_s=99)}],
    ids=["plain", "elected founder", "regions", "other security settings"],
)
def test_a_healthy_simulation_has_no_warnings(caplog, options):
    async def main(sim):
        await sim.store.bucket("a").overwrite("k", b"v")
        return (await sim.store.admin.status()).warnings

    assert Simulation(nodes=3, partitions=8, **options).run(main) == []
    assert caplog.messages == []


def test_a_simulation_that_does_not_start_logs_what_its_nodes_wait_for(caplog):
    async def start_without_the_founder(sim):
        sim.host(2).start()
        await trio.sleep(20)
        raise TimeoutError

    sim = Simulation(nodes=2, partitions=8)
    sim.start_hosts = start_without_the_founder
    with pytest.raises(TimeoutError):
        sim.run(trio.sleep_forever)
    assert "waiting for a seed" in caplog.text
