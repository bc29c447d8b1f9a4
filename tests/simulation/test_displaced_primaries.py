"""A primary that misses both its displacement and its return hides no acknowledged write."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from dynamo_py.background.copying.history import HistoryInquiry
from dynamo_py.background.ownership_transfer.sender import TransferSender
from dynamo_py.background.ownership_transfer.target_ring import TargetRing
from dynamo_py.background.recovery.witnesses import WitnessedBootstrap
from dynamo_py.errors import DynamoError
from dynamo_py.storage.engine import Space
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import routing_key

pytestmark = pytest.mark.slow

BUCKET = "strong/stock"
U, V, W, X, Y, GIVER = EVERYONE = range(1, 7)


async def give(sim, owners, told):
    """Move tokens without copying, as an empty owner does. The nodes ``told`` learn of it."""
    table = sim.nodes[X].view.table
    by_id = {node.view.me: node for node in sim.nodes.values()}
    for token, number in owners.items():
        giver, receiver = table.owners[token], sim.nodes[number].view.me
        if giver != receiver:
            entries = [table.transferred(token, giver, receiver)]
            await by_id[giver].membership.state.decide(entries)
            for each in told:
                sim.nodes[each].membership.state.merge_entries(entries)


def cut_off(sim, *numbers):
    inside = [sim.host(each).machine for each in numbers]
    outside = [sim.host(each).machine for each in EVERYONE if each not in numbers]
    return sim.network.block(pair for a in inside for b in outside for pair in ((a, b), (b, a)))


@asynccontextmanager
async def bucket_on(sim, number):
    """Open the bucket with a client that reaches only one node."""
    name = f"client{number}"
    sim.network.block((name, sim.host(each).machine) for each in EVERYONE if each != number)
    async with sim.client(name) as store:
        yield store.bucket(BUCKET)


async def read_on(sim, number, key):
    async with bucket_on(sim, number) as bucket:
        return (await bucket.get(key)).one()


async def wait_in_sync(sim, *numbers):
    with trio.fail_after(30):
        while not all(  # noqa: ASYNC110
            each in sim.nodes and sim.nodes[each].in_sync_replicas.is_voting(0) for each in numbers
        ):
            await trio.sleep(0.1)


async def write_old_value(sim, third, monkeypatch):
    """Make V, W and ``third`` the primaries of partition 0, and return a key that they store."""
    monkeypatch.setattr(TransferSender, "run_round", lambda self: trio.Event().wait())
    # The test moves all tokens itself, so no node's target has these moves.
    monkeypatch.setattr(TargetRing, "is_off_course", lambda self: False)
    view, bucket = sim.nodes[U].view, sim.store.bucket(BUCKET)
    key = next(k for k in map(str, range(99)) if view.partition_of(routing_key(BUCKET, k)) == 0)
    await give(sim, dict(enumerate([V, W, W, third, X, Y, third, U])), EVERYONE)
    await wait_in_sync(sim, third, V, W)
    await bucket.overwrite(key, b"old")
    await trio.sleep(2)
    assert not any(node.background.displaced.of(0) for node in sim.nodes.values())
    return key


async def check_return_of_u(sim, key, reconnect_u, *, tells_v=False):
    """Write to X and Y, make U a primary again, and read from U and V."""
    heal = cut_off(sim, U, V)
    await trio.sleep(10)
    async with bucket_on(sim, X) as near_x:
        await near_x.overwrite(key, b"new")

    if tells_v:
        sim.nodes[V].membership.state.merge_entries(sim.nodes[U].view.table.entries)
    await give(sim, {2: X}, [V, W, X, Y])
    sim.nodes[U].membership.state.merge_entries(sim.nodes[X].view.table.entries)
    reconnect_u()
    await trio.sleep(15)
    assert sim.nodes[U].in_sync_replicas.is_voting(0), "it has noticed its displacement"
    with suppress(DynamoError):
        assert await read_on(sim, V, key) == b"new"

    heal()
    await wait_in_sync(sim, U, V, X)
    cut_off(sim, U, V)
    await trio.sleep(10)
    assert await read_on(sim, V, key) == b"new"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_quorum_with_a_returned_primary_finds_all_writes(restarts, monkeypatch):
    async def main(sim):
        key = await write_old_value(sim, U, monkeypatch)
        reconnect_u = cut_off(sim, U)
        await give(sim, {1: X, 2: Y}, [V, W, X, Y])
        await wait_in_sync(sim, V, X, Y)
        if restarts:
            sim.crash(V)
            sim.restart(V)
            await wait_in_sync(sim, V)
        await check_return_of_u(sim, key, reconnect_u)

    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


def test_a_quorum_with_a_successor_that_only_its_giver_has_seen_finds_all_writes(monkeypatch):
    async def main(sim):
        key = await write_old_value(sim, GIVER, monkeypatch)
        reconnect_giver = cut_off(sim, U, GIVER)
        sender = sim.nodes[GIVER].background.sender
        await sender._copy_token(3, sim.nodes[U].view.me)
        await sender._transfer_copied()
        await wait_in_sync(sim, U)
        reconnect_u = cut_off(sim, U)

        # X and Y copy the giver last, and V cannot ask it.
        await trio.sleep(10)
        await give(sim, {1: X, 2: Y}, [V, W, X, Y])
        await trio.sleep(2)
        pair = sim.host(V).machine, sim.host(GIVER).machine
        sim.network.block([pair, pair[::-1]])
        reconnect_giver()
        await wait_in_sync(sim, V, X, Y)
        await trio.sleep(5)
        await check_return_of_u(sim, key, reconnect_u)

    monkeypatch.setattr(WitnessedBootstrap, "run", lambda self: trio.Event().wait())
    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


def test_a_quorum_with_the_successor_of_a_silent_giver_finds_all_writes(monkeypatch):
    async def main(sim):
        key = await write_old_value(sim, GIVER, monkeypatch)
        for node in sim.nodes.values():
            node.background.history._clear()  # The moves so far may have mentioned U.
        reconnect_both = cut_off(sim, U, GIVER)
        sender = sim.nodes[GIVER].background.sender
        await sender._copy_token(3, sim.nodes[U].view.me)
        await sender._transfer_copied()
        await wait_in_sync(sim, U)
        reconnect_u = cut_off(sim, U)
        cut_off(sim, GIVER)
        reconnect_both()

        await trio.sleep(10)
        await give(sim, {1: X, 2: Y}, [V, W, X, Y])
        await wait_in_sync(sim, V, X, Y)
        await trio.sleep(5)
        await check_return_of_u(sim, key, reconnect_u, tells_v=True)

    # Let both new primaries use the witnesses, as if they had asked at the same moment.
    monkeypatch.setattr(HistoryInquiry, "has_majority_in_sync", lambda self, partition: False)
    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


async def is_wiped(sim, snapshot):
    sim.host(GIVER).disk.wipe()
    sim.restart(GIVER)


async def is_rolled_back(sim, snapshot):
    sim.host(GIVER).disk.roll_back(snapshot)
    sim.restart(GIVER)


async def has_a_damaged_row(sim, snapshot):
    host = sim.host(GIVER)
    host.disk.corrupt_row(host.database, (Space.META, 0, b"successors-1"))
    sim.restart(GIVER)


async def is_removed(sim, snapshot):
    sim.network.block(("admin", sim.host(each).machine) for each in EVERYONE if each != X)
    async with sim.client("admin") as store:
        await store.admin.remove(f"n{GIVER}", force=True)


@pytest.mark.parametrize(
    ("event", "moves_first"),
    [
        (is_wiped, False),
        (is_wiped, True),
        (is_rolled_back, False),
        (is_rolled_back, True),
        (has_a_damaged_row, True),
        (is_removed, True),
    ],
)
def test_a_quorum_with_a_successor_finds_all_writes_if_its_giver(event, moves_first, monkeypatch):
    async def main(sim):
        key = await write_old_value(sim, GIVER, monkeypatch)
        snapshot = sim.host(GIVER).disk.snapshot()
        await sim.nodes[GIVER].membership.state.save()
        await trio.sleep(3)
        reconnect_both = cut_off(sim, U, GIVER)
        sender = sim.nodes[GIVER].background.sender
        await sender._copy_token(3, sim.nodes[U].view.me)
        await sender._transfer_copied()
        await wait_in_sync(sim, U)
        reconnect_u = cut_off(sim, U)
        sim.crash(GIVER)
        await trio.sleep(10)
        reconnect_both()

        if moves_first:
            await give(sim, {1: X, 2: Y}, [V, W, X, Y])
        await event(sim, snapshot)
        await trio.sleep(10)
        await give(sim, {1: X, 2: Y}, [V, W, X, Y])
        await wait_in_sync(sim, V, X, Y)
        await trio.sleep(5)
        await check_return_of_u(sim, key, reconnect_u, tells_v=True)

    monkeypatch.setattr(WitnessedBootstrap, "run", lambda self: trio.Event().wait())
    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


def test_a_damaged_row_of_successors_is_replaced():
    async def main(sim):
        host, address = sim.host(1), (Space.META, 0, b"successors-1")
        sim.crash(1)
        await trio.sleep(1)
        host.rows.synced[address] = b"\x80"
        host.disk.corrupt_row(host.database, address)
        sim.restart(1)
        await sim.wait_converged()
        await trio.sleep(1)
        assert address not in host.rows.synced

    Simulation(nodes=3, partitions=8).run(main)


def test_givers_on_both_sides_of_a_split_stay_witnesses_for_a_dead_primary(monkeypatch):
    async def main(sim):
        key = await write_old_value(sim, U, monkeypatch)
        await give(sim, {2: U}, EVERYONE)  # W keeps only one token.
        await trio.sleep(60)  # A node deletes no replica soon after its start.
        sim.crash(U)
        heal = cut_off(sim, V, X)
        for giver, token, successor in ((V, 0, X), (W, 1, Y)):
            sender = sim.nodes[giver].background.sender
            await sender._copy_token(token, sim.nodes[successor].view.me)
            await sender._transfer_copied()
        await wait_in_sync(sim, X, Y)
        await trio.sleep(20)

        # The two successors are never primaries together, so neither proves the other's writes.
        table = sim.nodes[Y].view.table
        entry = table.transferred(1, sim.nodes[Y].view.me, sim.nodes[GIVER].view.me)
        await sim.nodes[Y].membership.state.decide([entry])
        heal()
        await wait_in_sync(sim, X, GIVER)
        assert await read_on(sim, X, key) == b"old"
        await trio.sleep(20)
        assert not any(sim.nodes[each].trees.size(0)[0] for each in (V, W))

    # With Paxos proposals, the givers would keep their replicas anyway.
    monkeypatch.setitem(globals(), "BUCKET", "stock")
    Simulation(nodes=6, partitions=8, is_formed=True).run(main)


def test_a_leave_that_lacks_a_majority_names_the_missing_nodes_and_then_finishes():
    async def main(sim):
        await trio.sleep(40)
        sim.power_off("b")
        await trio.sleep(20)
        await sim.store.admin.leave("n3")
        await trio.sleep(20)
        assert "cannot finish leaving: bring back n4, n5" in str(await sim.store.admin.status())
        sim.power_on("b")
        with trio.fail_after(60):
            while 3 in sim.nodes:  # noqa: ASYNC110
                await trio.sleep(1)

    Simulation(machines={"a": 3, "b": 2}, partitions=8, is_formed=True).run(main)
