"""Reads an *arc*, a series of consecutive partitions, from this node's replicas.

The store reads many partitions with one call. A partition with anything unusual, such as damage or
a Paxos proposal, is read by the same code as a request for that partition alone. See
docs/design/scans.md.

Sets of partitions are *bitmaps*: integers in which bit n stands for partition n. A partition is
*unfit* if its replica here does not count towards a quorum. The replica's *occupancy* remembers
which partitions may have records of each bucket, so that the others need not be read. A *cut* is a
consistent snapshot for a backup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from operator import countOf

from msgspec.structs import replace

from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import Damaged, InvalidRequest
from dynamo_py.requests.coordinator.raw_records import covers_strong_keys
from dynamo_py.requests.coordinator.replicas.tallies import TALLIED_ROWS_MAX, tally_of
from dynamo_py.requests.cuts.requests import SnapshotRequests
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.server.peers.share_counting import ShareCounter
from dynamo_py.storage.engine import SCAN_BYTES_MAX, DamagedStore, RowPage, Space, with_prefix
from dynamo_py.storage.prefetch import PageRead
from dynamo_py.storage.replica.paging import ROWS_MAX, bare_rows, keys_of, limit_of
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap, lowest_of, members_of
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.replicas import ArcPages, CountShare, GetArc, GetPage, Page, ShareCounts

READ_PARTITIONS_MAX = 200
"""Maximum number of partitions that one request reads from the store one by one."""
COLD_PARTITIONS_MAX = 16
"""The same limit while reads reach the disk."""
SINGLE_ROWS_MAX = 200
"""Number of rows from such reads after which a reply ends, because their values may be large."""
ACROSS_PARTITIONS_MAX, ACROSS_CALLS_MAX = 128, 24
"""Maximum number of partitions that the store reads together, and of such reads in one request."""
DIGESTS_MAX = 256
"""Maximum number of placement digests in a reply to a node that knows a different ring."""


class ArcReader:
    """Answers the requests that cover several partitions."""

    def __init__(
        self,
        replica: Replica,
        in_sync_replicas: InSyncReplicas,
        proposals: Proposals | None,
        snapshots: SnapshotRequests | None,
    ) -> None:
        self._replica = replica
        self._in_sync_replicas = in_sync_replicas
        self._proposals = proposals
        self._snapshots = snapshots

    def pages(self, view: ClusterView, asked: GetArc, read: Callable[[int], Page]) -> ArcPages:
        """Return the pages of the arc's first partitions. ``read`` reads one partition.

        The reply's ``stop`` is the first partition that it does not cover. Empty pages are omitted.
        A page is ``complete`` if its replica is in sync and undamaged.
        """
        get = asked.first
        stop = asked.stop
        placement = view.placement
        if not get.partition < stop <= placement.partitions:
            raise InvalidRequest(f"there are no partitions from {get.partition} to {stop}")
        own = placement.bitmap(view.me) & bitmap_of(range(get.partition, stop))
        is_same_ring = asked.ring == placement.ring_digest
        if not is_same_ring:
            # The reply then has a digest for each partition, so end it after `DIGESTS_MAX`.
            stop = next(islice(members_of(own), DIGESTS_MAX, None), stop)
            own &= bitmap_of(range(stop))
        unfit, proposed = self._unfit_and_proposed(get)
        # Read only the partitions that may have a record or a pending Paxos proposal.
        wanted = own & (self._replica.occupancy.candidates(get.prefix) | proposed)
        pages, stop = self._read(asked, wanted, proposed, stop, read)
        own &= bitmap_of(range(stop))
        unfit |= bitmap_of(at for at, page in pages if not page.complete)
        if not get.cut:  # The reads may have found damage that concerns other partitions too.
            unfit |= ~self._in_sync_replicas.voting_bitmap()
        pages = [(at, page) for at, page in pages if page.rows or not _is_empty(page)]
        self._learn(get, own & wanted & ~unfit & ~bitmap_of(at for at, _ in pages))
        tallies = []
        if counting := asked.counting:
            is_strong = covers_strong_keys(get.prefix)
            tallies = [tally_of(at, page, counting, is_strong=is_strong) for at, page in pages]
        return ArcPages(
            stop,
            [] if counting else pages,
            # In the reply, bit 0 stands for the first requested partition.
            encode_bitmap((unfit & own) >> get.partition),
            None if is_same_ring else [(at, placement.digest(at)) for at in members_of(own)],
            tallies=tallies,
        )

    def _unfit_and_proposed(self, get: GetPage) -> tuple[int, int]:
        """Return the partitions that do not count for a quorum, and those with proposals."""
        if get.cut:  # Use the state from the time of the snapshot. Without one, all are unfit.
            counted, proposed = self._snapshots.survey(get) if self._snapshots else (0, 0)
            return ~counted, proposed
        unfit = ~self._in_sync_replicas.voting_bitmap()
        if self._proposals is None or not covers_strong_keys(get.prefix):
            return unfit, 0
        keys = keys_of(get)
        return unfit, bitmap_of(at for at, key in self._proposals.undecided() if key in keys)

    def _read(
        self, asked: GetArc, wanted: int, proposed: int, stop: int, read: Callable[[int], Page]
    ) -> tuple[list[tuple[int, Page]], int]:
        """Return the pages that fit into a reply, and the first partition that they leave out."""
        get = asked.first
        prefetch = self._replica.prefetch
        if prefetch.loaded is not None:
            # This call is an attempt that restarts whenever a read would wait for the disk.
            # Request the first pages together, so that one restart loads them all.
            keys = keys_of(get).after(get.start)
            rows = limit_of(get)
            cold = islice(members_of(wanted), COLD_PARTITIONS_MAX)
            prefetch.require((), [PageRead(Space.RECORDS, at, keys, rows) for at in cold])
        rows_left = min(asked.rows, TALLIED_ROWS_MAX if asked.counting else ROWS_MAX)
        bytes_left = min(asked.size_bytes, SCAN_BYTES_MAX)
        pages: list[tuple[int, Page]] = []
        reads = single_rows = 0
        partitions = self._across(get, wanted, proposed, lambda: rows_left)
        for partition, found in partitions:
            reads_max = COLD_PARTITIONS_MAX if prefetch.loads_pages else READ_PARTITIONS_MAX
            if pages and (rows_left <= 0 or reads >= reads_max or single_rows >= SINGLE_ROWS_MAX):
                return pages, partition
            try:
                page = found or read(partition)
            except Damaged, DamagedStore:
                # An incomplete page makes this partition unfit, and the others are still read.
                page = Page([], None, [], complete=False)
            if found is None:
                reads, single_rows = reads + 1, single_rows + len(page.rows)
            rows_left -= len(page.rows) + len(page.undecided)
            for _, record in page.rows + page.proposed:
                bytes_left -= len(record)
            if page.next_start is not None or bytes_left < 0:
                # This page does not fit. The first page is sent anyway, so that the scan advances.
                if partition == get.partition:
                    return [(partition, page)], partition + 1
                return pages, partition
            pages.append((partition, page))
        return pages, stop

    def _across(
        self, get: GetPage, wanted: int, proposed: int, rows_left: Callable[[], int]
    ) -> Iterator[tuple[int, Page | None]]:
        """Yield the ``wanted`` partitions in order, with their page, or None to read it alone.

        The partitions in which the store finds no key of the range are skipped. ``rows_left``
        returns the number of rows that the caller still needs.
        """
        replica, keys = self._replica, keys_of(get).after(get.start)
        calls = 0 if get.cut or get.reverse else ACROSS_CALLS_MAX
        unread = members_of(wanted)
        # In a large bucket, the first partition fills the page, and the store would read it twice.
        for partition in islice(unread, 1):
            yield partition, None
        # Start with few partitions, because only a read shows whether they are in memory.
        count = COLD_PARTITIONS_MAX
        some = list(islice(unread, count))
        while calls and len(some) > 1 and rows_left() > 0 and not replica.prefetch.loads_pages:
            found = replica.scan_across(some, keys, min(rows_left(), limit_of(get)))
            if proposed:
                found.rows.update({at: None for at in some[: found.covered] if proposed >> at & 1})
            for partition, rows in sorted(found.rows.items()):
                if rows is None:
                    yield partition, None
                elif rows:
                    yield partition, Page(bare_rows(rows) if get.bare else rows, None, [])
            if 2 * countOf(found.rows.values(), None) > found.covered:
                calls = 1  # Most partitions are read twice, probably because values are large.
            calls, count = calls - 1, min(ACROSS_PARTITIONS_MAX, 4 * count)
            some = some[found.covered :]
            some += islice(unread, max(0, count - len(some)))
        for partition in chain(some, unread):
            yield partition, None

    def _learn(self, get: GetPage, empty: int) -> None:
        """Remove from the occupancy the ``empty`` partitions that have no row of the bucket.

        Later scans then skip them. If ``get`` has covered only a part of the bucket, an empty page
        proves nothing, so one row of the whole bucket is looked up, unless that could wait for the
        disk.
        """
        # A snapshot may still have a record that the store has purged.
        if get.cut or not empty or (self._snapshots and self._snapshots.holds_any):
            return
        bucket, separator, _ = get.prefix.partition(SEPARATOR)
        occupancy = self._replica.occupancy
        whole = with_prefix(bucket + separator)
        is_whole = keys_of(get).after(get.start) == whole
        if is_whole and not get.prefix:  # The request has covered all buckets.
            occupancy.remove_all(empty)
        if not separator:
            return  # The prefix names no single bucket.
        if is_whole:
            for partition in members_of(empty):
                occupancy.remove(bucket, partition)
            return
        unseen = members_of(empty & ~occupancy.seen.get(bucket, 0))
        for partition in islice(unseen, READ_PARTITIONS_MAX):
            if self._replica.prefetch.loads_pages:
                return
            with suppress(DamagedStore):
                if self._replica.scan(partition, b"", 1, whole) == RowPage(()):
                    occupancy.remove(bucket, partition)
                else:
                    occupancy.add(bucket, partition)

    def counts(self, view: ClusterView, asked: CountShare) -> ShareCounts:
        """Count the keys in the first of the requested partitions that are in sync."""
        first = asked.count.partition
        # `further` is the number of partitions after the first. In both messages, bit 0 of a bitmap
        # stands for the first partition.
        stop = first + 1 + asked.count.further
        if stop > view.placement.partitions:
            raise InvalidRequest(f"there are no partitions from {first} to {stop}")
        share = (decode_bitmap(asked.partitions) << first) & bitmap_of(range(stop))
        fit = share & self._in_sync_replicas.voting_bitmap() & view.placement.bitmap(view.me)
        counted = ShareCounter(
            self._replica,
            asked.count,
            lambda key: is_last_write_wins(view.buckets.properties_of_key(key)),
            holds_cut=bool(self._snapshots and self._snapshots.holds_any),
        ).count(fit)
        # The reads may have found damage, so end before any replica that is no longer in sync.
        stop = min(counted.stop, lowest_of(fit & ~self._in_sync_replicas.voting_bitmap(), stop))
        return replace(counted, stop=stop, unfit=encode_bitmap((share & ~fit) >> first))


def _is_empty(page: Page) -> bool:
    has_keys = page.rows or page.damaged or page.undecided or page.proposed
    return not has_keys and page.next_start is None
