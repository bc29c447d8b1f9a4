"""Moves keys of sorted buckets to the partition of their group.

Releases before 0.3 placed each key of a bucket ``sorted/…`` by its own hash. Once every member
knows groups, each node searches its copies for keys that lie elsewhere than their group. It keeps
their records as hints for the group's primaries, which hinted handoff delivers and merges, and
drops its copies; no commit has the second without the first.

Other replicas may bring such a copy back before they have moved theirs, so a partition is searched
again once one was stored there. A node whose search has not ended blocks the collection of
tombstones in sorted buckets: it may hold what they delete.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

import trio

from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.stored_copies import StoredCopies
from dynamo_py.ring import SORTED, group_of
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.engine import KeyRange, RowPage, with_prefix
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import LEVEL_WITH_SORTED
from dynamo_py.wire.peer.replicas import ReplicaPut

PAGE_ROWS = 100
"""Copies that are read at once: to move them all takes some milliseconds."""
PERMIT_ROWS = 200
"""Rows that are read with one permit."""
PAGE_COST = 10
"""To read a page costs as much as so many rows, besides those that are in it."""
RETRY_S = 5.0
"""Pause after a failure, such as a full hint store."""

log = get_logger(__name__)


class Regrouping:
    """The loop that looks for such keys. Nearly always it finds none, and ends at once."""

    def __init__(
        self, copies: StoredCopies, throttle: Throttle, view: Callable[[], ClusterView]
    ) -> None:
        self._replica = copies.replica
        self._throttle = throttle
        self._view = view
        self._work = Signal()
        self._partitions: set[int] = set()
        """Those that are still to be searched."""
        self._rows_read = 0
        self._inspections = copies.inspections
        self._inspections.is_regrouping = True
        copies.on_sorted.subscribe(self.note)

    def notify(self) -> None:
        """Look again whether all members know groups."""
        self._work.set()

    def note(self, partition: int, key: bytes) -> None:
        """A copy of a key in a sorted bucket was stored."""
        if partition not in self._partitions and self._view().partition_of(key) != partition:
            self._partitions.add(partition)
            self._inspections.is_regrouping = True
            self._work.set()

    async def run(self) -> None:
        """Search all partitions, then those in which such a key was stored, until cancelled."""
        self._partitions.update(range(self._view().ring.partitions))
        while True:
            pause_s = math.inf
            if self._partitions and not self._view().names_below(LEVEL_WITH_SORTED):
                try:
                    await self._search()
                except DynamoError as error:
                    log.warning("keys of sorted buckets not moved yet", reason=error.message)
                    pause_s = RETRY_S
            with trio.move_on_after(pause_s):
                await self._work.wait()

    async def _search(self) -> None:
        moved: Counter[str] = Counter()
        partition = -1
        try:
            while self._partitions:
                partition = self._partitions.pop()
                for prefix in SORTED:
                    await self._search_range(partition, with_prefix(prefix), moved)
            self._inspections.is_regrouping = False
        except DynamoError:
            self._partitions.add(partition)
            raise
        finally:
            for bucket, keys in sorted(moved.items()):
                log.info("keys moved to the partition of their group", bucket=bucket, keys=keys)

    async def _search_range(self, partition: int, within: KeyRange, moved: Counter[str]) -> None:
        start: bytes | None = b""
        while start is not None:
            if self._rows_read >= PERMIT_ROWS:
                await self._throttle.permit()
                self._rows_read = 0
            page = self._replica.scan(partition, start, PAGE_ROWS, within)
            self._rows_read += PAGE_COST + len(page.rows)
            start = page.next_start
            partition_of = self._view().partition_of
            elsewhere = [row for row in page.rows if partition_of(row[0]) != partition]
            if elsewhere:
                self._move(partition, elsewhere)
                moved.update(key.partition(SEPARATOR)[0].decode() for key, _ in elsewhere)
            elif start is not None and page.rows:
                last = page.rows[-1][0]
                group = group_of(last)
                if last != group:  # The rest of the group lies here, too.
                    within, start = KeyRange(with_prefix(group + b"/").high, within.high), b""

    def _move(self, partition: int, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Keep these copies, which were just read, for the primaries of their groups."""
        view, replica = self._view(), self._replica
        for key, encoded in rows:
            home = view.partition_of(key)
            route, record = view.route(home), decode_record(encoded)
            for node in route.primaries:
                if node != view.me:
                    replica.hints.keep(home, key, record, encoded, target=node)
            if view.me in route.primaries:
                put = ReplicaPut(home, key, route.placement_digest, encoded)
                replica.merge([put], _ignore)
        replica.drop(partition, RowPage(tuple(rows)))


def _ignore(error: object) -> None:
    """What is dropped afterwards is committed no earlier."""
