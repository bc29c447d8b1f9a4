"""The bookkeeping of one page of a sweep. This module is pure.

A single timestamp is enough for a cursor only while the same replicas answer. Suppose that a write
reaches replica A during a sweep that reads B and C, reaches B during a sweep that reads A and C,
and reaches C during a sweep that reads A and B. Each sweep has read a majority, yet none has seen
the write. A sweep therefore reads the logs of *all* primaries, and records in a `Backlog` how far
it has read each node that did not answer.

These times say where a log resumes, but not whether the reader has advanced without that log. The
backlog records this separately, for each node and partition, as the *attendance*.

A node is *skipped* if a sweep leaves its log to the next sweep. A partition is *deferred*, and then
*waits*, if a sweep could not read it. A node *attends* a read if its log is used for it, and is
then a *witness* of that partition. A node's *promise* is a time at which it answered the reader.
``_backlog`` is the backlog that this sweep has received, and ``_next`` is the one that it leaves.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.feed.attendance import decode_attendance, encode_attendance
from dynamo_py.requests.feed.partial_scans import PartialScan, skippable_count
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap, members_of
from dynamo_py.wire.client.changes import (
    BACKLOG_TIMES_MAX,
    Backlog,
    FeedPosition,
    PartitionsByTime,
    SweepOffset,
)
from dynamo_py.wire.peer.change_log import ListingEnd


class LogState(Enum):
    """The state of one primary's log of a partition, for the period that a reader needs."""

    COMPLETE = auto()
    LATE = auto()
    """The replica is in sync, but its log started later."""
    TRIMMED = auto()
    """The log has lost entries that the reader needs, or has been rolled back."""
    UNKNOWN = auto()
    """The node has not answered, or its replica is not in sync."""


class Verdict(Enum):
    """The decision about one partition in a sweep."""

    READ = auto()
    DEFER = auto()
    EXPIRED = auto()


class PlainReads(NamedTuple):
    """The partitions that a page has read from all primaries that answered, as bitmaps."""

    partitions: int
    usable: Mapping[bytes, int] | None
    """The partitions of each node that answered, or None if each read needed all primaries."""


_NO_READS = PlainReads(0, None)


def overlapping_count(replicas: int) -> int:
    """Return the smallest number of replicas that always overlaps every majority."""
    return replicas - majority(replicas) + 1


def verdict_of(states: Sequence[LogState], *, is_strict: bool, has_witness: bool) -> Verdict:
    """Decide whether a partition can be read, given the state of each primary's log.

    The complete logs should overlap every majority, because they then list every acknowledged
    write. If all other replicas are new, one complete log is enough, because repair brings every
    change to its replica eventually. A backup cannot wait for that, so it sets ``is_strict``.

    That one log must be a *witness*: the reader must not have advanced without it. Otherwise, the
    reader may have seen states that only the other replicas had, and that they have lost.
    """
    count = Counter(states)
    complete, unknown = count[LogState.COMPLETE], count[LogState.UNKNOWN]
    overlapping = overlapping_count(len(states))
    has_majority = len(states) - unknown >= majority(len(states))
    if has_majority and complete >= overlapping:
        return Verdict.READ
    if has_majority and is_strict:
        return Verdict.EXPIRED  # Copying the partition is better than waiting for another log.
    is_one_log_enough = has_witness and not is_strict and not count[LogState.TRIMMED]
    # The cursor expires if there would be too few complete logs even if all unknown logs turned out
    # to be complete. Otherwise, the partition waits for the unknown logs, if there are any.
    required = 1 if is_one_log_enough else overlapping
    if complete + unknown < required:
        return Verdict.EXPIRED
    return Verdict.DEFER if unknown else Verdict.READ


def common_end(ends: Iterable[ListingEnd | None]) -> ListingEnd | None:
    """Return the point up to which all listings are complete, or None if none ended early."""
    early = [end for end in ends if end is not None]
    if not early:
        return None
    partition = min(end.partition for end in early)
    first = [end for end in early if end.partition == partition]
    # A `ceiling` of 0 and a `key` of None mean that the listing has no such limit.
    ceiling = min((end.ceiling for end in first if end.ceiling), default=0)
    key = min((end.key for end in first if end.key is not None), default=None)
    return ListingEnd(partition, ceiling, key)


def is_before(end: ListingEnd | None, partition: int, key: bytes) -> bool:
    """Return whether a key is within the listings that are complete up to ``end``."""
    if end is None or partition < end.partition:
        return True
    return partition == end.partition and (end.key is None or key <= end.key)


