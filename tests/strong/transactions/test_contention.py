"""Transactions that share keys take turns, instead of timing out."""

from __future__ import annotations

from functools import partial
from itertools import combinations

import pytest
import trio

from dynamo_py import DeadlineExceeded
from dynamo_py.client.updates.update_queue import STALL_S
from dynamo_py.testing import Simulation


def simulate(main, delay_s=0.002, seed=1):
    async def with_slow_links(sim):
        bucket = sim.store.bucket("strong/b", codec="json")
        await bucket.overwrite_many({"config": 1, "rates": 1})
        for link in combinations(sim.nodes, 2):
            sim.slow(link, delay_s=delay_s)
        async with trio.open_nursery() as nursery:
            await main(sim, bucket, nursery)
        assert not any(table.queues for table in sim.store._transactor._tables.values())

    Simulation(seed=seed, nodes=3, partitions=8).run(with_slow_links)


async def add_one(bucket, keys, tx):
    for key in keys:
        tx.write(bucket, key, await tx.read(bucket, key, 0) + 1)


@pytest.mark.parametrize("groups", [["ab"] * 30, ["ab", "bc", "ca"] * 5], ids=["pair", "cycle"])
def test_concurrent_transfers_of_one_store_run_at_most_twice(groups):
    runs = []

    async def main(sim, bucket, _):
        async def transfer(number, tx):
            runs.append(number)
            await tx.read_many(bucket, list(groups[number]))
            await add_one(bucket, groups[number], tx)

        async with trio.open_nursery() as nursery:
            for number in range(len(groups)):
                nursery.start_soon(sim.store.transaction, partial(transfer, number))
        assert (await bucket.get("a")).one() == "".join(groups).count("a")

    simulate(main)
    assert max(map(runs.count, runs)) == 2


def test_slow_first_reads_do_not_make_a_burst_give_up_early():
    async def main(sim, bucket, _):
        count, began_s, failures = 50, sim.now, []

        def delay_links(delay_s):
            sim.heal()
            for link in combinations(sim.nodes, 2):
                sim.slow(link, delay_s=delay_s)

        async def add(tx):
            await add_one(bucket, "a", tx)
            delay_links(0.03)

        async def call():
            try:
                await sim.store.transaction(add)
            except DeadlineExceeded as error:
                failures.append((sim.now - began_s, error.outcome))

        delay_links(0.15)
        async with trio.open_nursery() as burst:
            for _ in range(count):
                burst.start_soon(call)
        assert failures, "the burst is larger than the timeout allows"
        assert all(after_s > 4 and outcome == "not_applied" for after_s, outcome in failures)
        assert (await bucket.get("a")).one() == count - len(failures)

    simulate(main)


@pytest.mark.parametrize("ending", ["stall", "cancel", "nest"])
def test_a_function_that_has_the_turn_cannot_block_the_others(ending):
    async def main(sim, bucket, nursery):
        runs, has_turn = [], trio.Event()
        add = partial(sim.store.transaction, partial(add_one, bucket, "a"))

        async def stuck_when_repeated(tx):
            runs.append(tx)
            if len(runs) == 3:
                if ending == "nest":
                    await add(timeout=STALL_S / 2)
                has_turn.set()
                await trio.sleep_forever()
            await add_one(bucket, "a", tx)

        async with trio.open_nursery() as stuck:
            for _ in range(2):
                stuck.start_soon(sim.store.transaction, stuck_when_repeated)
            await has_turn.wait()
            if ending == "stall":
                with pytest.raises(DeadlineExceeded, match="earlier transactions") as raised:
                    await add(timeout=STALL_S / 2)
                assert raised.value.outcome == "not_applied"
                await add()
            stuck.cancel_scope.cancel()
        await add(timeout=STALL_S / 2)
        assert (await bucket.get("a")).one() == (2 if ending == "cancel" else 3)

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize(("shared", "count"), [(["config"], 24), (["config", "rates"], 16)])
def test_clients_that_only_read_the_same_keys_commit_and_let_gets_through(shared, count):
    async def main(sim, bucket, nursery):
        async def client(name):
            async def write_own_key(tx):
                await tx.read_many(own, shared)
                tx.write(own, name, 1)

            async with sim.client(name) as store:
                own = store.bucket(bucket.name, codec="json")
                await store.transaction(write_own_key)

        for number in range(count):
            nursery.start_soon(client, f"client{number}")
        for _ in range(10):
            await bucket.get("config", timeout=0.5)

    simulate(main, delay_s=0.02)
