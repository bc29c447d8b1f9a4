"""`Store.transaction` in each client. tests/strong/transactions covers the protocol."""

from __future__ import annotations

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass
from functools import partial

import pytest
import trio

import dynamo_py
from dynamo_py import DELETE, aio, sync
from dynamo_py.client.routing.writes import Writes
from dynamo_py.client.transactions import Workspace
from dynamo_py.client.updates.backoff import commit_reserve_s, transaction_pause_s_max
from dynamo_py.client.updates.time_budget import CommitTimes
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
    UnreadableValue,
    WrongState,
)
from dynamo_py.testing import Simulation

PLENTY_S = 60.0


@dataclass
class Wallet:
    balance: int


@pytest.fixture(scope="module")
def store(address):
    with sync.connect(address, codec="json") as store:
        yield store


@pytest.fixture
def bucket(store, name):
    return store.bucket(f"strong/{name}")


@pytest.fixture
def transact(store):
    return partial(store.transaction, timeout=PLENTY_S)


def simulated(main) -> None:
    Simulation(nodes=3, partitions=4).run(
        lambda sim: main(sim, sim.store.bucket("strong/a", codec="json"))
    )


async def transfer(bucket, tx) -> int:
    found = await tx.read_many(bucket, ["a", "b"], 0)
    tx.write(bucket, "a", found["a"] - 1)
    tx.write(bucket, "b", found["b"] + 1)
    return await tx.read(bucket, "b")


async def check_async(store, name="a") -> None:
    bucket = store.bucket(f"strong/{name}", codec="json")
    for count in (1, 2):
        assert await store.transaction(partial(transfer, bucket), timeout=PLENTY_S) == count
    assert (await bucket.get("a")).one() == -2


def add_one(store) -> int:
    bucket = store.bucket("strong/a", codec="json")

    def add(tx):
        assert isinstance(tx, sync.Transaction)
        for key, value in tx.read_many(bucket, ["a", "b"], 0).items():
            tx.write(bucket, key, value + 1)

    store.transaction(add, timeout=PLENTY_S)
    return bucket.get("b").one()


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("client", [dynamo_py, aio])
def test_the_async_clients_commit(client, is_embedded, address, name):
    async def main():
        async with client.open_node(None) if is_embedded else client.connect(address) as opened:
            await check_async(opened.store if is_embedded else opened, name)

    asyncio.run(main()) if client is aio else trio.run(main)


def test_the_fixtures_commit(dynamo_store, dynamo_aio_store):
    asyncio.run(check_async(dynamo_aio_store))
    dynamo_store.advance_clock(86_400)
    assert add_one(dynamo_store) == 3


def test_a_shared_store_commits_before_and_after_a_takeover(tmp_path):
    opened = partial(sync.open_node, tmp_path / "data", shared=True, partitions=4)
    with opened() as first, opened() as second:
        assert (add_one(first.store), add_one(second.store)) == (1, 2)
        first.close()
        assert add_one(second.store) == 3


def test_only_the_transaction_sees_its_writes_before_the_commit(transact, bucket):
    def move(tx):
        tx.write(bucket, "b", tx.read(bucket, "a"))
        tx.read(bucket, "b").append("never written")
        tx.delete(bucket, b"a")
        assert not bucket.get("b").exists
        return tx.read_many(bucket, ["a", "b"], "gone")

    bucket.overwrite("a", [1])
    assert transact(move) == {"a": "gone", "b": [1]}
    assert (bucket.get("a").one(), bucket.get("b").one()) == (None, [1])


@pytest.mark.parametrize("missing", [0, 1, 2])
def test_an_exception_is_raised_only_for_values_that_existed_together(transact, bucket, missing):
    def fail(tx):
        first = tx.read(bucket, "a")
        if first == 1:
            Context().run(bucket.overwrite_many, {"a": 2, "b": 2})  # Like an unrelated task.
        tx.read_many(bucket, map(str, range(missing)))
        tx.write(bucket, "c", 1)
        raise ConditionFailed(f"saw {first} and {tx.read(bucket, 'b')}")

    bucket.overwrite_many({"a": 1, "b": 1})
    with pytest.raises(ConditionFailed, match="saw 2 and 2"):
        transact(fail)
    assert not bucket.get("c").exists


