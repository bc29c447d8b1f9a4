"""A standard run loses a region only when no check has to be relaxed for it."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.testing import Simulation
from dynamo_py.testing.faults import FaultInjector
from dynamo_py.testing.region_loss import RegionLoss
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.standard import run_standard
from dynamo_py.testing.topology import LossPlan, draw_topology


def test_some_seeds_lose_either_region_in_either_way():
    losses = [loss for seed in range(100) if (loss := draw_topology(seed, "regions").loss)]
    assert 10 < len(losses) < 40
    assert len(set(losses)) == 4


@pytest.mark.parametrize("is_bounded", [True, False])
def test_only_a_bounded_loss_waits_for_the_writes_of_the_region(is_bounded):
    async def main(sim):
        sim.cut("us")
        async with sim.client("c", region="us") as store:
            await store.bucket("b").put("k", b"v")
        injector, events = FaultInjector(sim, random.Random(1), (), ()), []
        plan = LossPlan("us", "eu", is_destroyed=True)
        loss = RegionLoss(plan, injector, events.append, is_bounded=is_bounded)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(loss.run, 1.0)
                await trio.sleep(3)
                sim.heal()
        assert events == ["region lost: us is destroyed", "region remove --force: us"]
        assert bool((await sim.store.bucket("b").get("k")).values) == is_bounded

    Simulation(regions={"eu": 1, "us": 1}, replicas=1, partitions=8).run(main)


@pytest.mark.slow
def test_a_run_that_loses_its_first_region_breaks_no_promise():
    report = run_standard(StandardRun(19, duration_s=4.0, topology="regions"))
    assert report.violations == ()
    assert "region remove --force: eu" in [text for _, text in report.timeline]
