"""Changes of a counter, set or map share their reads and writes, and keep their own outcomes."""

from __future__ import annotations

import math

import pytest
import trio

from dynamo_py.causality.data_types import Operation, encode_change
from dynamo_py.causality.write_ids import MARKER
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.requests.coordinator import changes
from dynamo_py.requests.coordinator.batch import Outcomes
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaGets, ReplicaPut, ReplicaPuts

ONE = encode_change(Operation(amounts={"": 1}))


@pytest.fixture
def world(make_world, monkeypatch):
    monkeypatch.setattr(ClusterView, "require_support", lambda *args, **options: None)
    world = make_world(nodes=3)
    world[1].delay_s = world[2].delay_s = 0.02
    world.lag_s = 0.05
    return world


def id_of(lane):
    return MARKER + lane.to_bytes(5) + bytes(9)


async def add_all(world, *calls):
    """Run each (delay, lane, options), and return each amount, or each error's outcome."""
    found = {}

    async def add(at, delay_s, lane, options):
        await trio.sleep(delay_s)
        try:
            stored = await world.put(ONE, data_type="counter", write_id=id_of(lane), **options)
            found[at] = stored.amount
        except DynamoError as error:
            found[at] = error.outcome

    async with trio.open_nursery() as nursery:
        for at, call in enumerate(calls):
            nursery.start_soon(add, at, *call)
    return [found[at] for at in range(len(calls))]


async def add_to(world, keys):
    """Add 1 to each key, as a client that has chosen this node by its ring."""
    puts = [
        Put(key, ONE, b"", id_of(len(world.peers.asked) + at), 0, Quorum(), 1, data_type="counter")
        for at, key in enumerate(keys)
    ]
    found = Outcomes()
    assert not world.coordinator.begin(puts, found.take, wait_s=60)
    await found.wait(len(puts))
    return list(found.values())


async def test_waiting_changes_and_retries_share_the_next_round(world, autojump_clock):
    later = [(0.001 * lane, lane, {"timeout_s": lane}) for lane in range(1, 30)]
    retries = [(0.01, 0, {"attempt": 1}), (0.01, 99, {"attempt": 1})]
    assert await add_all(world, (0, 0, {}), *later, *retries) == [*range(1, 31), 1, "unknown"]
    assert (len(world.peers.of(ReplicaGet)), len(world.peers.of(ReplicaPut))) == (4, 4)


@pytest.mark.parametrize(
    ("timeout_s", "outcome", "total"),
    [(1.0, "not_applied", 2), (1.5, "not_applied", 2), (1.8, "not_applied", 2), (3, 2, 3)],
    ids=["waiting", "reading", "no time to write", "in time"],
)
async def test_a_change_keeps_its_own_deadline(world, autojump_clock, timeout_s, outcome, total):
    world[1].delay_s = world[2].delay_s = 0.65
    calls = (0, 0, {}), (0.7, 1, {"timeout_s": timeout_s}), (0.8, 2, {})
    assert await add_all(world, *calls) == [1, outcome, total]


async def test_a_deadline_during_the_write_leaves_the_outcome_unknown(world, autojump_clock):
    def slow_down():
        world[1].delay_s = world[2].delay_s = 0.9

    world[1].delay_s = world[2].delay_s = 0.1
    world.timers.set(0.25, slow_down)  # The second round is reading.
    calls = (0, 0, {}), (0.1, 1, {"timeout_s": 0.6}), (0.15, 2, {})
    assert await add_all(world, *calls) == [1, "unknown", 3]


@pytest.mark.parametrize(
    ("lag_s", "delay_s", "large_bytes", "rounds"),
    [(0, 0.4, 10_000, 10), (0.05, 0.4, 10_000, 2), (0, 0.004, 10_000, 2), (0, 0.4, 1, 2)],
    ids=["distant", "busy", "near", "large"],
)
async def test_rounds_overlap_only_while_they_wait_for_the_network(
    world, autojump_clock, monkeypatch, lag_s, delay_s, large_bytes, rounds
):
    monkeypatch.setattr(changes, "LARGE_RECORD_BYTES", large_bytes)
    await add_all(world, (0, 99, {}))
    world.lag_s = lag_s
    world[1].delay_s = world[2].delay_s = delay_s
    calls = [(lane * delay_s / 10, lane, {}) for lane in range(10)]
    assert await add_all(world, *calls) == list(range(2, 12))
    assert len(world.peers.of(ReplicaPut)) == 2 * (1 + rounds)


