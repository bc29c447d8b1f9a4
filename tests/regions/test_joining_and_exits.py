"""How nodes enter a region, and how they exit when it is removed."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.cluster.joining import joining
from dynamo_py.errors import NodeRemoved
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS
from simulated_regions import eventually, in_regions

pytestmark = pytest.mark.slow

PAIRS = {"eu": 2, "us": 2}


def configure(host, **settings):
    host.config = replace(host.config, **settings)


@pytest.mark.parametrize(("region", "is_cut"), [("ap", False), ("ap", True), ("", False)])
@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_waiting_nodes_with_expect_found_no_second_cluster(sim, eu, us, region, is_cut):
    for k in [sim.add(region=region) for _ in range(2)]:
        configure(sim.host(k), seeds=("n1:7701", "n3:7701", "n4:7701"), expect=2)
    if is_cut:
        sim.cut(region)
    await trio.sleep(20)
    assert sorted(sim.nodes) == [1, 2]
    assert not any(host.exit_error for host in sim.hosts)


@in_regions({"eu": 3}, expect=2)
async def test_a_cluster_with_a_named_region_is_elected_and_rejects_an_older_node(sim, eu):
    older = sim.host(sim.add(region=""))
    older.level = LEVEL_WITH_REGIONS - 1
    await trio.sleep(5)
    assert len(sim.nodes[1].view.nodes) == 3
    assert "0.4" in older.exit_error.message


@in_regions({"eu": 1}, replicas=1, is_encrypted=True)
async def test_a_waiting_node_is_logged_once_and_audited_when_it_joins(sim, eu, monkeypatch):
    audited = []
    monkeypatch.setattr(joining, "log", Mock())
    sim.nodes[1].access_control.audit.on_shared.subscribe(audited.append)
    sim.add(region="us")
    await trio.sleep(10)
    assert joining.log.warning.call_count == 1
    await eu.admin.add_region("us")
    await sim.wait_converged()
    assert sum(b"member join" in line and b"n2" in line for line in audited) == 1


@in_regions()
async def test_an_isolated_region_readmits_a_wiped_node_but_not_to_another_region(sim, eu, us):
    host, node = sim.host(6), sim.nodes[6].view.me
    await us.bucket("b").put("k", b"v")
    sim.cut("us")
    host.crash()
    host.disk.wipe()
    configure(host, region="eu")
    host.start()
    await eventually(lambda: host.exit_error)
    assert "member of region us, and cannot move to eu" in host.exit_error.message
    host.crash()
    configure(host, region="us")
    host.start()
    await eventually(lambda: host.node and host.node.is_ready)
    assert (host.node.view.me, host.node.stats().keys) == (node, 1)


@pytest.mark.parametrize("force", [False, True])
@in_regions(PAIRS, replicas=2)
async def test_nodes_exit_with_an_error_only_after_a_forced_removal(sim, eu, us, force):
    await eu.admin.remove_region("us", force=force)
    await eventually(lambda: sorted(sim.nodes) == [1, 2])
    assert [isinstance(host.exit_error, NodeRemoved) for host in sim.hosts[2:]] == [force] * 2


@in_regions({"eu": 3, "us": 2}, replicas=2)
async def test_a_node_that_has_joined_a_removed_region_stops(sim, eu, us, monkeypatch):
    sim.cut("us")
    await eu.admin.remove_region("us", force=True)
    late = sim.add(region="us")
    await eventually(lambda: late in sim.nodes and sim.nodes[late].is_ready)
    sim.crash(4)
    sim.crash(5)

    async def fail_to_fetch(name, address):
        """Each new view closes the links to non-members, possibly before they are open."""

    for number in (1, 2, 3):
        monkeypatch.setattr(sim.nodes[number].membership, "_synchronise_with", fail_to_fetch)
    sim.heal()
    await eventually(lambda: sorted(sim.nodes) == [1, 2, 3])
    assert isinstance(sim.host(late).exit_error, NodeRemoved)


@in_regions(PAIRS, replicas=2)
async def test_forcing_a_removal_that_a_cut_has_stalled_is_an_error_too(sim, eu, us):
    sim.cut("us")
    await us.admin.remove_region("us")
    await trio.sleep(20)
    await eu.admin.remove_region("us", force=True)
    sim.heal()
    await eventually(lambda: sorted(sim.nodes) == [1, 2])
    assert all(isinstance(host.exit_error, NodeRemoved) for host in sim.hosts[2:])


@pytest.mark.parametrize("grown", [(), ("us",), ("eu", "us")])
@in_regions(PAIRS, replicas=2)
async def test_one_side_survives_if_two_regions_remove_each_other(sim, eu, us, grown):
    sim.cut("us")
    await eu.admin.remove_region("us", force=True)
    await us.admin.remove_region("eu", force=True)
    for region in grown:
        sim.add(region=region)
    sim.cut("us")
    await eventually(lambda: len(sim.nodes) == len(sim.hosts))
    await trio.sleep(5)
    sim.heal()
    await trio.sleep(20)
    assert sorted(sim.nodes) in (sim.numbers_in("eu"), sim.numbers_in("us"))
