"""Hands a departing primary's change log to the remaining primaries, before N is lowered.

In an ownership transfer, the receiver has no log yet (`dynamo_py.background.copying.log_handover`).
A remaining primary does have one, which readers are using. If the departing primary's log starts
earlier, the remaining primary extends its own log backwards:

1. It exchanges records with the departing primary. That node has then logged every change that
   this node stored before its own log started.
2. It replaces any entries from before its own start with the departing primary's entries.
3. It logs the keys of that node's later entries now, unless they are already in its own log. Such a
   change may have arrived here before the own log started, and there only afterwards.
4. When all these entries are on disk, it declares its log complete from the earlier start.

An interrupted attempt leaves the start of the log unchanged, so readers cannot miss a change.

A log that starts no earlier can still have served readers during a gap of the own log, or have a
downtime that no primary knows. The node then only updates its coverage, after step 1.

The receiver of a transfer takes the same steps if the giver may not be the primary that departs.
Otherwise, a giver that has recently lost its disk could replace a long log with its short log. So
does a primary to which a former primary offers its log (former_logs.py).

A log's `Coverage` says from which time on it is complete. Its *gaps* are the periods in which it
served no readers, and its *downtimes* those in which its node was not running. `OPEN` is the end of
a period that has not ended yet. In the code, ``own`` is this node's coverage, and ``theirs`` is the
other node's reply, which describes its log.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from typing import NamedTuple

import trio
from msgspec.structs import replace

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.background.repair.anti_entropy.exchange import AntiEntropy
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.change_log.rows import (
    OPEN,
    PACKED_ENTRIES,
    Coverage,
    Entry,
    Period,
    as_gaps,
    left_at,
    overlaps,
)
from dynamo_py.wire.peer.change_log import GetLogEntries, GetLogTime, LogEntries

SEARCH_MARGIN = timestamp_at(5000)
"""How far beyond the period of a fetched page the own log is searched for the page's keys. If a key
is not found, readers receive it once more."""

CONCURRENT_LOGS = 4
"""Maximum number of logs that one job extends concurrently. Each needs several round trips."""
CLEARED_ROWS = 32
"""Number of old rows of a log that are deleted per throttle permit."""
TRANSFER_S_MAX = 1.0
"""Maximum time for which a transfer waits for a longer log, because strong writes wait too."""
GAIN_MIN = 0.1
"""A transfer copies a second log only if it reaches back further by this share. Nodes trim their
logs at different times, so the starts nearly always differ slightly."""


async def inherit_clock_and_restores(
    log: ChangeLog, peers: PeerAsking, view: ClusterView, source: bytes
) -> None:
    """Advance the log's clock to ``source``'s, and copy that node's times of past restores.

    A restore expires the earlier cursors. The copied times keep those cursors expired after
    ``source`` has left. Raises `DynamoError`.
    """
    try:
        reply = await ask(peers, view, source, GetLogTime(with_restores=True))
    except ProtocolError:
        return  # The source runs a release without a log.
    log.clock.observe(reply.now)
    if source in view.local_nodes:  # Each region has its own cursors.
        log.add_restores(reply.restores)


def assert_unserved(log: ChangeLog, partition: int, *, until: int) -> None:
    """Assert that the partition's entries up to the time ``until`` may be deleted."""
    running = log.coverage.get(partition)
    assert running is None or until <= running.start, (
        "a change log keeps the entries of the period that it covers"
    )


class _Takeover(NamedTuple):
    """A log that this node has taken over in a transfer, before it has become a primary."""

    taken_over: int
    """The log's `Coverage.taken_over`, which shows whether it has been replaced since."""
    giver: bytes
    giver_keeps_log: bool
    """Whether the giver is known to keep its log running, because no single node replaces it."""
    logs: dict[bytes, LogEntries]
    """The logs of the other primaries that have answered so far, without their entries."""


