"""Quorums and majorities count machines, however many nodes each machine runs."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError, QuorumNotMet
from dynamo_py.testing import Simulation
from simulated_feeds import until

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(20)]


def cluster(*sizes, **settings):
    machines = dict(zip("abcde", sizes, strict=False))
    return Simulation(seed=1, machines=machines, partitions=32, is_formed=True, **settings)


def has_started(node):
    return node.background.rollback_detection.confirmed.is_set()


def machines_with_a_copy(sim, name):
    key = b"orders\0" + name.encode()
    return {
        sim.host(k).server
        for k, node in sim.nodes.items()
        if node.replica.read(node.view.partition_of(key), key)[0]
    }


def machines_of(sim, names):
    return {host.server for host in sim.hosts if host.name in names}


@pytest.mark.parametrize("sizes", [(3, 3, 3), (7, 2, 2, 2)])
def test_a_machine_that_is_cut_off_neither_acknowledges_nor_answers_alone(sizes):
    async def main(sim):
        bucket, alone = sim.store.bucket("orders"), sim.numbers_on("a")
        sim.split(alone, [k for k in sim.nodes if k not in alone])
        await until(lambda: all(len(sim.nodes[k].view.up) == len(alone) for k in alone))
        for key in KEYS:
            assert len(machines_of(sim, (await bucket.put(key, b"paid")).acked)) >= 2
            assert (await bucket.get(key)).values == (b"paid",)
        for name in "wxyz":  # Each client has its own order of nodes.
            async with sim.client(name) as store:
                await store.bucket("many").overwrite_many(dict.fromkeys(KEYS, b"paid"))
                for key in KEYS[:4]:
                    await store.bucket("views").counter(key).add(1)
        assert await sim.store.bucket("views").counter(KEYS[0]).value() == 4

    cluster(*sizes).run(main)


def test_a_machine_that_has_yet_to_notice_that_it_is_cut_off_leaves_counters_to_the_others():
    async def main(sim):
        alone = sim.numbers_on("a")
        sim.split(alone, [k for k in sim.nodes if k not in alone])
        sim.network.block(("near", host.machine) for host in sim.hosts if host.server != "a")
        async with sim.client("near") as store:
            with pytest.raises(DynamoError):
                await store.bucket("views").counter("k").add(1, timeout=1)
        assert all(len(sim.nodes[k].view.up) == 6 for k in alone)
        key = b"views\0k"
        assert not any(n.replica.read(n.view.partition_of(key), key)[0] for n in sim.nodes.values())

    cluster(2, 2, 2).run(main)


def test_a_machine_with_a_full_disk_leaves_the_first_counters_to_the_others():
    async def main(sim):
        for k in sim.numbers_on("a"):
            sim.host(k).disk.fill(reserve_bytes=0)
        for name in "wxyz":
            async with sim.client(name) as store:
                for key in KEYS[:6]:
                    await store.bucket("views").counter(key).add(1)
        assert await sim.store.bucket("views").counter(KEYS[0]).value() == 4

    cluster(2, 2, 2).run(main)


def test_a_machine_with_most_primaries_acknowledges_no_strong_write_alone():
    async def main(sim):
        bucket, alone = sim.store.bucket("strong/orders"), sim.numbers_on("a")
        for key in KEYS[:4]:
            assert len(machines_of(sim, (await bucket.put(key, b"paid")).acked)) >= 2
        sim.split(alone, [k for k in sim.nodes if k not in alone])
        await until(lambda: all(len(sim.nodes[k].view.up) == len(alone) for k in alone))
        with pytest.raises(DynamoError):
            await bucket.put("new", b"paid")
        sim.wipe("a")
        sim.heal()
        sim.power_on("a")
        await sim.wait_converged()
        for key in KEYS[:4]:
            assert (await bucket.get(key)).values == (b"paid",)

    cluster(4, 1, 1, replicas=5).run(main)


def test_a_staged_machine_that_is_switched_off_costs_no_majority():
    async def main(sim):
        sim.add_machine("spare", 1, is_staged=True)
        await until(lambda: all(len(node.view.up) == 7 for node in sim.nodes.values()))
        await trio.sleep(1)
        sim.power_off("spare", "a", "b")
        sim.power_on("b")
        await until(lambda: len(sim.nodes) == 4 and all(map(has_started, sim.nodes.values())))

    cluster(2, 2, 2).run(main)


def test_one_of_three_machines_catches_up_without_hints():
    async def main(sim):
        bucket = sim.store.bucket("orders")
        sim.power_off("c")
        await until(lambda: all(len(node.view.up) == 4 for node in sim.nodes.values()))
        for key in KEYS:
            stored = await bucket.put(key, b"paid")
            assert (machines_of(sim, stored.acked), stored.degraded) == ({"a", "b"}, False)
        assert not any(node.replica.hints.size_bytes for node in sim.nodes.values())
        with pytest.raises(QuorumNotMet, match=r"of the 3 replicas.* is down"):
            await bucket.put("more", b"paid", w=3)

        sim.crash(sim.numbers_on("b")[0])
        for key in KEYS:
            assert machines_of(sim, (await bucket.put(f"new {key}", b"paid")).acked) == {"a", "b"}

        sim.power_on("c")
        with trio.fail_after(20):
            await until(lambda: all("c" in machines_with_a_copy(sim, key) for key in KEYS))

    cluster(2, 2, 2).run(main)


def test_a_former_primary_keeps_a_write_whose_hint_gossip_has_not_announced(monkeypatch):
    monkeypatch.setattr(Membership, "publish_hint_targets", lambda self, targets: None)

    async def main(sim):
        await trio.sleep(30)  # A node that has just started deletes nothing.
        sim.power_off("c")
        await until(lambda: all(len(node.view.up) == 6 for node in sim.nodes.values()))
        keys = [f"k{number}" for number in range(100)]
        for key in keys:
            await sim.store.bucket("orders").put(key, b"paid", w=3)
        before = sim.nodes[3].view.placement
        await sim.store.admin.leave_machine("a", force=True)
        await trio.sleep(20)
        assert sim.nodes[3].view.placement is not before
        for key in keys:
            assert machines_with_a_copy(sim, key) == {"a", "b", "d"}

    cluster(2, 2, 2, 2).run(main)


def primaries_of(sim, name):
    """The numbers of the key's primaries, ordered by machine."""
    view = sim.nodes[1].view
    primaries = view.route(view.partition_of(b"orders\0" + name.encode())).primaries
    return [k for k, node in sorted(sim.nodes.items()) if node.view.me in primaries]


