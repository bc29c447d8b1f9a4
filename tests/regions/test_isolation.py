"""The state of the link between regions has no effect within a region."""

from __future__ import annotations

from functools import partial
from itertools import product

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import PermissionDenied, WrongState, gossip
from dynamo_py.client.arguments import access_of
from dynamo_py.testing.machines import encryption
from dynamo_py.testing.machines.network import Pipe
from dynamo_py.wire.levels import LEVEL_WITH_REGIONS
from simulated_regions import caught_up, eventually, in_regions

pytestmark = pytest.mark.slow

MINORITY = {"eu": 6, "us": 3}


def routes(sim, source, target):
    return [(f"n{a}", f"n{b}") for a, b in product(*map(sim.numbers_in, (source, target)))]


def watch_states(sim, members_of):
    """Return a set that collects the states in which any node sees ``members_of(view)``."""
    seen = set()
    for node in sim.nodes.values():
        node.membership.observe(lambda v: seen.update(n.state for n in members_of(v).values()))
    return seen


def all_see_each_other(sim):
    return all(host.node and len(host.node.view.up) == len(sim.hosts) for host in sim.hosts)


async def restart(sim, numbers):
    for k in numbers:
        sim.crash(k)
    await trio.sleep(0.1)
    for k in numbers:
        sim.restart(k)
    await eventually(lambda: all(k in sim.nodes and sim.nodes[k].is_ready for k in numbers), 10)


async def work(store, seconds):
    for _ in range(seconds):
        with trio.fail_after(0.3):
            await store.bucket("b").overwrite("k", b"v")
            assert not (await store.bucket("b").get("k")).degraded
        await trio.sleep(1)


@in_regions(MINORITY)
async def test_no_fault_of_the_long_link_makes_a_neighbour_suspect(sim, eu, us):
    seen = watch_states(sim, lambda view: view.local_nodes)
    out, back = routes(sim, "us", "eu"), routes(sim, "eu", "us")
    for start_fault in (
        partial(sim.cut, "us"),
        partial(sim.network.block, out),
        partial(sim.network.lose, out + back, 0.4),
        partial(sim.network.slow, dict.fromkeys(out + back, 3.0)),
    ):
        start_fault()
        await work(us, 14)
        sim.heal()
        await work(us, 6)
    await eventually(partial(all_see_each_other, sim), 10)
    assert seen == {"up"}


@in_regions({"eu": 2, "us": 2, "ap": 2}, replicas=2)
async def test_a_third_region_ignores_a_cut_between_two_others(sim, eu, us, ap):
    seen = watch_states(sim, lambda view: view.nodes if view.region == "" else {})
    sim.split([3, 4], [5, 6])
    await trio.sleep(20)
    assert seen == {"up"}
    assert len(sim.nodes[3].view.up) == 4


@in_regions(MINORITY)
async def test_local_news_is_not_delayed_by_remote_timeouts(sim, eu, us):
    one, other, lost = (sim.nodes[k] for k in (7, 8, 9))
    sim.cut("us")
    await trio.sleep(2)
    sim.host(9).crash(silently=True)
    one.membership.publish_hint_targets((lost.view.me,))
    await eventually(lambda: lost.view.me in other.view.hinted, 0.5)
    await eventually(lambda: len(one.view.local_up) == len(other.view.local_up) == 2, 4)


@in_regions(far_s=0.15)
async def test_a_very_long_link_does_not_flap_and_reconnects(sim, eu, us):
    await trio.sleep(3)
    seen = watch_states(sim, lambda view: view.nodes)
    await work(us, 15)
    assert seen == {"up"}
    await restart(sim, range(1, 7))
    await trio.sleep(4)
    for node in sim.nodes.values():
        assert all(map(node.links.is_connected, node.view.peer_addresses.values()))


@pytest.fixture
def _forgetful(monkeypatch):
    """Make gossip forget dead members after seconds instead of after a day."""
    config = gossip.GossipConfig(forget_after_s=5)
    monkeypatch.setattr("gossip.agent.GossipConfig", lambda: config)
    monkeypatch.setattr("gossip.swim.FORGET_INTERVAL_S", 1)


