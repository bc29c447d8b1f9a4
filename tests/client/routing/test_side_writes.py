"""A retry of a transaction or an update never repeats the write that has caused its conflict."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress

import pytest
import trio

import dynamo_py
from dynamo_py import ConditionFailed, WrongState, aio, sync
from dynamo_py.testing import Simulation

PLENTY_S = 60.0
CHANGES = {
    "transaction": lambda store, b: store.transaction(lambda tx: tx.write(b, "a", 2)),
    "deep": lambda store, b: store.transaction(lambda _: CHANGES["transaction"](store, b)),
    "update": lambda _, b: b.update("a", lambda number: number + 1),
    "in an update": lambda _, b: b.update("other", lambda _: bool(b.overwrite("a", 2))),
    "put": lambda _, b: b.put("a", 2, context=b.get("a").context),
    "delete": lambda _, b: b.delete("a"),
    "bulk": lambda _, b: b.overwrite_many({"a": 2, "other": 2}),
    "scan": lambda _, b: b.delete_many(b.scan()),
    "drop": lambda store, b: store.admin.drop_bucket(b.name),
    "create": lambda _, b: b.put("missing", 1, if_absent=True),
    "counter": lambda _, b: b.counter("missing").add(1),
}


@pytest.fixture(scope="module")
def store(address):
    with sync.connect(address, codec="json") as store:
        yield store


@pytest.fixture
def bucket(store, name):
    bucket = store.bucket(f"strong/{name}")
    bucket.overwrite("a", 1)
    return bucket


def check_refused(store, bucket, change, ending="write"):
    runs = []

    def function(tx):
        runs.append(tx.read_many(bucket, ["a", "missing"]))
        change()
        if ending == "raise":
            raise LookupError
        if ending == "write":
            tx.write(bucket, "order", 1)

    with pytest.raises(WrongState, match="has itself changed") as raised:
        store.transaction(function, timeout=PLENTY_S)
    assert (len(runs), raised.value.retryable, raised.value.outcome) == (1, False, "unknown")
    assert not bucket.get("order").exists


@pytest.mark.parametrize("kind", CHANGES)
def test_a_function_that_changes_its_own_read_runs_once(store, bucket, kind):
    check_refused(store, bucket, lambda: CHANGES[kind](store, bucket))


@pytest.mark.parametrize("ending", ["write", "read", "raise"])
def test_the_end_of_the_function_does_not_matter(store, bucket, ending):
    check_refused(store, bucket, lambda: bucket.overwrite("a", 2), ending)


@pytest.mark.parametrize("repeats", [False, True])
def test_another_store_may_cause_one_conflict(store, bucket, address, repeats):
    def function(tx):
        tx.write(bucket, "order", tx.read(bucket, "a"))
        if repeats or tx.read(bucket, "a") == 1:
            other.bucket(bucket.name).update("a", lambda number: number + 1)

    expected = pytest.raises(WrongState, match="has itself changed") if repeats else nullcontext()
    with sync.connect(address, codec="json") as other, expected:
        store.transaction(function, timeout=PLENTY_S)
    assert (bucket.get("a").one(), bucket.get("order").exists) == (2, not repeats)


def test_a_retry_may_not_change_another_read_through_another_store(store, bucket, address):
    def take_a_seat(tx):
        free = [seat for seat, owner in tx.read_many(bucket, list("xyz")).items() if not owner]
        other.bucket(bucket.name).put(free[0], 1, if_absent=True)
        tx.write(bucket, "order", 1)

    with sync.connect(address, codec="json") as other, pytest.raises(WrongState, match="itself"):
        store.transaction(take_a_seat, timeout=PLENTY_S)
    assert sorted(bucket.scan()) == ["a", "x"]


def test_a_timeout_does_not_hide_the_functions_own_change():
    async def main(sim):
        bucket = sim.store.bucket("strong/a", codec="json")

        async def function(tx):
            tx.write(bucket, "order", await tx.read(bucket, "a", 0))
            await bucket.overwrite("a", 1)
            await trio.sleep(1)

        with pytest.raises(WrongState, match="has itself changed"):
            await sim.store.transaction(function, timeout=1)

    Simulation(nodes=1, partitions=4).run(main)


def test_a_change_without_a_conflict_does_not_hide_the_functions_error(store, bucket):
    def function(tx):
        bucket.overwrite("a", tx.read(bucket, "a") + 1)
        raise LookupError

    with pytest.raises(LookupError):
        store.transaction(function, timeout=PLENTY_S)
    assert bucket.get("a").one() == 2


def test_other_nested_calls_keep_working(store, bucket, dynamo_store):
    def function(tx):
        bucket.overwrite("a", 2)
        tx.write(bucket, "order", tx.read(bucket, "a"))
        store.transaction(lambda inner: inner.write(bucket, "copy", inner.read(bucket, "a")))
        bucket.update("a", lambda _: dynamo_py.UNCHANGED)
        bucket.expire("a", 1000)
        with suppress(ConditionFailed):
            bucket.put("a", 3, if_absent=True)
        dynamo_store.bucket(bucket.name).overwrite("a", b"in another cluster")

    store.transaction(function, timeout=PLENTY_S)
    assert bucket.get("order").one() == bucket.get("copy").one() == 2


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("client", [dynamo_py, aio])
def test_a_change_by_a_child_task_counts(client, is_embedded, address, name):
    async def main():
        async def function(tx):
            tx.write(bucket, "order", await tx.read(bucket, "a", 0))
            await store.low_level.requests.in_parallel(lambda: bucket.overwrite("a", 1), 2)

        async with client.open_node(None) if is_embedded else client.connect(address) as opened:
            store = opened.store if is_embedded else opened
            bucket = store.bucket(f"strong/{name}", codec="json")
            with pytest.raises(WrongState, match="has itself changed"):
                await store.transaction(function, timeout=PLENTY_S)

    asyncio.run(main()) if client is aio else trio.run(main)


@pytest.mark.parametrize("joins", [False, True])
def test_the_updates_of_other_tasks_count_only_if_the_function_shares_their_write(joins):
    async def main(sim):
        bucket, has_read, runs = sim.store.bucket("strong/a", codec="json"), trio.Event(), []

        async def add():
            await has_read.wait()
            await bucket.update("a", lambda number: (number or 0) + 1)

        async def function(tx):
            runs.append(await tx.read(bucket, "a", 0))
            has_read.set()
            await trio.sleep(1e-6)  # The other task's update starts first, so it sends the write.
            if joins:
                await add()
            await trio.sleep(0.1)
            tx.write(bucket, "order", 1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add)
            with pytest.raises(WrongState) if joins else nullcontext():
                await sim.store.transaction(function)
        assert runs == ([0] if joins else [0, 1])

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("kind", ["", "strong/"])
def test_an_update_never_repeats_a_change_of_its_key_by_its_function(store, name, kind):
    def change(number):
        bucket.update("a", lambda inner: (inner or 0) + 1)
        return 100

    bucket = store.bucket(kind + name)
    with pytest.raises(WrongState, match="has itself changed") as raised:
        bucket.update("a", change, timeout=PLENTY_S)
    assert (bucket.get("a").one(), raised.value.outcome) == (1, "unknown")
