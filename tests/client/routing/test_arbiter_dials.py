"""A new client's strong requests wait for the link to their arbiter, but only briefly."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.client import connecting
from dynamo_py.client.transport.connector import Connector
from dynamo_py.client.transport.session import ClientSession
from dynamo_py.net.links.on_demand import CLIENT_DIAL_S
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Get


@pytest.fixture
def asked(monkeypatch):
    """The names of the nodes to which single gets were sent on an open link."""
    names, request = [], ClientSession.request

    def recording(session, address, message, *others):
        if isinstance(message, Get) and session.links.is_connected(address):
            names.append(address.partition(":")[0])
        request(session, address, message, *others)

    monkeypatch.setattr(ClientSession, "request", recording)
    return names


def key_of(sim, arbiter):
    view = sim.nodes[arbiter].view
    for key in map(str, range(100)):
        if view.route(view.partition_of(b"strong/b\0" + key.encode())).primaries[0] == view.me:
            return key
    raise AssertionError("the node is no key's arbiter")


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_strong_get_waits_for_the_link_to_its_arbiter(asked, is_bulk):
    async def main(sim):
        sim.network.slow({("new", "n1"): 0.03})
        async with sim.client("new") as store:
            bucket, key = store.bucket("strong/b"), key_of(sim, 1)
            await (bucket.get_many([key]) if is_bulk else bucket.get(key))
        assert asked == ["n1"]

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.parametrize(
    ("fault", "timeout_s", "total_s_max"),
    [("silent", 5, CLIENT_DIAL_S + 0.1), ("silent", 0.2, CLIENT_DIAL_S), ("crash", 5, 0.1)],
)
def test_an_unreachable_arbiter_delays_the_gets_only_briefly(fault, timeout_s, total_s_max):
    async def main(sim):
        key = key_of(sim, 1)
        if fault == "crash":
            sim.crash(1)
        else:
            sim.network.block([("new", "n1"), ("n1", "new")])
        async with sim.client("new") as store:
            with trio.fail_after(total_s_max):
                for _ in range(4):
                    await store.bucket("strong/b").get(key, timeout=timeout_s)

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_a_strong_get_that_fails_on_the_first_link_goes_to_its_arbiter(asked, monkeypatch):
    def deferring(*arguments, **options):
        return Connector(*arguments, **{**options, "defers_links": True})

    async def main(sim):
        monkeypatch.setattr(connecting, "Connector", deferring)
        for arbiter in (2, 3, 4, 5):
            asked.clear()
            name = f"new{arbiter}"
            async with sim.client(name) as store:
                sim.network.block([(name, "n1")])
                await store.bucket("strong/b").get(key_of(sim, arbiter))
            assert asked == ["n1", f"n{arbiter}"]

    Simulation(nodes=5, partitions=16).run(main)
