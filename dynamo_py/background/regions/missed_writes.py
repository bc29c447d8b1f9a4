"""Uses the change log to name the records that another region has missed.

If many leaves of two Merkle trees differ, finding the records means scanning both replicas. The
change log has the keys that changed during an outage, so their cost depends only on their number.
This is only a shortcut. The trees are still compared afterwards, so the log may have gaps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.causality import decode_outline
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.errors import Damaged
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.trees.trees import Trees

SCANNED_RECORDS_MAX = 256
"""A replica with at most this many records is cheap to scan, so its log is not read."""
EARLIER_S = 15.0
"""How far the list reaches back before the first known miss. Writes are already being missed while
the failure of a node or a link has yet to be detected."""
PAGE_ENTRIES = 500
"""Approximate number of log entries per request."""
STEP_KEYS_MAX, STEP_BYTES_MAX = 200, 1024 * 1024
"""Limits on the records that are read per throttle permit."""

Digests = list[tuple[bytes, int]]
"""Routing keys, each with the digest of its record."""


class MissedWrites:
    """Lists this node's changes for one other region. No change is listed twice."""

    def __init__(self, context: BackgroundContext, log: ChangeLog, trees: Trees) -> None:
        self._log = log
        self._context = context
        self._trees = trees
        self._listed_until: dict[int, int] = {}

    def is_worthwhile(self, partition: int) -> bool:
        """Return whether reading the partition's log can be cheaper than scanning its replica."""
        return self._trees.size(partition)[0] > SCANNED_RECORDS_MAX

    async def offer(
        self,
        partition: int,
        period_s: tuple[float, float],
        send: Callable[[Digests], Awaitable[None]],
    ) -> None:
        """Call ``send`` with pages of the keys that changed in a period on trio's clock.

        It stops after as many entries as the replica has records, because a scan is then cheaper.
        """
        first_s, last_s = period_s
        since = self._timestamp(first_s - EARLIER_S)
        until = self._timestamp(last_s)
        # List only the records that were written in this period. The log also has older records
        # that this node has just copied from the other region. If that region has changed them
        # since, it would fetch them back only to discard them.
        written_after = since
        # Skip the part of the log that an earlier call has listed.
        since = max(since, self._listed_until.get(partition, 0))
        entries_left = self._trees.size(partition)[0]
        while since < until and entries_left > 0:
            await self._context.throttle.permit()
            read = partial(self._log.entries.read, partition, since, until, PAGE_ENTRIES)
            page = await self._log.entries.prefetch.run(read)
            keys = sorted({key for _, key in page.entries})
            if digests := await read_digests(self._context, partition, keys, written_after):
                await send(digests)
            entries_left -= len(page.entries)
            since = self._listed_until[partition] = page.until
        self._listed_until[partition] = max(since, until)

    def _timestamp(self, time_s: float) -> int:
        age_ms = int((trio.current_time() - time_s) * 1000)
        return self._log.clock.now() - timestamp_at(age_ms)


async def read_digests(
    context: BackgroundContext, partition: int, keys: Iterable[bytes], written_after: int = 0
) -> Digests:
    """Return the digests of this node's readable records with these keys, as background work.

    If ``written_after`` is given, omit the records without a write after that timestamp.
    """
    found: Digests = []
    step_keys = step_bytes = 0
    addresses = [(partition, key) for key in keys]
    for at, (_, key) in enumerate(addresses):
        # Load the next records into memory together, so that reading them does not block.
        if at % STEP_KEYS_MAX == 0:
            await context.replica.prefetch.records(addresses[at : at + STEP_KEYS_MAX])
        if step_keys >= STEP_KEYS_MAX or step_bytes >= STEP_BYTES_MAX:
            await context.throttle.permit()
            step_keys = step_bytes = 0
        step_keys += 1
        with suppress(Damaged):
            if record := context.replica.get(partition, key):
                step_bytes += len(record)
                if not written_after or decode_outline(record).context().timestamp > written_after:
                    found.append((key, digest_of(key, record)))
    return found
