"""A count equals the number of keys in a scan, whether or not the replicas agree."""

from __future__ import annotations

import random

import pytest
import trio

from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.tallies import (
    TALLIED_ROWS_MAX,
    agreed_tallies,
    tally_of,
)
from dynamo_py.storage.engine import RowPage
from dynamo_py.storage.replica.paging import ROWS_MAX
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import ALL, Quorum, Scan
from dynamo_py.wire.levels import LEVEL_WITH_TALLIES
from dynamo_py.wire.peer.replicas import Counting, Page, PageTally, ReplicaPut

PARTITIONS = 16


def simulate(main, *, seed=1, nodes=3, partitions=PARTITIONS):
    Simulation(seed, nodes, partitions=partitions, exchange_interval_s=3600.0).run(main)


async def fill(bucket, count, group=""):
    await bucket.overwrite_many({f"{group}k{n}": b"v" for n in range(count)})
    await trio.sleep(0.5)


async def first_page(sim, answers=0):
    asked = Scan(0, b"b\0", b"", 200, Quorum(answers), 0, further=PARTITIONS, counts=True)
    return await sim.store.low_level.requests.ask(asked, timeout_s=5)


def stored(sim, name, key):
    """Return the address of a key, and each of its primaries with its record."""
    routing = f"{name}\0{key}".encode()
    partition = sim.nodes[1].view.partition_of(routing)
    nodes = [each for each in sim.nodes.values() if each.view.is_primary(partition, each.view.me)]
    return (partition, routing), [(node, node.replica.get(partition, routing)) for node in nodes]


def roll_back(address, node, record):
    """Give a replica an earlier record, or none, as if it had missed a write."""
    partition, key = address
    if current := node.replica.get(*address):
        node.replica.drop(partition, RowPage(((key, current),)))
    if record:
        node.replica.merge([ReplicaPut(partition, key, 0, record)], lambda error: None)


@pytest.mark.smoke
def test_replicas_that_agree_send_no_records():
    async def main(sim):
        bucket, sent = sim.store.bucket("b"), []
        await fill(bucket, 300)
        await bucket.delete("k1")
        await bucket.overwrite("k2", b"v", ttl=1)
        await bucket.overwrite("k3", bytes(5000))
        await bucket.put("k4", b"sibling")
        await trio.sleep(2)
        sim.network.on_send = lambda source, target, data: sent.append(bytes(data))
        page = await first_page(sim)
        assert (page.keys, page.counted, page.further) == ([], 298, PARTITIONS - 1)
        assert (await bucket.count(), await bucket.count("k29")) == (298, 11)
        assert sent
        assert not any(b"k299" in data for data in sent)

    simulate(main)


@pytest.mark.smoke
def test_replicas_with_equal_numbers_of_keys_may_each_have_missed_a_delete():
    async def main(sim):
        bucket = sim.store.bucket("sorted/b")  # The keys of a group share a partition.
        await fill(bucket, 3, "g/")
        before = [stored(sim, "sorted/b", f"g/k{n}") for n in range(3)]
        await bucket.delete_many(["g/k0", "g/k1", "g/k2"])
        await trio.sleep(0.5)
        for number, (address, replicas) in enumerate(before):
            roll_back(address, *replicas[number])
        assert await bucket.count() == 0

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "seed"), [("b", 0), ("b", 2), ("strong/b", 1), ("sorted/b", 1)])
def test_a_count_equals_a_set_although_one_replica_misses_some_writes(name, seed):
    async def main(sim):
        bucket, choices, model = sim.store.bucket(name), random.Random(seed), set()
        for _ in range(12):
            for _ in range(6):
                key, ttl = f"k{choices.randrange(30)}", choices.choice((None, None, 1))
                address, replicas = stored(sim, name, key)
                model.discard(key)
                if choices.random() < 0.3:
                    await bucket.delete(key)
                else:
                    await bucket.overwrite(key, bytes(choices.choice((1, 2000))), ttl=ttl)
                    model |= set() if ttl else {key}
                # The other replicas of a strong key may still have only a proposal.
                if ttl is None and name.startswith("strong/"):
                    assert await bucket.count() == len(model)
                await trio.sleep(2)
                if choices.random() < 0.3 and not name.startswith("strong/"):
                    roll_back(address, *choices.choice(replicas))
            for prefix in ("", "k1"):
                expected = {key for key in model if key.startswith(prefix)}
                assert {key async for key in bucket.scan(prefix)} == expected
                assert await bucket.count(prefix) == len(expected)

    simulate(main, seed=seed, nodes=3 + seed)


