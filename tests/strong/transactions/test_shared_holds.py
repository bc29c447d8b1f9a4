"""Readers share a key, and neither its readers nor its writers starve."""

from __future__ import annotations

from functools import partial
from itertools import combinations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.causality import EMPTY, encode_record
from dynamo_py.causality.intents import Intent, encode_entries, stored_readers
from dynamo_py.requests.strong.transactions import sharing
from dynamo_py.requests.strong.transactions.steps import StepRunner
from dynamo_py.testing import Simulation
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_SHARED_HOLDS
from simulated_regions import eventually

pytestmark = pytest.mark.slow

BUCKET, TAX = "strong/b", b"strong/b\0tax"
OLDER = LEVEL_WITH_SHARED_HOLDS - 1
SEED, DELAY_S = 1, 0.025


def bucket_of(store):
    return store.bucket(BUCKET, codec="json")


def simulate(main, nodes=3):
    async def with_slow_links(sim):
        await bucket_of(sim.store).overwrite_many(dict.fromkeys(["tax", *"abcdefghijklmxyz"], 0))
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=DELAY_S)
        async with trio.open_nursery() as nursery:
            await main(sim, nursery)
            nursery.cancel_scope.cancel()

    Simulation(seed=SEED, nodes=nodes, partitions=8).run(with_slow_links)


async def transact(store, reads, writes):
    """Store one more than the sum of ``reads`` in each of ``writes``."""

    async def function(tx):
        total = sum((await tx.read_many(bucket_of(store), list(reads), 0)).values())
        for key in writes:
            tx.write(bucket_of(store), key, total + 1)

    await store.transaction(function)


def start_loops(nursery, calls):
    """Repeat each call, and return a list with their numbers of successes."""
    counts = [0] * len(calls)

    async def loop(number):
        await trio.sleep(number * 0.037)
        while True:
            await calls[number]()
            counts[number] += 1

    for number in range(len(calls)):
        nursery.start_soon(loop, number)
    return counts


def readers(sim, count):
    return [partial(transact, sim.store, ["tax"], [f"order{n}"]) for n in range(count)]


async def at_once(calls):
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call)


def readers_of_tax(sim):
    records = (n.proposals.newest(n.view.partition_of(TAX), TAX) for n in sim.nodes.values())
    return max(len(stored_readers(record)) for record in records)


def stall_decisions(monkeypatch):
    resumed, run = trio.Event(), StepRunner.run

    async def stalling(runner, step, deadline):
        if step.kind == "decide":
            await resumed.wait()
        await run(runner, step, deadline)

    monkeypatch.setattr(StepRunner, "run", stalling)
    return resumed


def restart_at(sim, k, level):
    sim.crash(k)
    sim.host(k).level = level
    sim.restart(k)


def switched(sim):
    return {node._storage.directory.identity.has_shared_holds for node in sim.nodes.values()}


WRITERS = {
    "put": lambda store: bucket_of(store).overwrite("tax", 1),
    "update": lambda store: bucket_of(store).update("tax", lambda tax: tax + 1),
    "anchor": lambda store: transact(store, ["tax", "b"], ["tax", "z"]),
    "held key": lambda store: transact(store, ["tax", "b"], ["a", "tax"]),
}


def test_every_kind_of_writer_gets_its_turn_beside_steady_readers():
    async def main(sim, nursery):
        start_loops(nursery, readers(sim, 8))
        for write in (*WRITERS.values(), lambda store: bucket_of(store).delete("tax")):
            await eventually(lambda: readers_of_tax(sim) >= 4, poll_s=0.01)
            with trio.fail_after(1):
                await write(sim.store)

    simulate(main)


@pytest.mark.parametrize("writer", WRITERS)
def test_readers_get_their_turn_beside_a_steady_writer(writer):
    async def main(sim, nursery):
        writes = start_loops(nursery, [partial(WRITERS[writer], sim.store)])
        await eventually(lambda: writes[0], poll_s=0.01)
        await at_once(readers(sim, 3))

    simulate(main)


@pytest.mark.parametrize("anchors", ["", "abc"], ids=["anchors", "held keys"])
@pytest.mark.parametrize("ring", ["xy", "xyz"])
def test_transactions_that_read_each_other_s_writes_do_not_deadlock(ring, anchors):
    async def main(sim, nursery):
        calls = [
            partial(transact, sim.store, ring[n - 1], key + anchors[n : n + 1])
            for n, key in enumerate(ring)
        ]
        await at_once(calls)
        assert max([(await bucket_of(sim.store).get(key)).one() for key in ring]) > 1

    simulate(main)


