"""A write is applied at most once, however late one of its attempts arrives."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from itertools import count

import pytest
import trio

from dynamo_py.causality import Record, decode_record
from dynamo_py.causality.attempts import ATTEMPTS_MAX
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.attempts import as_attempt
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import ConditionFailed, DynamoError, WriteExpired
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.requests.strong.receipts import FEW_RECEIPTS
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing import Simulation
from dynamo_py.testing.scenarios import testbed
from dynamo_py.testing.scenarios.members import replace_all_nodes
from dynamo_py.wire.keys import routing_key
from dynamo_py.wire.messages import Message

SHOP = "strong/shop"
MANY = 3 * ATTEMPTS_MAX
"""More writes than the recent attempts that a record remembers."""
IDLE_S = 60.0
"""After this time, a node underestimates how long a request has waited in its socket."""
LATE_S = 3.0
AHEAD_MS = 4500
"""Nodes still admit a write id whose time is this far ahead."""

Retry = Callable[[Store], Awaitable[Message]]


def simulate(main, **settings) -> None:
    Simulation(**{"nodes": 3, "partitions": 4, **settings}).run(main)


def embedded(sim: Simulation, node: int) -> Store:
    """A store that writes through `Node.writes`, as the HTTP interface does."""
    return Store(EmbeddedRequests(sim.nodes[node]))


def key_of(sim: Simulation, node: int) -> str:
    """A key of `SHOP` that ``node`` coordinates."""
    view = sim.nodes[node].view
    return next(
        key
        for key in map(str, count())
        if view.route(view.partition_of(routing_key(SHOP, key))).primaries[0] == view.me
    )


def copies_of(sim: Simulation, bucket: str, key: str) -> list[Record]:
    stored = routing_key(bucket, key)
    rows = (node.replica.get(node.view.partition_of(stored), stored) for node in sim.nodes.values())
    return [decode_record(row) for row in rows if row is not None]


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.1)


async def with_retry(store: Store, write: Callable[[], Awaitable[object]]) -> Retry:
    """Make a write, and return a function that sends a second attempt of it through any store."""
    requests, sent, began_s = store._requests, [], trio.current_time()

    usual = requests.ask

    async def ask(message: Message, *, timeout_s: float) -> Message:
        requests.ask = usual
        sent.append(message)
        return await requests.ask(message, timeout_s=timeout_s)

    def retry(through: Store) -> Awaitable[Message]:
        attempt = as_attempt(sent[0], 1, trio.current_time() - began_s)
        return through._requests.ask(attempt, timeout_s=5.0)

    requests.ask = ask
    await write()
    return retry


# --- retries after other writes -----------------------------------------------------------------


@pytest.mark.parametrize("is_embedded", [False, True], ids=["client", "embedded"])
def test_each_addition_counts_once_although_its_coordinator_crashes(is_embedded: bool) -> None:
    async def main(sim: Simulation) -> None:
        store = embedded(sim, 2) if is_embedded else sim.store
        counter, numbers = store.bucket(SHOP).counter(key_of(sim, 1)), []

        async def add() -> None:
            numbers.append(await counter.add(1))

        await counter.add(0)
        # The others accept the additions, but the coordinator answers none of them.
        sim.nodes[1].coordinators.strong._on_decided = lambda *arguments: None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_parallel, add, MANY)
            await trio.sleep(0.1)
            assert not numbers
            sim.crash(1)
        assert sorted(numbers) == list(range(1, MANY + 1))
        assert await counter.value() == MANY

    simulate(main)


@pytest.mark.slow
def test_a_retried_addition_gets_its_first_answer_after_many_other_additions() -> None:
    async def main(sim: Simulation) -> None:
        counter = sim.store.bucket(SHOP).counter("orders")
        async with sim.client("ann") as ann:
            retry = await with_retry(ann, lambda: ann.bucket(SHOP).counter("orders").add(7))
            for _ in range(MANY):
                await counter.add(1)
            assert (await retry(ann)).amount == 7
        assert await counter.value() == 7 + MANY

    simulate(main)


@pytest.mark.slow
def test_a_retry_that_a_cut_off_node_has_kept_does_not_undo_a_delete() -> None:
    """In an ordinary bucket, both sides of a split store one attempt of the same put."""

    async def main(sim: Simulation) -> None:
        explained = await sim.store.admin.explain("carts", "ann")
        first, second, third = (int(name[1:]) for name in explained.primaries)
        fallbacks = sim.nodes.keys() - {first, second, third}
        sim.split([first, second], [third, *fallbacks])
        await until(lambda: len(sim.nodes[third].view.up) == 3)
        await until(lambda: len(sim.nodes[first].view.up) == 2)
        ann, carts = embedded(sim, first), embedded(sim, second).bucket("carts")
        retry = await with_retry(ann, lambda: ann.bucket("carts").put("ann", b"pears"))
        await retry(embedded(sim, third))
        for number in range(MANY):
            await carts.put("ann", b"%d" % number, context=await carts.get("ann"))
        await carts.delete("ann", context=await carts.get("ann"))
        assert (await embedded(sim, third).bucket("carts").get("ann")).values == (b"pears",)
        sim.heal()
        await sim.wait_converged()
        assert (await carts.get("ann", r="all")).values == ()

    simulate(main, nodes=5, partitions=8)


# --- first attempts that arrive late ------------------------------------------------------------


@pytest.fixture
def unmeasured_delays(monkeypatch) -> None:
    """Nodes do not notice that a request has waited in a socket, as after a long idle time."""
    monkeypatch.setattr(TransitDelay, "delay_ms", lambda *arguments: 0.0)


def pause(sim: Simulation, writer: Store, *, ahead_ms: int) -> None:
    """Pause node 1. If the writer's clock is ahead, its write ids do not look late afterwards."""
    sim.pause(1)
    writer._requests.writes.lanes.observe_time(sim.host(2).clock.wall_ms() + ahead_ms)