def test_a_count_continues_within_a_large_partition():
    async def main(sim):
        bucket = sim.store.bucket("sorted/b")
        await fill(bucket, 2 * ROWS_MAX + 1, "g/")
        assert await bucket.count() == 2 * ROWS_MAX + 1
        for number, key in enumerate(("g/k0", "g/k500", "g/k999")):
            address, replicas = stored(sim, "sorted/b", key)
            roll_back(address, replicas[number][0], None)
        assert await bucket.count() == 2 * ROWS_MAX + 1

    simulate(main)


def test_a_count_applies_the_resolver_of_the_client():
    async def main(sim):
        bucket = sim.store.bucket("b")
        first = await bucket.put("k", b"one")
        await bucket.put("k", b"two", context=first)
        await trio.sleep(0.1)
        await bucket.delete("k", context=first, w="all")
        assert await bucket.count() == 1
        assert await sim.store.bucket("b", resolver="last_write_wins").count() == 0

    simulate(main)


def test_a_partition_without_a_quorum_in_sync_is_listed_as_degraded():
    async def main(sim):
        await fill(sim.store.bucket("b"), 100)
        for k in (1, 2):
            sim.nodes[k].in_sync_replicas.distrust([0])
        page = await first_page(sim)
        assert (page.degraded, page.counted, page.further) == (True, 0, 0)
        assert page.keys

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("is_level_known", [True, False])
def test_a_node_of_release_0_6_lists_its_keys(is_level_known, monkeypatch):
    async def main(sim):
        bucket = sim.store.bucket("b")
        await fill(bucket, 100)
        sim.host(2).level = LEVEL_WITH_TALLIES - 1
        sim.crash(2)
        sim.restart(2)
        await sim.wait_converged()
        if not is_level_known:
            monkeypatch.setattr(ClusterView, "members_known_to_lack", lambda self, level: [])
        for _ in range(6):  # Each node gets to coordinate.
            page = await first_page(sim, ALL)
            assert (len(page.keys), page.counted) == (100, 0)
            assert (await bucket.count(), await bucket.count("k1")) == (100, 11)

    simulate(main)


def test_a_strong_key_that_needs_a_get_has_no_digest():
    async def main(sim):
        await sim.store.bucket("strong/b").overwrite("k", b"v", ttl=100)
        await trio.sleep(5)
        (_, key), replicas = stored(sim, "strong/b", "k")
        record = next(record for _, record in replicas if record)
        expires_ms = decode_record(record).siblings[0].expires_ms

        def digest(now_ms, undecided):
            page = Page([(key, record)], None, [], undecided=undecided)
            return tally_of(0, page, Counting(now_ms, False), is_strong=True).digest

        assert digest(expires_ms - 1, [])
        assert digest(expires_ms + 1, []) == digest(expires_ms - 1, [(key, 9)]) == b""

    simulate(main)


FIRST, SECOND = PageTally(1, 2, 2, b"x", None), PageTally(3, 1, 1, b"y", None)


@pytest.mark.parametrize(
    ("covered", "second", "expected"),
    [
        (0b1111, {3: SECOND}, ([FIRST, SECOND], 4)),
        (0b0111, {}, ([FIRST, SECOND], 4)),
        (0b1111, {}, ([FIRST], 3)),
        (0b1111, {3: SECOND._replace(digest=b"z")}, ([FIRST], 3)),
        (0b1111, {2: SECOND._replace(partition=2), 3: SECOND}, ([FIRST], 2)),
    ],
)
def test_tallies_end_before_the_first_partition_whose_replicas_differ(covered, second, expected):
    replies = [(0b1111, {1: FIRST, 3: SECOND}), (covered, {1: FIRST} | second)]
    assert agreed_tallies(replies, 4) == agreed_tallies(replies[::-1], 4) == expected


def test_a_limited_scan_requests_only_the_pages_that_it_needs():
    async def main(sim):
        bucket, rows = sim.store.bucket("b"), []
        await fill(bucket, 400)
        for node in sim.nodes.values():
            node.replica.on_scanned.subscribe(lambda partition, found: rows.extend(found))
        assert len([key async for key in bucket.scan(limit=20)]) == 20
        assert len(rows) < 2 * 2 * 20  # Two replicas read less than twice the limit.

    simulate(main, partitions=128)


def test_a_count_reads_few_rows_twice_if_replicas_often_disagree():
    async def main(sim):
        bucket = sim.store.bucket("sorted/b")
        await fill(bucket, 2000, "g/")
        for number in range(0, 2000, 100):
            address, replicas = stored(sim, "sorted/b", f"g/k{number}")
            roll_back(address, replicas[number % 3][0], None)
        before = sum(node.replica.scanned_rows for node in sim.nodes.values())
        assert await bucket.count() == 2000
        rows = sum(node.replica.scanned_rows for node in sim.nodes.values()) - before
        assert rows <= 2 * (2000 + TALLIED_ROWS_MAX)  # Two replicas, and one discarded tally.

    simulate(main)
