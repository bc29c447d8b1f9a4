"""A region cannot store what the others send, or a node cannot store a change of the regions."""

from __future__ import annotations

import pytest
import trio

from simulated_regions import caught_up, eventually, in_regions, lag_s, records_in


@pytest.mark.slow
@in_regions({"eu": 2, "us": 2}, replicas=2, exchange_interval_s=600)
async def test_a_write_counts_towards_the_lag_after_its_coordinator_has_failed(sim, eu, us):
    await caught_up(sim)
    for host in sim.hosts[2:]:
        host.disk.fill(reserve_bytes=10**6)
    await eu.bucket("b").put("k", b"v")
    await trio.sleep(1)
    other, coordinator = sorted((1, 2), key=lambda k: lag_s(sim.nodes[k]))
    sim.crash(coordinator)
    await eventually(lambda: lag_s(sim.nodes[other]) > 3)
    for host in sim.hosts[2:]:
        host.disk.empty()
    await eventually(lambda: records_in(sim, "us") == 2 and not lag_s(sim.nodes[other]))


@pytest.mark.slow
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_full_region_does_not_fetch_the_same_record_continuously(sim, eu, us):
    sim.host(2).disk.fill(reserve_bytes=10**4)
    await eu.bucket("b").put("k", bytes(20_000))
    await trio.sleep(60)
    assert sim.nodes[2].regions._anti_entropy.metrics()["exchanges_total"] < 20


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_a_removal_names_the_node_that_cannot_store_it(sim, eu, us):
    async def is_named():
        return "n1 cannot store the change" in str((await us.admin.regions())[1].waiting_for)

    await caught_up(sim)
    sim.host(1).disk.fill(reserve_bytes=0)
    await us.admin.remove_region("us")
    await eventually(is_named)
    sim.host(1).disk.empty()
    await eventually(lambda: sorted(sim.nodes) == [1])
