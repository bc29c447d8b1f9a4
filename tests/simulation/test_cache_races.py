"""A cache call whose answer may be wrong logs a warning, but never in a healthy region."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.client.problems import degraded, races
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key
from tests.helpers.simulated_caches import SimulatedCache

CALLS = {
    "add": (None, lambda cache: cache.add("k", "mine", None)),
    "delete": ("old", lambda cache: cache.delete("k")),
    "increment": (0.5, lambda cache: cache.count("k", 1)),
}
"""The key's first value, and a call whose result only one client should get."""


@pytest.fixture
def warned(caplog):
    """Return a function that lists the facts of the clients' warnings."""
    races._log_once.cache_clear()
    degraded._log_once.cache_clear()
    return lambda: [r.facts for r in caplog.records if r.name.startswith("dynamo_py.client.")]


def primaries(sim) -> list[int]:
    view = sim.nodes[1].view
    numbers = {node.view.me: k for k, node in sim.nodes.items()}
    return [numbers[n] for n in view.route(view.partition_of(routing_key("b", "k"))).primaries]


@asynccontextmanager
async def two_caches(sim, first_value, regions=(None, None)):
    async with AsyncExitStack() as stack:
        clients = [sim.client(name, region=at) for name, at in zip("xy", regions, strict=True)]
        caches = [SimulatedCache(await stack.enter_async_context(each), "b") for each in clients]
        if first_value is not None:
            await caches[0].call(lambda cache: cache.set("k", first_value, None))
        await trio.sleep(1)
        yield caches


async def race(caches, call) -> list:
    results = []

    async def run(cache):
        results.append(await cache.call(call))

    async with trio.open_nursery() as nursery:
        for cache in caches:
            nursery.start_soon(run, cache)
    return results


@pytest.mark.parametrize("name", CALLS)
def test_a_healthy_cluster_orders_the_calls_without_a_warning(name, warned):
    first_value, call = CALLS[name]

    async def main(sim):
        for _ in range(5):
            async with two_caches(sim, first_value) as caches:
                assert len(set(await race(caches, call))) == 2
                await caches[0].call(lambda cache: cache.clear())

    Simulation(nodes=4, partitions=4).run(main)
    assert warned() == []


@pytest.mark.parametrize("name", CALLS)
def test_two_clients_that_win_during_a_split_are_warned(name, warned):
    first_value, call = CALLS[name]

    async def main(sim):
        first, *others = primaries(sim)
        near = [first, min(sim.nodes.keys() - {first, *others})]
        far = sim.nodes.keys() - near
        async with two_caches(sim, first_value) as (x, y):
            sim.split(near, far)
            for client, unreachable in (("x", far), ("y", near)):
                sim.network.block((client, f"n{k}") for k in unreachable)
            await trio.sleep(20)
            one, other = await x.call(call), await y.call(call)
            assert one
            assert one == other

    Simulation(nodes=5, partitions=16).run(main)
    assert {"call": name, "bucket": "b"} in warned()


@pytest.mark.parametrize("down_s", [0, 20])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_that_misses_the_first_primary_warns_although_it_has_a_quorum(name, down_s, warned):
    first_value, call = CALLS[name]

    async def main(sim):
        async with two_caches(sim, first_value) as (x, _):
            sim.pause(primaries(sim)[0])
            await trio.sleep(down_s)
            assert await x.call(call)

    Simulation(nodes=3, partitions=4).run(main)
    # A retried `add` after a pause and a new connection also looks like that of a memory image.
    calls = ["put", name] if name == "add" and down_s else [name]
    assert warned() == [{"call": each, "bucket": "b"} for each in calls]


@pytest.mark.parametrize("fault", [None, "pause", "crash"])
@pytest.mark.parametrize("name", CALLS)
def test_a_member_warns_if_it_forwards_a_call_past_the_first_primary(name, fault, warned):
    first_value, call = CALLS[name]

    async def main(sim):
        first, _, last = primaries(sim)
        cache = SimulatedCache(Store(EmbeddedRequests(sim.nodes[last])), "b")
        if first_value is not None:
            await cache.call(lambda cache: cache.set("k", first_value, None))
        await trio.sleep(1)
        if fault:
            getattr(sim, fault)(first)
            await trio.sleep(0.01)
        assert await cache.call(call)

    Simulation(nodes=3, partitions=4).run(main)
    assert warned() == ([{"call": name, "bucket": "b"}] if fault else [])


