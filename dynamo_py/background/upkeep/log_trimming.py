"""Deletes the oldest entries of the change log, to keep it within its age and size limits.

The log knows nothing about its readers, so a reader that has stopped never delays trimming.

New entries are stored in *journal* rows, and are later *packed* into compressed rows of one
partition each. A row is *due* if it is too old, or if the log is too large.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.config import NodeConfig
from dynamo_py.storage.replica.change_log.entries import StoredRow
from dynamo_py.storage.replica.change_log.log import ChangeLog

CHECK_S = 10.0
"""Interval at which the log is compared with its limits."""
STEP_ROWS = 32
"""Number of rows that are read or deleted per throttle permit."""
FULL_DISK_BYTES_MAX = 1024 * 1024
"""The size limit while the disk is full, because accepting writes matters more than old cursors."""


class LogTrimmer:
    """The background loop that trims one node's change log."""

    def __init__(
        self,
        log: ChangeLog,
        config: NodeConfig,
        partitions: int,
        *,
        permit: Callable[[], Awaitable[object]],
        wall_ms: Callable[[], int],
        is_disk_full: Callable[[], bool],
    ) -> None:
        self._log = log
        self._entries = log.entries
        self.config = config
        self._partitions = partitions
        self._permit = permit
        self._wall_ms = wall_ms
        self._is_disk_full = is_disk_full

    async def run(self) -> None:
        """Trim the log regularly, until cancelled."""
        while True:
            await trio.sleep(CHECK_S)
            await self.trim()

    async def trim(self) -> None:
        """Delete the oldest rows of all partitions until the log is within its limits."""
        entries = self._entries
        is_changed = entries.trim_journal(timestamp_at(self._kept_from_ms))
        # Search the partitions only if the oldest packed row is due.
        if entries.packed_bytes and self._is_due(entries.oldest_ms):
            entries.oldest_ms = math.inf  # Rows that are packed in the meantime lower it again.
            oldest_ms: float = 0  # If the deletion fails, this makes the next check repeat it.
            try:
                oldest_ms = await self._delete_oldest(await self._first_rows())
            finally:
                entries.oldest_ms = min(entries.oldest_ms, oldest_ms)
            is_changed = True
        if is_changed:
            await self._log.wait_flushed()

    async def _first_rows(self) -> list[tuple[StoredRow, int]]:
        """Return a heap with the oldest packed row of each partition, and that partition."""
        heap: list[tuple[StoredRow, int]] = []
        entries = self._entries
        first = 0
        for step in range(self._partitions):
            if step % STEP_ROWS == 0:
                await self._permit()
            # Jump to the next partition that has rows.
            partition = await entries.prefetch.run(partial(entries.next_packed, first))
            if partition is None or partition >= self._partitions:
                break
            first = partition + 1
            if (row := await self._first_row(partition)) is not None:
                heapq.heappush(heap, (row, partition))
        return heap

    async def _first_row(self, partition: int, after: bytes = b"") -> StoredRow | None:
        return await self._entries.prefetch.run(partial(self._entries.first_row, partition, after))

    async def _delete_oldest(self, heap: list[tuple[StoredRow, int]]) -> float:
        """Delete rows in time order while they are due.

        ``heap`` comes from `_first_rows`. Return the wall time of the oldest remaining row, or
        infinity if there is none.
        """
        entries = self._entries
        deleted = 0
        while heap and self._is_due(_oldest_ms(heap)):
            row, partition = heapq.heappop(heap)
            if entries.delete(row):
                entries.trimmed = max(entries.trimmed, row.last)
            if (following := await self._first_row(partition, row.key)) is not None:
                heapq.heappush(heap, (following, partition))
            deleted += 1
            if deleted % STEP_ROWS == 0:
                await self._log.wait_flushed()
                await self._permit()
        return _oldest_ms(heap) if heap else math.inf

    @property
    def _kept_from_ms(self) -> int:
        return self._wall_ms() - int(self.config.change_log_s * 1000)

    def _is_due(self, stored_ms: float) -> bool:
        bytes_max = FULL_DISK_BYTES_MAX if self._is_disk_full() else self.config.change_log_bytes
        return stored_ms < self._kept_from_ms or self._entries.size_bytes > bytes_max


def _oldest_ms(heap: list[tuple[StoredRow, int]]) -> float:
    row, _ = heap[0]
    return row.stored_ms
