"""`Counter.add` with a minimum or a maximum, on a simulated cluster."""

from __future__ import annotations

from itertools import count

import pytest
import trio

from dynamo_py.errors import ConditionFailed, InvalidRequest, ProtocolError, WrongState
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import CounterBounds, Put, Quorum
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.keys import routing_key

STOCK = "strong/stock"


def simulate(main) -> None:
    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_bounds_are_inclusive_and_a_rejected_addition_changes_nothing() -> None:
    async def main(sim: Simulation) -> None:
        stock = sim.store.bucket(STOCK)
        tea = stock.counter("tea")
        with pytest.raises(ConditionFailed, match="would be -1, below the minimum of 0") as missing:
            await tea.add(-1, minimum=0)
        assert not missing.value.found.exists
        assert not await stock.get("tea")
        assert await tea.add(5, minimum=5, maximum=5, ttl=10) == 5
        with pytest.raises(ConditionFailed, match="above the maximum of 5") as full:
            await tea.add(1, maximum=5)
        assert (full.value.found.key, full.value.found.one()) == ("tea", 5)
        assert full.value.outcome == "not_applied"
        await trio.sleep(11)
        assert await tea.add(1, maximum=5) == 1

        with pytest.raises(InvalidRequest, match="only a counter in a strong bucket"):
            await sim.store.bucket("stock").counter("tea").add(1, maximum=5)
        for wrong in ({"minimum": 2, "maximum": 1}, {"minimum": 0.5}, {"maximum": 2**64}):
            with pytest.raises(InvalidRequest, match=r"(minimum|maximum): "):
                await tea.add(1, **wrong)

    simulate(main)


@pytest.mark.slow
def test_200_buyers_get_exactly_the_stock_although_the_coordinator_crashes() -> None:
    async def main(sim: Simulation) -> None:
        view = sim.nodes[1].view
        key = next(
            key
            for key in map(str, count())
            if view.route(view.partition_of(routing_key(STOCK, key))).primaries[0] == view.me
        )
        tea, left, sold_out = sim.store.bucket(STOCK).counter(key), [], []

        async def buy() -> None:
            try:
                left.append(await tea.add(-1, minimum=0, timeout=20))
            except ConditionFailed as error:
                sold_out.append((error.outcome, error.found.one()))

        await tea.add(120)
        sim.slow(1, delay_s=0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_parallel, buy, 200)
            await trio.sleep(0.3)  # The other replicas have accepted, but node 1 has not replied.
            assert not left
            sim.crash(1)
        assert sorted(left) == list(range(120))
        assert sold_out == [("not_applied", 0)] * 80
        assert await tea.value() == 0

    simulate(main)


@pytest.mark.slow
def test_a_node_of_an_older_release_never_ignores_the_bounds() -> None:
    put = Put(b"strong/s\0k", b"", b"", bytes(16), 0, Quorum(), 0, bounds=CounterBounds(0, None))
    with pytest.raises(ProtocolError, match=r"release 0\.3, which has no counters with a minimum"):
        encode_body(put, 2)

    async def main(sim: Simulation) -> None:
        sim.crash(3)
        sim.host(3).level = 2
        sim.restart(3)
        await sim.wait_converged()
        for key in "abcdef":
            with pytest.raises((WrongState, ProtocolError), match="upgrade"):
                await sim.store.bucket(STOCK).counter(key).add(-1, minimum=0)

    simulate(main)