async def crash(sim, numbers):
    for k in numbers:
        sim.crash(k)
    await until(lambda: all(len(node.view.up) == len(sim.nodes) for node in sim.nodes.values()))


def test_a_get_waits_for_slow_primaries_instead_of_believing_their_sisters():
    async def main(sim):
        bucket = sim.store.bucket("orders")
        for k in sim.numbers_on("c"):
            for machine in "ab":
                sim.slow((k, sim.numbers_on(machine)[0]), delay_s=0.4)
        for key in KEYS:
            await bucket.get(key)
            written = await bucket.overwrite(f"new {key}", b"paid")
            assert (await bucket.get(f"new {key}")).exists or written.degraded

    cluster(2, 2, 2).run(main)


@pytest.mark.parametrize("down_count", [2, 3])
def test_no_read_succeeds_on_the_sisters_of_primaries_that_are_down(down_count):
    async def main(sim):
        bucket = sim.store.bucket("orders")
        documents = sim.store.bucket("documents", codec="json")
        await documents.ensure_index("state")
        primaries = primaries_of(sim, "k0")
        alike = (f"n{n}" for n in range(1000) if primaries_of(sim, f"n{n}") == primaries)
        counter, hinted = bucket.counter(next(alike)), next(alike)
        await bucket.put("k0", b"paid", w=3)
        await bucket.put(hinted, b"old", w=3)
        await counter.add(1000)
        await crash(sim, primaries[:down_count])
        await bucket.put(hinted, b"new")

        async def collect(results):
            return [each async for each in results]

        for read in (
            lambda: bucket.get("k0"),
            lambda: bucket.get(hinted),
            lambda: bucket.update("k0", lambda value: b"lost"),
            lambda: bucket.expire("k0", 60),
            lambda: collect(bucket.scan(timeout=1)),
            lambda: collect(documents.find("state", "paid", timeout=1)),
            counter.value,
        ):
            with pytest.raises(QuorumNotMet, match=rf"{3 - down_count} of the 2 replicas.* down"):
                await read()
        with pytest.raises(QuorumNotMet):
            await counter.add(1)
        many = await bucket.get_many(["k0", hinted])
        assert [type(each) for each in many.values()] == [QuorumNotMet] * 2
        if down_count == 2:
            assert (await bucket.get("k0", r=1)).values == (b"paid",)

    cluster(2, 2, 2).run(main)