def test_one_missing_key_is_validated_first_and_only_two_need_holds(transact, bucket, monkeypatch):
    sent, get, commit = [], Workspace._get, Writes.commit

    def noted_get(self, keys):
        sent.append(b"".join(key[-1:] for key in keys))
        return get(self, keys)

    monkeypatch.setattr(Workspace, "_get", noted_get)
    monkeypatch.setattr(Writes, "commit", lambda *given: sent.append("holds") or commit(*given))
    bucket.overwrite_many({"a": 1, "c": 1})
    transact(lambda tx: tx.read_many(bucket, list("abc")))
    transact(lambda tx: tx.read_many(bucket, list("abd")))
    assert sent == [b"abc", b"b", b"ac", b"abd", "holds"]


def test_writes_keep_expiry_times_and_unknown_fields(store, transact, bucket):
    wallets = store.bucket(bucket.name, model=Wallet)
    kept = {"anchor": 1000, "held": 1000, "extended": 5000, "renewed": 9000}
    replaced = ["blind", "recreated"]
    bucket.overwrite_many({key: {"balance": 1, "new": 1} for key in [*kept, *replaced]}, ttl=1000)

    def change(tx):
        assert tx.read_many(wallets, [*kept, "recreated"])["held"] == Wallet(1)
        bucket.expire("extended", 5000)
        tx.write(wallets, "renewed", Wallet(0), ttl=9000)
        tx.delete(wallets, "recreated")
        for key in [*kept, *replaced]:
            tx.write(wallets, key, Wallet(2))

    transact(change)
    for key, ttl in kept.items():
        assert bucket.get(key).one() == {"balance": 2, "new": 1}
        assert bucket.ttl(key) == pytest.approx(ttl, abs=200)
    for key in replaced:
        assert (bucket.get(key).one(), bucket.ttl(key)) == ({"balance": 2}, None)


def test_a_write_uses_the_ttl_and_the_new_codec_of_its_bucket(store, address, bucket):
    with sync.connect(address) as other:
        stale = other.bucket(bucket.name)
        store.admin.set_bucket(bucket.name, codec="json", ttl=9000)
        other.transaction(lambda tx: tx.write(stale, "a", [1], ttl=1000), timeout=PLENTY_S)
        other.transaction(lambda tx: tx.write(stale, "a", tx.read(stale, "a")), timeout=PLENTY_S)
    assert bucket.ttl("a") > 8000


def test_wrong_input_says_what_to_do(store, transact, bucket, dynamo_store):
    for advice, function in {
        "name the bucket strong/": lambda tx: tx.read(store.bucket("plain"), "a"),
        "acquire the lock before": lambda tx: tx.read(store.bucket("strong/locks"), "a"),
        "from the store that runs": lambda tx: tx.read(dynamo_store.bucket("strong/a"), "a"),
        "pass the result of store.bucket": lambda tx: tx.delete("strong/a", "a"),
        "at most 64 keys": lambda tx: tx.read_many(bucket, map(str, range(65))),
        "at most 1048576 bytes": lambda tx: [tx.write(bucket, k, "x" * 600_000) for k in "ab"],
        "several keys": lambda tx: tx.read_many(bucket, "ab"),
        "a list of str": lambda tx: tx.read_many(bucket, 1),
        "use delete": lambda tx: tx.write(bucket, "a", DELETE),
        "ttl: a number": lambda tx: tx.write(bucket, "a", 1, ttl=-1),
        "needs a plain function": partial(transfer, bucket),
        "gets the transaction, not a list": [],
    }.items():
        with pytest.raises(InvalidRequest, match=advice):
            transact(function)
    assert not bucket.count()
    bucket.counter("n").add(1)
    for reader in (bucket, store.bucket(bucket.name, model=Wallet)):
        with pytest.raises(UnreadableValue, match=r"is a counter.*store a plain value"):
            transact(lambda tx, reader=reader: tx.read(reader, "n"))


