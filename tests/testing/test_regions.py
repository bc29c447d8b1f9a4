"""Regions in the simulator: its public calls, the topologies of runs, and the checks."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py import InvalidRequest
from dynamo_py.background.regions.everywhere import MajorityWrite
from dynamo_py.testing import Simulation
from dynamo_py.testing.checkers.registers import (
    check_reads_see_acknowledged_writes,
    check_reads_show_nothing_superseded,
)
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.report import StandardRun, replay_command
from dynamo_py.testing.standard import run_standard
from dynamo_py.testing.topology import draw_topology
from dynamo_py.testing.workloads import Client
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from simulated_regions import in_regions

SMALL = {"eu": 1, "us": 1}


@pytest.mark.parametrize(
    "options",
    [
        *({"regions": each} for each in ({}, ["eu"], {"eu": 0}, {"eu": "3"}, {"": 3}, {"e u": 3})),
        *({"far_s": each} for each in (-1, float("nan"))),
        {"regions": SMALL, "expect": 2},
        {"regions": SMALL, "region": "eu"},
    ],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises(InvalidRequest):
        Simulation(**options)


@in_regions(SMALL)
async def test_wrong_names_of_regions_and_clients_are_rejected(sim, eu, us):
    with pytest.raises(ValueError, match="no region 'ap', only eu, us"):
        sim.cut("ap")
    for name, region, why in (
        ("phone", "ap", "no region"),
        ("app-eu", "us", "is in region eu"),
        ("my phone", "us", "not an address"),
    ):
        with pytest.raises((ValueError, InvalidRequest), match=why):
            async with sim.client(name, region=region):
                pass


@pytest.mark.slow
@in_regions({"eu": 3, "us": 2}, processes=2, expect=2, is_encrypted=True, zones=("a", "b"))
async def test_regions_work_with_machines_zones_elections_and_tls(sim, eu, us):
    await us.bucket("b").put("k", b"v", w="everywhere")
    assert (await eu.bucket("b").get("k")).exists
    assert [host.config.zone for host in sim.hosts] == ["a", "a", "b", "a", "a"]
    assert sim.crash_machine(4) == [4, 5]


@pytest.mark.slow
@in_regions(SMALL)
async def test_a_cut_applies_to_later_nodes_and_convergence_includes_its_writes(sim, eu, us):
    sim.cut("us")
    sim.add(region="us")
    await eu.bucket("b").put("k", b"v")
    await trio.sleep(10)
    assert not (await us.bucket("b").get("k")).exists
    sim.heal()
    await sim.wait_converged()
    assert (await us.bucket("b").get("k")).exists


@in_regions(SMALL)
async def test_regions_converge_under_a_steady_load(sim, eu, us):
    async def write():
        while True:
            await eu.bucket("b").overwrite("busy", b"v")
            await trio.sleep(0.01)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await eu.bucket("b").put("k", b"v")
        await sim.wait_converged(timeout_s=1)
        assert (await us.bucket("b").get("k")).exists
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@in_regions({"eu": 1, "us": 3})
async def test_convergence_includes_a_new_home_and_a_new_n(sim, eu, us):
    await eu.admin.set_home("us")
    await sim.wait_converged()
    assert (await us.admin.regions())[1].is_home
    await us.admin.set_replicas(1, "us", force=True)
    await sim.wait_converged()
    assert (await us.admin.regions())[1].replicas == 1


@pytest.mark.parametrize(
    ("region", "is_everywhere", "count"), [("eu", False, 1), ("us", False, 0), ("us", True, 1)]
)
def test_reads_must_be_fresh_in_the_regions_that_acknowledged(region, is_everywhere, count):
    fields = ("k", "new", False, frozenset({"old"}), "c1", 0, 1, Outcome.ACKNOWLEDGED, False)
    write = RecordedWrite(*fields, region="eu", is_everywhere=is_everywhere)
    read = RecordedRead("k", "c2", frozenset({"old"}), 2, 3, False, region=region)
    for check in (check_reads_see_acknowledged_writes, check_reads_show_nothing_superseded):
        assert len(check(History([write], [read]))) == count


@in_regions(SMALL)
async def test_only_a_write_to_everywhere_must_be_on_remote_disks(sim, eu, us, monkeypatch):
    async def pretend(write, wait_s):
        return True

    monkeypatch.setattr(MajorityWrite, "run", pretend)
    puts = HistoryWorkload("b", ("k",))
    monitor = DurabilityMonitor(sim, [puts], partitions=8)
    sim.cut("us")
    for share in (0, 1):
        client = Client(
            "c", eu, random.Random(1), trio.current_time, region="eu", everywhere_share=share
        )
        assert await puts.put(client, "k", context=None)
        assert len(monitor.check()) == share


def test_the_mix_has_each_topology():
    drawn = [draw_topology(seed, "mixed") for seed in range(200)]
    shapes = {(each.is_changing, len(each.regions)) for each in drawn}
    assert shapes == {(False, 0), (True, 0), (True, 2), (True, 3)}
    assert any(each.adds_third for each in drawn)
    assert any(each.removes_third for each in drawn)
    assert replay_command(StandardRun(1, topology="regions")).endswith(" TOPOLOGY=regions")


def test_a_scenario_with_regions_is_rejected():
    with pytest.raises(InvalidRequest, match="without regions"):
        run_standard(StandardRun(1, faults="idle", topology="regions"))