async def resume(sim: Simulation) -> None:
    """Resume node 1, and let it execute the requests that have waited for it."""
    sim.resume(1)
    await trio.sleep(LATE_S)


late_cases = pytest.mark.parametrize(
    ("ahead_ms", "is_embedded"),
    [(0, False), (AHEAD_MS, False), (AHEAD_MS, True)],
    ids=["correct clock", "clock ahead", "clock ahead, embedded"],
)


@pytest.mark.slow
@late_cases
@pytest.mark.usefixtures("unmeasured_delays")
def test_a_refused_put_is_not_applied_when_its_first_attempt_arrives(ahead_ms, is_embedded) -> None:
    async def main(sim: Simulation) -> None:
        seats, key = embedded(sim, 3).bucket(SHOP), key_of(sim, 1)
        writer = embedded(sim, 2) if is_embedded else sim.store
        await writer.bucket(SHOP).put(key, b"ann")
        pause(sim, writer, ahead_ms=ahead_ms)
        with pytest.raises(ConditionFailed) as refused:
            await writer.bucket(SHOP).put(key, b"bob", if_absent=True)
        assert refused.value.outcome == "not_applied"
        await seats.delete(key)
        await resume(sim)
        assert not await seats.get(key)

    simulate(main)


@pytest.mark.slow
@late_cases
@pytest.mark.usefixtures("unmeasured_delays")
def test_a_put_that_the_next_get_does_not_show_is_never_applied(ahead_ms, is_embedded) -> None:
    async def main(sim: Simulation) -> None:
        writer = embedded(sim, 2) if is_embedded else sim.store
        seats, key = writer.bucket(SHOP), key_of(sim, 1)
        await seats.put(key, b"old")
        pause(sim, writer, ahead_ms=ahead_ms)
        with pytest.raises(DynamoError) as failed:
            await seats.overwrite(key, b"new", timeout=0.3)
        assert failed.value.outcome == "unknown"
        assert (await seats.get(key)).one() == b"old"
        await resume(sim)
        assert (await seats.get(key)).one() == b"old"

    simulate(main)


