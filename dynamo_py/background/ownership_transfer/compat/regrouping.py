"""Moves misplaced keys of sorted buckets to the partition of their group.

All keys of a group belong in one partition, but releases before 0.3 placed each key of a
``sorted/…`` bucket by its own hash. Once every member supports groups, each node searches its
replicas for keys that are not in their group's partition. It stores their records as hints for the
group's primaries, and hinted handoff delivers and merges them. It then deletes the misplaced
records. The deletion is never committed without the hints.

Another replica that has not moved its own misplaced record yet may copy it back. A partition is
therefore searched again whenever a misplaced key is stored in it. Until a node has finished
searching, it blocks tombstone collection in sorted buckets, because it may hold a value that one of
those tombstones deletes.

A finished search stores a marker (`dynamo_py.storage.replica.compat`), so a restart does not repeat
it.

A key's *group* is its part before the first slash, and its *home* is the partition of its group.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import decode_record
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.ring import SORTED, group_of
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import KeyRange, RowPage, Space, with_prefix
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import LEVEL_WITH_SORTED
from dynamo_py.wire.peer.replicas import ReplicaPut

PAGE_ROWS = 100
"""Number of records read per page. Moving a whole page takes a few milliseconds."""
PERMIT_ROWS = 200
"""Number of rows read per throttle permit."""
PAGE_COST = 10
"""Fixed cost of reading a page, expressed in rows. It is added to the rows that the page
contains."""
RETRY_S = 5.0
"""Pause after a failure, such as a full hint store."""

log = get_logger("dynamo_py.ownership_transfer.regrouping")


class Regrouping:
    """The background loop that finds and moves misplaced keys of sorted buckets.

    Almost always there are none.
    """

    def __init__(
        self, copies: StoredCopies, throttle: Throttle, view: Callable[[], ClusterView]
    ) -> None:
        self._replica = copies.replica
        self._store = copies.store
        self._marker = copies.group_marker
        self._boot = self._replica.boot
        """Differs from the replica's after a failed commit, which may have undone a move."""
        self._has_met_damage = False
        """Whether a search has skipped records, which may become readable again."""
        self._throttle = throttle
        self._view = view
        self._work = Signal()
        self._partitions: set[int] = set()
        """The partitions that still have to be searched."""
        self._rows_read = 0
        self._inspections = copies.inspections
        self._needs_full_search = not self._marker.is_set
        self._inspections.is_regrouping = self._needs_full_search
        copies.on_sorted.subscribe(self.on_sorted_key)

    def notify(self) -> None:
        """Wake the loop to check again whether all members support groups."""
        self._work.set()

    def on_sorted_key(self, partition: int, key: bytes) -> None:
        """Schedule another search of ``partition`` if the newly stored ``key`` is misplaced."""
        if partition not in self._partitions and self._view().partition_of(key) != partition:
            self._partitions.add(partition)
            self._marker.clear()
            self._inspections.is_regrouping = True
            self._work.set()

    async def run(self) -> None:
        """Search all partitions, then each that receives a misplaced key, until cancelled."""
        if self._needs_full_search:
            everything = range(self._view().ring.partitions)
            # Even an empty store needs one search, which sets the marker.
            self._partitions.update(self._store.occupied(Space.RECORDS, everything) or [0])
        while True:
            pause_s = math.inf
            if self._partitions and not self._view().members_that_may_lack(LEVEL_WITH_SORTED):
                try:
                    await self._search()
                    await self._set_marker()
                except DynamoError as error:
                    log.warning("keys of sorted buckets not moved yet", reason=error.message)
                    pause_s = RETRY_S
            with trio.move_on_after(pause_s):
                await self._work.wait()

    async def _set_marker(self) -> None:
        """Store that no key is misplaced, unless the search may have missed or lost a move."""
        # Without the marker, the next start simply searches again.
        with suppress(DynamoError):
            await self._store.drain()
            # The boot number changes after a failed commit, which may have undone a move.
            if self._replica.boot == self._boot and not (self._partitions or self._has_met_damage):
                self._marker.set()

    async def _search(self) -> None:
        """Search all pending partitions, and log how many keys were moved in each bucket."""
        moved: Counter[str] = Counter()
        partition = -1
        try:
            while self._partitions:
                partition = self._partitions.pop()
                for prefix in SORTED:
                    await self._search_range(partition, with_prefix(prefix), moved)
            self._inspections.is_regrouping = False
        except DynamoError:
            self._partitions.add(partition)  # Its search is unfinished.
            raise
        finally:
            for bucket, keys in sorted(moved.items()):
                log.info("keys moved to the partition of their group", bucket=bucket, keys=keys)

    async def _search_range(self, partition: int, within: KeyRange, moved: Counter[str]) -> None:
        """Move the misplaced keys in one key range, and count them by bucket in ``moved``."""
        start: bytes | None = b""
        while start is not None:
            if self._rows_read >= PERMIT_ROWS:
                await self._throttle.permit()
                self._rows_read = 0
            await self._replica.prefetch.page(Space.RECORDS, partition, start, PAGE_ROWS, within)
            page = self._replica.scan(partition, start, PAGE_ROWS, within)
            self._rows_read += PAGE_COST + len(page.rows)
            self._has_met_damage |= bool(page.damaged_keys)
            start = page.next_start
            partition_of = self._view().partition_of
            misplaced = [row for row in page.rows if partition_of(row[0]) != partition]
            if misplaced:
                self._move(partition, misplaced)
                moved.update(key.partition(SEPARATOR)[0].decode() for key, _ in misplaced)
            elif start is not None and page.rows:
                last = page.rows[-1][0]
                group = group_of(last)
                # A whole group has one partition. The last key is placed correctly, so skip the
                # rest of its group. A key without a slash is its own group.
                if last != group:
                    after_group = with_prefix(group + b"/").high
                    within = KeyRange(after_group, within.high)
                    start = b""

    def _move(self, partition: int, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Store freshly read misplaced rows for their groups' primaries, then delete the rows."""
        view, replica = self._view(), self._replica
        # Raise unless this node is admitted to the partitions, and so may send these records.
        replica.gate.check((partition, key) for key, _ in rows)
        merged_here: set[bytes] = set()
        for key, encoded in rows:
            home = view.partition_of(key)
            route, record = view.route(home), decode_record(encoded)
            for node in route.primaries:
                if node != view.me:
                    replica.hints.keep(home, key, record, encoded, target=node)
            if view.me in route.primaries:
                put = ReplicaPut(home, key, route.placement_digest, encoded)
                # The deletion that follows cannot commit before this merge.
                merged_here.update(change.key for change in replica.merge([put], ignore))
        for key, _ in rows:
            self._assert_moved(partition, key, is_merged_here=key in merged_here)
        replica.drop(partition, RowPage(tuple(rows)))

    def _assert_moved(self, partition: int, key: bytes, *, is_merged_here: bool) -> None:
        """Assert that the key's record in ``partition`` may be deleted."""
        view = self._view()
        home = view.partition_of(key)
        assert home != partition, "a record stays in the partition of its group"
        for node in view.preference_list(home).primaries:
            if node == view.me:
                is_served = is_merged_here
            else:
                hint = self._replica.hints.get(home, key)  # It is pending, so this reads no disk.
                is_served = hint is not None and node in hint.targets
            assert is_served, (
                "a misplaced record stays until it is stored for each of its primaries"
            )