@pytest.mark.parametrize("name", CALLS)
def test_a_client_warns_if_its_detour_gets_no_answer_from_the_first_primary(
    name, warned, monkeypatch
):
    first_value, call = CALLS[name]

    async def main(sim):
        first, _, last = primaries(sim)
        async with two_caches(sim, first_value) as (x, _):
            monkeypatch.setattr(NodeOrder, "order", lambda *_: [sim.host(last).config.listen])
            sim.pause(first)
            assert await x.call(call)

    Simulation(nodes=3, partitions=4).run(main)
    assert warned() == [{"call": name, "bucket": "b"}]


@pytest.mark.parametrize("down_s", [1, 20])
@pytest.mark.parametrize("detour", ["second primary", "other node"])
@pytest.mark.parametrize("name", CALLS)
def test_a_client_warns_if_its_detour_cannot_connect_to_the_first_primary(
    name, detour, down_s, warned, monkeypatch
):
    first_value, call = CALLS[name]

    async def main(sim):
        first, second, _ = primaries(sim)
        (other,) = sim.nodes.keys() - primaries(sim)
        via = second if detour == "second primary" else other
        sim.slow(other, delay_s=0.02)  # A hint in the quorum would cause a warning anyway.
        async with two_caches(sim, first_value) as (x, _):
            monkeypatch.setattr(NodeOrder, "order", lambda *_: [sim.host(via).config.listen])
            # A client of a large cluster has no link to most nodes, and misses their failures.
            monkeypatch.setattr(StoreClient, "skips_first_primary", lambda *_: False)
            sim.crash(first)
            await trio.sleep(down_s)
            assert await x.call(call)

    Simulation(nodes=4, partitions=4).run(main)
    assert warned() == [{"call": name, "bucket": "b"}]


@pytest.mark.parametrize("name", CALLS)
def test_two_clients_that_win_in_different_regions_cause_one_warning(name, warned):
    first_value, call = CALLS[name]

    async def main(sim):
        async with two_caches(sim, first_value, ("eu", "us")) as caches:
            one, other = await race(caches, call)
            assert one
            assert one == other

    Simulation(regions={"eu": 1, "us": 1}, partitions=4).run(main)
    assert warned() == [{"call": name, "bucket": "b"}]


def test_a_clear_that_misses_a_touched_value_warns(warned):
    async def main(sim):
        await sim.store.admin.set_bucket("b", resolver="last_write_wins", r=1, w=1)
        far = primaries(sim)[:2]
        near = sim.nodes.keys() - far
        async with two_caches(sim, None) as (x, y):
            await x.call(lambda cache: cache.set("k", "old", 60))
            await trio.sleep(1)
            sim.split(near, far)
            for client, unreachable in (("x", far), ("y", near)):
                sim.network.block((client, f"n{k}") for k in unreachable)
            await trio.sleep(20)
            assert await y.call(lambda cache: cache.touch("k", 1000))
            await trio.sleep(45)
            await x.call(lambda cache: cache.clear())
            assert await y.call(lambda cache: cache.has("k"))

    Simulation(nodes=3, partitions=4).run(main)
    assert {"result": "clear", "bucket": "b"} in warned()


def test_two_deletes_that_win_at_a_slow_arbiter_cause_a_warning(warned):
    first_value, call = CALLS["delete"]

    async def main(sim):
        async with two_caches(sim, first_value) as caches:
            sim.slow(primaries(sim)[0], delay_s=0.3)
            return sum(await race(caches, call))

    winners = set()
    for seed in range(8):  # The timing decides whether both win.
        races._log_once.cache_clear()
        before = len(warned())
        count = Simulation(seed=seed, nodes=4, partitions=4).run(main)
        assert count == 1 or warned()[before:] == [{"call": "delete", "bucket": "b"}]
        winners.add(count)
    assert 2 in winners


@pytest.mark.parametrize(
    "call",
    [
        lambda cache: cache.delete("k"),
        lambda cache: cache.delete_many(["k"]),
        lambda cache: cache.touch("k", 60),
    ],
)
def test_a_call_warns_if_most_primaries_of_its_key_are_down(call, warned):
    async def main(sim):
        async with two_caches(sim, "old") as caches:
            for number in primaries(sim)[:2]:
                sim.crash(number)
            await sim.wait_converged()
            await caches[0].call(call)

    Simulation(nodes=5, partitions=4).run(main)
    assert warned()
