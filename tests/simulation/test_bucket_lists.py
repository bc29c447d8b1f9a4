"""Lists of buckets and new feeds read only the partitions that they need."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest
import trio

from dynamo_py.requests.cuts.requests import SnapshotRequests
from dynamo_py.server.admin.key_counting import KeyCounting
from dynamo_py.server.peers import share_counting
from dynamo_py.storage.replica import occupancy
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import CountKeys
from dynamo_py.wire.keys import routing_key

pytestmark = pytest.mark.slow


def counting(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def forget_occupancy(sim: Simulation) -> None:
    """Put the nodes' bitmaps into their state after a restart."""
    for node in sim.nodes.values():
        node.replica.occupancy.forget()


def test_a_list_takes_one_request_and_one_read_per_bucket_and_node():
    async def main(sim):
        await sim.store.bucket("small").put("k", b"v", w=3)
        assert (await sim.store.admin.bucket_sizes()).by_bucket["small"].keys == 1
        assert requests.call_count == 1
        await sim.store.bucket("large").overwrite_many({f"k{at}": b"v" for at in range(300)})
        await trio.sleep(1)
        forget_occupancy(sim)
        for _ in range(20):  # Each coordinator divides the ring differently.
            requests.reset_mock()
            with counting(Replica, "scan") as scans:
                assert await sim.store.admin.bucket_names() == ["large", "small"]
        assert requests.call_count == 1
        assert scans.call_count <= 5 + 1

    with counting(KeyCounting, "count") as requests:
        Simulation(nodes=5, partitions=256, is_formed=True).run(main)


def test_only_the_first_feed_after_a_restart_reads_the_empty_partitions():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.put("k", b"v")
        await trio.sleep(1)
        forget_occupancy(sim)
        assert not [each async for each in bucket.changes(prefix="other", follow=False)]
        for _ in range(2):
            with counting(Replica, "scan") as scans:
                assert {each.key async for each in bucket.changes(follow=False)} == {"k"}
        assert scans.call_count <= 2

    Simulation(nodes=1, partitions=256).run(main)


@pytest.mark.parametrize(("work", "tracked"), [(3, 99), (12, 99), (500, 99), (12, 5)])
def test_names_and_sizes_match_the_keys_wherever_pages_end(work, tracked, monkeypatch):
    monkeypatch.setattr(share_counting, "WORK_MAX", work)
    monkeypatch.setattr(share_counting, "COUNTED_ROWS", work)
    monkeypatch.setattr(occupancy, "TRACKED_BUCKETS_MAX", tracked)
    random, live = Random(work), set()

    async def main(sim):
        for turn in range(8):
            for _ in range(20):
                live.add(new := (random.choice([*"abcdefg", "a\x01"]), f"k{random.randrange(99)}"))
                await sim.store.bucket(new[0]).overwrite(new[1], b"v")
            for bucket, key in random.sample(sorted(live), len(live) - 6):
                await sim.store.bucket(bucket).delete(key)
                live.remove((bucket, key))
            await trio.sleep(0.1)
            if turn % 3 == 1:
                forget_occupancy(sim)
            if turn == 6:
                sim.crash(2)
            expected = Counter(bucket for bucket, _ in live)
            assert await sim.store.admin.bucket_names() == sorted(expected)
            sizes = await sim.store.admin.bucket_sizes()
            assert {name: size.keys for name, size in sizes.by_bucket.items()} == expected
            assert not sizes.uncounted_partitions

    Simulation(nodes=5, partitions=16, is_formed=True).run(main)


def test_a_replica_that_is_not_in_sync_is_not_counted():
    async def main(sim):
        await sim.store.bucket("b").overwrite_many({f"k{at}": b"v" for at in range(30)})
        await trio.sleep(1)
        for number, node in sim.nodes.items():
            own = range(number - 1, 16, 3)
            for partition in set(range(16)).difference(own):
                node.replica.drop(partition, node.replica.scan(partition, b"", 99))
            node.in_sync_replicas.voting_bitmap = lambda own=own: sum(1 << at for at in own)
        assert (await sim.store.admin.bucket_sizes()).by_bucket["b"].keys == 30
        for node in sim.nodes.values():
            del node.in_sync_replicas.voting_bitmap

    Simulation(nodes=3, partitions=16).run(main)


@pytest.mark.parametrize("partitions", [1, 16])
def test_a_replica_for_which_hints_are_waiting_is_asked_last(partitions):
    async def main(sim):
        await sim.store.bucket("b").put("k", b"v", w=3)
        behind = sim.nodes[1]
        for partition in range(16):
            behind.replica.drop(partition, behind.replica.scan(partition, b"", 9))
        view = replace(behind.view, hinted=frozenset([behind.view.me]))
        first = view.partition_of(routing_key("b", "k"))
        counter = KeyCounting(lambda: view, behind.background.context.peers, wall_ms=lambda: 1)
        page = await counter.count(CountKeys(first, b"", further=partitions - 1))
        assert [each.bucket for each in page.counts] == ["b"]

    Simulation(nodes=3, partitions=16).run(main)


@pytest.mark.parametrize("holds_cut", [False, True])
def test_lists_stop_reading_purged_buckets_unless_a_cut_is_held(holds_cut, monkeypatch):
    async def main(sim):
        replica = sim.nodes[1].replica
        for name in "abcdefgh":
            await sim.store.bucket(name).overwrite_many({f"k{at}": b"v" for at in range(30)})
        for partition in range(16):
            replica.drop(partition, replica.scan(partition, b"", 999))
        await sim.store.bucket("live").put("k", b"v")
        await trio.sleep(1)
        before = replica.occupancy.candidates(b"a\0")
        monkeypatch.setattr(SnapshotRequests, "holds_any", holds_cut)
        for _ in range(2):
            with counting(Replica, "scan") as scans:
                assert await sim.store.admin.bucket_names() == ["live"]
        assert holds_cut or scans.call_count == 1
        assert replica.occupancy.candidates(b"a\0") == (before if holds_cut else 0)

    Simulation(nodes=1, partitions=16).run(main)


def test_a_list_does_not_hide_tombstones_or_the_keys_before_its_start():
    async def main(sim):
        node, bucket = sim.nodes[1], sim.store.bucket("b")
        await bucket.put("k", b"v")
        for start in (b"b\0z", b""):
            asked = CountKeys(0, start, names_only=True, further=15)
            counter = share_counting.ShareCounter(
                node.replica, asked, lambda key: False, holds_cut=False
            )
            assert not counter.count(2**16 - 1).counts
            assert node.replica.occupancy.candidates(b"b\0")
            await bucket.delete("k")

    Simulation(nodes=1, partitions=16).run(main)