def promised_by(node: bytes, position: FeedPosition) -> int:
    """Return a time at which ``node`` has answered a reader, or 0. A rollback loses that time."""
    # Look at the current sweep (`next_backlog`, `until`) first, and then at the previous sweep
    # (`backlog`, `since`). In each, a promise that the backlog has kept comes first. Without one,
    # the node has answered at the sweep's end, unless the backlog lists it as skipped.
    if kept := dict(position.next_backlog.promises).get(node):
        return kept
    if position.until and node not in dict(position.next_backlog.nodes):
        return position.until
    if kept := dict(position.backlog.promises).get(node):
        return kept
    # The two times are equal in a feed's first sweep, which has no previous sweep.
    if position.until == position.since or node in dict(position.backlog.nodes):
        return 0
    return position.since


def started(until: int, unscanned: Iterable[int]) -> FeedPosition:
    """Return the position of a new feed, whose first sweep lists the keys of ``unscanned``."""
    return FeedPosition(until, until, backlog=Backlog(unscanned=_bitmap(unscanned)))


def rewound(position: FeedPosition, time: int) -> FeedPosition:
    """Return a position between two sweeps, moved back so that it repeats all after ``time``."""
    partitions = tuple((min(since, time), each) for since, each in position.backlog.partitions)
    promises = tuple(dict(position.backlog.promises).items())  # This drops the attendance.
    backlog = position.backlog._replace(partitions=partitions, promises=promises)
    return FeedPosition(min(position.since, time), backlog=backlog)


class _OpenBacklog:
    """The decoded form of a `Backlog`."""

    def __init__(self, backlog: Backlog) -> None:
        self.nodes = dict(backlog.nodes)
        self.promises = dict(backlog.promises)
        self.partial_scan = PartialScan.taken_from(self.promises)
        self.attendance = decode_attendance(backlog.promises)
        self.partitions = _times_of(backlog.partitions)
        self.last_read = _times_of(backlog.last_read)
        self.unscanned = set(_members(backlog.unscanned))
        self.unwitnessed = set(_members(backlog.unwitnessed))

    def encoded(self) -> Backlog:
        """Return the `Backlog` for a cursor. The attendance is stored among its ``promises``."""
        partitions, last_read = _by_time(self.partitions), _by_time(self.last_read)
        # `_by_time` merges times if there are too many. A merged time can name a sweep that a node
        # has missed, so the attendance would be wrong, and is omitted.
        is_exact = len(set(self.last_read.values())) <= BACKLOG_TIMES_MAX
        attendance = encode_attendance(self.attendance) if is_exact else []
        nodes = tuple(sorted(self.nodes.items()))
        # A node's last entry is read as its promise, so a node without one gets a placeholder.
        placeholders = {node: 0 for node, _ in attendance}
        times = placeholders | self.promises | self.partial_scan.as_promises()
        promises = (*attendance, *sorted(times.items()))
        unscanned, unwitnessed = _bitmap(self.unscanned), _bitmap(self.unwitnessed)
        return Backlog(nodes, partitions, unscanned, promises, unwitnessed, last_read)