class DepartingLogs:
    """Extends this node's change logs with the logs of departing primaries."""

    def __init__(
        self, context: BackgroundContext, anti_entropy: AntiEntropy, log: ChangeLog
    ) -> None:
        self._log = log
        self._entries = log.entries
        self._context = context
        self._anti_entropy = anti_entropy
        self._permit = context.throttle.permit
        self._finished: dict[tuple[int, bytes], Coverage] = {}
        """The own coverage after each successful `extend`, by partition and source."""
        self._locks: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)
        """One lock per partition, because each attempt clears the entries of the others."""
        self._paging = trio.Lock()
        """Held while `extend` fetches a page of entries. These pages share a link with the clients'
        requests, which would wait behind all concurrent pages if the link is slow."""
        self._displaceable: dict[int, _Takeover] = {}

    def reset(self) -> None:
        """Compare all logs again, because the step or the placement has changed."""
        self._finished.clear()

    async def extend(self, partition: int, source: bytes) -> None:
        """Call `inherit`, unless that has succeeded since the last `reset`."""
        own = self._log.coverage.get(partition)
        # A coverage is replaced whenever it changes, and the earlier result is then outdated.
        if own is None or self._finished.get((partition, source)) is not own:
            extended = await self.inherit(partition, source, paging=self._paging)
            self._finished[partition, source] = extended

    def is_extending(self, partition: int) -> bool:
        """Return whether `inherit` is running for the partition."""
        return partition in self._locks and self._locks[partition].locked()

    async def inherit(
        self, partition: int, source: bytes, *, paging: trio.Lock | None = None
    ) -> Coverage:
        """Make the partition's log cover all that ``source``'s covers, and return its coverage.

        Each page of entries is fetched under the lock ``paging``, if it is given.

        Raises `DynamoError`.
        """
        async with self._locks[partition]:
            own = self._log.coverage.get(partition)
            if own is None:
                raise NodeUnavailable("a replica is not in sync yet")
            peers, view = self._context.peers, self._context.view()
            await inherit_clock_and_restores(self._log, peers, view, source)
            # This asks for entries after the present, because only the coverage is needed.
            theirs = await self._page(source, partition, self._log.clock.now())
            start = max(theirs.start, self._entries.trimmed)
            downtimes = await self._inherited_downtimes(partition, own, source, theirs)
            # If the source's log adds nothing, skip the exchange and the copy.
            if self._combined(own, theirs, start, downtimes) is own:
                return own
            if (await self._anti_entropy.exchange(partition, source, repairs_former=True)).failed:
                raise NodeUnavailable("some records could not be copied")
            if start < own.start:
                await self._clear_before_start(partition, own)
                start = await self._copy(partition, own, source, theirs, paging)
            elif (await self._page(source, partition, self._log.clock.now())).start > start:
                # The source's log now starts later than before the exchange.
                raise NodeUnavailable("the other node may have lost its records meanwhile")
            self._check_unchanged(partition, own)
            own = self._combined(own, theirs, start, downtimes)
            self._log.cover(partition, own)
            await self._log.wait_flushed()
            return own

    def _combined(
        self, own: Coverage, theirs: LogEntries, start: int, downtimes: list[Period]
    ) -> Coverage:
        """Return the coverage of ``own`` together with the other log, used from ``start`` on.

        Return the same object ``own`` if the other log adds nothing.

        A gap remains where neither log has served readers. That includes each of the other log's
        downtimes that is not among the inherited ``downtimes``.
        """
        inherited_bounds = _bounds(downtimes)
        # The periods in which the other log has served no readers. Times start at 0.
        unserved_there = [
            (0, start),
            *theirs.gaps,
            (theirs.until, OPEN),
            (left_at(own.gaps), OPEN),  # No other log can end a gap that is still open here.
            *(each for each in theirs.downtimes if inherited_bounds.isdisjoint(each)),
        ]
        unserved_here = [(0, own.start), *own.gaps]
        start = min(start, own.start)
        kept_from = max(start, self._entries.trimmed)
        gaps = as_gaps(overlaps(unserved_here, unserved_there), kept_from)
        if start == own.start and gaps == as_gaps(own.gaps, kept_from) and not downtimes:
            return own
        # The second field is `taken_over`, the time at which the log last moved.
        return Coverage(start, max(own.start, own.taken_over), (*downtimes, *own.downtimes), gaps)

    def note_takeover(self, partition: int, giver: bytes, *, giver_keeps_log: bool = False) -> None:
        """Record that the partition's log has just received the downtimes of ``giver``."""
        taken_over = self._log.coverage[partition].taken_over
        self._displaceable[partition] = _Takeover(taken_over, giver, giver_keeps_log, {})

    async def extend_in_transfer(
        self, partition: int, giver: bytes, *, may_copy: bool, replaces_giver: bool
    ) -> None:
        """Ask the other primaries about their logs, while this node takes over from ``giver``.

        If ``may_copy`` is set, also copy each log that starts clearly earlier than the own log. The
        replies are always kept for `on_placement`, because a concurrent transfer can change which
        primary this node displaces, and this node needs that primary's downtimes.

        Failures are ignored, and the method gives up after `TRANSFER_S_MAX`.
        """
        view, own = self._context.view(), self._log.coverage.get(partition)
        if own is None:
            return
        others = set(view.preference_list(partition).primaries) - {giver, view.me}
        self.note_takeover(partition, giver, giver_keeps_log=not replaces_giver)
        logs = self._displaceable[partition].logs
        now = self._log.clock.now()
        with trio.move_on_after(TRANSFER_S_MAX):
            for node in sorted(others & view.up):
                with suppress(DynamoError):
                    logs[node] = replace(await self._page(node, partition, now), entries=[])
            if not may_copy:
                return
            longest_first = sorted(logs, key=lambda each: logs[each].start)
            for node in longest_first:
                own = self._log.coverage.get(partition)
                # Copy the log if it adds more than `GAIN_MIN` of the own log's length.
                if own and own.start - logs[node].start > GAIN_MIN * (now - own.start):
                    with suppress(DynamoError):
                        await self.inherit(partition, node)

    def on_placement(self, before: Placement) -> None:
        """Give each transferred log the downtimes of the primary that this node has displaced.

        If the giver remains a primary, or has several receivers, its downtimes would otherwise
        count twice, and the displaced primary's not at all. An outage could then look like a
        rollback, or the reverse.
        """
        view = self._context.view()
        for partition in sorted(view.placement.partitions_of(view.me) & self._displaceable.keys()):
            taken_over, giver, giver_keeps_log, logs = self._displaceable.pop(partition)
            own = self._log.coverage.get(partition)
            was = set(before.preference_list(partition).primaries)
            now = set(view.placement.preference_list(partition).primaries)
            # Pair each new primary with a primary that has left. If several nodes join together,
            # each thus stands in for a different primary.
            displaced = dict(zip(sorted(now - was), sorted(was - now), strict=False))
            # Skip the log if it has stopped or been replaced since the transfer, or if this node
            # has displaced no primary.
            if own is None or own.taken_over != taken_over or view.me not in displaced:
                continue
            # Whether another log has the giver's downtimes. A giver that keeps its log offers them
            # again, so they cannot get lost.
            is_duplicate = giver in now or (giver_keeps_log and displaced[view.me] != giver)
            if theirs := logs.get(displaced[view.me]):
                # That node's clock may be ahead, and this node must not serve within its downtimes.
                self._log.clock.observe(max((end for _, end in theirs.downtimes), default=0))
                # Keep the giver's downtimes only from before the displaced primary's log. Those
                # within a gap of that log become gaps.
                downtimes = (*overlaps(own.downtimes, [(0, theirs.start)]), *theirs.downtimes)
                gaps = as_gaps((*own.gaps, *overlaps(own.downtimes, theirs.gaps)), own.start)
                self._log.cover(partition, own._replace(downtimes=downtimes, gaps=gaps))
            elif own.downtimes and is_duplicate:
                # The displaced primary seemed to be down, or has not answered in time. It later
                # offers its former log, which fills these gaps and brings its own downtimes.
                gaps = as_gaps((*own.gaps, *own.downtimes), own.start)
                self._log.cover(partition, own._replace(downtimes=(), gaps=gaps))

    async def _page(self, node: bytes, partition: int, after: int) -> LogEntries:
        """Fetch ``node``'s next entries after the time ``after``, and its log's coverage."""
        peers, view = self._context.peers, self._context.view()
        return await ask(peers, view, node, GetLogEntries(partition, after))

    def _check_unchanged(self, partition: int, own: Coverage) -> None:
        """Raise `NodeUnavailable` unless ``own`` is still the coverage of the partition's log."""
        if self._log.coverage.get(partition) is not own:
            raise NodeUnavailable("the change log has been restarted meanwhile")

    async def _clear_before_start(self, partition: int, own: Coverage) -> None:
        """Delete the entries up to ``own.start``, to make room for the other log's entries.

        An earlier replica or an interrupted attempt can have left such entries. The newest entries
        of a log are *unpacked*, and the others are packed into rows of many entries each.
        """
        entries = self._entries
        after = b""
        deleted = 0
        self._check_unchanged(partition, own)
        assert_unserved(self._log, partition, until=own.start)
        entries.drop_unpacked(partition, until=own.start)
        while (row := entries.first_row(partition, after)) and row.last <= own.start:
            assert_unserved(self._log, partition, until=row.last)
            entries.delete(row)
            after = row.key
            deleted += 1
            if deleted % CLEARED_ROWS == 0:
                await self._log.wait_flushed()
                await self._permit()
                self._check_unchanged(partition, own)
        # This row may have entries from both sides of the start. Replace it with a row of only the
        # later entries, provided that all of them can be read.
        if row is not None:
            kept = entries.read(partition, own.start, row.last, PACKED_ENTRIES)
            if not kept.lost and kept.until == row.last and entries.delete(row):
                entries.pack(partition, kept.entries)
        await self._log.wait_flushed()

    async def _copy(
        self,
        partition: int,
        own: Coverage,
        source: bytes,
        theirs: LogEntries,
        paging: trio.Lock | None,
    ) -> int:
        """Store the source's entries, and return the time after which they are complete.

        Entries up to ``own.start`` keep their times. A later entry is logged with the current time,
        unless the own log already has its key (steps 2 and 3 of the module's docstring).
        """
        start = after = max(theirs.start, self._entries.trimmed)
        packed_until = 0
        while True:
            async with paging or nullcontext():
                page = await self._page(source, partition, after)
            # A new downtime means that the source has restarted, and a crash may have undone the
            # exchange of records.
            if page.downtimes != theirs.downtimes:
                raise NodeUnavailable("the departing primary has restarted meanwhile")
            earlier = [(stamp, key) for stamp, key in page.entries if stamp <= own.start]
            unlogged = await self._unlogged(partition, own, page.entries[len(earlier) :])
            self._check_unchanged(partition, own)
            if earlier:
                # The period must still be empty, because rows must not overlap. A failed commit can
                # bring cleared entries back.
                if self._entries.read(partition, packed_until, own.start, 1).entries:
                    raise NodeUnavailable("the change log has been reloaded meanwhile")
                self._entries.pack(partition, earlier)
                packed_until, _ = earlier[-1]
            if unlogged:
                self._entries.add([(partition, key) for key in unlogged])
            if earlier or unlogged:
                await self._log.wait_flushed()
            start = max(start, page.start)  # The source may have trimmed its log meanwhile.
            after = page.until
            if not page.has_more:
                return start
            await self._permit()

    async def _unlogged(self, partition: int, own: Coverage, later: list[Entry]) -> list[bytes]:
        """Return the keys of ``later`` that this node has not logged at about the same time."""
        if not later:
            return []
        keys = {key for _, key in later}
        first_time, _ = later[0]
        last_time, _ = later[-1]
        since = max(own.start, first_time - SEARCH_MARGIN)
        until = last_time + SEARCH_MARGIN
        while keys and since < until:
            await self._permit()
            page = self._entries.read(partition, since, until, PACKED_ENTRIES)
            keys.difference_update(key for _, key in page.entries)
            since = page.until
        return sorted(keys)

    async def _inherited_downtimes(
        self, partition: int, own: Coverage, source: bytes, theirs: LogEntries
    ) -> list[Period]:
        """Return the source's downtimes that no primary has, and that the own log has room for.

        A read of the change feed counts how many of the primaries' logs were down at a given time,
        so each downtime belongs in exactly one log. More copies would make an outage look like the
        rollback of a majority. No copy, or one log with the simultaneous downtimes of two nodes,
        would make such a rollback look like an outage.
        """
        view = self._context.view()
        mine = self._log.downtimes_of(own)
        primaries = view.preference_list(partition).primaries
        if source in primaries:  # Its own log still counts with these downtimes.
            return []
        # Only the downtimes from before the source stopped serving readers count.
        as_primary = [
            (start, end) for start, end in theirs.downtimes if start < left_at(theirs.gaps)
        ]
        # With a single primary, no other log can outvote a downtime, so the own log's evidence
        # takes precedence. It then has room only where it has not served readers itself.
        room = [(0, own.start), *own.gaps] if len(primaries) == 1 else [(0, OPEN)]
        before_takeover = [(0, max(own.start, own.taken_over))]
        # Drop the downtimes that have been trimmed, or that overlap a downtime of the own log.
        inherited = [
            (start, end)
            for start, end in overlaps(overlaps(as_primary, room), before_takeover)
            if end > self._entries.trimmed and not overlaps([(start, end)], mine)
        ]
        # Also drop the downtimes that another primary already has.
        for node in primaries:
            if inherited and node != view.me:
                other = await self._page(node, partition, self._log.clock.now())
                # The log is unused if it covers no period, or if its last gap is still open.
                is_log_unused = other.start >= other.until or left_at(other.gaps) != OPEN
                if is_log_unused:
                    # Its successor, which this node does not know yet, may have the downtimes.
                    raise NodeUnavailable("another primary has no log in use")
                known = _bounds(other.downtimes)
                inherited = [each for each in inherited if known.isdisjoint(each)]
        return inherited


def _bounds(downtimes: Iterable[Period]) -> set[int]:
    """Return the start and end times of ``downtimes``, which identify them in other logs.

    A copy of a downtime may have been cut short, but rarely at both ends.
    """
    return {timestamp for period in downtimes for timestamp in period}
