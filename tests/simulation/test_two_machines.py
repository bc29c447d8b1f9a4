"""On two machines, a strong write waits for both, although one has a majority of the replicas."""

from __future__ import annotations

import json

import pytest
import trio

from dynamo_py.client.problems import degraded
from dynamo_py.config import CoordinatorConfig
from dynamo_py.errors import Locked
from dynamo_py.requests.strong.rounds import SKIPPED_S
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.transactions.routes import TransactionRoutes
from dynamo_py.testing import Simulation
from dynamo_py.wire.locks import LOCK_PREFIX
from simulated_feeds import until
from tests.simulation.test_retries import embedded
from tests.simulation.test_strangers import KEYS, roll_back, snapshot_with_keys

pytestmark = pytest.mark.slow

BUCKET = "strong/orders"
BUDGET_S = CoordinatorConfig().replica_budget_s
WARNING = "a strong write has reached only one of two machines"
UNCHECKED = "rollback not ruled out"


def cluster(*sizes):
    machines = dict(zip("ab", sizes, strict=False))
    return Simulation(seed=1, machines=machines, partitions=16, is_formed=True)


def keys_decided_on_a(sim, prefix=f"{BUCKET}\0"):
    """Return some keys whose coordinator and majority are on machine a."""
    view, on_a = sim.nodes[1].view, {sim.nodes[k].view.me for k in sim.numbers_on("a")}

    def is_decided_on_a(key):
        primaries = view.route(view.partition_of((prefix + key).encode())).primaries
        return primaries[0] in on_a and len(on_a.intersection(primaries)) > 1

    return list(filter(is_decided_on_a, map(str, range(100))))[:4]


def delay_b(sim, delay_s):
    for k in sim.numbers_on("a"):
        for other in sim.numbers_on("b"):
            sim.slow((k, other), delay_s=delay_s)


async def lose_a(sim, recovery):
    """Destroy the disk of machine a, and follow the manual's disaster recovery."""
    sim.split(sim.numbers_on("a"), sim.numbers_on("b"))  # Messages in flight are lost too.
    sim.wipe("a")
    await until(lambda: all(len(node.view.up) == len(sim.nodes) for node in sim.nodes.values()))
    sim.heal()
    if recovery == "empty disk":
        sim.power_on("a")
    else:
        await sim.store.admin.remove_machine("a", force=True)
    await trio.sleep(30)


@pytest.mark.parametrize("recovery", ["removal", "empty disk"])
@pytest.mark.parametrize("sizes", [(2, 1), (3, 2)])
@pytest.mark.parametrize("write", ["put", "transaction", "lock"])
def test_a_strong_write_survives_the_loss_of_the_larger_machine(write, sizes, recovery, caplog):
    async def main(sim):
        bucket, keys = sim.store.bucket(BUCKET), keys_decided_on_a(sim)
        lock_name = keys_decided_on_a(sim, LOCK_PREFIX.decode())[0]

        async def pay(tx):
            for key in keys:
                tx.write(bucket, key, b"paid")

        await bucket.overwrite_many(dict.fromkeys(keys, b"open"))
        await sim.wait_converged()
        delay_b(sim, 0.1)
        if write == "put":
            for key in keys:
                assert not (await bucket.overwrite(key, b"paid")).degraded
        elif write == "transaction":
            await sim.store.transaction(pay)
        else:
            await sim.store.lock(lock_name, ttl=600).__aenter__()
        await lose_a(sim, recovery)
        if write == "lock":
            with pytest.raises(Locked):
                await sim.store.lock(lock_name, wait=0).__aenter__()
        else:
            assert {(await bucket.get(key)).values for key in keys} == {(b"paid",)}

    cluster(*sizes).run(main)
    assert WARNING not in caplog.text


async def timed_write(sim, key, **options):
    began_s = sim.now
    stored = await sim.store.bucket(BUCKET).overwrite(key, b"v", **options)
    return stored.degraded, sim.now - began_s


@pytest.mark.parametrize("timeout", [0.3, 5])
def test_a_silent_second_machine_delays_one_strong_write_and_degrades_all(timeout, caplog):
    async def main(sim):
        key = keys_decided_on_a(sim)[0]
        await timed_write(sim, key)
        sim.pause(3)
        is_degraded, took_s = await timed_write(sim, key, timeout=timeout)
        assert is_degraded
        assert took_s < min(timeout, BUDGET_S + 0.1)
        for _ in range(10):
            is_degraded, took_s = await timed_write(sim, key, timeout=timeout)
            assert is_degraded
            assert took_s < 0.1
        assert len(sim.nodes[1].view.up) == 3, "gossip has not noticed yet"
        sim.resume(3)
        await trio.sleep(0.1)
        delay_b(sim, 0.02)
        assert not (await timed_write(sim, key))[0]

    cluster(2, 1).run(main)
    assert caplog.text.count(WARNING) == 1


