"""Scans: the keys of a bucket, and their values, partition by partition and page by page.

Partitions are read ahead, several at once, and returned in their order: so one key says how far a
scan has come. Nothing is read while nobody asks for the next key.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from dynamo_py.client.routing.requests import Asking, Countdown, ask_for
from dynamo_py.client.scans.scan_ranges import ScanRange, cursor_after, read_cursor
from dynamo_py.client.scans.scanned import Found, Scanned
from dynamo_py.client.scans.whole_buckets import RECORDS_PAGE_S, records_in
from dynamo_py.wire.client import values as wire

PAGE_KEYS_FIRST = 32
PAGE_KEYS = 200
"""How many keys a page has. Pages start smaller and double, so that the first keys come soon."""
PARTITIONS_AT_ONCE = 16
"""At first one is read, then four: that shows how large its values are."""
AHEAD_KEYS_MAX = 1000
AHEAD_BYTES_MAX = 8 * 1024 * 1024
"""No further partition is read ahead while so many keys, or bytes of records, wait for their turn.
A page of records has up to 4 MiB and one value more: once one was large, fewer are read at once."""


class _Page(NamedTuple):
    found: list[Found]
    size_bytes: int
    next_start: bytes | None
    """Where the next page of the partition begins; None at its end."""


class BucketScan(Scanned):
    """The keys of a range."""

    def __init__(
        self,
        requests: Asking,
        asked: ScanRange,
        *,
        show: Callable[[Found], Any] | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """With ``show`` whole records are read, and it says what to return for each."""
        super().__init__(requests, show=show, limit=limit, timeout_s=timeout_s)
        self._range = asked
        self._page_keys = min(PAGE_KEYS, PAGE_KEYS_FIRST if limit is None else limit + 1)
        self._partition, self._start = 0, b""
        """Where the next page begins."""
        self._partitions_end = requests.partitions
        if cursor is not None:
            self._partition, self._start = read_cursor(requests, asked, cursor)
            self._last = self._start[len(asked.bucket) :]
        if asked.is_in_group:
            self._partition = requests.partition_of(asked.prefix)
            self._partitions_end = self._partition + 1
        self._ahead: dict[int, _Page] = {}
        """By partition, the first pages of those that follow."""
        self._ahead_keys = self._ahead_bytes = 0
        """What these have."""
        self._largest_bytes = 0
        """The size of the largest page so far."""
        self._at_once = 1

    @property
    def _is_read(self) -> bool:
        return self._partition >= self._partitions_end

    def _cursor_after(self, last: bytes) -> str:
        return cursor_after(self._requests, self._range, last and self._range.bucket + last)

    async def _read_on(self) -> None:
        """Take up what follows, and read it before unless that is done."""
        if self._partition not in self._ahead:
            await self._read_ahead()
        while (page := self._ahead.pop(self._partition, None)) is not None:
            self._ahead_keys -= len(page.found)
            self._ahead_bytes -= page.size_bytes
            self._found += page.found
            if page.next_start is not None:
                self._start = page.next_start
                break
            self._partition, self._start = self._partition + 1, b""

    async def _read_ahead(self) -> None:
        """Read a page of the partition whose turn it is, and of others until these are enough."""
        turn, left = self._partition, Countdown(self._requests, self._left_s)
        count = 1 if self._has_enough else self._at_once
        goes_on = count == PARTITIONS_AT_ONCE > 1
        waiting = (each for each in range(turn, self._partitions_end) if each not in self._ahead)

        async def read_in_turn() -> None:
            for partition in waiting:
                start = self._start if partition == turn else b""
                page = await self._page(partition, start, left())
                self._ahead[partition] = page
                self._ahead_keys += len(page.found)
                self._ahead_bytes += page.size_bytes
                self._largest_bytes = max(self._largest_bytes, page.size_bytes)
                if not goes_on or self._has_enough:
                    break

        try:
            await (self._requests.in_parallel(read_in_turn, count) if count > 1 else read_in_turn())
        finally:
            if self._left_s is not None:
                self._left_s = left()
        self._page_keys = min(PAGE_KEYS, self._page_keys * 2)
        fitting = max(1, AHEAD_BYTES_MAX // max(1, self._largest_bytes))
        self._at_once = min(PARTITIONS_AT_ONCE, 4 * self._at_once, fitting)

    @property
    def _has_enough(self) -> bool:
        wanted = AHEAD_KEYS_MAX if self._keys_left is None else self._keys_left + 1
        return self._ahead_keys >= wanted or self._ahead_bytes >= AHEAD_BYTES_MAX

    async def _page(self, partition: int, start: bytes, timeout_s: float) -> _Page:
        asked = self._range
        message = wire.Scan(
            partition,
            asked.prefix,
            start,
            self._page_keys,
            wire.Quorum(),
            self._requests.ring_digest,
            with_records=self._show is not None,
            low=asked.low,
            high=asked.high,
            reverse=asked.reverse,
        )
        if self._left_s is None and message.with_records:
            timeout_s = RECORDS_PAGE_S
        page = await ask_for(self._requests, message, timeout_s=timeout_s)
        self._is_degraded |= page.degraded
        records = records_in(page) if message.with_records else [b""] * len(page.keys)
        begin = len(asked.bucket)
        found = [
            Found(key[begin:], record, page.now_ms, key[begin:], page.degraded)
            for key, record in zip(page.keys, records, strict=True)
        ]
        return _Page(found, sum(map(len, records)), page.next_start)
