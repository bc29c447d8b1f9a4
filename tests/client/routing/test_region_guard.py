"""A client connects to one region, and never leaves it."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from dynamo_py import DynamoError, InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.client.connecting import connect_in
from dynamo_py.client.routing.region_guard import FAR_CHECK_S, RegionGuard
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.outgoing_links import OutgoingLinks
from dynamo_py.testing import simulation
from simulated_regions import caught_up, in_regions

pytestmark = pytest.mark.slow


def client_of(sim, monkeypatch, numbers, region=""):
    """Open a client in eu that is given the addresses of these nodes."""
    addresses = tuple(sim.host(number).config.listen for number in numbers)
    monkeypatch.setattr(
        simulation, "connect_in", lambda host, *_, **__: connect_in(host, addresses, region=region)
    )
    return sim.client("phone")


@pytest.mark.parametrize(
    ("numbers", "region", "text"),
    [([1, 4], "", "is in eu, .* is in us"), ([1, 2], "us", "region us, but .* in eu, .* in eu")],
)
@in_regions(far_s=0.15)
async def test_wrong_nodes_are_listed_by_region(sim, eu, us, monkeypatch, numbers, region, text):
    with pytest.raises(WrongState, match=text):
        async with client_of(sim, monkeypatch, numbers, region):
            pass


@in_regions()
async def test_a_node_is_checked_if_its_link_opens_long_after_its_handshake(
    sim, eu, us, monkeypatch
):
    dial = OutgoingLinks._dial

    async def dial_slowly(links, destination, connect):
        made = await dial(links, destination, connect)
        if destination.address == sim.host(4).config.listen:
            await trio.sleep(FAR_CHECK_S / 2)
        return made

    monkeypatch.setattr(OutgoingLinks, "_dial", dial_slowly)
    with pytest.raises(WrongState, match="is in us"):
        async with client_of(sim, monkeypatch, [1, 4]):
            pass


@pytest.mark.parametrize("regions", [["eu", "us", "eu", "us"], ["us", "us", "eu"]])
def test_each_connection_to_one_address_is_checked_separately(regions):
    guard, accepted = RegionGuard("eu"), []
    for region in regions:
        with suppress(NodeUnavailable):
            guard.on_welcome("balancer:7700", region)
            accepted.append(region)
    assert accepted == ["eu"] * regions.count("eu")
    assert guard.mismatch(["balancer:7700"]) is None


@in_regions()
async def test_a_client_recovers_when_its_addresses_return_from_another_region(
    sim, eu, us, monkeypatch
):
    connect, redirects = Links._connect, {}
    monkeypatch.setattr(
        Links,
        "_connect",
        lambda links, address, endpoint: connect(links, address, redirects.get(address, endpoint)),
    )
    async with client_of(sim, monkeypatch, [1]) as store:
        numbers = sim.numbers_in("eu")
        for number in numbers:
            redirects[sim.host(number).config.listen] = sim.host(4).config.listen
            sim.crash(number)
        await trio.sleep(5)
        with pytest.raises(NodeUnavailable, match="stays"):
            await store.bucket("b").put("k", b"v")
        redirects.clear()
        for number in numbers:
            sim.restart(number)
        await caught_up(sim)
        assert (await store.bucket("b").get("k")).one() is None


@in_regions()
async def test_a_remote_node_that_was_down_at_first_is_never_used(sim, eu, us, monkeypatch):
    sim.cut("us")
    started_s = sim.now
    async with client_of(sim, monkeypatch, [1, 4]) as store:
        assert sim.now - started_s < FAR_CHECK_S + 0.1
        sim.heal()
        await trio.sleep(30)
        assert {(await store.admin.ring()).region for _ in range(8)} == {"eu"}
        for number in sim.numbers_in("eu"):
            sim.crash(number)
        await trio.sleep(10)
        with pytest.raises(DynamoError):
            await store.bucket("b").put("k", b"v")
        found = await store.bucket("b").get_many(["k", "l", "m"])
        assert all(isinstance(each, DynamoError) for each in found.values())
    assert (await us.bucket("b").get("k")).one() is None


@in_regions()
async def test_a_bulk_write_can_wait_for_every_region(sim, eu, us):
    await eu.admin.set_bucket("b", w="everywhere")
    await caught_up(sim)
    await eu.bucket("b").overwrite_many({"k": b"v", "l": b"v"})
    assert (await us.bucket("b").get("l")).one() == b"v"


@in_regions()
async def test_a_strong_write_can_wait_for_every_region(sim, eu, us):
    bucket = eu.bucket("strong/b")
    await bucket.put("k", b"v", w="everywhere")
    sim.cut("us")
    with pytest.raises(DynamoError, match="region us"):
        await bucket.put("l", b"v", w="everywhere")


@in_regions()
async def test_invalid_arguments_are_rejected_by_name(sim, eu, us):
    for count in (0, -1, True, "3", 2**70):
        with pytest.raises(InvalidRequest, match="replicas: "):
            await eu.admin.set_replicas(count, "eu")
    for call in (eu.admin.add_region, eu.admin.remove_region, eu.admin.set_home):
        for name in ("", None, "x" * 999):
            with pytest.raises(InvalidRequest, match="region: "):
                await call(name)
    with pytest.raises(InvalidRequest, match="only w"):
        await eu.bucket("b").get("k", r="everywhere")