@pytest.mark.parametrize(
    ("sizes", "replicas", "down_count"), [((2, 2, 2, 2), 3, 2), ((2, 2), 2, 1), ((3, 3, 3), 4, 2)]
)
def test_a_degraded_get_succeeds_on_another_machine_or_with_half_of_the_primaries(
    sizes, replicas, down_count
):
    async def main(sim):
        bucket = sim.store.bucket("orders")
        await bucket.put("k0", b"paid", w="all")
        await crash(sim, primaries_of(sim, "k0")[:down_count])
        found = await bucket.get("k0")
        assert (found.values, found.degraded) == ((b"paid",), True)

    cluster(*sizes, replicas=replicas).run(main)


def test_one_of_only_two_machines_stays_writable():
    async def main(sim):
        assert "on 2 machines" in " ".join((await sim.store.admin.status()).warnings)
        sim.power_off("a")
        await until(lambda: all(len(node.view.up) == 3 for node in sim.nodes.values()))
        for key in KEYS:
            await sim.store.bucket("orders").put(key, b"paid")
            assert (await sim.store.bucket("orders").get(key)).exists

    cluster(3, 3).run(main)


@pytest.mark.parametrize("sizes", [(2, 2), (3, 1)])
def test_a_healthy_cluster_of_two_machines_acknowledges_a_put_on_both(sizes):
    async def main(sim):
        for k in sim.numbers_on("b"):
            sim.slow(k, delay_s=0.01)
        for key in KEYS:
            stored = await sim.store.bucket("orders").put(key, b"paid")
            assert (machines_of(sim, stored.acked), stored.degraded) == ({"a", "b"}, False)

    cluster(*sizes).run(main)


@pytest.mark.parametrize("is_detected", [False, True])
def test_a_put_that_reaches_one_of_two_machines_is_degraded(is_detected):
    async def main(sim):
        bucket = sim.store.bucket("orders")
        sim.split(sim.numbers_on("a"), sim.numbers_on("b"))
        if is_detected:
            await until(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))

        async def put(key):
            assert (await bucket.put(key, b"paid", timeout=1)).degraded

        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(put, key)
        assert not (await bucket.put("single", b"paid", w=1)).degraded

    cluster(2, 2).run(main)


@pytest.mark.parametrize("sizes", [(4, 1, 1), (8, 4, 1), (12, 2, 2)])
def test_the_small_machines_serve_without_the_large_one_after_a_power_failure(sizes):
    async def main(sim):
        bucket = sim.store.bucket("orders")
        await bucket.overwrite_many(dict.fromkeys(KEYS, b"paid"))
        await sim.wait_converged()
        sim.power_off("a", "b", "c")
        await trio.sleep(1)
        sim.power_on("b", "c")
        await until(lambda: len(sim.nodes) == sum(sizes[1:]))
        await until(lambda: all(map(has_started, sim.nodes.values())))
        for key in KEYS:
            assert (await bucket.get(key, timeout=20)).values == (b"paid",)

    cluster(*sizes).run(main)
