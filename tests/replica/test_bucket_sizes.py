"""The sizes of buckets, compared with sums over the stored rows."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any, cast

import pytest

from dynamo_py.storage.engine import RowPage
from dynamo_py.storage.replica import bucket_sizes
from dynamo_py.storage.replica.bucket_sizes import BUCKETS_MAX, PERIOD_S, PERIODS_MAX, BucketMeter
from dynamo_py.storage.replica.changes import RecordChange

HELD = range(4)


class Rows:
    def __init__(self) -> None:
        self.rows: list[dict[bytes, bytes]] = [{} for _ in HELD]
        self.read = 0
        self.sizes = BucketMeter(cast(Any, self))
        self.sizes.advance(0)

    def scan(self, space, partition, start, limit):
        rows = sorted(row for row in self.rows[partition].items() if row[0] > start)[:limit]
        self.read += len(rows)
        return RowPage(tuple(rows), next_start=rows[-1][0] if len(rows) == limit else None)

    def store(self, partition, key, record):
        before = self.rows[partition].pop(key, None)
        if record:
            self.rows[partition][key] = record
        self.sizes.note_changes([RecordChange(partition, key, before, record, None)])

    def forget_growth(self):
        for period in range(1, PERIODS_MAX + 1):
            self.sizes.advance(period * PERIOD_S)

    def totals(self):
        found = Counter[str]()
        for key, record in (row for rows in self.rows for row in rows.items()):
            found[key.partition(b"\0")[0].decode()] += len(key) + len(record)
        return found


@pytest.mark.parametrize("seed", range(3))
def test_sizes_and_growth_are_exact_despite_writes_during_the_count(seed, monkeypatch):
    monkeypatch.setattr(bucket_sizes, "STEP_ROWS", 3)
    rows, random = Rows(), Random(seed)

    def write(count):
        for _ in range(count):
            key = b"%c\0%d" % (random.choice(b"abc"), random.randrange(9))
            rows.store(random.choice(HELD), key, bytes(random.randrange(4)) or None)

    write(100)
    rows.forget_growth()
    before = rows.totals()
    while rows.sizes.sample(HELD):
        write(10)
    found = {each[:3] for each in rows.sizes.report(HELD, 600, 9)}
    assert found == {(name, size, size - before[name]) for name, size in rows.totals().items()}


def test_a_large_store_is_estimated_from_one_bounded_sample(monkeypatch):
    monkeypatch.setattr(bucket_sizes, "SAMPLE_ROWS", 5)
    rows = Rows()
    for number in range(40):
        rows.store(number % 4, b"b\0%02d" % number, bytes(6))
    rows.forget_growth()
    assert not any(rows.sizes.sample(HELD) for _ in range(3))
    assert rows.read == 10
    assert rows.sizes.report(HELD, 600, 9) == [("b", 400, 0, 540_000)]


def test_many_small_buckets_do_not_hide_a_growing_one():
    rows = Rows()
    for number in range(3 * BUCKETS_MAX):
        rows.store(0, b"%d\0k" % number, b"v")
        rows.store(0, b"log\0%d" % number, b"v")
    found = rows.sizes.report(HELD, 1, 1000)
    assert len(found) <= BUCKETS_MAX
    assert (found[0].bucket, found[0].growth_bytes) == ("log", rows.totals()["log"])


def test_a_bucket_without_records_leaves_no_entry():
    rows = Rows()
    rows.sizes.sample(HELD)
    rows.store(0, b"past\0k", b"v")
    assert rows.sizes.of_partition(0) == {b"past": 7}
    rows.store(0, b"past\0k", None)
    assert rows.sizes.of_partition(0) == {}
