"""A change of bucket properties takes effect, or its caller is warned."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.testing import Simulation
from simulated_regions import eventually

pytestmark = pytest.mark.slow

UNCONFIRMED = "have not confirmed"


def admin_on(sim, k):
    return Store(EmbeddedRequests(sim.nodes[k])).admin


def warnings_in(caplog):
    found = [each.getMessage() for each in caplog.records if each.name == "dynamo_py.client.admin"]
    caplog.clear()
    return " ".join(found)


def two_regions():
    return Simulation(regions={"eu": 2, "us": 2}, replicas=2, partitions=4)


def three_nodes():
    return Simulation(nodes=3, partitions=4)


async def cut_off(sim, side, *, is_detected=True):
    others = [k for k in sim.nodes if k not in side]
    sim.split(side, others)
    if is_detected:
        await eventually(lambda: len(sim.nodes[side[0]].view.up) == len(side), 60)
        await eventually(lambda: len(sim.nodes[others[-1]].view.up) == len(others), 60)


async def ttls_after_healing(sim):
    sim.heal()
    await sim.wait_converged()
    return {node.view.buckets.properties_of("b").ttl_ms for node in sim.nodes.values()}


@pytest.mark.parametrize(("cluster", "side"), [(two_regions, [1, 2]), (three_nodes, [1])])
@pytest.mark.parametrize("ttl", [3600, 7200])
def test_the_later_call_wins_across_a_split_even_if_it_changes_nothing(cluster, side, ttl):
    async def main(sim):
        await admin_on(sim, 1).set_bucket("b", ttl=3600)
        await sim.wait_converged()
        await cut_off(sim, side)
        for earlier in 1, 2:
            await admin_on(sim, 3).set_bucket("b", ttl=earlier, r=1)
        await trio.sleep(1)
        await admin_on(sim, 1).set_bucket("b", ttl=ttl)
        assert await ttls_after_healing(sim) == {ttl * 1000}
        assert (await admin_on(sim, 1).bucket("b")).r == 1

    cluster().run(main)


@pytest.mark.parametrize(("cluster", "side"), [(two_regions, [1, 2]), (three_nodes, [1])])
@pytest.mark.parametrize("is_detected", [False, True])
@pytest.mark.parametrize("change", [{"ttl": None}, {"codec": "json", "index": "city"}])
def test_both_sides_of_a_split_warn(cluster, side, is_detected, change, caplog):
    async def main(sim):
        await cut_off(sim, side, is_detected=is_detected)
        for k in 1, 3:
            await admin_on(sim, k).set_bucket("b", **change)
            assert UNCONFIRMED in warnings_in(caplog)

    cluster().run(main)


@pytest.mark.parametrize("healed_s", [0, 0.3, 1, 3])
def test_a_call_just_after_a_split_wins_or_warns(healed_s, caplog):
    async def main(sim):
        await admin_on(sim, 1).set_bucket("b", ttl=3600)
        await sim.wait_converged()
        await cut_off(sim, [1, 2])
        await admin_on(sim, 3).set_bucket("b", ttl=1)
        sim.heal()
        await trio.sleep(healed_s)
        caplog.clear()
        await admin_on(sim, 1).set_bucket("b", ttl=3600)
        assert UNCONFIRMED in warnings_in(caplog) or await ttls_after_healing(sim) == {3600_000}

    two_regions().run(main)


@pytest.mark.parametrize("cluster", [two_regions, three_nodes])
def test_repeating_a_change_on_a_healthy_cluster_neither_warns_nor_makes_a_version(cluster, caplog):
    async def main(sim):
        entries = set()
        for k in sim.nodes:
            await admin_on(sim, k).set_bucket("b", codec="json", ttl=60, index="city")
            await admin_on(sim, k).set_bucket("other", ttl=None)
            entries.add(tuple(sim.nodes[k].view.buckets.entries))
        assert (len(entries), warnings_in(caplog)) == (1, "")

    cluster().run(main)


def test_repeating_a_change_while_one_node_is_down_makes_no_version():
    async def main(sim):
        await admin_on(sim, 1).set_bucket("b", ttl=60)
        before = sim.nodes[1].view.buckets.digest
        await cut_off(sim, [3])
        await admin_on(sim, 1).set_bucket("b", ttl=60)
        assert sim.nodes[1].view.buckets.digest == before

    three_nodes().run(main)


@pytest.mark.parametrize("owner", ["t/b", "t/"])
def test_replacing_a_codec_warns_because_an_idle_client_still_uses_the_old_one(owner, caplog):
    async def main(sim):
        await sim.store.admin.set_bucket(owner, codec="json")
        assert not warnings_in(caplog)
        async with sim.client("idle") as idle:
            await sim.store.admin.set_bucket("t/b", codec="cbor")
            assert "codec was json" in warnings_in(caplog)
            await idle.bucket("t/b").put("k", 7)
        assert (await sim.store.bucket("t/b").get("k")).one() == -24

    three_nodes().run(main)


def test_dropping_a_bucket_is_no_change_of_its_codec(caplog):
    async def main(sim):
        await sim.store.admin.set_bucket("b", codec="json")
        await sim.store.admin.drop_bucket("b")

    Simulation(nodes=3, partitions=4).run(main)
    assert "the codec was" not in caplog.text
