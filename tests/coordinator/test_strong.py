"""Strong buckets in a simulated cluster: a majority of a key's replicas decides each change."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.errors import ConditionFailed
from dynamo_py.testing import Simulation

CLIENTS = 6


@pytest.mark.slow
def test_of_many_clients_at_once_one_gets_a_name():
    async def main(sim):
        winners: dict[str, list[int]] = {}

        async def sign_up(client):
            async with sim.client(f"c{client}") as store:
                names = store.bucket("strong/names", codec="json")
                for number in range(8):
                    try:
                        await names.put(f"n{number}", client, if_absent=True)
                    except ConditionFailed:
                        continue
                    winners.setdefault(f"n{number}", []).append(client)

        async with trio.open_nursery() as nursery:
            for client in range(CLIENTS):
                nursery.start_soon(sign_up, client)
        assert len(winners) == 8
        names = sim.store.bucket("strong/names", codec="json")
        for name, (winner,) in winners.items():
            assert (await names.get(name)).one() == winner

    Simulation(seed=1, nodes=4).run(main)


@pytest.mark.slow
def test_a_counter_gives_each_number_once_whichever_node_fails():
    async def main(sim):
        given = []

        async def add(client):
            async with sim.client(f"c{client}") as store:
                orders = store.bucket("strong/seats").counter("orders")
                for _ in range(10):
                    given.append(await orders.add(1))
                    await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            for client in range(CLIENTS):
                nursery.start_soon(add, client)
            await trio.sleep(0.3)
            sim.crash(1)
            await trio.sleep(0.3)
            sim.restart(1)
        assert sorted(given) == list(range(1, 10 * CLIENTS + 1))

    Simulation(seed=2, nodes=3).run(main)


def test_a_context_counts_until_the_key_is_written_or_deleted():
    async def main(sim):
        seats = sim.store.bucket("strong/seats", codec="json")
        free = await seats.get("12A")
        taken = await seats.put("12A", "alice", context=free)
        for stale in (free, None):
            with pytest.raises(ConditionFailed):
                await seats.put("12A", "bob", context=stale)
        await seats.delete("12A", context=taken)
        with pytest.raises(ConditionFailed):
            await seats.put("12A", "alice", context=taken)
        await seats.put("12A", "bob", context=await seats.get("12A"))
        assert (await seats.get("12A")).one() == "bob"

    Simulation(seed=3, nodes=3).run(main)
