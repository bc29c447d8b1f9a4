"""A cluster names the clients, locks and buckets behind its load."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.client.activity import client_by_key, held_locks
from dynamo_py.config import SIBLINGS_MAX
from dynamo_py.errors import TooManySiblings
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.locks import LOCKS


def simulate(main, nodes: int = 3) -> None:
    Simulation(seed=1, nodes=nodes, partitions=4).run(main)


async def reports(sim: Simulation):
    return (await sim.store.admin.activity()).nodes


def total(nodes, host: str, bucket: str, figure: str) -> int:
    loads = (each for node in nodes for each in node.clients)
    return sum(getattr(each, figure) for each in loads if each[1:3] == (host, bucket))


def metric(sim: Simulation, name: str) -> float:
    return sum(node.metrics()[name] for node in sim.nodes.values())


def blind_put(number: int) -> Put:
    return Put(b"carts\0k", b"%d" % number, b"", b"%016d" % number, 0, Quorum(), 0)


def test_every_kind_of_request_counts_once_for_its_client_and_bucket():
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("people", codec="json", index="city")
        await sim.store.bucket("people", codec="json").put("ann", {"city": "Oslo"})
        await reports(sim)
        async with sim.client("web") as store:
            jobs = store.bucket("jobs")
            await jobs.overwrite_many({f"k{n}": b"v" for n in range(10)})
            for key in ("k0", "k1", "k2"):
                await jobs.delete(key, context=(await jobs.get(key)).context)
            assert await jobs.count() == 7
            await store.bucket("strong/seats").put("k", b"v")
            assert [each async for each in store.bucket("people").find("city", "Oslo")]
        nodes = await reports(sim)
        figures = ("gets", "puts", "scans", "rows", "tombstones")
        assert [total(nodes, "web", "jobs", each) for each in figures] == [3, 13, 1, 10, 3]
        assert total(nodes, "web", "strong/seats", "puts") == 1
        assert total(nodes, "web", "people", "rows") == 1
        assert client_by_key(node.hot_clients for node in nodes)[b"jobs\0k0"].host == "web"
        assert metric(sim, "scan_tombstones_total") == 3
        assert [node.buckets[0].bucket for node in nodes] == ["jobs"] * 3

    simulate(main)


@pytest.mark.slow
def test_the_writer_of_siblings_is_known_without_watching_even_if_its_puts_are_forwarded():
    async def main(sim: Simulation) -> None:
        for number in range(8):
            await sim.nodes[1 + number % 4].requests.ask(blind_put(number), timeout_s=5)
        nodes = await reports(sim)
        assert [[each.host for each in node.sibling_writers] for node in nodes] == [["local"]] * 4

    simulate(main, nodes=4)


def test_a_key_that_rejects_puts_is_reported_after_a_restart():
    async def main(sim: Simulation) -> None:
        for number in range(SIBLINGS_MAX):
            await sim.nodes[1].requests.ask(blind_put(number), timeout_s=5)
        (before,) = await reports(sim)
        sim.crash(1)
        sim.restart(1)
        await sim.wait_converged()
        with pytest.raises(TooManySiblings):
            await sim.nodes[1].requests.ask(blind_put(SIBLINGS_MAX), timeout_s=5)
        (found,) = await reports(sim)
        assert found.siblings == [(b"carts\0k", SIBLINGS_MAX)]
        assert found.sibling_writers == [(b"carts\0k", "", "local", SIBLINGS_MAX)]
        assert found.buckets[0][:3] == ("carts", before.buckets[0].growth_bytes, 0)

    simulate(main, nodes=1)


@pytest.mark.slow
def test_the_age_of_a_lock_survives_renewals_and_the_crash_of_its_coordinator():
    async def wait(sim: Simulation) -> None:
        async with sim.client("waiter") as store, store.lock("job", wait=100):
            pass

    async def main(sim: Simulation) -> None:
        name = (await sim.store.admin.explain(LOCKS, "job")).coordinator
        async with trio.open_nursery() as nursery, sim.store.lock("job", ttl=60) as lease:
            await trio.sleep(5)
            await lease.renew()
            assert [node.node for node in await reports(sim) if node.locks] == [name]
            sim.crash(next(k for k, node in sim.nodes.items() if node.config.name == name))
            nursery.start_soon(wait, sim)
            await trio.sleep(10)
            (lock,) = held_locks(await reports(sim))
            assert lock.waiters == 1
            assert lock.age_ms > 14_000 > lock.longest_wait_ms > 5000
            assert metric(sim, "lock_longest_wait_seconds") > 5
        await sim.store.lock("abandoned", ttl=1).__aenter__()
        await trio.sleep(2)
        assert held_locks(await reports(sim)) == []
        assert metric(sim, "lock_waiters") == 0

    simulate(main)


@pytest.mark.slow
def test_concurrent_counts_queue_and_finish_while_a_replica_hangs():
    async def main(sim: Simulation) -> None:
        await sim.store.bucket("b").overwrite_many({f"k{n}": b"v" for n in range(10)})
        await reports(sim)
        async with sim.client("noisy") as store:

            async def count() -> None:
                assert await store.bucket("b").count() == 10

            sim.pause(3)
            await in_parallel(count, 24)
            sim.resume(3)
        assert total(await reports(sim), "noisy", "b", "queued_ms") > 0

    simulate(main)


@pytest.mark.slow
def test_turns_do_not_make_small_queries_time_out_on_idle_nodes_with_distant_replicas():
    async def main(sim: Simulation) -> None:
        async def read() -> None:
            assert await sim.store.bucket("sorted/b").count("g/", timeout=0.3) == 1

        await sim.store.bucket("sorted/b").put("g/k", b"v")
        for link in ((1, 2), (1, 3), (2, 3)):
            sim.slow(link, delay_s=0.02)
        await in_parallel(read, 200)

    simulate(main)


def test_moved_partitions_do_not_count_as_growth():
    async def main(sim: Simulation) -> None:
        async def growth() -> int:
            return sum(each.growth_bytes for node in await reports(sim) for each in node.buckets)

        await sim.store.bucket("b").overwrite_many({f"k{number}": b"v" for number in range(200)})
        written = await growth()
        sim.add()
        await sim.wait_converged()
        assert [bool(node.buckets) for node in await reports(sim)] == [True, True]
        assert await growth() == written > 0

    simulate(main, nodes=1)


def test_commits_count_as_load_and_their_conflicts_name_the_key():
    async def main(sim: Simulation) -> None:
        await reports(sim)
        async with sim.client("web") as store:
            bucket = store.bucket("strong/a")

            async def write_all(tx):
                if await tx.read(bucket, "c") is None:
                    await sim.store.bucket("strong/a").put("c", b"first")
                for key in "abcdef":
                    tx.write(bucket, key, b"v")

            await store.transaction(write_all)
        nodes = await reports(sim)
        assert [total(nodes, "web", "strong/a", each) for each in ("commits", "puts")] == [2, 0]
        assert sum(count for node in nodes for _, count in node.puts) == 1
        assert [each for node in nodes for each in node.conflict_keys] == [(b"strong/a\0c", 1)]
        await trio.sleep(1)
        expected = {
            "transactions_committed_total": 1,
            "transactions_conflicted_total": 1,
            "transactions_rolled_back_total": 0,
            "requests_conflicted_total": 1,
            "requests_failed_total": 0,
        }
        assert {name: metric(sim, name) for name in expected} == expected

    simulate(main)


def test_commits_alone_make_a_node_throttle_its_background_work():
    async def main(sim: Simulation) -> None:
        async def write(tx):
            tx.write(sim.store.bucket("strong/a"), "k", b"v")

        throttle = sim.nodes[1].background.throttle
        for _ in range(40):
            await sim.store.transaction(write)
            await trio.sleep(0.03)
            await throttle.permit()
        assert throttle.rate < float("inf")

    simulate(main, nodes=1)
