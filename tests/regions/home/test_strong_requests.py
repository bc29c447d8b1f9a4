"""Strong requests in a region that is not the home."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py import Locked, Overloaded, QuorumNotMet
from dynamo_py.wire.client.values import EVERYWHERE, Get, Put, Quorum, Scan
from simulated_regions import contents, in_regions

pytestmark = pytest.mark.slow


async def put_everywhere(sim, key):
    put = Put(b"strong/b\0" + key, b"v", b"", key.ljust(16), 0, Quorum(EVERYWHERE), 0)
    await sim.nodes[1].requests.ask(put, timeout_s=5)


@in_regions()
async def test_requests_take_one_long_round_trip_and_see_every_write(sim, eu, us):
    await us.admin.set_bucket("strong/b", codec="json", index="n")
    near, far = eu.bucket("strong/b", codec="json"), us.bucket("strong/b", codec="json")
    values = {f"k{at}": {"n": at} for at in range(60)}
    await near.overwrite_many(values)
    for call in (
        lambda: far.overwrite("k0", {"n": 0}),
        lambda: far.get_many(values),
        lambda: far.overwrite_many(values),
    ):
        began_s = sim.now
        await call()
        assert 0.08 <= sim.now - began_s < 0.15
    await near.put("new", {"n": -1})
    assert [found.key async for found in far.find("n", -1)] == ["new"]
    await near.delete("new")
    assert await far.count() == 60
    await us.admin.raise_fencing_tokens(1 << 48)
    async with eu.lock("job") as lease:
        assert lease.token > 1 << 48
        with pytest.raises(Locked):
            await us.lock("job", wait=0).__aenter__()


@in_regions()
async def test_only_local_copies_can_be_read_while_the_home_is_away(sim, eu, us):
    near, far = eu.bucket("strong/b"), us.bucket("strong/b")
    await near.put("streamed", b"v")
    await trio.sleep(0.1)
    await put_everywhere(sim, b"confirmed")
    sim.cut("us")
    for key in ("streamed", "confirmed"):
        assert (await far.get(key, r=1)).one() == b"v"
    with pytest.raises(QuorumNotMet, match="eu, the home region"):
        await far.get("k")
    await trio.sleep(15)
    with trio.fail_after(0.5), pytest.raises(QuorumNotMet, match="eu, the home") as caught:
        await far.put("k", b"v")
    assert caught.value.outcome == "not_applied"
    with pytest.raises(QuorumNotMet, match="eu, the home region"):
        await contents(far)
    with pytest.raises(QuorumNotMet, match="region us") as caught:
        await put_everywhere(sim, b"k")
    assert caught.value.outcome == "unknown"
    assert (await near.get("k")).one() == b"v"


@in_regions({"eu": 1, "us": 1}, replicas=1)
async def test_requests_that_wait_for_the_home_leave_room_for_local_requests(sim, eu, us):
    node, replies = sim.nodes[2], []
    node.configure(replace(node.config, server=replace(node.config.server, client_requests_max=8)))
    sim.cut("us")
    node.requests.start_gets([(Get(b"strong/b\0k", Quorum(), 0), replies.append)] * 8, timeout_s=5)
    await trio.sleep(0.01)
    assert [type(each) for each in replies] == [Overloaded] * 6
    with trio.fail_after(0.05):
        await us.bucket("b").put("k", b"v")
        scan = Scan(0, b"strong/b\0", b"", 9, Quorum(), 0, is_local=True)
        assert not (await node.requests.ask(scan, timeout_s=1)).degraded


@in_regions(far_s=0.15)
async def test_a_lease_outlives_a_coordinator_that_is_cut_off_within_the_home(sim, eu, us):
    view = sim.nodes[1].view
    first = view.route(view.partition_of(b"strong/locks\0job")).primaries[0]
    (k,) = (k for k, node in sim.nodes.items() if node.view.me == first)
    async with us.lock("job", ttl=10, renew=True) as lease:
        sim.split([k], {1, 2, 3} - {k})
        for _ in range(200):
            await trio.sleep(0.1)
            assert lease.left


@in_regions(seed=2)  # With some seeds, the second call is delayed too.
async def test_a_node_that_cannot_reach_the_home_soon_stops_delaying_its_clients(sim, eu, us):
    bucket, values = us.bucket("strong/b"), {f"k{at}": b"v" for at in range(20)}
    sim.split([4], sim.numbers_in("eu"))  # Through gossip, it still sees the home's nodes as up.
    await trio.sleep(10)
    await bucket.overwrite_many(values)
    with trio.fail_after(0.5):
        await bucket.overwrite_many(values)
