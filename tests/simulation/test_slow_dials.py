"""Requests succeed while new connections are slow, as TLS handshakes are on busy machines."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.net.links.on_demand import IDLE_CHECK_S, IDLE_S
from dynamo_py.runtime.environment import Connection
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines.network import SimulatedTransport
from dynamo_py.testing.small_bounds import small_bounds

DIAL_S = 3.0
"""Longer than one attempt of a request, but well below its timeout of 5 s."""
FEW_PARTNERS = {"cluster.membership": {"GOSSIP_PARTNERS": 4}}


def slow_down_dials(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = SimulatedTransport.connect

    async def connect_slowly(transport: SimulatedTransport, address: str) -> Connection:
        await trio.sleep(DIAL_S)
        return await connect(transport, address)

    monkeypatch.setattr(SimulatedTransport, "connect", connect_slowly)


@pytest.mark.slow
def test_a_request_returns_to_a_primary_whose_slow_dial_has_finished(monkeypatch):
    async def main(sim: Simulation) -> None:
        await trio.sleep(IDLE_S + 2 * IDLE_CHECK_S)
        bucket = sim.store.bucket("b")
        for key in "abcd":  # Open links to a few nodes.
            await bucket.get(key)
        sim.crash(20)
        slow_down_dials(monkeypatch)
        async with trio.open_nursery() as nursery:
            for key in map(str, range(16)):
                nursery.start_soon(bucket.get, key)
                nursery.start_soon(bucket.put, key, b"v")

    with small_bounds(FEW_PARTNERS):
        Simulation(nodes=20, partitions=32, is_formed=True).run(main)
