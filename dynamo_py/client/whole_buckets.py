"""Counts, reads and deletes whole buckets, partition by partition and page by page.

The client drives both: a node never works at more than one page for it, and an interrupted call
leaves nothing behind that would go on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from dynamo_py.client.requests import Requests, ask_for
from dynamo_py.errors import ConditionFailed, DynamoError, QuorumNotMet, WrongState
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import CountKeys, is_strong

PARTITIONS_AT_ONCE = 8
DELETES_AT_ONCE = 16
"""Deletes in flight in each of these partitions, of keys that a node has left to the client."""
PAGE_KEYS = 128
"""Keys of a page that a node deletes at once. It begins all before it does anything else."""
MAJORITY = wire.Quorum(wire.MAJORITY)
"""Of all requests that drop a bucket. With its own quorums, such as r=1, keys could be missed."""

RECORDS_PAGE_KEYS = 200
RECORDS_PAGE_S = 10.0
"""How long a page of whole records may take before it is asked for again."""
BEHIND_PAUSE_S = 1.0
"""How long it takes at most until a page is read again whose replicas were down or behind."""


class BucketSize(msgspec.Struct):
    """What readers see of a bucket: keys, and the bytes of keys and values, each counted once."""

    keys: int = 0
    bytes: int = 0


class BucketSizes(msgspec.Struct):
    """The sizes of all buckets that have keys."""

    by_bucket: dict[str, BucketSize] = msgspec.field(default_factory=dict)
    uncounted_partitions: int = 0
    """Partitions of which no copy could be counted, since all their nodes are down."""


class WorkProgress(msgspec.Struct):
    """How far a call has come that goes through all partitions. The call updates it."""

    partitions: int
    partitions_done: int = 0
    keys: int = 0
    """Keys that were counted or deleted."""


OnProgress = Callable[[WorkProgress], object]


def _ignore(progress: WorkProgress) -> None:
    """For callers that show no progress."""


async def count_buckets(
    requests: Requests, *, timeout_s: float, names_only: bool, on_progress: OnProgress | None
) -> BucketSizes:
    """Count the keys of all buckets; ``timeout_s`` is for each request."""
    found = BucketSizes()

    async def count(partition: int, progress: WorkProgress) -> None:
        start: bytes | None = b""
        while start is not None:
            message = CountKeys(partition, start, names_only)
            page = await ask_for(requests, message, timeout_s=timeout_s)
            for bucket, keys, size_bytes in page.counts:
                size = found.by_bucket.setdefault(bucket, BucketSize())
                size.keys += keys
                size.bytes += size_bytes
                progress.keys += keys
            found.uncounted_partitions += not page.complete
            start = page.next_start

    await in_all_partitions(requests, count, on_progress)
    return found


class RecordPages:
    """Reads pages of whole records as background work, for a backup or an export."""

    def __init__(self, requests: Requests, *, wait_s: float) -> None:
        """Replicas that are down or behind are waited for, until ``wait_s`` seconds have passed
        without a page."""
        self._requests = requests
        self._wait_s = wait_s
        self._waits_until_s = requests.monotonic() + wait_s
        self.is_degraded = False
        """Whether a page may lack acknowledged writes. Replicas that are behind are not waited for
        again then: what they lack may be on a node that does not come back."""

    async def read(self, partition: int, prefix: bytes, start: bytes) -> wire.ScanPage:
        """The next page of the keys that begin with ``prefix``; raises what ends the waiting."""
        requests = self._requests
        while True:
            scan = wire.Scan(
                partition,
                prefix,
                start,
                RECORDS_PAGE_KEYS,
                MAJORITY,
                requests.ring_digest,
                with_records=True,
                patient=True,
            )
            try:
                page = await ask_for(requests, scan, timeout_s=RECORDS_PAGE_S)
            except DynamoError as error:
                if not error.retryable or self._is_over:
                    raise
            else:
                if not page.degraded or self.is_degraded or self._is_over:
                    records_in(page)
                    self.is_degraded |= page.degraded
                    self._waits_until_s = requests.monotonic() + self._wait_s
                    return page
            await requests.pause(BEHIND_PAUSE_S)

    @property
    def _is_over(self) -> bool:
        return self._requests.monotonic() >= self._waits_until_s


def records_in(page: wire.ScanPage) -> list[bytes]:
    """The records that were asked for; raises `WrongState` if the node sends none."""
    if len(page.records) != len(page.keys):
        raise WrongState("a node is of an older release, which sends no records: upgrade it")
    return page.records


async def delete_keys(
    requests: Requests,
    prefix: bytes,
    is_wanted: Callable[[bytes], bool] = lambda key: True,
    *,
    until: int = 0,
    timeout_s: float,
    on_progress: OnProgress | None = None,
) -> int:
    """Delete the routing keys that begin so, each with the context of what was found of it.

    So a value that comes in meanwhile and was not found survives. ``until`` is as in `Scan`.
    An empty prefix stands for the keys of all buckets of which ``is_wanted`` says so. Returns how
    many were deleted.

    Replicas that are behind are waited for, for ``timeout_s`` seconds. After that what they have is
    deleted, and `QuorumNotMet` says that keys may be left.
    """
    doubtful: set[int] = set()

    async def delete(partition: int, progress: WorkProgress) -> None:
        start: bytes | None = b""
        waits_until_s = requests.monotonic() + timeout_s
        while start is not None:
            message = wire.Scan(
                partition,
                prefix,
                start,
                PAGE_KEYS,
                MAJORITY,
                requests.ring_digest,
                with_contexts=True,
                deletes=bool(prefix),
                until=until,
            )
            page = await ask_for(requests, message, timeout_s=timeout_s)
            deleted = page.deleted + await _delete_rest(requests, page, is_wanted, timeout_s)
            progress.keys += deleted
            if not page.degraded:
                waits_until_s = requests.monotonic() + timeout_s
            elif not doubtful and requests.monotonic() < waits_until_s:
                await requests.pause(BEHIND_PAUSE_S)
                continue
            else:
                doubtful.add(partition)
            start = page.next_start

    deleted = (await in_all_partitions(requests, delete, on_progress)).keys
    if doubtful:
        raise QuorumNotMet(
            f"keys may be left in {len(doubtful)} of {requests.partitions} partitions, where too"
            " few replicas have caught up: do it again after"
            " `dyn-cli cluster wait --for hints,sync`",
            required=2,
        )
    return deleted


async def _delete_rest(
    requests: Requests, page: wire.ScanPage, is_wanted: Callable[[bytes], bool], timeout_s: float
) -> int:
    """Delete the keys that a node has left of a page, one by one; returns how many.

    They are strong or of several buckets, the node is of release 0.2 or no primary, or it reached
    too few.
    """
    if len(page.contexts) != len(page.keys):
        raise WrongState("a node of release 0.1 cannot help with this: upgrade it first")
    seen = (each for each in zip(page.keys, page.contexts, strict=True) if is_wanted(each[0]))
    deleted = 0

    async def delete_in_turn() -> None:
        nonlocal deleted
        for key, context in seen:
            quorum = wire.Quorum() if is_strong(key) else MAJORITY
            put = wire.Put(key, None, context, b"", 0, quorum, requests.ring_digest)
            with suppress(ConditionFailed):  # Somebody has written it since.
                await requests.writes.put(requests.ask, put, timeout_s)
                deleted += 1

    if page.keys:
        await requests.in_parallel(delete_in_turn, min(DELETES_AT_ONCE, len(page.keys)))
    return deleted


async def in_all_partitions(
    requests: Requests,
    work: Callable[[int, WorkProgress], Awaitable[None]],
    on_progress: OnProgress | None,
) -> WorkProgress:
    """Do ``work`` in each partition, in several at once. The first error ends it."""
    progress = WorkProgress(requests.partitions)
    report = on_progress or _ignore
    report(progress)
    waiting = iter(range(requests.partitions))

    async def work_in_turn() -> None:
        for partition in waiting:
            await work(partition, progress)
            progress.partitions_done += 1
            report(progress)

    await requests.in_parallel(work_in_turn, PARTITIONS_AT_ONCE)
    return progress