class Sweep:
    """A position within a sweep, and the backlog that the current page adds to it."""

    def __init__(self, position: FeedPosition) -> None:
        self.position = position
        self._backlog = _OpenBacklog(position.backlog)
        self._next = _OpenBacklog(position.next_backlog)
        self.unscanned = self._backlog.unscanned
        """The partitions whose existing keys this sweep lists, instead of their changes."""
        self.unwitnessed = self._backlog.unwitnessed
        """The waiting partitions whose only complete logs were on skipped nodes."""
        scanned = self._backlog.partitions.keys() - self.unscanned
        self.last_read = dict.fromkeys(scanned, position.since) | self._backlog.last_read
        """The time of the last read of each waiting partition. A rollback is checked against this
        time, because the partition may resume from an earlier time for a skipped node's sake, or
        because the previous sweep has finished its delayed scan."""
        self._missing = set(self._next.nodes)
        """The nodes that an earlier page of this sweep has left to the next sweep."""
        self.oldest = min((position.since, *self._backlog.nodes.values()))
        """The earliest time up to which any node's log has been read."""

    def since(self, partition: int, node: bytes) -> int:
        """Return the time up to which a node's log of a partition has been read."""
        since = self._backlog.partitions.get(partition, self.position.since)
        return min(since, self._backlog.nodes.get(node, since))

    def is_uniform(self, node: bytes, partitions: range) -> bool:
        """Return whether a node has to list all ``partitions`` alike, with no `reads_to_check`."""
        backlog, wanted = self._backlog, bitmap_of(partitions)
        if backlog.partitions or self.last_read:
            return False
        if self.was_skipped(node) or node in backlog.attendance:
            return False
        unscanned = decode_bitmap(self.position.backlog.unscanned) & wanted
        return unscanned in (0, wanted)  # None of the partitions, or all of them.

    def skip_node(self, node: bytes) -> None:
        """Leave the log of a node that has not answered to the next sweep."""
        # In a feed's first sweep, `since` equals `until`. Record an earlier time, so that
        # `has_witness` can tell a node that has missed this sweep from one that misses the next.
        since = min(self.position.since, self.position.until - 1)
        self._next.nodes.setdefault(node, self._backlog.nodes.get(node, since))

    @property
    def unscanned_logs_max(self) -> int:
        """The number of a partition's logs that may lack a write that the reader's scan missed."""
        return self._backlog.partial_scan.skipped_max

    def record_partial_scan(self, replicas: int) -> None:
        """Set, keep or drop the `PartialScan` mark, once this page has skipped its silent nodes."""
        backlog, following, until = self._backlog, self._next, self.position.until
        mark = max(backlog.partial_scan, following.partial_scan)
        is_scan = self.unscanned or self.position.since == until
        if is_scan and following.nodes:
            mark = max(mark, PartialScan(skippable_count(replicas)))
        if any(each.nodes or each.partitions for each in (backlog, following)):
            mark = mark.renewed(until)
        following.partial_scan = mark if until < mark.until else PartialScan()

    def keep_promise(self, node: bytes, promised: int) -> None:
        """Make the next sweep check again that ``node`` was running at ``promised``, unless 0."""
        if promised:
            self._next.promises[node] = promised

    def record_attendance(
        self,
        partitions: range,
        reads: Mapping[int, Container[bytes] | None],
        older: Container[bytes] = (),
        plain: PlainReads = _NO_READS,
    ) -> None:
        """Record the witnesses of all ``partitions`` up to the end of this page, as its last step.

        ``reads`` maps each partition that the page has read to the nodes with a usable log, or to
        None if the read needed all primaries. The nodes in ``older`` get no attendance.
        ``plain`` has further reads, which need not be examined one by one.
        """
        following = self._next
        # Only a node that one of the two backlogs mentions can have missed a read.
        listed = following.nodes.keys() | following.promises.keys()
        nodes = listed.union(self._backlog.nodes, self._backlog.attendance, following.attendance)
        attendance = {}
        for node in nodes:
            attended = self._attended(partitions, node, reads, plain)
            # The cursor omits the attendance of a node that has missed a whole sweep in which no
            # partition waited, and of a healthy node that does not have to prove it is a witness.
            if node in following.nodes:
                is_implied = not (attended or following.partitions)
            else:
                is_healthy = node not in listed and attended.bit_count() == len(partitions)
                is_implied = is_healthy and not following.unwitnessed
            if not (is_implied or node in older):
                attendance[node] = attended
        following.attendance = attendance
        # A reader that resumes within a page can read a partition that this page had deferred.
        for partition in following.last_read.keys() | following.unscanned:
            if partition in reads or plain.partitions >> partition & 1:
                following.last_read[partition] = self.position.until

    def _attended(
        self,
        partitions: range,
        node: bytes,
        reads: Mapping[int, Container[bytes] | None],
        plain: PlainReads,
    ) -> int:
        """Return a bitmap of the ``partitions`` in whose last read the node has taken part.

        This is `_attends` for each partition, but bitmaps handle the two common cases at once: the
        ``plain`` reads of this page, and the partitions that earlier pages have read.
        """
        following = self._next
        attended = plain.partitions
        if plain.usable is not None and node in following.nodes:
            attended &= plain.usable.get(node, 0)
        # `earlier` has the partitions that earlier pages of this sweep have read, and not deferred.
        passed = range(partitions.start, min(partitions.stop, self.position.offset.partition))
        earlier = bitmap_of(passed) & ~bitmap_of(following.last_read)
        implied = 0 if node in self._missing else -1  # No partition, or all partitions.
        attended |= earlier & following.attendance.get(node, implied)
        others = members_of(bitmap_of(partitions) & ~(earlier | plain.partitions))
        return attended | bitmap_of(at for at in others if self._attends(at, node, reads))

    def _attends(
        self, partition: int, node: bytes, reads: Mapping[int, Container[bytes] | None]
    ) -> bool:
        """Return whether the node has taken part in the partition's last read, up to this page."""
        if partition < self.position.offset.partition:
            return self._attended_earlier_pages(partition, node)
        if self._missed_start(partition, node):
            return False
        if partition not in reads:
            return self._attended_previous_read(partition, node)
        # None means that the read needed all primaries. A node that is not skipped counts as
        # present.
        usable = reads[partition]
        return usable is None or node in usable or node not in self._next.nodes

    def _attended_earlier_pages(self, partition: int, node: bytes) -> bool:
        """Return whether the node took part in the partition's last read before this page."""
        following = self._next
        if node in following.attendance:
            return bool(following.attendance[node] >> partition & 1)
        # An earlier page has deferred the partition, so its last read was in an earlier sweep.
        if following.last_read.get(partition, self.position.until) < self.position.until:
            return self._attended_previous_read(partition, node)
        return node not in self._missing

    def _attended_previous_read(self, partition: int, node: bytes) -> bool:
        """Return whether the node took part in the partition's last read before this sweep."""
        backlog, time = self._backlog, self.previous_read_of(partition)
        if not time:  # The partition has never been read, so the node has missed nothing.
            return True
        if node in backlog.attendance:
            return self.was_present(partition, node)
        if partition in backlog.unwitnessed:  # Some node that is not skipped has missed the read.
            return False
        # The cursor has no attendance for this node, for example because release 0.4 has issued it.
        # A skipped node still counts if its log resumes at the same time as the waiting partition,
        # which has then not advanced without it, unless its last answer was before that read.
        if not self.was_skipped(node):
            return True
        has_waited_for_node = self.since(partition, node) == backlog.partitions.get(partition)
        last_answered_earlier = 0 < backlog.promises.get(node, 0) < time
        return has_waited_for_node and not last_answered_earlier

    def _missed_start(self, partition: int, node: bytes) -> bool:
        """Return whether an earlier page has read a part of the partition without the node."""
        return self._is_started(partition) and not self._attended_earlier_pages(partition, node)

    def missed_page(self, node: bytes) -> bool:
        """Return whether an earlier page has left the node's log to the next sweep."""
        return node in self._missing

    def was_present(self, partition: int, node: bytes) -> bool:
        """Return whether the attendance names the node for the partition's previous read."""
        return bool(self._backlog.attendance.get(node, 0) >> partition & 1)

    @property
    def has_backlog(self) -> bool:
        """Whether this sweep has received or leaves any unfinished work."""
        return any(
            each.nodes or each.partitions or each.promises for each in (self._backlog, self._next)
        )

    def was_skipped(self, node: bytes) -> bool:
        """Return whether the previous sweep has left the node's log to this sweep."""
        return node in self._backlog.nodes

    def has_missed_since(self, partition: int, node: bytes, time: int) -> bool:
        """Return whether earlier sweeps have read the partition without the node since a time."""
        has_answered = self._backlog.promises.get(node, 0) > time
        return self.was_skipped(node) and not (has_answered or self.was_present(partition, node))

    def has_joined_last_sweep(self, node: bytes) -> bool:
        """Return whether the node has answered at least the first page of the previous sweep."""
        return not self.was_skipped(node) or self._backlog.promises.get(node) == self.position.since

    def has_witness(
        self, partition: int, nodes: Iterable[bytes], proven: Container[bytes] = ()
    ) -> bool:
        """Return whether one of ``nodes`` took part when the partition was last read.

        If the partition is `unwitnessed`, only the nodes in ``proven`` can count.
        """
        if not self.last_read_of(partition):
            return True  # The reader has seen no state that could be lost.
        if partition in self._backlog.unwitnessed:
            nodes = (node for node in nodes if node in proven)
        return any(
            self._attended_previous_read(partition, node)
            and not self._missed_start(partition, node)
            for node in nodes
        )

    def defer(
        self, partition: int, answered: Sequence[bytes], accounted: Container[bytes] = ()
    ) -> None:
        """Leave a partition to the next sweep. ``answered`` are its primaries with a usable log.

        For the nodes in ``accounted``, the next sweep can tell without help whether they took part
        in the last read.
        """
        # The next sweep resumes the partition at the earliest time up to which any of these logs
        # has been read. A skipped node keeps its own time in the backlog.
        times = [self.since(partition, node) for node in answered if node not in self._next.nodes]
        own = self._backlog.partitions.get(partition, self.position.since)
        self._next.partitions[partition] = min(
            own, self._next.partitions.get(partition, own), *times
        )
        if partition in self.unscanned:
            self._next.unscanned.add(partition)
        if last_read := self.last_read_of(partition):
            self._next.last_read[partition] = last_read
        else:
            self._next.last_read.pop(partition, None)
        # If none of the nodes that answered is a witness, mark the partition. The attendance alone
        # is not enough, because it does not follow a log that moves, and release 0.4 ignores it.
        doubtful = [node for node in answered if node not in accounted]
        if partition in self._backlog.unwitnessed or (
            doubtful and not self.has_witness(partition, doubtful)
        ):
            self._next.unwitnessed.add(partition)

    def last_read_of(self, partition: int) -> int:
        """Return the end of the last sweep that has read any of the partition, or 0."""
        if self._is_started(partition):
            return self.position.until
        return self.previous_read_of(partition)

    def _is_started(self, partition: int) -> bool:
        offset = self.position.offset
        return offset.partition == partition and bool(offset.key or offset.floor)

    def previous_read_of(self, partition: int) -> int:
        """Like `last_read_of`, but ignore the current sweep."""
        previous = 0 if partition in self.unscanned else self.position.since
        return self.last_read.get(partition, previous)

    def reads_to_check(self, node: bytes, partitions: Iterable[int]) -> list[tuple[int, int]]:
        """Return the times of the previous reads that `since` and `promised_by` may not tell."""
        if not (self.was_skipped(node) or node in self._backlog.attendance):
            return sorted(self.last_read.items())
        return [(at, time) for at in partitions if (time := self.previous_read_of(at))]

    def record_read(self, partition: int, silent: Iterable[bytes]) -> None:
        """Record that a partition is being read without the primaries in ``silent``."""
        since = self._backlog.partitions.get(partition)
        # Only a partition that an earlier sweep has deferred has its own time.
        if since is None:
            return
        # The partition leaves the backlog, so each silent node inherits its resume time.
        for node in silent:
            self._next.nodes[node] = min(since, self._next.nodes.get(node, since))
        if partition in self.unscanned:
            # An interrupted scan may have shown keys that have been deleted since. So the next
            # sweep also lists the partition's changes from that time on.
            self._next.partitions.setdefault(partition, since)

    @property
    def resumed_partitions(self) -> Iterable[int]:
        """The partitions that an earlier sweep has deferred."""
        return self._backlog.partitions.keys()

    def offset_after(self, end: ListingEnd | None, partition: int, key: bytes) -> SweepOffset:
        """Return the offset that resumes after a key of listings that reach ``end``."""
        start = self.position.offset
        floor = start.floor if partition == start.partition else 0
        ceiling = end.ceiling if end is not None and partition == end.partition else 0
        return SweepOffset(partition, floor, ceiling, key)

    def offset_at(self, end: ListingEnd) -> SweepOffset:
        """Return the offset that resumes after all keys up to ``end``."""
        if end.key is None:
            return SweepOffset(end.partition, floor=end.ceiling)
        return self.offset_after(end, end.partition, end.key)

    def position_at(self, offset: SweepOffset | None) -> FeedPosition:
        """Return the position at ``offset``, or after the whole sweep if it is None."""
        if offset is None:
            return FeedPosition(self.position.until, backlog=self._next.encoded())
        return self.position._replace(offset=offset, next_backlog=self._next.encoded())

    def _check(self) -> None:
        """Check a position that a node has issued. A client's position may be forged."""
        since, until = self.position.since, self.position.until
        assert since <= (until or since)
        for backlog, end in ((self._backlog, since), (self._next, until)):
            # A later time would skip the changes in between.
            assert all(time <= end for time in backlog.nodes.values())
            assert all(time <= end for time in backlog.partitions.values())
            assert backlog.unwitnessed | backlog.last_read.keys() <= backlog.partitions.keys()
        assert self._next.unscanned <= self.unscanned & self._next.partitions.keys()


def _by_time(times: dict[int, int]) -> PartitionsByTime:
    """Group the partitions by their time, into at most `BACKLOG_TIMES_MAX` bitmaps."""
    # An earlier time never skips a change, so the latest times are merged if there are many.
    latest = max(sorted(set(times.values()))[:BACKLOG_TIMES_MAX], default=0)
    by_time: defaultdict[int, list[int]] = defaultdict(list)
    for partition, time in times.items():
        by_time[min(time, latest)].append(partition)
    return tuple((time, _bitmap(each)) for time, each in sorted(by_time.items()))


def _times_of(groups: PartitionsByTime) -> dict[int, int]:
    return {partition: time for time, each in groups for partition in _members(each)}


def _bitmap(partitions: Iterable[int]) -> bytes:
    return encode_bitmap(bitmap_of(partitions))


def _members(bitmap: bytes) -> Iterable[int]:
    bits = decode_bitmap(bitmap)
    has_no_holes = (bits & (bits + 1)) == 0
    return range(bits.bit_length()) if has_no_holes else members_of(bits)
