"""Majorities intersect while a cluster with fewer nodes than replicas grows or shrinks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.errors import DynamoError
from dynamo_py.testing import Simulation

pytestmark = pytest.mark.slow

SEATS = "strong/seats"
PARTITIONS = 32


async def store_some_keys(sim: Simulation) -> None:
    """An empty node gives its tokens away without the steps of a transfer."""
    for number in range(20):
        await sim.store.bucket("carts").put(f"cart {number}", b"pears", w="all")


async def buys_seat(store: Store, buyer: bytes) -> bool:
    with suppress(DynamoError):
        await store.bucket(SEATS).put("12A", buyer, if_absent=True, timeout=3)
        return True
    return False


async def until_owners(sim: Simulation, node: int, count: int) -> None:
    with trio.fail_after(60):
        while len(sim.nodes[node].view.ring.nodes) != count:
            await sim.nodes[node].membership.changed.wait()


def cut(sim: Simulation, one: Sequence[str], other: Sequence[str]) -> None:
    """As `Simulation.split`, for clients and for nodes that have not started yet as well."""
    sim.network.block([pair for a in one for b in other for pair in ((a, b), (b, a))])


@pytest.mark.parametrize(
    ("nodes", "replicas", "left", "right"),
    [
        pytest.param(2, 3, (1, 3), (2, 4), id="two nodes, three replicas"),
        pytest.param(4, 5, (1, 2, 5), (3, 4, 6), id="four nodes, five replicas"),
    ],
)
def test_nodes_that_join_during_a_split_make_no_second_majority(
    nodes: int, replicas: int, left: tuple[int, ...], right: tuple[int, ...]
) -> None:
    async def main(sim: Simulation) -> None:
        await store_some_keys(sim)
        async with sim.client("ann") as ann, sim.client("bob") as bob:
            cut(sim, ["ann", *(f"n{k}" for k in left)], ["bob", *(f"n{k}" for k in right)])
            for side in left, right:
                sim.add()
                await until_owners(sim, side[0], nodes + 1)
            await trio.sleep(10)  # Each side notices that the other one is down.
            assert not await buys_seat(ann, b"ann")
            assert not await buys_seat(bob, b"bob")
            await ann.bucket("carts").put("during", b"ann")
            await bob.bucket("carts").put("during", b"bob")
        sim.heal()
        await sim.wait_converged()
        assert await buys_seat(sim.store, b"eve")
        assert sorted((await sim.store.bucket("carts").get("during")).values) == [b"ann", b"bob"]

    Simulation(nodes=nodes, replicas=replicas, partitions=PARTITIONS).run(main)


def test_a_strong_counter_stays_exact_while_one_node_becomes_five() -> None:
    async def main(sim: Simulation) -> None:
        await store_some_keys(sim)
        counter, added = sim.store.bucket(SEATS).counter("sold"), 0
        for joining in 1, 1, 2:
            for _ in range(joining):
                sim.add()
            while not sim.is_converged():
                await counter.add(1)
                added += 1
                await trio.sleep(0.05)
        assert await counter.value() == added

    Simulation(nodes=1, replicas=5, partitions=8).run(main)


def test_primaries_that_remain_do_not_decide_without_a_write_of_the_removed_ones() -> None:
    """Nodes 3, 4 and 5 have sold the seat. Without 4 and 5, nodes 1 and 2 are two of three."""

    async def main(sim: Simulation) -> None:
        async with sim.client("ann") as ann, sim.client("bob") as bob:
            cut(sim, ["ann", "n1", "n2"], ["bob", "n3", "n4", "n5"])
            await trio.sleep(10)  # Each side notices that the other one is down.
            assert await buys_seat(bob, b"bob")
            for k in 4, 5:
                sim.host(k).retire()
                await ann.admin.remove(f"n{k}", force=True)
            # The tokens that node 3 is to take over stay with the removed nodes until it has.
            sim.heal()
            cut(sim, ["ann"], ["n3"])
            await until_owners(sim, 1, 3)
            sim.crash(3)
            assert not await buys_seat(ann, b"ann")
            await ann.bucket("carts").put("during", b"ann")
        sim.restart(3)
        await sim.wait_converged()
        assert (await sim.store.bucket(SEATS).get("12A")).one() == b"bob"

    Simulation(nodes=5, replicas=5, partitions=PARTITIONS).run(main)


def test_the_last_node_has_every_write_before_it_decides_alone() -> None:
    """Nodes 2 and 3 have sold the seat, and leave while node 1 cannot fetch anything from them."""

    async def main(sim: Simulation) -> None:
        await store_some_keys(sim)
        async with sim.client("ann") as ann, sim.client("bob") as bob:
            cut(sim, ["ann", "n1"], ["bob", "n2", "n3"])
            await trio.sleep(10)  # Each side notices that the other one is down.
            assert await buys_seat(bob, b"bob")
            for k in 2, 3:
                await bob.admin.leave(f"n{k}", force=True)
            await until_owners(sim, 2, 1)
            # As if gossip had got through for a moment.
            sim.nodes[1].membership.receive_table(
                sim.nodes[2].membership.state.message(), is_authenticated=True
            )
            assert not await buys_seat(ann, b"ann")
            await ann.bucket("carts").put("during", b"ann")
            sim.heal()
            assert (await ann.bucket(SEATS).get("12A", timeout=30)).one() == b"bob"

    Simulation(nodes=3, partitions=PARTITIONS).run(main)


def test_a_node_catches_up_although_every_member_that_it_knew_is_gone() -> None:
    """Node 2 misses that node 3 has taken the place of node 1."""

    async def main(sim: Simulation) -> None:
        first = sim.nodes[1].view.me
        cut(sim, ["n2"], ["n1", "n3"])
        sim.add()
        with trio.fail_after(60):
            while 3 not in sim.nodes:  # noqa: ASYNC110
                await trio.sleep(0.1)
        await until_owners(sim, 3, 3)
        sim.host(1).retire()
        state = sim.nodes[3].membership.state
        await state.decide(members=[state.removal_of(first)])
        await trio.sleep(10)  # Node 3 notices that node 2 is down, and announces nothing to it.
        sim.heal()
        await sim.wait_converged()
        assert await buys_seat(sim.store, b"eve")

    Simulation(nodes=2, partitions=8).run(main)
