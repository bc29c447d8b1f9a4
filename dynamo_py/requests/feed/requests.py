"""Answers other nodes' requests about this node's change log.

A *downtime* is a period in which a node was not running, according to its data directory. A *gap*
is a period in which a log served no readers. ``asked.promised`` is the time at which this node last
answered the reader. If that time is in a downtime, the node has been rolled back.

A listing reports a partition as *unfit* if its replica cannot serve the sweep, as *trimmed* if its
log has lost entries that the reader needs, and as *late* if its log started too late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    Damaged,
    DiskFull,
    InvalidRequest,
    NodeUnavailable,
    only_replica_damaged,
)
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.feed.arcs import irregular, skip_in_future, with_possible_keys
from dynamo_py.requests.feed.listing import SORTED_ENTRIES, Listing
from dynamo_py.requests.feed.sweep import is_before
from dynamo_py.requests.feed.watches import LogWatches
from dynamo_py.requests.strong.proposals import Proposals
from dynamo_py.storage.engine import DamagedStore, FoundRecords, KeyAddress, with_prefix
from dynamo_py.storage.replica.change_log.rows import OPEN, Coverage, is_within, left_at
from dynamo_py.storage.replica.snapshots import PartitionSnapshot
from dynamo_py.storage.replica.stored_copies import StoredCopies
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.bitmaps import bitmap_of, lowest_of, members_of
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.changes import PAGE_BYTES_MAX, ExpireCursors
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.change_log import (
    ChangedKeys,
    Downtimes,
    GetDowntimes,
    GetLogEntries,
    GetLogStarts,
    GetLogTime,
    ListChanges,
    ListedArc,
    ListingEnd,
    LogEntries,
    LogStarts,
    LogTime,
    ReadStates,
    StoredStates,
    WatchLog,
)
from dynamo_py.wire.peer.replicas import OtherPlacement

READ_KEYS = 64
"""Number of records that are read from the store at a time."""


class LogRequests:
    """The handlers of all requests that read this node's change log."""

    def __init__(
        self,
        copies: StoredCopies,
        in_sync_replicas: InSyncReplicas,
        proposals: Proposals,
        watches: LogWatches,
        view: Callable[[], ClusterView],
    ) -> None:
        self._copies = copies
        self._log, self._replica, self._store = copies.change_log, copies.replica, copies.store
        self._in_sync_replicas = in_sync_replicas
        self._proposals = proposals
        self._snapshots = copies.snapshots
        self._watches = watches
        self._view = view
        self._logged_proposals: dict[KeyAddress, int] = {}
        """The number of each proposal that was pending at the last `GetLogTime`."""
        self.handlers: dict[type[Message], Callable[[Any, OnReply], None]] = {
            GetLogTime: self._time,
            ListChanges: self._list,
            ReadStates: self._read_states,
            WatchLog: watches.watch,
            GetLogEntries: self._entries,
            GetLogStarts: self._starts,
            GetDowntimes: self._downtimes,
            ExpireCursors: self._expire_cursors,
        }

    def _time(self, asked: GetLogTime, reply: OnReply) -> None:
        restores = list(self._log.restores.items()) if asked.with_restores else []
        self._log_pending_proposals()
        reply(LogTime(self._log.clock.now(), restores))

    def _log_pending_proposals(self) -> None:
        """Put the strong writes that may have been acknowledged into the period that now ends.

        A proposal can become a record before the sweep lists its partition. It is then no longer
        pending, and the record's own entry belongs to the next period. Only the write's coordinator
        has an earlier entry, and it may have failed.
        """
        pending = {
            (partition, key): number_of(self._proposals.newest(partition, key))
            for partition, key in self._proposals.undecided()
            if partition in self._log.coverage
        }
        # Log each proposal only once, however many sweeps find it pending.
        logged, self._logged_proposals = self._logged_proposals, pending
        if new := [address for address, number in pending.items() if logged.get(address) != number]:
            self._log.entries.add(new)

    def _starts(self, asked: GetLogStarts, reply: OnReply) -> None:
        log = self._log
        reply(LogStarts([(at, log.start_of(each)) for at, each in sorted(log.coverage.items())]))

    def _downtimes(self, asked: GetDowntimes, reply: OnReply) -> None:
        log = self._log
        own_at = {time: log.downtimes_at(time) for time in {time for _, time in asked.reads}}
        own = [(partition, *each) for partition, time in asked.reads for each in own_at[time]]
        inherited = [
            (partition, start, end)
            for partition, time in asked.reads
            if partition in log.coverage
            for start, end in log.coverage[partition].downtimes
            if start < time < end
        ]
        reply(Downtimes(own, inherited))

    def _expire_cursors(self, asked: ExpireCursors, reply: OnReply) -> None:
        self._log.mark_restored(asked.prefix, lambda error: reply(error or Done()))

    def _list(self, asked: ListChanges, reply: OnReply) -> None:
        """Answer `ListChanges`, after promising that all later log entries follow its period."""
        if other := self._other_placement(asked.partitions):
            reply(other)
            return
        end = None
        if asked.arc is not None:
            if asked.arc.ring != self._view().placement.ring_digest:
                reply(ChangedKeys([], None, [], [], [], [], 0, is_other_ring=True))
                return
            asked, end = self._expanded(asked, asked.arc)
        # Fail if a partition, or the whole store, is damaged and no other replica can stand in.
        is_malformed = isinstance(self._store.disk.refusal, DamagedStore)
        for partition, _, _ in asked.partitions:
            is_damaged = is_malformed or partition in self._replica.unreliable
            if is_damaged and self._view().has_one_replica(partition):
                raise only_replica_damaged(f"partition {partition}")
        if self._store.disk.why_broken:  # The batch that failed may reappear after a restart.
            raise NodeUnavailable("this node's disk has failed")
        # Only a time that was just read from a node's clock may advance this log's clock. A time
        # that comes from a client may be forged.
        if not asked.advances and asked.until > self._log.clock.now():
            raise NodeUnavailable("the position is ahead of this node's change log")
        try:
            listed = self._changed_keys(asked, end)
        except DamagedStore as error:  # Other nodes would see a plain `StorageError`.
            raise Damaged(f"{error.message}; run `dyn-cli scrub`") from None
        self._log.promise(asked.until, lambda error: reply(error or listed))

    def _expanded(
        self, asked: ListChanges, arc: ListedArc
    ) -> tuple[ListChanges, ListingEnd | None]:
        """Return a request for the partitions of ``arc`` that matter, and how far it reaches.

        A partition matters if it may have keys to list, or if the reply has to report a problem
        with it. The second result is None unless the request ends before the arc does.
        """
        view = self._view()
        if not arc.first < arc.stop <= view.ring.partitions:
            raise InvalidRequest(f"there are no partitions from {arc.first} to {arc.stop}")
        own = view.placement.bitmap(view.me) & bitmap_of(range(arc.first, arc.stop))
        wanted, stop = with_possible_keys(self._copies, asked, arc, own)
        wanted |= 1 << lowest_of(own, 0)  # The sweep may have stopped within this partition.
        # The reply has to report the replicas that are not in sync.
        wanted |= ~self._in_sync_replicas.voting_bitmap()
        wanted |= irregular(self._copies, self._proposals, asked, arc.since)
        if asked.cut:
            # It also reports the partitions without a usable snapshot in the cut, and those whose
            # snapshot has Paxos proposals or keys that a transaction holds.
            primaries = len(view.route(arc.first).primaries)
            counted, unsettled = self._snapshots.survey(asked.cut, asked.prefix, primaries)
            wanted |= ~counted | unsettled
        partitions = list(members_of(wanted & own))
        expanded = replace(
            asked,
            # The placement digests are 0, because the caller has already compared the whole ring.
            partitions=[(partition, 0, arc.since) for partition in partitions],
            unscanned=partitions if arc.is_unscanned else [],
        )
        reach = ListingEnd(stop, 0, b"") if stop < arc.stop else None
        return expanded, reach

    def _changed_keys(self, asked: ListChanges, reach: ListingEnd | None) -> ChangedKeys:
        """List the changed keys up to ``reach``, and report the logs that are not complete."""
        log = self._log
        voting = self._in_sync_replicas.voting()
        snapshots = self._snapshots_to_list(asked) if asked.cut else {}
        listing = Listing(log.entries, self._replica, asked, snapshots)
        unfit, late, trimmed = [], [], []
        gaps: list[tuple[int, int, int]] = []
        last_read, replayed = dict(asked.last_read), set(asked.replayed)
        # If this node has answered the reader during a downtime, its data has been rolled back.
        lost_promise = asked.promised if log.was_down_at(asked.promised) else 0
        was_down = log.was_down_at(asked.until)
        for partition, _, since in asked.partitions:
            coverage = log.coverage.get(partition)
            # A mirrored partition is being handed over. Its next owner would not keep our promise.
            if (
                coverage is None
                or partition not in voting
                or self._replica.mirror.covers(partition)
            ):
                unfit.append(partition)
            elif (
                log.entries.trimmed > since
                or (lost_promise and lost_promise > max(coverage.start, coverage.taken_over))
                or _had_no_owner(coverage, asked, partition, since, last_read.get(partition))
            ):
                trimmed.append(partition)
            elif coverage.start > since or _may_hide_intent(snapshots.get(partition)):
                late.append(partition)
            elif was_down or is_within(asked.until, (*coverage.downtimes, *coverage.gaps)):
                # The next cursor would claim a read at that time, which looks like lost data.
                unfit.append(partition)
            if coverage is not None:
                wanted = _listed_from(coverage, since, 0 if partition in replayed else asked.oldest)
                listing.add(partition, wanted)
                gaps += ((partition, start, end) for start, end in coverage.gaps if end > since)
        late += listing.damaged
        skip_in_future(self._copies, asked, listing.empty)
        if reach and (listing.end is None or listing.end.partition >= reach.partition):
            listing.end = reach
        undecided = [at for at in self._undecided(asked, snapshots) if is_before(listing.end, *at)]
        counted = self._counted(asked.cut, snapshots)
        uncut = [at for at, _, _ in asked.partitions if at not in counted] if asked.cut else []
        unmoved = self._unmoved_since(last_read)
        earliest = min((since for _, _, since in asked.partitions), default=asked.until)
        return ChangedKeys(
            listing.keys,
            listing.end,
            undecided,
            unfit,
            late,
            trimmed,
            log.last_restore(asked.prefix),
            uncut,
            self._absent_at(unmoved, asked.promised),
            log.downtimes_after(earliest),
            gaps,
            unmoved=list(unmoved),
            newcomers=self._newcomers(asked),
        )

    def _newcomers(self, asked: ListChanges) -> list[int]:
        """Return the partitions whose log has started, moved or had a gap during the period."""
        coverage = self._log.coverage
        return [
            partition
            for partition, _, since in asked.partitions
            if partition not in coverage or coverage[partition].last_event > since
        ]

    def _unmoved_since(self, times: dict[int, int]) -> dict[int, int]:
        """Return the partitions of ``times`` whose log has not moved here since their time."""
        coverage = self._log.coverage
        return {
            partition: time
            for partition, time in times.items()
            if partition in coverage and coverage[partition].taken_over < time
        }

    def _absent_at(self, times: dict[int, int], promised: int) -> list[int]:
        """Return the partitions whose last read, at their time in ``times``, this node missed."""
        # This node has missed a read if it was down, or if the read followed its last reply to the
        # reader. The second test finds a node that hung or was cut off, which has no downtime.
        outages = {at for at in set(times.values()) if at > promised or self._log.was_down_at(at)}
        return [partition for partition, time in times.items() if time in outages]

    def _snapshot(self, cut: bytes, partition: int, prefix: bytes) -> PartitionSnapshot | None:
        if partition >= self._view().ring.partitions:
            return None
        primaries = len(self._view().route(partition).primaries)
        return self._snapshots.readable(cut, partition, prefix, primaries)

    def _snapshots_to_list(self, asked: ListChanges) -> dict[int, PartitionSnapshot]:
        """Return the cut's snapshot of each requested partition that can still be listed.

        A snapshot cannot list its existing keys once it has freed some of them after a scan.
        """
        within, unscanned = with_prefix(asked.prefix), set(asked.unscanned)
        return {
            partition: snapshot
            for partition, _, _ in asked.partitions
            if (snapshot := self._snapshot(asked.cut, partition, asked.prefix))
            and not (partition in unscanned and snapshot.has_freed_any(within))
        }

    def _counted(self, cut: bytes, partitions: Iterable[int]) -> set[int]:
        """Return the ``partitions`` whose snapshot counts towards a majority.

        A node's snapshots count only if no hints were waiting for the node when it took them.
        """
        snapshot = self._snapshots.by_cut.get(cut)
        if snapshot is None or not snapshot.is_complete:
            return set()
        return {partition for partition in partitions if snapshot.bitmap >> partition & 1}

    def _undecided(
        self, asked: ListChanges, snapshots: dict[int, PartitionSnapshot]
    ) -> list[KeyAddress]:
        """Return the strong keys that have a proposal, or that a transaction holds in a cut."""
        # The prefix lies within one bucket, and that bucket is not strong.
        if SEPARATOR in asked.prefix and not asked.prefix.startswith(STRONG_KEYS):
            return []
        within, unscanned = with_prefix(asked.prefix), set(asked.unscanned)
        undecided: list[KeyAddress] = []
        for partition, _, since in asked.partitions:
            # The period is empty, as in the first sweep of a feed that skips the existing keys.
            if since >= asked.until and partition not in unscanned:
                continue
            if partition in snapshots:
                snapshot = snapshots[partition]
                # An intent may be older than the sweep, and must still be noticed.
                keys = [*snapshot.proposals, *(snapshot.held or ()), *snapshot.installed]
            else:
                keys = [key for key, _ in self._proposals.among(within, partition)]
            undecided += [(partition, key) for key in keys if key in within]
        return undecided

    def _read_states(self, asked: ReadStates, reply: OnReply) -> None:
        """Answer `ReadStates` with the records of as many of the first keys as fit into a page."""
        if other := self._other_placement(asked.placements):
            reply(other)
            return
        records: list[bytes | None] = []
        found: FoundRecords = {}
        damaged = []
        left_bytes = min(asked.size_bytes, PAGE_BYTES_MAX)
        for at, address in enumerate(asked.keys):
            if at % READ_KEYS == 0:
                found = self._store.get_records(asked.keys[at : at + READ_KEYS])
            try:
                # The batch omits large and damaged records, so read those one at a time.
                record = found[address] if address in found else self._replica.get(*address)
            except Damaged:
                record = None
                damaged.append(at)
            records.append(record)
            left_bytes -= len(record or b"")
            if left_bytes <= 0:
                break
        if asked.cut:
            self._reply_when_committed(self._states_at_cut(asked, records), reply)
            return
        voting = self._in_sync_replicas.voting()
        unfit = [partition for partition, _ in asked.placements if partition not in voting]
        self._reply_when_committed(StoredStates(records, damaged, unfit), reply)

    def _states_at_cut(self, asked: ReadStates, current: list[bytes | None]) -> StoredStates:
        """Return the records that the first keys had at the cut, given their current records."""
        records: list[bytes | None] = []
        proposed = []
        left_bytes = min(asked.size_bytes, PAGE_BYTES_MAX)
        counted = self._counted(asked.cut, dict(asked.placements))
        for at, ((partition, key), record) in enumerate(zip(asked.keys, current, strict=False)):
            snapshot = self._snapshot(asked.cut, partition, key)
            # Without the key's record at the cut, this node does not count for the partition.
            if snapshot is None or snapshot.has_freed(key):
                counted.discard(partition)
                records.append(None)
                continue
            records.append(snapshot.record_of(key, record))
            if proposal := snapshot.proposals.get(key, b""):
                proposed.append((at, proposal))
            left_bytes -= len(records[-1] or b"") + len(proposal)
            if left_bytes <= 0:
                break
        unfit = [partition for partition, _ in asked.placements if partition not in counted]
        return StoredStates(records, [], unfit, proposed)

    def _entries(self, asked: GetLogEntries, reply: OnReply) -> None:
        """Answer `GetLogEntries` with a page of a partition's log, and the period it covers."""
        log, now = self._log, self._log.clock.now()
        coverage = log.coverage.get(asked.partition)
        if coverage is None:
            # This node does not log the partition, so report an empty log that starts now.
            reply(LogEntries([], now, has_more=False, start=now))
            return
        start = log.start_of(coverage)
        page = log.entries.read(asked.partition, max(asked.after, start), now, SORTED_ENTRIES)
        # If a row is damaged, the log is complete only after that row.
        start = max(start, page.lost)
        downtimes = log.downtimes_of(coverage)
        has_more = page.until < now
        restores = [] if has_more else list(log.restores.items())
        gaps = coverage.gaps
        reply(LogEntries(page.entries, page.until, has_more, start, downtimes, restores, gaps))

    def _reply_when_committed(self, answer: Message, reply: OnReply) -> None:
        """Delay a reply until the records in it can no longer be lost in a crash."""
        try:
            # An empty submission completes once all earlier changes are committed.
            self._store.submit((), lambda error: reply(error or answer))
        except DiskFull:  # The store has dropped its pending records, and can still be read.
            reply(answer)

    def _other_placement(self, placements: Iterable[tuple[int, ...]]) -> OtherPlacement | None:
        """Compare each partition's digest with this node's. Both are at the start of each tuple."""
        placement = self._view().placement
        for each in placements:
            partition, digest = each[0], each[1]
            if partition >= placement.partitions:
                raise InvalidRequest(f"there is no partition {partition}")
            if digest != placement.digest(partition):
                return OtherPlacement(placement.deciding_entries(partition))
        return None

    def _check(self) -> None:
        self._watches._check()
        assert self._in_sync_replicas.voting() <= self._log.coverage.keys(), "a replica has no log"
        for partition in self._in_sync_replicas.voting():
            assert left_at(self._log.coverage[partition].gaps) == OPEN, "a log in use is idle"


def _listed_from(coverage: Coverage, since: int, oldest: int) -> int:
    """Return the time after which to list a log. See `ListChanges.oldest`."""
    # A log that has moved here may have entries from a node that the reader skipped.
    return min(since, oldest) if coverage.taken_over > since else since


def _may_hide_intent(snapshot: PartitionSnapshot | None) -> bool:
    """Return whether only a scan can find a snapshot's held keys, so that a backup must copy it."""
    return snapshot is not None and snapshot.held is None


def _had_no_owner(
    coverage: Coverage, asked: ListChanges, partition: int, since: int, last_read: int | None
) -> bool:
    """Return whether a log has moved, and its earlier owner was down at the reader's last read.

    ``last_read`` is the time of that read, or None if the reader has not sent it. In that case,
    ``since`` is used, provided that the log has moved since this node last answered the reader.
    """
    if asked.ignores_inherited or not coverage.downtimes:
        return False
    if last_read is not None:
        return coverage.had_no_owner_at(last_read)
    has_moved = 0 < asked.promised <= coverage.taken_over
    return has_moved and coverage.had_no_owner_at(since) and partition not in asked.unscanned