def test_a_second_machine_is_awaited_again_after_a_pause_that_gossip_has_missed():
    async def main(sim):
        key = keys_decided_on_a(sim)[0]
        await timed_write(sim, key)
        sim.pause(3)
        assert (await timed_write(sim, key, timeout=0.3))[0]
        await trio.sleep(0.5)  # The node's vote comes after the end of its request.
        sim.resume(3)
        delay_b(sim, 0.02)
        await trio.sleep(SKIPPED_S)
        assert not (await timed_write(sim, key))[0]

    cluster(2, 1).run(main)


def test_locks_and_transactions_succeed_with_a_warning_if_the_second_machine_is_silent(caplog):
    async def main(sim):
        bucket, keys = sim.store.bucket(BUCKET), keys_decided_on_a(sim)

        async def pay(tx):
            for key in keys:
                tx.write(bucket, key, b"paid")

        await sim.store.transaction(pay)
        sim.split(sim.numbers_on("a"), sim.numbers_on("b"))
        async with sim.store.lock(keys_decided_on_a(sim, LOCK_PREFIX.decode())[0], ttl=5):
            assert "result=transaction" not in caplog.text
            await sim.store.transaction(pay)

    degraded._log_once.cache_clear()
    cluster(2, 1).run(main)
    assert WARNING in caplog.text
    assert "result=transaction" in caplog.text


@pytest.mark.parametrize("count", [1, 4])
def test_an_http_transaction_that_reaches_only_one_machine_is_marked_as_degraded(count):
    async def main(sim):
        keys = [{"bucket": BUCKET, "key": key, "value": 1} for key in keys_decided_on_a(sim)]

        async def is_degraded(number):
            request = HttpRequest("POST", (), {}, {}, json.dumps({"keys": keys[:count]}).encode())
            response = await TransactionRoutes(sim.nodes[number], None).commit_transaction(request)
            assert response.status == 204
            return request.is_degraded

        assert [await is_degraded(number) for number in (1, 2, 3)] == [False] * 3
        sim.pause(3)
        assert [await is_degraded(number) for number in (1, 2)] == [True] * 2

    cluster(2, 1).run(main)


def test_a_second_machine_is_not_awaited_while_it_is_down_but_after_its_return():
    async def main(sim):
        key = keys_decided_on_a(sim)[0]
        await timed_write(sim, key)
        sim.power_off("b")
        await timed_write(sim, key)
        await until(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))
        is_degraded, took_s = await timed_write(sim, key)
        assert is_degraded
        assert took_s < 0.1
        sim.power_on("b")
        await trio.sleep(10)  # Machine a has to reconnect.
        delay_b(sim, 0.02)
        assert not (await timed_write(sim, key))[0]

    cluster(2, 1).run(main)


def test_a_strong_write_on_a_single_machine_is_not_degraded(caplog):
    async def main(sim):
        assert not (await timed_write(sim, "k"))[0]

    cluster(3).run(main)
    assert WARNING not in caplog.text


@pytest.mark.parametrize("sizes", [(2, 1), (3, 2)])
def test_a_rollback_without_the_second_machine_warns(sizes, caplog):
    async def main(sim):
        snapshots = await snapshot_with_keys(sim)
        await sim.store.bucket("strong/b").overwrite_many(dict.fromkeys(KEYS, b"new"))
        await trio.sleep(6)
        sim.split(snapshots, sim.numbers_on("b"))
        roll_back(sim, snapshots)
        await trio.sleep(10)
        assert caplog.text.count(UNCHECKED) == len(snapshots)

    cluster(*sizes).run(main)


def test_a_staged_sister_cannot_rule_out_a_rollback(caplog):
    async def main(sim):
        sim.add_machine("a", 1, is_staged=True)
        await trio.sleep(5)
        sim.power_off("a"), sim.power_off("b")
        for k in (1, 4, 2):
            sim.restart(k)
            await trio.sleep(0.5)
        await trio.sleep(10)

    cluster(2, 1).run(main)
    assert UNCHECKED in caplog.text


@pytest.mark.parametrize("restarted", [[1], [1, 2]])
def test_the_larger_machine_restarts_alone_and_warns_only_if_all_its_nodes_do(restarted, caplog):
    async def main(sim):
        await snapshot_with_keys(sim)
        await trio.sleep(6)
        sim.power_off("b")
        for k in restarted:
            sim.crash(k), sim.restart(k)
        await trio.sleep(10)
        assert (await embedded(sim, 1).bucket("strong/b").get(KEYS[0])).values == (b"old",)
        sim.power_on("b")
        await sim.wait_converged()

    cluster(2, 1).run(main)
    assert (UNCHECKED in caplog.text) == (restarted == [1, 2])
    assert "rolled back" not in caplog.text


def test_two_machines_that_restart_together_do_not_warn_of_a_rollback(caplog):
    async def main(sim):
        await snapshot_with_keys(sim)
        sim.power_off("a"), sim.power_off("b")
        sim.power_on("a"), sim.power_on("b")
        await trio.sleep(10)
        assert not (await timed_write(sim, "k"))[0]

    cluster(2, 1).run(main)
    assert UNCHECKED not in caplog.text
