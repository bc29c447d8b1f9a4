"""Reads the pages of a part."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dynamo_py.client.routing.requests import Requests
from dynamo_py.client.scans.whole_buckets import RECORDS_PAGE_KEYS, RecordPages
from dynamo_py.errors import DynamoError, WrongState, only_replica_damaged
from dynamo_py.wire.client.values import ScanPage

AHEAD_PARTITIONS_MAX = 7
"""Maximum number of later partitions that are read concurrently with the current partition."""
AHEAD_BYTES = 8 * 1024 * 1024
"""Reading ahead pauses once the buffered records have this many bytes."""


async def complete_page(
    requests: Requests, partition: int, prefix: bytes, start: bytes, wait_s: float, further: int = 0
) -> ScanPage:
    """Read a page at low priority. Raises `Damaged` or `WrongState` if it is degraded."""
    # Each page has its own timeout, so that the caller's time between pages does not count.
    page = await RecordPages(requests, wait_s=wait_s).read(partition, prefix, start, further)
    if page.is_damaged:
        raise only_replica_damaged(f"partition {partition}")
    if page.degraded:
        raise WrongState(
            f"partition {partition} has had no majority of in-sync replicas for {wait_s:g} s,"
            " so keys could be missing: check `dyn-cli cluster status`, and retry when its"
            " nodes have caught up"
        )
    return page


class ReadAhead:
    """Reads later partitions concurrently, but returns all pages in their usual order."""

    def __init__(
        self, requests: Requests, read: Callable[[int, bytes, bytes, float], Awaitable[ScanPage]]
    ) -> None:
        self._requests = requests
        self._read = read
        self._pages: defaultdict[int, deque[ScanPage]] = defaultdict(deque)
        self._buffered_bytes = 0
        self._may_read_ahead = False

    async def next_page(
        self, partitions: range, prefix: bytes, start: bytes, wait_s: float
    ) -> ScanPage:
        """Return the page of the first partition that follows ``start``. Ask for each page once."""
        current = partitions[0]
        if not self._pages[current]:
            wanted = deque([(current, start), *self._starts(partitions[1:])])

            async def read_one() -> None:
                partition, after = wanted.popleft()
                if partition == current:
                    self._keep(partition, await self._read(partition, prefix, after, wait_s))
                else:
                    with suppress(DynamoError):  # It is retried when it is the current partition.
                        # A timeout of 0: do not wait for this partition's replicas yet.
                        self._keep(partition, await self._read(partition, prefix, after, 0))

            # The next call may read ahead, unless `_keep` now receives a short page.
            self._may_read_ahead = True
            await self._requests.in_parallel(read_one, len(wanted))
        page = self._pages[current].popleft()
        self._buffered_bytes -= sum(map(len, page.records))
        return page

    def _starts(self, later: range) -> list[tuple[int, bytes]]:
        """Return the ``later`` partitions to read ahead, each with the start of its next page."""
        if not self._may_read_ahead or self._buffered_bytes >= AHEAD_BYTES:
            return []
        starts = []
        for partition in later[:AHEAD_PARTITIONS_MAX]:
            buffered = self._pages[partition]
            # An empty key is the start of a partition, and None means that it is finished.
            start = buffered[-1].next_start if buffered else b""
            if start is not None:
                starts.append((partition, start))
        return starts

    def _keep(self, partition: int, page: ScanPage) -> None:
        """Buffer a page, and stop reading ahead if the node has cut the page short."""
        self._pages[partition].append(page)
        self._buffered_bytes += sum(map(len, page.records))
        if page.next_start is not None and len(page.keys) < RECORDS_PAGE_KEYS // 2:
            # A short page means that the values are large, or that a node of release 0.4 or earlier
            # is busy with other clients.
            self._may_read_ahead = False