async def test_a_burst_does_not_wait_for_distant_replicas(world, key, autojump_clock, monkeypatch):
    monkeypatch.setattr(changes, "CHANGES_MAX", 2)
    world.lag_s = 0
    world[1].delay_s = world[2].delay_s = 0.4
    began_s = trio.current_time()
    assert [each.amount for each in await add_to(world, [key] * 10)] == list(range(1, 11))
    assert trio.current_time() - began_s < 1


async def test_waiting_changes_restart_if_their_replicas_move(
    world, key, autojump_clock, monkeypatch
):
    monkeypatch.setattr(changes, "CHANGES_MAX", 1)
    owners = list(world.view.placement.ring.owners)
    moved = world.view_of(owners[1:] + owners[:1])
    world.timers.set(0.025, lambda: setattr(world, "view", moved))  # The first round is writing.
    _, second = await add_to(world, [key] * 2)
    assert (type(second), second.outcome) == (PlacementChanged, "not_applied")


def set_distance(sim, one_way_s):
    names = [host.name for host in sim.hosts]
    sim.network.slow({(a, b): one_way_s for a in names for b in names if a != b})


@pytest.mark.slow
@pytest.mark.parametrize("of_bucket", [False, True], ids=["own ttl", "bucket's ttl"])
def test_a_ttl_counts_from_the_write(of_bucket):
    async def main(sim):
        if of_bucket:
            await sim.store.admin.set_bucket("b", ttl=0.3)
            await trio.sleep(2)
        set_distance(sim, 0.25)  # The read alone takes longer than the TTL.
        counter = sim.store.bucket("b").counter("c")
        amounts = []

        async def add():
            amounts.append(await (counter.add(1) if of_bucket else counter.add(1, ttl=0.3)))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(add)
                await trio.sleep(0.05)
        assert amounts == [1, 2, 3]
        assert await counter.value() == 0

    Simulation(seed=1, nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_a_change_without_a_timeout_ends_if_its_attempt_is_lost():
    async def main(sim):
        async def restart_all():
            await trio.sleep(0.05)  # The coordinator is reading.
            for number in (1, 2, 3):
                sim.crash(number)
            await trio.sleep(1)
            for number in (1, 2, 3):
                sim.restart(number)

        counter = sim.store.bucket("b").counter("c")
        await counter.add(1)
        set_distance(sim, 0.05)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(restart_all)
            with trio.fail_after(30), pytest.raises(DynamoError) as raised:
                await counter.add(1, timeout=math.inf)
        assert (raised.value.outcome, await counter.value()) == ("unknown", 1)

    Simulation(seed=1, nodes=3, partitions=4).run(main)


async def test_a_node_that_is_cut_off_applies_nothing_and_recovers(world, autojump_clock):
    world[1].is_silent = world[2].is_silent = True
    assert await add_all(world, *((lane, lane, {}) for lane in range(5))) == ["not_applied"] * 5
    world[1].is_silent = world[2].is_silent = False
    assert await add_all(world, (0, 9, {})) == [1]


async def test_keys_share_their_messages_unless_they_are_large(world, autojump_clock, monkeypatch):
    keys = [b"b\0%d" % number for number in range(10)]
    await add_to(world, keys)
    kinds = [type(each.message) for each in world.peers.asked]
    assert kinds == [ReplicaGets] * 2 + [ReplicaPuts] * 2
    await world.settle()
    # A scripted replica would return one record for all keys.
    monkeypatch.setattr(type(world[1]), "_merge", lambda *args: None)
    world[1].record = world[2].record = None
    monkeypatch.setattr(changes, "LARGE_RECORD_BYTES", 1)
    monkeypatch.setattr(changes, "LARGE_BYTES_MAX", 1)
    assert [each.amount for each in await add_to(world, keys)] == [2] * 10
    assert len({each.at_s for each in world.peers.of(ReplicaPut)}) == 10


async def test_many_rounds_can_fail_immediately(world, key, autojump_clock, monkeypatch):
    monkeypatch.setattr(changes, "CHANGES_MAX", 1)
    world[1].delay_s = world[2].delay_s = 0
    await world.put()
    assert {type(each) for each in await add_to(world, [key] * 150)} == {WrongState}


def test_a_change_with_little_time_still_uses_fallbacks():
    async def main(sim):
        await sim.store.bucket("b").counter("c").add(1)
        view, key = sim.nodes[1].view, b"b\0c"
        primaries = view.route(view.partition_of(key)).primaries
        first, *others = [int(view.name_of(each)[1:]) for each in primaries]
        for number in others:
            sim.pause(number)
        change = encode_change(Operation(amounts={"": 1}))
        put = Put(key, change, b"", b"1" * 16, 0, Quorum(), 0, data_type="counter")
        assert (await sim.nodes[first].requests.ask(put, timeout_s=1)).amount == 2

    Simulation(2, 5, partitions=8).run(main)
