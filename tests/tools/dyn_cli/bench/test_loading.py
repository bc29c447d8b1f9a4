"""Putting records: before a measurement, and in bulk."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import cast

import pytest

from dyn_cli.bench.loading import (
    ATTEMPTS_MAX,
    KEYS_PER_CURSOR,
    count_inserted,
    load,
    prepare_records,
    scan_starts,
)
from dyn_cli.bench.records import Contexts, Values, key_of
from dyn_cli.framework.failures import Refused
from dynamo_py.client.bucket import Store
from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.wire.keys import routing_key
from ring.hashing import partition_of, position_of

TIMEOUT_S = 5.0


async def fill(bucket, count: int) -> None:
    for number in range(count):
        await bucket.put(key_of(number), b"old")


async def test_preparing_puts_only_missing_records_and_remembers_all_contexts(
    bucket, autojump_clock
):
    await fill(bucket, 30)
    contexts = Contexts()
    values = Values(100, random.Random(1))
    added = await prepare_records(range(100), bucket, values, contexts, timeout_s=TIMEOUT_S)
    assert added == 70
    assert len(contexts) == len(bucket.siblings) == 100
    assert all(len(siblings) == 1 for siblings in bucket.siblings.values())
    for number in range(100):
        await bucket.put(key_of(number), b"new", context=contexts.get(number))
    assert all(list(siblings.values()) == [b"new"] for siblings in bucket.siblings.values())


@pytest.mark.parametrize("there", [10, 11, 12, 13, 25, 41, 42, 43, 200])
async def test_records_that_earlier_loads_inserted_are_counted(bucket, autojump_clock, there):
    await fill(bucket, there)
    assert await count_inserted(bucket, 10, timeout_s=TIMEOUT_S) == there


async def test_scans_begin_at_every_100th_key(bucket, autojump_clock):
    await fill(bucket, 3 * KEYS_PER_CURSOR + 1)
    starts = await scan_starts(bucket)
    assert starts == [None, *(str(place * KEYS_PER_CURSOR) for place in (1, 2, 3))]


PARTITIONS = 8


class FakeStore:
    """A store with one bucket, whose ring has `PARTITIONS` partitions."""

    def __init__(self, bucket) -> None:
        self._bucket = bucket
        self.admin = SimpleNamespace(ring=self._ring)

    def bucket(self, name, codec):
        assert (name, codec) == (self._bucket.name, "raw")
        return self._bucket

    async def _ring(self, **named):
        return SimpleNamespace(owners=(0,) * PARTITIONS)


async def load_into(
    bucket, *, begin=0, end=100, in_flight=1, again=False, on_records=lambda count: None
):
    return await load(
        cast("Store", FakeStore(bucket)),
        bucket.name,
        Values(100, random.Random(1)),
        begin=begin,
        end=end,
        in_flight=in_flight,
        again=again,
        timeout_s=5,
        on_records=on_records,
    )


def place(key: bytes) -> tuple[int, bytes]:
    return partition_of(position_of(routing_key("bench-100", key)), PARTITIONS), key


async def test_a_load_puts_records_sorted_by_partition_then_key(bucket, autojump_clock):
    put = []
    loaded = await load_into(bucket, begin=50, end=150, on_records=put.append)
    assert loaded.records == put[-1] == 100
    assert list(bucket.siblings) == sorted(map(key_of, range(50, 150)), key=place)


async def test_a_load_refuses_existing_records(bucket, autojump_clock):
    await bucket.put(key_of(99), b"old")
    with pytest.raises(Refused, match="record 99"):
        await load_into(bucket)
    assert len(bucket.siblings) == 1


async def test_a_load_with_again_overwrites_existing_records(bucket, autojump_clock):
    await load_into(bucket)
    await load_into(bucket, again=True, in_flight=8)
    assert [len(siblings) for siblings in bucket.siblings.values()] == [1] * 100


async def test_a_failed_put_is_repeated_and_leaves_one_value(bucket, autojump_clock):
    bucket.errors = [NodeUnavailable("gone", reasons={}, outcome="unknown")] * 3
    loaded = await load_into(bucket, in_flight=4)
    assert (loaded.records, loaded.errors) == (100, {})
    assert [len(siblings) for siblings in bucket.siblings.values()] == [1] * 100


async def test_puts_that_are_given_up_are_counted_by_error(bucket, autojump_clock):
    gone = NodeUnavailable("gone", reasons={}, outcome="unknown")
    bucket.errors = [gone] * ATTEMPTS_MAX + [InvalidRequest("no")]
    loaded = await load_into(bucket, end=10)
    assert loaded.records == 8
    assert loaded.errors == {"NodeUnavailable": 1, "InvalidRequest": 1}
