"""Record numbers keep rising when promises move or are lost, and a ballot settles on one node."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial
from itertools import combinations

import pytest
import trio

from dynamo_py import Store
from dynamo_py.causality import decode_context
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.requests.coordinator.retries import OtherCoordinator
from dynamo_py.requests.strong.ballots import ballot_of
from dynamo_py.requests.strong.coordinator import SETTLE_S
from dynamo_py.requests.strong.rivals import PROBE_S, YIELD_S
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.testing import Simulation
from dynamo_py.testing.scenarios import testbed
from dynamo_py.testing.scenarios.members import replace_all_nodes
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.locks import LOCKS

SEATS = "strong/seats"
PARTITIONS = 4
FAR_S = 0.04
"""The latency of a distant node in each direction."""


def simulate(main, **settings) -> None:
    Simulation(nodes=3, partitions=PARTITIONS, **settings).run(main)


async def restart_all(sim: Simulation) -> None:
    for node in sim.nodes:
        sim.crash(node)
        sim.restart(node)
    await sim.wait_converged()


async def until_collected(sim: Simulation, bucket: str, key: str) -> None:
    stored = routing_key(bucket, key)
    partition = sim.nodes[1].view.partition_of(stored)
    with trio.fail_after(60):
        while any(node.replica.get(partition, stored) for node in sim.nodes.values()):  # noqa: ASYNC110
            await trio.sleep(0.1)


async def coordinator_of(sim: Simulation, bucket: str, key: str) -> int:
    return int((await sim.store.admin.explain(bucket, key)).coordinator[1:])


async def lose_all_promises(sim: Simulation) -> None:
    """Leave only the records, as a move to new machines under release 0.2 does."""
    await trio.sleep(2 * SETTLE_S)  # Until all proposals have become records.
    for node in sim.nodes.values():
        rows = [RowChange(Space.META, at, b"ballot", None) for at in range(PARTITIONS)]
        node.copies.store.submit(rows, lambda error: None, durable=True)
        await node.committer.drain()
    await restart_all(sim)
    promised = (node.proposals.promised for node in sim.nodes.values())
    assert not any(each(at).ballot for each in promised for at in range(PARTITIONS))


@pytest.mark.slow
@pytest.mark.parametrize("is_read_first", [False, True], ids=["put", "get and put"])
@pytest.mark.parametrize(
    ("restarts", "skipped"),
    [(2, 0), (0, 0), (0, 10**6)],
    ids=["higher ballot", "same ballot, lower count", "same ballot, higher count"],
)
def test_a_put_replaces_a_record_that_has_outlived_its_promises(
    restarts: int, skipped: int, is_read_first: bool
) -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        await seats.put("12A", b"first")
        for _ in range(restarts):  # Each restart raises the ballot.
            await restart_all(sim)
            await seats.overwrite("12A", b"first")
        coordinator = sim.nodes[await coordinator_of(sim, SEATS, "12A")]
        (term,) = coordinator.coordinators.strong.terms._terms.values()
        term.proposer._last += skipped  # As if its partition had been very busy.
        second = await seats.overwrite("12A", b"second")
        number = decode_context(second.context.data).vector.number
        assert ballot_of(number) > 1 if restarts else ballot_of(number) == 1
        await lose_all_promises(sim)
        if is_read_first:
            assert (await seats.get("12A")).values == (b"second",)
        third = await seats.put("12A", b"third", context=second)
        assert decode_context(third.context.data).vector.number > number
        await restart_all(sim)
        assert (await seats.get("12A")).values == (b"third",)

    simulate(main)


@pytest.mark.slow
def test_fencing_tokens_rise_after_a_cluster_without_records_has_moved() -> None:
    async def token(sim: Simulation, client: str) -> int:
        async with sim.client(client) as store, store.lock("job") as lease:
            return lease.token

    async def main(sim: Simulation) -> None:
        await token(sim, "first")
        await restart_all(sim)  # The next ballot is higher than the first one of a new node.
        before = await token(sim, "second")
        await until_collected(sim, LOCKS, "job")
        # Otherwise only a bootstrap that happens to ask a leaving node would copy the promise.
        assert not all(node.background._may_skip_transfers() for node in sim.nodes.values())
        await replace_all_nodes(testbed.Testbed(sim, random.Random(1), lambda text: None))
        assert await token(sim, "third") > before

    simulate(main, forget_after_s=1.0)


@pytest.mark.slow
def test_a_context_that_saw_no_value_matches_exactly_when_there_is_no_value() -> None:
    async def main(sim: Simulation) -> None:
        seats = sim.store.bucket(SEATS)
        missing = await seats.get("12A")
        await seats.put("12A", b"ann")
        await seats.delete("12A")
        deleted = await seats.get("12A")
        await until_collected(sim, SEATS, "12A")
        for seen in (deleted, missing, deleted):
            await seats.put("12A", b"bob", context=seen)
            with pytest.raises(ConditionFailed):
                await seats.put("12A", b"eve", context=seen)
            await seats.delete("12A")

    simulate(main, forget_after_s=1.0)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [2.5, 5.0])
def test_throughput_recovers_after_a_distant_coordinator_was_paused(pause_s: float) -> None:
    """After the shorter pause, the node resumes while the others are still taking over."""
    clients, window_s = 20, 5.0

    async def main(sim: Simulation) -> None:
        coordinator = await coordinator_of(sim, SEATS, "12A")
        for link in (1, 2), (1, 3), (2, 3):
            sim.slow(link, delay_s=FAR_S)
        paused_s = sim.now + 2 + window_s
        recovered_s = paused_s + pause_s + window_s
        numbers, stored_s, ballots = iter(range(clients)), [], set()

        async def write() -> None:
            number = next(numbers)
            async with sim.client(f"client{number}") as store:
                await trio.sleep(number / clients)
                while sim.now < recovered_s + window_s:
                    with suppress(DynamoError):
                        stored = await store.bucket(SEATS).overwrite("12A", b"value")
                        stored_s.append(sim.now)
                        ballots.add(ballot_of(decode_context(stored.context.data).vector.number))
                    await trio.sleep(0.5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_parallel, write, clients)
            await trio.sleep_until(paused_s)
            sim.pause(coordinator)
            await trio.sleep(pause_s)
            sim.resume(coordinator)
        before = sum(paused_s - window_s <= each < paused_s for each in stored_s)
        after = sum(recovered_s <= each < recovered_s + window_s for each in stored_s)
        assert after >= 0.9 * before > clients * window_s
        assert max(ballots) < clients, "ballots are asked for by nodes, not by requests"

    simulate(main)


def test_a_node_takes_no_ballot_from_an_earlier_primary_that_is_coordinating() -> None:
    async def main(sim: Simulation) -> None:
        first = await coordinator_of(sim, SEATS, "12A")
        other = sim.nodes[first % 3 + 1]
        partition = other.view.partition_of(routing_key(SEATS, "12A"))
        hold = partial(other.coordinators.strong.terms.hold, partition, unable=())
        await sim.store.bucket(SEATS).put("12A", b"ann")
        with pytest.raises(OtherCoordinator):
            await hold(deadline=sim.now + 1)
        await trio.sleep(YIELD_S + 0.1)
        await hold(deadline=sim.now + 1)

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.8, 1.4])
def test_a_first_primary_with_very_slow_links_leaves_its_keys_to_the_others(delay_s: float) -> None:
    async def main(sim: Simulation) -> None:
        counter = sim.store.bucket(SEATS).counter("orders")
        await counter.add(0)
        sim.slow(await coordinator_of(sim, SEATS, "orders"), delay_s=delay_s)
        assert [await counter.add(1) for _ in range(15)] == list(range(1, 16))

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 3])
def test_an_unused_partition_gets_a_coordinator_while_all_links_are_slow(nodes: int) -> None:
    async def main(sim: Simulation) -> None:
        seats, view = sim.store.bucket(SEATS), sim.nodes[1].view
        keys = {view.partition_of(routing_key(SEATS, str(n))): str(n) for n in range(50)}
        unused = keys.pop(0)

        async def add_steadily(key: str) -> None:
            while True:
                await seats.counter(key).add(1)
                await trio.sleep(YIELD_S / 4)

        async with trio.open_nursery() as nursery:
            for key in keys.values():
                nursery.start_soon(add_steadily, key)
            await trio.sleep(1)
            for link in combinations(sim.nodes, 2):
                sim.slow(link, delay_s=0.6 * PROBE_S)
            await trio.sleep(2 * PROBE_S)
            assert await seats.counter(unused).add(1, timeout=10) == 1
            nursery.cancel_scope.cancel()

    Simulation(nodes=nodes, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_node_that_cannot_reach_the_coordinator_gets_there_through_another_primary() -> None:
    async def main(sim: Simulation) -> None:
        view = sim.nodes[1].view
        primaries = view.route(view.partition_of(routing_key(SEATS, "orders"))).primaries
        (entry,) = (node for node in sim.nodes.values() if node.view.me not in primaries)
        names = view.name_of(primaries[0]), view.name_of(entry.view.me)
        sim.network.block([names, names[::-1]])
        # Like an HTTP client, an embedded store asks only its own node.
        stores = [sim.store, Store(EmbeddedRequests(entry))] * 3
        added = [await store.bucket(SEATS).counter("orders").add(1) for store in stores]
        assert added == [1, 2, 3, 4, 5, 6]

    Simulation(nodes=4, partitions=PARTITIONS).run(main)


@pytest.mark.slow
def test_a_slow_first_primary_forwards_its_own_calls_to_the_holder_of_the_ballot() -> None:
    """An embedded store, like the HTTP server, cannot turn to another node."""

    async def main(sim: Simulation) -> None:
        counter = sim.store.bucket(SEATS).counter("orders")
        first = await coordinator_of(sim, SEATS, "orders")
        await counter.add(0)
        sim.slow(first, delay_s=0.8)
        assert [await counter.add(1) for _ in range(3)] == [1, 2, 3]
        embedded = Store(EmbeddedRequests(sim.nodes[first]))
        assert await embedded.bucket(SEATS).counter("orders").add(1) == 4

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize(("delay_s", "timeout_s"), [(0.27, 5), (0.6, 30)])
def test_own_calls_of_every_node_succeed_if_all_links_are_slow(delay_s, timeout_s) -> None:
    """Forwarding a call and one round of consensus take longer than `FORWARD_S` together."""

    async def main(sim: Simulation) -> None:
        await sim.store.bucket(SEATS).counter("orders").add(0)
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=delay_s)
        for number, node in enumerate(sim.nodes.values(), 1):
            counter = Store(EmbeddedRequests(node)).bucket(SEATS).counter("orders")
            assert await counter.add(1, timeout=timeout_s) == number
            with trio.move_on_after(0.1):  # The next call has to settle this one first.
                await counter.add(0)
            assert await counter.add(0, timeout=timeout_s) == number
            assert await counter.value(timeout=timeout_s) == number

    Simulation(nodes=4, partitions=8).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_known_as_slow", [False, True])
def test_own_calls_stop_waiting_for_a_slow_coordinator_once_it_is_down(is_known_as_slow) -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.bucket(SEATS).counter("orders").add(0)
        first = await coordinator_of(sim, SEATS, "orders")
        others = [Store(EmbeddedRequests(node)) for k, node in sim.nodes.items() if k != first]
        counters = [store.bucket(SEATS).counter("orders") for store in others]
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=0.3)
        for counter in counters if is_known_as_slow else ():
            await counter.add(0)
        sim.pause(first)
        async with trio.open_nursery() as nursery:
            for counter in counters:
                nursery.start_soon(partial(counter.add, 1, timeout=12))
        assert await counters[0].value(timeout=12) == len(counters)

    Simulation(nodes=3, partitions=8).run(main)


@pytest.mark.slow
def test_a_distant_replica_causes_no_new_ballots() -> None:
    async def main(sim: Simulation) -> None:
        sim.slow(await coordinator_of(sim, LOCKS, "job") % 3 + 1, delay_s=FAR_S)
        ballots = set()
        for _ in range(25):
            async with sim.store.lock("job") as lease:
                ballots.add(ballot_of(lease.token))
            await trio.sleep(0.2)
        assert len(ballots) == 1

    simulate(main)