@pytest.mark.slow
def test_a_node_with_a_correct_clock_refuses_a_put_whose_client_has_given_up() -> None:
    """That client sends nothing more, so no receipt makes its put void."""

    async def main(sim: Simulation) -> None:
        seats, key = embedded(sim, 3).bucket(SHOP), key_of(sim, 1)
        await sim.store.bucket(SHOP).put(key, b"old")
        await trio.sleep(IDLE_S)
        sim.pause(1)
        with pytest.raises(DynamoError):
            await sim.store.bucket(SHOP).overwrite(key, b"new", timeout=0.3)
        assert (await seats.get(key)).one() == b"old"
        await resume(sim)
        assert (await seats.get(key)).one() == b"old"

    simulate(main)


# --- retries whose receipt is gone --------------------------------------------------------------


async def check_too_old(sim: Simulation, retry: Retry) -> None:
    async with sim.client("late") as store:
        with pytest.raises(WriteExpired):
            await retry(store)


async def keep_nodes(sim: Simulation) -> None:
    pass


async def restart_nodes(sim: Simulation) -> None:
    for node in sim.nodes:
        sim.crash(node, lose="all")
        sim.restart(node)
    await sim.wait_converged()


async def replace_nodes(sim: Simulation) -> None:
    await replace_all_nodes(testbed.Testbed(sim, random.Random(1), lambda text: None))


@pytest.mark.slow
@pytest.mark.parametrize("change", [keep_nodes, restart_nodes, replace_nodes])
def test_a_retried_put_is_refused_after_the_tombstone_of_its_key_was_collected(change) -> None:
    async def main(sim: Simulation) -> None:
        async with sim.client("ann") as ann:
            retry = await with_retry(ann, lambda: ann.bucket(SHOP).put("12A", b"ann"))
        await sim.store.bucket(SHOP).delete("12A")
        await until(lambda: not copies_of(sim, SHOP, "12A"))
        await change(sim)
        await check_too_old(sim, retry)
        async with sim.client("bob") as bob:
            await bob.bucket(SHOP).put("12A", b"bob", if_absent=True)

    simulate(main, forget_after_s=1.0)


@pytest.mark.slow
def test_a_retried_addition_is_refused_after_its_receipt_was_collected() -> None:
    async def main(sim: Simulation) -> None:
        counter = sim.store.bucket(SHOP).counter("orders")
        async with sim.client("ann") as ann:
            retry = await with_retry(ann, lambda: ann.bucket(SHOP).counter("orders").add(1))
        for _ in range(MANY):
            await counter.add(1)
        await until(lambda: not any(each.retired for each in copies_of(sim, SHOP, "orders")))
        await check_too_old(sim, retry)
        assert await counter.add(1) == MANY + 2

    simulate(main, forget_after_s=1.0)


def test_a_retried_addition_is_refused_after_a_busy_key_has_evicted_its_receipt(
    monkeypatch,
) -> None:
    monkeypatch.setattr("dynamo_py.requests.strong.receipts.RECEIPTS_MAX", FEW_RECEIPTS)

    async def main(sim: Simulation) -> None:
        counter = sim.store.bucket(SHOP).counter("orders")
        async with sim.client("ann") as ann:
            retry = await with_retry(ann, lambda: ann.bucket(SHOP).counter("orders").add(1))
        await in_parallel(lambda: counter.add(1), MANY)
        await trio.sleep(0.1)  # Until all have heard that the additions were chosen.
        assert all(len(each.retired) < MANY for each in copies_of(sim, SHOP, "orders"))
        await check_too_old(sim, retry)
        assert await counter.add(1) == MANY + 2

    simulate(main)