def test_a_writer_aborts_the_younger_reader_that_waits_for_it(monkeypatch):
    async def main(sim, nursery):
        resumed, done = stall_decisions(monkeypatch), []

        async def call(read, written):
            await transact(sim.store, [read], [written])
            done.append(written)

        for keys in ("tax", "x"), ("x", "tax"):
            nursery.start_soon(call, *keys)
            await trio.sleep(0.25)
        resumed.set()
        with trio.fail_after(0.6):
            await eventually(lambda: done == ["x"], poll_s=0.01)
        await eventually(lambda: done == ["x", "tax"])

    simulate(main)


def test_marks_are_forgotten_without_a_step_each(monkeypatch):
    kinds, run = [], StepRunner.run

    async def recording(runner, step, deadline):
        kinds.append(step.kind)
        await run(runner, step, deadline)

    async def main(sim, nursery):
        await at_once([partial(transact, sim.store, [], [f"a{n}", f"b{n}"]) for n in range(24)])
        nodes = sim.nodes.values()
        await eventually(lambda: not any(node.proposals.unfinished.by_key for node in nodes))

    monkeypatch.setattr(StepRunner, "run", recording)
    simulate(main)
    assert kinds.count("decide") == 24
    assert kinds.count("forget") <= 6


def test_more_readers_than_the_bound_all_commit(monkeypatch):
    async def main(sim, nursery):
        await at_once(readers(sim, 24))

    monkeypatch.setattr(sharing, "READERS_MAX", 3)
    simulate(main)


def test_gets_pass_read_holds_until_the_value_expires(monkeypatch):
    async def main(sim, nursery):
        bucket, resumed = bucket_of(sim.store), stall_decisions(monkeypatch)
        await bucket.overwrite("tax", 19, ttl=1)
        nursery.start_soon(at_once, readers(sim, 3))
        await eventually(lambda: readers_of_tax(sim) == 3, poll_s=0.01)
        assert (await bucket.get("tax")).one() == 19
        await trio.sleep(1)
        with trio.move_on_after(0.5):
            await bucket.get("tax")
            pytest.fail("the get has revealed an expiry that precedes the readers' commits")
        resumed.set()
        assert not (await bucket.get("tax")).exists

    simulate(main)


def test_the_sweepers_release_all_readers_after_a_power_failure(monkeypatch):
    async def main(sim, nursery):
        stall_decisions(monkeypatch)
        async with trio.open_nursery() as abandoned:
            abandoned.start_soon(at_once, readers(sim, 5))
            await eventually(lambda: readers_of_tax(sim) == 5, poll_s=0.01)
            await trio.sleep(0.1)
            abandoned.cancel_scope.cancel()
        for k in 1, 2, 3:
            restart_at(sim, k, LEVEL)
        await sim.wait_converged()
        await bucket_of(sim.store).overwrite("tax", 1)

    simulate(main)


def test_holds_are_exclusive_until_all_members_are_upgraded_and_two_readers_meet():
    async def main(sim, nursery):
        await at_once(readers(sim, 1))
        restart_at(sim, 3, OLDER)
        await sim.wait_converged()
        commits = start_loops(nursery, readers(sim, 4))
        while min(commits) < 2:
            assert readers_of_tax(sim) <= 1
            await trio.sleep(0.02)
        assert switched(sim) == {False}
        restart_at(sim, 3, LEVEL)
        await sim.wait_converged()
        await eventually(lambda: readers_of_tax(sim) > 1 and switched(sim) == {True}, poll_s=0.02)

    simulate(main)


@pytest.mark.parametrize("is_connected", [False, True])
def test_an_older_node_that_missed_the_switch_has_no_link(is_connected):
    async def main(sim, nursery):
        if is_connected:
            restart_at(sim, 3, OLDER)
            await sim.wait_converged()
            await sim.nodes[1].membership.state.decide(has_transactions=True, has_shared_holds=True)
        else:
            sim.crash(3)
            await sim.wait_converged()
            await at_once(readers(sim, 4))
            sim.host(3).level = OLDER
            sim.restart(3)
        await trio.sleep(3)
        for source, target in (1, 3), (3, 1), (2, 3), (3, 2):
            assert not sim.nodes[source].links.is_connected(sim.nodes[target].addresses["peer"])

    simulate(main)


def test_shared_holds_that_overtake_the_announcement_change_the_format():
    async def main(sim, nursery):
        replica = sim.nodes[1].replica
        for count in 1, 2:
            intents = [Intent(bytes([n]) * 16, TAX, False, b"n") for n in range(count)]
            record = encode_record(replace(EMPTY, retired=encode_entries(intents, None)))
            replica.allow_entries_of(record)
            assert switched(sim) == {count > 1}

    simulate(main, nodes=1)
