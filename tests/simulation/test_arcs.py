"""A request for many partitions costs little, and promises as much as one request for each."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from backups import add_increment, back_up, survey
from dynamo_py.backup.cuts import held_cut
from dynamo_py.backup.format import Scope
from dynamo_py.backup.places import Folder
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import ALL, Quorum, Scan
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.levels import LEVEL_WITH_ARCS
from feeds import cursor_now, read_all

PARTITIONS = 16


async def fill(sim, name, count):
    bucket = sim.store.bucket(name)
    await bucket.overwrite_many({f"k{n}": b"v" for n in range(count)})
    await trio.sleep(0.5)
    return bucket


async def scanned(sim, further, *, limit=200, answers=0, cut=b""):
    """Return the keys of the bucket b, the degraded partitions, and the number of pages."""
    keys, degraded, pages, partition, start = [], set(), 0, 0, b""
    while partition < PARTITIONS:
        more = 0 if start else further
        asked = Scan(partition, b"b\0", start, limit, Quorum(answers), 0, cut=cut, further=more)
        page = await sim.store.low_level.requests.ask(asked, timeout_s=5)
        keys, pages, start = keys + page.keys, pages + 1, page.next_start or b""
        if page.degraded or page.is_cut != bool(cut):
            degraded.add(partition)
        partition += 0 if start else 1 + page.further
    return keys, degraded, pages


def primaries(sim, partition):
    return [node for node in sim.nodes.values() if node.view.is_primary(partition, node.view.me)]


def lose_records(node, partition):
    node.replica.drop(partition, node.replica.scan(partition, b"", 100))


def simulate(main, nodes=3, partitions=PARTITIONS):
    Simulation(1, nodes, partitions=partitions, exchange_interval_s=3600.0).run(main)


@pytest.mark.smoke
def test_an_arc_needs_a_quorum_even_of_its_empty_partitions():
    async def main(sim):
        bucket = await fill(sim, "b", 12)
        keys, _, _ = await scanned(sim, 0)
        occupied = set(map(sim.nodes[1].view.partition_of, keys))
        for partition in occupied:
            lose_records(primaries(sim, partition)[partition % 3], partition)
        assert await scanned(sim, PARTITIONS) == (keys, set(), 1)
        assert (await scanned(sim, PARTITIONS, limit=1))[0] == keys
        cursor = await cursor_now(bucket)
        await bucket.overwrite("k1", b"w")
        vars(sim.nodes[1].view.placement)["ring_digest"] = 1  # As if it knew another owner.
        assert await scanned(sim, PARTITIONS, answers=ALL) == (keys, set(), 1)
        assert (await read_all(bucket, cursor))[0] == [("k1", b"w")]
        empty = max(set(range(PARTITIONS)) - occupied)
        for node in primaries(sim, empty)[:2]:
            node.in_sync_replicas.distrust([empty])
        assert (await scanned(sim, PARTITIONS))[:2] == (keys, {empty})

    simulate(main, nodes=5)


@pytest.mark.smoke
def test_a_cut_keeps_the_keys_of_partitions_that_have_become_empty():
    async def main(sim):
        await fill(sim, "b", 5)
        keys, _, _ = await scanned(sim, 0)
        async with held_cut(sim.store.low_level.requests, [b""], wait_s=10) as cut:
            for partition in range(PARTITIONS):
                for node in sim.nodes.values():
                    lose_records(node, partition)
            assert await scanned(sim, PARTITIONS, answers=ALL) == ([], set(), 1)
            assert await scanned(sim, PARTITIONS, cut=cut.id) == (keys, set(), 1)
        assert (await scanned(sim, PARTITIONS, cut=cut.id))[1] == set(range(PARTITIONS))

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("level", [LEVEL_WITH_ARCS - 1, LEVEL_WITH_ARCS])
def test_restarted_nodes_of_either_release_find_all_keys(level):
    async def main(sim):
        bucket = await fill(sim, "b", 5)
        sim.host(1).level = level
        for k in (1, 2, 3):
            sim.crash(k)
            sim.restart(k)
            await sim.wait_converged()
        assert [await bucket.count(prefix) for prefix in ("k1", "", "")] == [1, 5, 5]
        await fill(sim, "b", 40)
        assert len((await read_all(bucket))[0]) == 40
        assert await sim.store.admin.drop_bucket("b") == 40

    simulate(main)


@pytest.mark.slow
def test_jobs_on_a_small_bucket_neither_ask_nor_name_nor_read_each_partition(monkeypatch, tmp_path):
    work, ask = Counter(), Peers.ask

    def counted(self, view, node, message, **named):
        work.update(requests=1, bytes=len(encode_body(message)[1]))
        ask(self, view, node, message, **named)

    async def main(sim):
        large, small = await fill(sim, "large", 2000), await fill(sim, "small", 10)
        place, scope = Folder(tmp_path), Scope(("small",))
        monkeypatch.setattr(Peers, "ask", counted)
        assert await large.count() == 2000
        assert work["requests"] < 60
        for node in sim.nodes.values():
            node.replica.on_scanned.subscribe(lambda *page: work.update(reads=1))

        async def cheaply(job):
            work.clear()
            result = await job
            assert work < Counter(requests=60, bytes=6000, reads=60)
            return result

        async def read_parts():
            return [each for part in small.parts(2) async for each in part]

        assert await cheaply(small.count()) == len(await cheaply(read_parts())) == 10
        changes, cursor = await cheaply(read_all(small))
        assert len(changes) == 10
        assert (await cheaply(back_up(place, sim.store, scope))).cut
        await small.overwrite("k1", b"w")
        assert (await cheaply(read_all(small, cursor)))[0] == [("k1", b"w")]
        assert not (await cheaply(add_increment(place, sim.store, scope))).increment.copied
        assert (await cheaply(survey(place, sim.store, scope))).total() == 10
        assert await cheaply(sim.store.admin.drop_bucket("small")) == 10

    simulate(main, partitions=512)


def test_a_part_has_the_same_keys_as_in_release_0_4():
    async def main(sim):
        for name, count in (("sparse", 6), ("dense", 250)):
            bucket, partition_of = await fill(sim, name, count), sim.nodes[1].view.partition_of
            numbers = {f"k{n}": partition_of(f"{name}\0k{n}".encode()) % 3 for n in range(count)}
            parts = enumerate(bucket.parts(3))
            found = [(each.key, number) for number, part in parts async for each in part]
            assert sorted(found) == sorted(numbers.items())

    simulate(main)