@pytest.mark.usefixtures("_forgetful")
@in_regions()
async def test_regions_without_seeds_find_each_other_after_a_long_cut_with_restarts(sim, eu, us):
    for host in sim.hosts:
        host.config = replace(host.config, seeds=())
    sim.cut("us")
    await trio.sleep(30)
    await restart(sim, range(1, 7))
    sim.nodes[4].view.require_support(LEVEL_WITH_REGIONS, "all features", if_unknown="reject")
    await work(us, 10)
    sim.heal()
    await eventually(partial(all_see_each_other, sim), 6)


@in_regions({"eu": 3, "us": 1})
async def test_gossip_that_a_cut_has_delayed_does_not_turn_the_clock_back(sim, eu, us):
    await caught_up(sim)
    sim.cut("us")
    await trio.sleep(60)
    sim.heal()
    for step in range(600):
        await trio.sleep(0.1)
        assert abs(sim.nodes[4].clock.wall_ms() - sim.host(4).clock.wall_ms()) < 1000
        assert step < 60 or all_see_each_other(sim)


@in_regions(partitions=256)
async def test_idle_regions_exchange_at_most_3_kb_per_second(sim, eu, us, monkeypatch):
    far, sizes = {*routes(sim, "eu", "us"), *routes(sim, "us", "eu")}, []
    put = Pipe.put

    def counted(pipe, what, *delay):
        if isinstance(what, bytes) and (pipe.route.source.name, pipe.route.target.name) in far:
            sizes.append(len(what))
        put(pipe, what, *delay)

    await caught_up(sim)
    monkeypatch.setattr(Pipe, "put", counted)
    await trio.sleep(60)
    assert 0 < sum(sizes) / 60 <= 3000


@in_regions({"eu": 3, "us": 1}, is_encrypted=True)
async def test_an_isolated_minority_authenticates_and_changes_users(sim, eu, us, monkeypatch):
    await us.admin.set_config("n4", {"security.trust_s": 10})
    sim.cut("us")
    await trio.sleep(30)
    assert (await sim.nodes[4].membership.agreement()).has_current_users
    await us.admin.add_user("app")
    await us.admin.grant("app", "read", bucket="b")
    token = await us.admin.add_token("app")
    sim.access = access_of(f"token:{token}", f"{encryption.directory()}/ca.crt")
    async with sim.client("app", region="us") as app:
        await app.bucket("b").get("k")
    audited = []
    monkeypatch.setattr(sim.nodes[1].peer_service.requests, "_on_audited", audited.extend)
    sim.heal()
    await eventually(lambda: sim.nodes[1].view.access.is_user("app"), 10)
    await eventually(lambda: any(b'"app"' in line for line in audited), 10)


@pytest.mark.long
@in_regions({"eu": 5, "us": 3}, is_encrypted=True)
async def test_an_isolated_region_honours_a_revoked_right_but_a_lone_node_does_not(sim, eu, us):
    await eu.admin.add_user("app")
    await eu.admin.grant("app", "read", bucket="b")
    token = await eu.admin.add_token("app")
    for k in sim.numbers_in("us"):
        await us.admin.set_config(f"n{k}", {"security.trust_s": 1})
    await sim.wait_converged()
    sim.split([1, 2, 3, 4, 5], [6, 7], [8])
    await eu.admin.revoke("app", "read", bucket="b")
    await eventually(lambda: sim.nodes[8].access_control.why_closed)
    await eventually(lambda: all(len(sim.nodes[k].view.up) == 2 for k in (6, 7)))
    await trio.sleep(3)
    sim.access = access_of(f"token:{token}", f"{encryption.directory()}/ca.crt")
    async with sim.client("app", region="us") as app:
        await app.bucket("b").get("k")
        sim.heal()
        await sim.wait_converged()
        with pytest.raises(PermissionDenied):
            await app.bucket("b").get("k")


@in_regions()
async def test_explain_and_drain_consider_only_their_own_region(sim, eu, us):
    await us.bucket("b").put("k", b"v")
    sim.cut("us")
    with trio.fail_after(0.8):
        explained = await us.admin.explain("b", "k")
        await us.admin.drain("n4")
    assert "n1" not in repr(explained)
    with pytest.raises(WrongState, match=r"quorum, since n4 is drained\."):
        await us.admin.drain("n5")
