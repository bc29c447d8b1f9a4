"""Puts records into a bucket: those that a measurement needs, or many in bulk."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING

import trio

from dyn_cli.bench.records import RECORDS_MAX, Contexts, Values, in_partition_order, key_of
from dyn_cli.framework.failures import Refused
from dynamo_py.client.routing.bulk import IN_FLIGHT_MAX
from dynamo_py.errors import DynamoError, SomeFailed
from dynamo_py.ring import partition_of, position_of
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client.values import VALUES_MAX
from dynamo_py.wire.keys import bucket_prefix

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket, Store

IN_FLIGHT = 64
CURSORS_MAX = 1_000
KEYS_PER_CURSOR = 100
"""Scans begin at every 100th key."""
SAMPLED = 8
"""How many records a bulk load looks up first, to find out whether the bucket has them already."""
ATTEMPTS_MAX = 5
WORKERS = 2
"""So many share the records in flight: while one waits for its last ones, another goes on."""
PORTION_RECORDS = 8192
"""So many records a worker hands over at once, if more than `overwrite_many` has in flight may be:
it then sends the next ones while nodes still answer. At the end of each portion it has to wait."""
PORTION_BYTES_MAX = 16 * 1024 * 1024
"""A portion has fewer records where their values add up to more."""


# --- before a measurement -------------------------------------------------------------------------


async def prepare_records(
    numbers: Iterable[int], bucket: Bucket, values: Values, contexts: Contexts, *, timeout_s: float
) -> int:
    """Read these records, put the missing ones, and remember all contexts; how many were missing.

    Raises the first `DynamoError`.
    """
    left = iter(numbers)
    added = 0

    async def work() -> None:
        nonlocal added
        for number in left:
            key = key_of(number)
            found = await bucket.get(key, timeout=timeout_s)
            context = found.context.data
            if not found.exists:
                done = await bucket.put(key, values.draw(), context=found, timeout=timeout_s)
                context = done.context.data
                added += 1
            contexts.remember(number, context)

    await in_parallel(work, IN_FLIGHT)
    return added


async def count_inserted(bucket: Bucket, count: int, *, timeout_s: float) -> int:
    """The number of records, at least ``count``: earlier loads may have inserted more.

    Found by a binary search, which assumes that there are no gaps.
    """

    async def exists(number: int) -> bool:
        return (await bucket.get(key_of(number), timeout=timeout_s)).exists

    step = 1
    while count + step <= RECORDS_MAX and await exists(count + step - 1):
        step *= 2
    # There are at least `step // 2` further records, and fewer than `step`.
    there, missing = step // 2, step
    while missing - there > 1:
        middle = (there + missing) // 2
        if await exists(count + middle - 1):
            there = middle
        else:
            missing = middle
    return count + there


async def scan_starts(bucket: Bucket) -> list[str | None]:
    """Up to `CURSORS_MAX` cursors, evenly spaced in the bucket; None stands for its beginning."""
    starts: list[str | None] = [None]
    scanned = bucket.scan()
    seen = 0
    async for _ in scanned:
        seen += 1
        if seen % KEYS_PER_CURSOR == 0 and scanned.cursor is not None:
            starts.append(scanned.cursor)
            if len(starts) == CURSORS_MAX:
                break
    return starts


# --- in bulk --------------------------------------------------------------------------------------


@dataclass(slots=True)
class Loaded:
    """The result of a bulk load."""

    records: int = 0
    """How many were put."""
    errors: Counter[str] = field(default_factory=Counter)
    """How many were given up, by the class of their last error."""


async def load(
    store: Store,
    bucket_name: str,
    values: Values,
    *,
    begin: int,
    end: int,
    in_flight: int,
    again: bool,
    timeout_s: float,
    on_records: Callable[[int], None] = lambda done: None,
) -> Loaded:
    """Put the records from ``begin`` to ``end - 1``; ``on_records`` gets the number of those done.

    They are put in the order of (partition, key), the primary key of the nodes' tables: each page
    on disk is filled once. A put that fails is tried `ATTEMPTS_MAX` times.

    Without ``again`` raises `Refused` if some records that are looked up exist already.
    """
    bucket = store.bucket(bucket_name, codec="raw")
    if not again:
        await _refuse_existing(bucket, begin, end, timeout_s)
    ring = await store.admin.ring(timeout=timeout_s)
    partitions, prefix = len(ring.owners), bucket_prefix(bucket_name)

    def partition(number: int) -> int:
        return partition_of(position_of(prefix + key_of(number)), partitions)

    # Sorting ten million records takes some ten seconds. In a thread, since connections must be
    # served meanwhile.
    numbers = await trio.to_thread.run_sync(
        lambda: in_partition_order(begin, end, partitions=partitions, partition_of=partition)
    )
    waiting, loaded = iter(numbers), Loaded()
    size = _portion_size(in_flight, values.size_bytes)

    async def work() -> None:
        while portion := {key_of(number): values.draw() for number in islice(waiting, size)}:
            errors = await _put(bucket, portion, timeout_s)
            loaded.records += len(portion) - len(errors)
            loaded.errors.update(type(error).__name__ for error in errors.values())
            on_records(loaded.records + loaded.errors.total())

    await in_parallel(work, min(WORKERS, in_flight))
    return loaded


def _portion_size(in_flight: int, value_bytes: int) -> int:
    """How many records a worker hands over at once, so that all have ``in_flight`` at most."""
    size = -(-in_flight // WORKERS)
    if size >= IN_FLIGHT_MAX * VALUES_MAX:
        size = max(size, PORTION_RECORDS)
    return min(size, max(1, PORTION_BYTES_MAX // value_bytes))


async def _refuse_existing(bucket: Bucket, begin: int, end: int, timeout_s: float) -> None:
    """Look up `SAMPLED` evenly spaced records and the last one; raise `Refused` if one exists."""
    step = max(1, math.ceil((end - begin) / SAMPLED))
    for number in (*range(begin, end, step), end - 1):
        if (await bucket.get(key_of(number), timeout=timeout_s)).exists:
            raise Refused(
                f"bucket {bucket.name} has record {number} already: overwrite with --again, or"
                " start at a higher number with --from"
            )


async def _put(
    bucket: Bucket, records: dict[bytes, bytes], timeout_s: float
) -> Mapping[bytes | str, DynamoError]:
    """Put records; returns the last error of each for which all attempts failed."""
    given_up: dict[bytes | str, DynamoError] = {}
    for attempt in range(ATTEMPTS_MAX):
        try:
            await bucket.overwrite_many(records, timeout=timeout_s)
        except SomeFailed as failure:
            errors = failure.errors
        else:
            return given_up
        given_up |= {key: error for key, error in errors.items() if not error.retryable}
        records = {key: records[key] for key in records if key in errors.keys() - given_up.keys()}
        if records and attempt < ATTEMPTS_MAX - 1:
            await trio.sleep(2.0**attempt / 10)
    return given_up | {key: errors[key] for key in records}
