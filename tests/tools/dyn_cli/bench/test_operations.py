"""Operations on a store: overwrites pass on the context that was last seen."""

from __future__ import annotations

import random

import pytest
import trio

from dyn_cli.bench.loops import OperationRecorder, closed_loop
from dyn_cli.bench.operations import SCAN_KEYS_MAX, Dataset, StoreWork
from dyn_cli.bench.records import Contexts, Inserted, Values, key_of
from dyn_cli.bench.workloads import WORKLOADS, OperationKind, uniform
from dynamo_py.errors import NodeUnavailable

RECORDS = 100


def work_on(bucket, *, workload="put", records=RECORDS, overlaps=False, cursors=(None,)):
    generator = random.Random(1)
    chooser = uniform(records, generator)
    dataset = Dataset(
        values=Values(100, generator),
        inserted=Inserted(records),
        contexts=Contexts(),
        cursors=cursors,
    )
    return StoreWork(
        [bucket],
        dataset,
        workload=WORKLOADS[workload],
        chooser=chooser,
        generator=generator,
        overlaps=overlaps,
        timeout_s=5,
    )


async def run(work, *, operations=1_000, in_flight=16):
    recorder = OperationRecorder(trio.current_time(), operations_max=operations)
    await closed_loop(work, recorder, in_flight=in_flight)
    return recorder


@pytest.mark.parametrize("workload", ["put", "a", "f"])
async def test_concurrent_overwrites_leave_one_value_for_each_record(
    bucket, autojump_clock, workload
):
    work = work_on(bucket, workload=workload)
    await run(work)
    assert bucket.siblings
    assert all(len(values) == 1 for values in bucket.siblings.values())
    assert work.left_siblings == 0


async def test_an_overwrite_without_a_known_context_reads_first(bucket, autojump_clock):
    work = work_on(bucket, records=1)
    await work.execute(OperationKind.UPDATE, 0)
    await work.execute(OperationKind.UPDATE, 0)
    await work.execute(OperationKind.UPDATE, 0)
    assert bucket.asked == ["get", "put", "put", "put"]
    assert work.contexts_read == 1


async def test_overlapping_writes_leave_siblings_that_a_later_overwrite_merges(
    bucket, autojump_clock
):
    work = work_on(bucket, records=1, overlaps=True)
    await run(work, operations=50, in_flight=8)
    assert work.left_siblings > 0
    # Siblings do not pile up: there are only those of writes that were in flight together.
    assert len(bucket.siblings[key_of(0)]) <= 2 * 8
    await work.execute(OperationKind.UPDATE, 0)
    await work.execute(OperationKind.UPDATE, 0)
    assert len(bucket.siblings[key_of(0)]) == 1


async def test_after_a_failed_put_the_next_overwrite_reads_first(bucket, autojump_clock):
    work = work_on(bucket, records=1)
    await work.execute(OperationKind.UPDATE, 0)
    bucket.errors = [NodeUnavailable("gone", reasons={}, outcome="unknown")]
    with pytest.raises(NodeUnavailable):
        await work.execute(OperationKind.UPDATE, 0)
    bucket.asked.clear()
    await work.execute(OperationKind.UPDATE, 0)
    assert bucket.asked == ["get", "put"]


async def test_an_overwrite_replaces_all_values_of_the_last_read(bucket, autojump_clock):
    work = work_on(bucket, records=1)
    await bucket.put(key_of(0), b"old")
    await bucket.put(key_of(0), b"its sibling")
    await work.execute(OperationKind.READ, 0)
    await work.execute(OperationKind.UPDATE, 0)
    assert len(bucket.siblings[key_of(0)]) == 1
    assert work.contexts_read == 0


async def test_reads_that_find_nothing_are_counted(bucket):
    work = work_on(bucket)
    await work.execute(OperationKind.READ, 0)
    assert work.missing == 1


async def test_inserts_put_the_next_records(bucket, autojump_clock):
    work = work_on(bucket, records=5)
    for _ in range(3):
        await work.execute(OperationKind.INSERT, 0)
    assert sorted(bucket.siblings) == [key_of(5), key_of(6), key_of(7)]


async def test_a_scan_begins_at_a_cursor_and_reads_its_values(bucket, autojump_clock):
    for number in range(RECORDS):
        await bucket.put(key_of(number), b"")
    bucket.asked.clear()
    work = work_on(bucket, cursors=["50"])
    await work.execute(OperationKind.SCAN, 0)
    assert bucket.asked[0] == "scan 50"
    assert 1 <= bucket.asked.count("get") <= min(50, SCAN_KEYS_MAX)
