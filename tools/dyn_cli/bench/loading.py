"""Writes records to a bucket, either to prepare a measurement or as a bulk load."""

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
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.wire.client.values import VALUES_MAX
from dynamo_py.wire.keys import bucket_prefix

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Bucket, Store

IN_FLIGHT = 64
CURSORS_MAX = 1_000
KEYS_PER_CURSOR = 100
"""Number of keys between two starting points of the benchmark's scans."""
SAMPLED = 8
"""Number of records that a bulk load looks up first, to detect that they already exist."""
ATTEMPTS_MAX = 5
RETRY_FIRST_S = 0.1
WORKERS = 2
"""Number of tasks that share a bulk load. While one waits for the end of its batch, the other keeps
sending."""
BATCH_RECORDS = 8192
"""Number of records per batch if `overwrite_many` already keeps the concurrency within the
requested limit. Large batches are faster, because that method sends new records while earlier
records are still in flight, so a worker has to wait only at the end of a batch."""
BATCH_BYTES_MAX = 16 * 1024 * 1024
"""Maximum total size of the values in one batch."""


# --- before a measurement -------------------------------------------------------------------------


async def prepare_records(
    numbers: Iterable[int], bucket: Bucket, values: Values, contexts: Contexts, *, timeout_s: float
) -> int:
    """Read the given records, write any that are missing, and save all their contexts.

    Return the number of records that were missing. Raises the first `DynamoError` that occurs.
    """
    remaining = iter(numbers)
    added = 0

    async def work() -> None:
        nonlocal added
        # All tasks share this iterator, so each record is handled once.
        for number in remaining:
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
    """Return the number of records in the bucket, which is at least ``count``.

    Earlier runs may have inserted more records. This finds them with a binary search, which assumes
    that record numbers have no gaps.
    """

    async def exists(number: int) -> bool:
        return (await bucket.get(key_of(number), timeout=timeout_s)).exists

    # Double the step until it reaches a record that does not exist.
    step = 1
    while count + step <= RECORDS_MAX and await exists(count + step - 1):
        step *= 2
    # Beyond `count`, there are at least `step // 2` records, and fewer than `step`. Narrow that
    # range down until its bounds are adjacent.
    known_present, known_missing = step // 2, step
    while known_missing - known_present > 1:
        middle = (known_present + known_missing) // 2
        if await exists(count + middle - 1):
            known_present = middle
        else:
            known_missing = middle
    return count + known_present


async def scan_starts(bucket: Bucket) -> list[str | None]:
    """Return up to `CURSORS_MAX` evenly spaced scan cursors. None means the start of the bucket."""
    starts: list[str | None] = [None]
    scanned = bucket.scan()
    key_count = 0
    async for _ in scanned:
        key_count += 1
        if key_count % KEYS_PER_CURSOR == 0 and scanned.cursor is not None:
            starts.append(scanned.cursor)
            if len(starts) == CURSORS_MAX:
                break
    return starts


# --- in bulk --------------------------------------------------------------------------------------


@dataclass(slots=True)
class Loaded:
    """The result of a bulk load."""

    records: int = 0
    """Number of records that were written."""
    errors: Counter[str] = field(default_factory=Counter)
    """Number of records that could not be written, by the class name of their last error."""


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
    """Write the records numbered ``begin`` to ``end - 1``, reporting progress to ``on_records``.

    Records are written in (partition, key) order, which is the primary key of the nodes' tables, so
    each disk page is filled only once. Each write is attempted up to `ATTEMPTS_MAX` times.

    Unless ``again`` is set, a sample of the records is looked up first, and `Refused` is raised if
    any of them exists.
    """
    bucket = store.bucket(bucket_name, codec="raw")
    if not again:
        await _refuse_existing(bucket, begin, end, timeout_s)
    ring = await store.admin.ring(timeout=timeout_s)
    partitions, prefix = len(ring.owners), bucket_prefix(bucket_name)

    def partition(number: int) -> int:
        return partition_of(position_of(prefix + key_of(number)), partitions)

    # Sorting ten million records takes about ten seconds. It runs in a thread, because the
    # connections must be served in the meantime.
    numbers = await trio.to_thread.run_sync(
        lambda: in_partition_order(begin, end, partitions=partitions, partition_of=partition)
    )
    waiting, loaded = iter(numbers), Loaded()
    size = _batch_size(in_flight, values.size_bytes)

    async def work() -> None:
        while batch := {key_of(number): values.draw() for number in islice(waiting, size)}:
            errors = await _put(bucket, batch, timeout_s)
            loaded.records += len(batch) - len(errors)
            loaded.errors.update(type(error).__name__ for error in errors.values())
            on_records(loaded.records + loaded.errors.total())

    await in_parallel(work, min(WORKERS, in_flight))
    return loaded


def _batch_size(in_flight: int, value_bytes: int) -> int:
    """Return the batch size per worker that keeps at most ``in_flight`` records in flight."""
    size = math.ceil(in_flight / WORKERS)
    # `overwrite_many` keeps at most this many records in flight. If that is within the worker's
    # share, a larger batch cannot exceed the limit.
    if size >= IN_FLIGHT_MAX * VALUES_MAX:
        size = max(size, BATCH_RECORDS)
    return min(size, max(1, BATCH_BYTES_MAX // value_bytes))


async def _refuse_existing(bucket: Bucket, begin: int, end: int, timeout_s: float) -> None:
    """Raise `Refused` if the last record or any of `SAMPLED` evenly spaced records exists."""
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
    """Write records with retries. Return the last error of each record that was not written."""
    failed_for_good: dict[bytes | str, DynamoError] = {}
    backoff = Backoff(RETRY_FIRST_S)
    for attempt in range(ATTEMPTS_MAX):
        try:
            await bucket.overwrite_many(records, timeout=timeout_s)
        except SomeFailed as failure:
            errors = failure.errors
        else:
            return failed_for_good
        failed_for_good |= {key: error for key, error in errors.items() if not error.retryable}
        retryable = errors.keys() - failed_for_good.keys()
        records = {key: value for key, value in records.items() if key in retryable}
        if records and attempt < ATTEMPTS_MAX - 1:
            await trio.sleep(backoff.take_pause_s())
    return failed_for_good | {key: errors[key] for key in records}