def test_calls_that_do_not_exist_say_what_to_use(store, transact, bucket):
    ended = transact(lambda tx: tx)
    for call, advice in {
        "get": "use read",
        "scan": "cannot read a range",
        "find": "cannot read a range",
        "counter": "plain number",
        "snapshot": "a backup",
        "rollback": "raise",
    }.items():
        with pytest.raises(AttributeError, match=advice):
            getattr(ended, call)
    with pytest.raises(WrongState, match="only inside its function"):
        ended.write(bucket, "a", 1)
    with pytest.raises(AttributeError, match=r"store\.transaction"):
        bucket.transaction(print)
    with pytest.raises(TypeError, match="cannot run again"), store.transaction():
        pass


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_an_async_store_rejects_a_block_and_a_plain_function():
    async def main(sim, bucket):
        with pytest.raises(TypeError, match="cannot run again"):
            async with sim.store.transaction():
                pass
        for plain in (lambda tx: tx.write(bucket, "a", 1), lambda tx: tx.read(bucket, "a") + 1):
            with pytest.raises(InvalidRequest, match="needs an `async def`"):
                await sim.store.transaction(plain)

    simulated(main)


@pytest.mark.parametrize("stall_s", [2.6, 4.4, 4.85])
def test_a_transaction_outlasts_a_stall_or_blames_its_reads(stall_s):
    async def main(sim, bucket):
        async def resume():
            await trio.sleep(stall_s)
            for node in sim.nodes:
                sim.resume(node)

        await sim.store.transaction(partial(transfer, bucket))
        for node in sim.nodes:
            sim.pause(node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(resume)
            if stall_s < 4.5:
                assert await sim.store.transaction(partial(transfer, bucket)) == 2
                return
            with pytest.raises(DeadlineExceeded, match="slow reads") as raised:
                await sim.store.transaction(partial(transfer, bucket))
            assert raised.value.outcome == "not_applied"

    simulated(main)


def test_one_stall_and_old_commits_do_not_predict_a_slow_commit():
    commits = CommitTimes()
    commits.add(0, 2, 2)
    commits.add(0, 2, 2)
    assert min(commits.recent_s(2)) == 0
    commits.add(2, 4, 2)
    assert (min(commits.recent_s(4)), min(commits.recent_s(60))) == (2, 0)


@pytest.mark.parametrize(("delay_s", "left_s"), [(0, 0.003), (0.1, 0.4)])
def test_a_commit_that_the_timeout_would_cut_off_is_not_started(delay_s, left_s):
    async def main(sim, bucket):
        async def slow(tx):
            await transfer(bucket, tx)
            await trio.sleep(ends_s - left_s - sim.now)

        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=delay_s)
        ends_s = sim.now + 3
        with pytest.raises(DeadlineExceeded, match=r"too little time.*function took") as raised:
            await sim.store.transaction(slow, timeout=3)
        assert raised.value.outcome == "not_applied"
        assert await sim.store.transaction(partial(transfer, bucket)) == 1

    simulated(main)


def test_pauses_are_bounded_and_favour_the_transaction_that_is_about_to_time_out():
    assert transaction_pause_s_max(5, 0.01, 2, 5) < transaction_pause_s_max(1, 0.01, 4.7, 5)
    assert 1 < transaction_pause_s_max(10_000, 0.01, math.inf, math.inf) < 5
    assert commit_reserve_s((9, 9), 9, timeout_s=0.1) < 0.1


@pytest.mark.slow
def test_none_of_32_clients_on_two_accounts_times_out():
    async def main(sim, bucket):
        counts, ends_s = [], sim.now + 6

        async def client():
            while sim.now < ends_s:
                counts.append(await sim.store.transaction(partial(transfer, bucket)))

        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.004)
        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(client)
        assert sorted(counts) == list(range(1, len(counts) + 1))

    simulated(main)


def test_threads_of_one_store_take_turns(transact, bucket):
    threads, started = 12, set()
    have_read = threading.Barrier(threads)

    def add(tx):
        for key, value in tx.read_many(bucket, ["a", "b"], 0).items():
            tx.write(bucket, key, value + 1)
        if threading.get_ident() not in started:
            started.add(threading.get_ident())
            have_read.wait(PLENTY_S)
        return value

    with ThreadPoolExecutor(threads) as pool:
        assert sorted(pool.map(transact, [add] * threads)) == list(range(threads))
