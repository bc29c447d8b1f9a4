"""Purging finds its keys through the due index, on simulated nodes."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import trio

from dynamo_py.background import rate_control, throttle
from dynamo_py.background.purging.participants import is_collector
from dynamo_py.background.purging.scheduling import batches
from dynamo_py.background.purging.scheduling.due_builder import DueIndexBuilder
from dynamo_py.background.purging.scheduling.due_keys import STRONG_EXPIRY_MARGIN_MS
from dynamo_py.background.purging.scheduling.scheduler import PurgeScheduler
from dynamo_py.errors import DynamoError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.tombstones.due_entries import FIRST_PARTITION
from dynamo_py.storage.replica.tombstones.due_index import DueIndex
from dynamo_py.testing import Simulation
from dynamo_py.testing.checkers.purging import check_purging
from dynamo_py.testing.machines.engine import SimulatedEngine
from simulated_feeds import rolling_restart, simulated, until

AFTER_S = 2
DAY_S = 86_400
alone = simulated(nodes=1, replicas=1, forget_after_s=AFTER_S)
three = simulated(forget_after_s=AFTER_S)


def metric(sim, name):
    return [node.metrics()[name] for node in sim.nodes.values()]


def entries(host):
    """Return the addresses of the due index's rows on a host's disk."""
    return [each for each in host.disk.addresses(host.database, Space.META) if is_entry(each)]


def records(host):
    return host.disk.addresses(host.database, Space.RECORDS)


def is_entry(address):
    return address[1] <= FIRST_PARTITION


async def write(bucket, name, count, **options):
    await bucket.overwrite_many({f"{name}{number}": 0 for number in range(count)}, **options)


async def until_stored(sim, count):
    await until(lambda: set(metric(sim, "records")) == {count})


@pytest.fixture
def records_read(monkeypatch):
    """Counts the records that scans and single reads get from the simulated disks."""
    read = Counter()
    scan, get = SimulatedEngine.scan, SimulatedEngine.get

    def counted_scan(self, space, *arguments):
        page = scan(self, space, *arguments)
        read[space] += len(page.rows)
        read["scans of the index"] += is_entry((space, *arguments))
        return page

    def counted_get(self, space, *arguments):
        read[space] += 1
        return get(self, space, *arguments)

    monkeypatch.setattr(SimulatedEngine, "scan", counted_scan)
    monkeypatch.setattr(SimulatedEngine, "get", counted_get)
    return read


# --- cost --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_purging_reads_only_the_keys_that_are_due_and_an_idle_node_reads_none(records_read):
    async def main(sim):
        bucket = sim.store.bucket("b", codec="json")
        await write(bucket, "live", 500, ttl=DAY_S)
        await write(bucket, "code", 10, ttl=30)
        await rolling_restart(sim, 1)
        await trio.sleep(10)
        records_read.clear()
        await trio.sleep(170)
        assert metric(sim, "records") == [500]
        assert records_read[Space.RECORDS] <= 3 * 10
        records_read.clear()
        await trio.sleep(3700)
        assert records_read[Space.RECORDS] == records_read["scans of the index"] == 0

    Simulation(1, 1, replicas=1, partitions=4).run(main)


@pytest.mark.slow
@three
async def test_the_index_keeps_nothing_of_keys_that_are_gone_or_permanent(sim, bucket):
    for key in ("deleted", "overwritten", "kept", "shortened"):
        await bucket.overwrite(key, 0, ttl=DAY_S)
    await bucket.delete("deleted")
    await bucket.overwrite("overwritten", 1)
    await bucket.expire("kept", None)
    await bucket.expire("shortened", 1)
    await until_stored(sim, 2)
    await until(lambda: not any(map(entries, sim.hosts)))


@pytest.mark.slow
def test_purging_keeps_up_with_writes_although_the_throttle_grants_almost_nothing(monkeypatch):
    for name in ("RATE_MIN", "RATE_MAX"):
        monkeypatch.setattr(rate_control, name, 1.0)
    monkeypatch.setattr(throttle, "RATE_MIN", 1.0)
    monkeypatch.setattr(batches, "KEYS_MAX", 10)

    async def main(sim):
        bucket = sim.store.bucket("b", codec="json")
        for step in range(150):
            await write(bucket, f"{step}-", 10, ttl=1)
            await bucket.put(f"plain {step}", 0, ttl=1)
            await trio.sleep(0.2)
        assert metric(sim, "background_permits_per_second") == [1]
        assert metric(sim, "records")[0] < 11 * 5 * 10, "the keys of at most 10 s are left"

    Simulation(1, 1, replicas=1, partitions=2, forget_after_s=1).run(main)


@pytest.mark.slow
def test_purging_keeps_up_with_writes_although_every_round_is_slow(monkeypatch):
    monkeypatch.setattr(batches, "KEYS_MAX", 2)

    async def main(sim):
        bucket = sim.store.bucket("b", codec="json")
        for k in sim.nodes:
            sim.slow(k, delay_s=0.1)
        async with trio.open_nursery() as nursery:
            for step in range(40):
                nursery.start_soon(partial(write, bucket, f"{step}-", 15, ttl=1))
                await trio.sleep(1)
        assert max(metric(sim, "records")) < 15 * 17, "the keys of at most 17 s are left"

    Simulation(1, 3, partitions=32, forget_after_s=5).run(main)


@pytest.mark.slow
def test_a_backlog_in_one_partition_does_not_delay_the_other_partitions(monkeypatch):
    monkeypatch.setattr(batches, "KEYS_MAX", 2)

    async def main(sim):
        log, codes = (sim.store.bucket(name, codec="json") for name in ("sorted/log", "codes"))
        await write(log, "group/", 400, ttl=5)
        await write(codes, "code", 100, ttl=15)
        for k in sim.nodes:
            sim.slow(k, delay_s=0.02)
        await trio.sleep(45)
        left = records(sim.host(1))
        assert len(left) > 100
        assert len({partition for _, partition, _ in left}) == 1

    Simulation(1, 3, partitions=64, forget_after_s=5).run(main)


def test_a_batch_of_large_values_is_limited_by_its_size(monkeypatch):
    monkeypatch.setattr(batches, "BATCH_BYTES_MAX", 2500)

    async def main(sim):
        visits, sizes = sim.nodes[1].background.tombstone_collector.scheduler._visits, []
        collect = visits._collect
        visits._collect = lambda keys: sizes.extend(map(len, keys.values())) or collect(keys)
        values = {f"group/{number}": bytes(1000) for number in range(12)}
        await sim.store.bucket("sorted/large").overwrite_many(values, ttl=5)
        await until_stored(sim, 0)
        assert max(sizes) == 3

    Simulation(1, 1, replicas=1, partitions=8, forget_after_s=AFTER_S).run(main)


@alone
async def test_a_single_node_purges_at_its_start_before_any_visit(sim, bucket, monkeypatch):
    await write(bucket, "live", 3, ttl=DAY_S)
    await write(bucket, "expiring", 1, ttl=1)
    await write(bucket, "deleted", 1)
    await bucket.delete("deleted0", dw=1)
    sim.crash(1)
    await trio.sleep(2 * AFTER_S)
    monkeypatch.setattr(PurgeScheduler, "_ready", lambda self, kind: [])
    sim.restart(1)
    await until_stored(sim, 3)
    assert metric(sim, "tombstones_collected_total") == [2]


# --- the backlog -------------------------------------------------------------------------------


@pytest.mark.slow
@three
async def test_the_metrics_show_the_backlog_and_its_age_even_after_a_restart(sim, bucket):
    await write(bucket, "live", 5, ttl=DAY_S)
    await write(bucket, "expiring", 20, ttl=20)
    await write(bucket, "deleted", 7)
    sim.crash(3)
    for number in range(7):
        await bucket.delete(f"deleted{number}")
    await trio.sleep(5)
    assert metric(sim, "tombstones_pending") == [7, 7]
    await trio.sleep(60)
    await bucket.overwrite("expiring0", 1)
    sim.crash(1)
    sim.restart(1)
    await trio.sleep(15)
    assert metric(sim, "tombstones_pending") == [26, 26]
    assert all(65 < each < 80 for each in metric(sim, "tombstones_overdue_seconds"))
    blocked = [each.background.tombstone_collector.blocked() for each in sim.nodes.values()]
    assert sum(keys for each in blocked for keys, _ in each) == 26
    sim.restart(3)
    await until_stored(sim, 6)
    await trio.sleep(5)
    assert metric(sim, "tombstones_pending") == metric(sim, "tombstones_overdue_seconds") == [0] * 3


@alone
async def test_a_healthy_node_is_never_overdue(sim, bucket):
    for step in range(60):
        await write(bucket, f"{step}-", 2, ttl=1)
        await trio.sleep(0.3)
        assert metric(sim, "tombstones_overdue_seconds") == [0]


@alone
async def test_a_blocked_key_does_not_hold_up_the_keys_behind_it(sim, bucket):
    await write(bucket, "damaged", 20, ttl=10)
    await write(bucket, "intact", 20, ttl=11)
    host = sim.host(1)
    for address in records(host):
        if b"damaged" in address[2]:
            host.disk.corrupt_row(host.database, address)
    await rolling_restart(sim, 1)
    await until_stored(sim, 20)
    await trio.sleep(5)
    blocked = sim.nodes[1].background.tombstone_collector.blocked()
    assert blocked == [(20, "n1, which has damaged records of them")]


# --- settings and clocks -----------------------------------------------------------------------


@simulated(nodes=1, replicas=1, forget_after_s=DAY_S)
async def test_a_shorter_age_applies_to_the_tombstones_that_exist(sim, bucket):
    await write(bucket, "expired", 3, ttl=1)
    await bucket.overwrite("deleted", 0)
    await bucket.delete("deleted")
    await trio.sleep(60)
    assert metric(sim, "records") == [4]
    await sim.store.admin.set_config("n1", {"forget_after_s": 10})
    await trio.sleep(12)
    assert metric(sim, "records") == [0]


@simulated(nodes=1, replicas=1, forget_after_s=10)
async def test_a_tombstone_from_a_clock_that_was_ahead_waits_for_its_age_and_no_longer(sim, bucket):
    await bucket.overwrite("key", 0)
    sim.host(1).clock.jump(365 * DAY_S)
    await bucket.delete("key")
    sim.host(1).clock.correct()
    await trio.sleep(9)
    assert metric(sim, "records") == [1]
    await trio.sleep(15)
    assert metric(sim, "records") == [0]


@simulated(nodes=1, replicas=1)
async def test_an_expired_strong_value_stays_until_no_tolerated_clock_could_revive_it(sim, bucket):
    await sim.store.bucket("strong/holds").overwrite("seat", b"ann", ttl=100)
    await bucket.overwrite("seat", "ann", ttl=100)
    await trio.sleep(128)
    assert metric(sim, "records") == [1]
    await trio.sleep(70)
    assert metric(sim, "records") == [0]


# --- building and repairing the index ----------------------------------------------------------


async def as_release_0_4(sim, monkeypatch, work):
    """Do some ``work`` on a node that ignores the due index, and then upgrade the node."""
    with monkeypatch.context() as patch:
        patch.setattr(DueIndex, "rows_for", lambda self, changes: [])
        patch.setattr(DueIndex, "rows_for_batch", lambda self, sequence: ())
        await rolling_restart(sim, 1)
        await work()
    await rolling_restart(sim, 1)


@alone
async def test_the_index_is_rebuilt_after_an_older_release_has_written(sim, bucket, monkeypatch):
    await write(bucket, "made permanent", 9, ttl=DAY_S)

    async def work():
        await write(bucket, "made permanent", 9)
        await write(bucket, "expiring", 9, ttl=5)

    await as_release_0_4(sim, monkeypatch, work)
    await until_stored(sim, 9)
    await until(lambda: not entries(sim.host(1)))


@pytest.mark.slow
@alone
async def test_the_index_is_built_once_and_the_build_survives_crashes(sim, bucket, monkeypatch):
    await as_release_0_4(sim, monkeypatch, lambda: write(bucket, "key", 200, ttl=DAY_S))
    sim.nodes[1].copies.due.rebuild()
    for partition in range(1, 8):
        while sim.nodes[1].copies.due.unbuilt.partition < partition:  # noqa: ASYNC110
            await trio.sleep(0.001)
        engine = sim.nodes[1].committer.engine
        assert DueIndex(engine, after_s=0).unbuilt.partition >= partition - 1
        sim.crash(1)
        sim.restart(1)
        while 1 not in sim.nodes:  # noqa: ASYNC110
            await trio.sleep(0.001)
    await until(lambda: not check_purging(sim.nodes[1]))
    assert len(entries(sim.host(1))) == 200
    await commit(sim.nodes[1].committer, (), durable=True)
    assert DueIndex(sim.nodes[1].committer.engine, after_s=0).unbuilt is None


@alone
async def test_keys_with_damaged_entries_are_purged(sim, bucket):
    await write(bucket, "key", 9, ttl=5)
    host = sim.host(1)
    for address in entries(host):
        assert host.disk.corrupt_row(host.database, address)
    await until_stored(sim, 0)
    await until(lambda: not entries(host))


@pytest.mark.slow
@three
async def test_the_entries_of_replaced_damaged_records_are_removed_on_every_replica(sim, bucket):
    await write(bucket, "key", 9, ttl=60)
    await trio.sleep(1)
    host = sim.host(2)
    for address in records(host):
        host.disk.corrupt_row(host.database, address)
    sim.crash(2)
    await write(bucket, "key", 9)
    sim.restart(2)
    await trio.sleep(30)
    assert entries(host)
    await until(lambda: not entries(host))
    await trio.sleep(5)
    assert metric(sim, "tombstones_pending") == metric(sim, "tombstones_overdue_seconds") == [0] * 3
    assert metric(sim, "records") == [9] * 3


@alone
async def test_keys_are_purged_after_the_commit_of_their_first_purge_has_failed(sim, bucket):
    await write(bucket, "key", 9, ttl=5)
    await trio.sleep(4)
    sim.host(1).disk.fill(reserve_bytes=0)
    await until(lambda: metric(sim, "commit_failures_total") != [0])
    await trio.sleep(5)
    sim.host(1).disk.empty()
    await until_stored(sim, 0)


async def fill_disk(sim):
    """Leave the only node just the space for deletes."""
    sim.host(1).disk.fill(reserve_bytes=10**6)
    with pytest.raises(DynamoError):
        await sim.store.bucket("other").overwrite("key", b"")


@alone
async def test_a_node_that_is_upgraded_on_a_full_disk_purges_its_old_keys(sim, bucket, monkeypatch):
    async def work():
        await write(bucket, "expiring", 20, ttl=5)
        await write(bucket, "live", 20, ttl=DAY_S)

    async def never_build(self):
        await trio.sleep_forever()

    with monkeypatch.context() as patch:
        patch.setattr(DueIndexBuilder, "run", never_build)
        await as_release_0_4(sim, monkeypatch, work)
    sim.crash(1)
    sim.host(1).disk.fill(reserve_bytes=10**6)
    sim.restart(1)
    await until_stored(sim, 20)
    assert not entries(sim.host(1))
    sim.host(1).disk.empty()
    await until(lambda: len(entries(sim.host(1))) == 20)


@alone
async def test_trims_wait_while_the_disk_is_full(sim, bucket):
    await write(bucket, "key", 5)
    await rolling_restart(sim, 1)
    await write(bucket, "key", 5)
    await fill_disk(sim)
    await trio.sleep(20)
    assert metric(sim, "background_failures_total") == metric(sim, "trimmed_total") == [0]
    sim.host(1).disk.empty()
    await until(lambda: metric(sim, "trimmed_total") == [5])


@pytest.mark.slow
@three
async def test_other_replicas_purge_the_keys_whose_entries_the_collector_has_lost(sim, bucket):
    await write(bucket, "key", 20, ttl=5)
    await trio.sleep(1)
    lost = [RowChange(*address, None) for address in entries(sim.host(1))]
    await commit(sim.nodes[1].committer, lost)
    await until_stored(sim, 0)


@pytest.mark.slow
@three
async def test_steady_deletes_do_not_hide_expired_keys_that_the_collector_has_lost(sim, bucket):
    grouped = sim.store.bucket("sorted/b", codec="json")
    await write(grouped, "group/expiring", 5, ttl=5)
    await trio.sleep(1)
    [partition] = {each[1] for each in records(sim.host(1))}
    [k] = [k for k, node in sim.nodes.items() if is_collector(node.view, partition)]
    await commit(sim.nodes[k].committer, [RowChange(*each, None) for each in entries(sim.host(k))])
    for number in range(120 + STRONG_EXPIRY_MARGIN_MS // 250):
        await grouped.overwrite(f"group/deleted{number}", 0)
        await grouped.delete(f"group/deleted{number}")
        await trio.sleep(0.25)
    assert not [each for each in records(sim.host(k)) if b"expiring" in each[2]]
    assert metric(sim, "tombstones_overdue_seconds") == [0] * 3
