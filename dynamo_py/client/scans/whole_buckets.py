"""Counts, reads and deletes whole buckets, partition by partition and page by page.

The client drives both: a node never works at more than one page for it, and an interrupted call
leaves nothing behind that would go on.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.client.scans.partition_walk import OnProgress, PartitionWalk, WalkedRange
from dynamo_py.errors import ConditionFailed, DynamoError, QuorumNotMet, WrongState
from dynamo_py.wire.client import values as wire
from dynamo_py.wire.client.buckets import CountKeys, is_strong

DELETES_AT_ONCE = 16
"""Deletes in flight in each partition, of keys that a node has left to the client."""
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


async def count_buckets(
    requests: Requests, *, timeout_s: float, names_only: bool, on_progress: OnProgress | None
) -> BucketSizes:
    """Count the keys of all buckets; ``timeout_s`` is for each request."""
    found, walk = BucketSizes(), PartitionWalk(requests, [b""], on_progress=on_progress)

    async def count(part: WalkedRange, start: bytes) -> bytes | None:
        message = CountKeys(part.partition, start, names_only)
        page = await ask_for(requests, message, timeout_s=timeout_s)
        for bucket, keys, size_bytes in page.counts:
            size = found.by_bucket.setdefault(bucket, BucketSize())
            size.keys += keys
            size.bytes += size_bytes
            walk.progress.keys += keys
        found.uncounted_partitions += not page.complete
        return page.next_start

    await walk.run(count)
    return found


class RecordPages:
    """Reads pages of whole records from a majority, for a backup, an export or a comparison."""

    def __init__(self, requests: Requests, *, wait_s: float, is_background: bool = True) -> None:
        """Replicas that are down or behind are waited for, until ``wait_s`` seconds have passed
        without a page. Nodes slow down ``is_background`` pages in favour of other requests."""
        self._is_background = is_background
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
                patient=self._is_background,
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
    requests: Requests, prefix: bytes, *, timeout_s: float, on_progress: OnProgress | None = None
) -> int:
    """Delete the routing keys that begin with ``prefix``, and return their number.

    Each key is deleted with the context that the scan has found, so a concurrent write survives.
    Replicas that are behind are waited for, for ``timeout_s`` seconds. After that the keys that
    were found are deleted, and `QuorumNotMet` says that others may be left.
    """
    walk = PartitionWalk(requests, [prefix], on_progress=on_progress)
    doubtful: set[int] = set()
    waits_until_s: dict[int, float] = {}

    async def delete(part: WalkedRange, start: bytes) -> bytes | None:
        partition = part.partition
        waits_until_s.setdefault(partition, requests.monotonic() + timeout_s)
        message = wire.Scan(
            partition,
            prefix,
            start,
            PAGE_KEYS,
            MAJORITY,
            requests.ring_digest,
            with_contexts=True,
            deletes=True,
        )
        page = await ask_for(requests, message, timeout_s=timeout_s)
        # A node leaves strong keys to the client, and all keys if it is of release 0.2, is no
        # primary, or has reached too few replicas.
        if len(page.contexts) != len(page.keys):
            raise WrongState("a node of release 0.1 cannot help with this: upgrade it first")
        rest = list(zip(page.keys, page.contexts, strict=True))
        deleted = page.deleted + await delete_each(requests, rest, timeout_s)
        walk.progress.keys += deleted
        if not page.degraded:
            del waits_until_s[partition]
        elif not doubtful and requests.monotonic() < waits_until_s[partition]:
            await requests.pause(BEHIND_PAUSE_S)
            return start
        else:
            doubtful.add(partition)
        return page.next_start

    await walk.run(delete)
    if doubtful:
        raise QuorumNotMet(
            f"keys may be left in {len(doubtful)} of {requests.partitions} partitions, where too"
            " few replicas have caught up: do it again after"
            " `dyn-cli cluster wait --for hints,sync`",
            required=2,
        )
    return walk.progress.keys


async def delete_each(
    requests: Requests,
    keys: Sequence[tuple[bytes, bytes]],
    timeout_s: float,
    *,
    if_unchanged: bool = False,
) -> int:
    """Delete routing keys, each with its context, and return how many were deleted.

    ``if_unchanged`` spares keys that were written since their context was read. Otherwise the
    delete becomes a sibling of such a write, and hides it if the last write wins.
    """
    seen, deleted = iter(keys), 0

    async def delete_in_turn() -> None:
        nonlocal deleted
        for key, context in seen:
            quorum = wire.Quorum() if is_strong(key) else MAJORITY
            put = wire.Put(key, None, context, b"", 0, quorum, requests.ring_digest)
            if if_unchanged and not is_strong(key):  # Strong deletes are conditional anyway.
                put = msgspec.structs.replace(put, if_unchanged=True)
            with suppress(ConditionFailed):  # Somebody has written it since.
                await requests.writes.put(requests.ask, put, timeout_s)
                deleted += 1

    if keys:
        await requests.in_parallel(delete_in_turn, min(DELETES_AT_ONCE, len(keys)))
    return deleted
