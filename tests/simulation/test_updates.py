"""Clients that change one value at the same time, without a resolver: each change counts."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import DynamoError, SiblingsFound
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow

CLIENTS, CHANGES = 4, 12


def adding(article: str) -> Callable[[list[str] | None], list[str]]:
    return lambda cart: [*(cart or []), article]


async def shop(sim: Simulation, client: str, acked: set[str], pause_s: float) -> None:
    """Append articles to the one cart, and note those that were acknowledged."""
    async with sim.client(client) as store:
        carts = store.bucket("carts", codec="json")
        for number in range(CHANGES):
            article = f"{client}.{number}"
            await trio.sleep(pause_s)
            with suppress(DynamoError):
                await carts.update("alice", adding(article))
                acked.add(article)


async def shop_together(sim: Simulation, acked: set[str], pause_s: float = 0.0) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(CLIENTS):
            nursery.start_soon(shop, sim, f"client{number}", acked, pause_s)


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_changes_of_several_clients_all_count_and_leave_no_sibling(nodes):
    async def main(sim: Simulation) -> None:
        acked: set[str] = set()
        await shop_together(sim, acked)
        cart = (await sim.store.bucket("carts", codec="json").get("alice")).one()
        assert len(cart) == len(acked) == CLIENTS * CHANGES
        assert set(cart) == acked

    Simulation(seed=1, nodes=nodes).run(main)


def test_equal_changes_on_both_sides_of_a_split_are_no_single_change():
    async def main(sim: Simulation) -> None:
        async def add_an_apple(k: int) -> None:
            store = Store(EmbeddedRequests(sim.nodes[k]), codec="json")
            await store.bucket("carts").update("alice", adding("apple"))

        sim.split({1, 2}, {3, 4})
        await add_an_apple(1)
        await add_an_apple(3)
        sim.heal()
        await sim.wait_converged()
        carts = sim.store.bucket("carts", codec="json")
        while (found := await carts.get("alice", r="all")).degraded:  # noqa: ASYNC110  It has no event.
            await trio.sleep(0.1)  # Some nodes still take others for down.
        assert found.values == (["apple"], ["apple"])
        with pytest.raises(SiblingsFound):
            found.one()

    Simulation(seed=1, nodes=4).run(main)


@pytest.mark.parametrize("seed", range(4))
def test_no_acknowledged_change_is_lost_while_nodes_crash(seed):
    async def main(sim: Simulation) -> None:
        acked: set[str] = set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop_together, sim, acked, 0.5)
            for k in (1, 2, 3):
                await trio.sleep(0.7)
                sim.crash(k)
                await trio.sleep(1)
                sim.restart(k)
        await sim.wait_converged()
        carts = (await sim.store.bucket("carts", codec="json").get("alice")).values
        assert acked <= {article for cart in carts for article in cart}
        assert all(len(cart) == len(set(cart)) for cart in carts), "a change was made twice"

    Simulation(seed=seed, nodes=3).run(main)
