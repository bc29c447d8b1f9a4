"""Copies a partition's change log to the node that takes the partition over.

1. `LogHandover.copy` fetches most of the giver's entries while the records are being copied.
2. `LogHandover.take_over` runs while the giver mirrors its writes to this node. It starts this
   node's own log, fetches the remaining entries, and only then declares the log complete from the
   start of the giver's log.

So each change is either among the giver's entries, or is stored here after the own log has started.

This node may already be logging the partition, as a former primary or after an earlier attempt.
That log may be the only copy of another node's log, so it is extended instead of being replaced.

The *giver* is the node that gives the partition away. A log's `Coverage` says from which time on it
is complete. Its *gaps* are the periods in which it served no readers, and its *downtimes* those in
which its node was not running. `OPEN` is the end of a period that has not ended yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import trio

from dynamo_py.background.copying.departing_logs import (
    CLEARED_ROWS,
    DepartingLogs,
    assert_unserved,
    inherit_clock_and_restores,
)
from dynamo_py.background.peer_calls import ask, send, wait_reply
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable, ProtocolError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.change_log.rows import (
    OPEN,
    Coverage,
    Entry,
    Period,
    as_gaps,
    overlaps,
)
from dynamo_py.wire.peer.change_log import GetLogEntries, GetLogTime, LogTime

CLOCKS_S = 1.0
"""Timeout for the clocks of the other nodes."""

Permit = Callable[[], Awaitable[object]]


class _Copied(msgspec.Struct):
    """The period of a giver's log that is stored on this node."""

    giver: bytes
    start: int = 0
    until: int = 0
    downtimes: tuple[Period, ...] = ()
    gaps: tuple[Period, ...] = ()


class LogHandover:
    """Receives the change logs of the partitions that are transferred to this node."""

    def __init__(
        self,
        log: ChangeLog,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        permit: Permit,
        departing: DepartingLogs,
    ) -> None:
        self._departing = departing
        self._log = log
        self._peers = peers
        self._view = view
        self._permit = permit
        self._copied: dict[int, _Copied] = {}
        self._locks: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)
        """One lock per partition, because two givers can transfer the same partition."""

    async def follow_clock(self, source: bytes) -> None:
        """Advance the log's clock to a source's clock, and copy its times of past restores.

        A new log then starts after all cursors that the source has issued, so it never claims to
        cover one of them.
        """
        await inherit_clock_and_restores(self._log, self._peers, self._view(), source)

    async def follow_all_clocks(self) -> None:
        """Advance the log's clock to the clocks of all nodes in this region that answer.

        Any of them can have set the time of a cursor, and a lost replica may have no intact source.
        """
        view = self._view()
        others = sorted(set(view.local_up) - {view.me})
        replies = [send(self._peers, view, node, GetLogTime(), wait_s=CLOCKS_S) for node in others]
        for reply in replies:
            with suppress(DynamoError):
                self._log.clock.observe((await wait_reply(reply, LogTime)).now)

    async def copy(self, partition: int, giver: bytes) -> None:
        """Fetch the entries that ``giver`` has so far. Raises `DynamoError`."""
        async with self._locks[partition]:
            if partition in self._log.coverage:
                with suppress(ProtocolError):  # The giver runs a release without a log.
                    await self._departing.inherit(partition, giver)
            elif copied := await self._resume(partition, giver, self._permit):
                self._copied[partition] = copied

    async def take_over(self, partition: int, giver: bytes, *, replaces_giver: bool) -> None:
        """Continue the giver's log on this node. Raises `DynamoError`.

        ``replaces_giver`` says whether this node takes the giver's place among the primaries.
        """
        async with self._locks[partition]:
            # If another transfer has already made this node a primary, its log is in use.
            if self._is_primary(partition):
                return
            is_running = partition in self._log.coverage
            if is_running:
                with suppress(ProtocolError):  # The giver runs a release without a log.
                    await self._continue_own(partition, giver)
            elif copied := await self._resume(partition, giver, trio.lowlevel.checkpoint):
                await self._continue_copy(partition, copied)
            # Also copy the other primaries' longer logs, if the giver may not be the primary that
            # departs. That is so if the giver keeps its place, and if a log was already running
            # here, because another giver's transfer may then win.
            may_copy = is_running or not replaces_giver
            await self._departing.extend_in_transfer(
                partition, giver, may_copy=may_copy, replaces_giver=replaces_giver
            )

    def end(self, partition: int) -> None:
        """Drop the state of a transfer that has finished or was abandoned.

        The log keeps running, because the transfer may have finished without this node's knowledge.
        """
        self._copied.pop(partition, None)

    async def _continue_copy(self, partition: int, copied: _Copied) -> None:
        """Start this node's log, and join it to the entries that were copied from the giver."""
        # The new log has an open gap, because it serves no readers until this node is a primary.
        self._log.start_early(partition)
        own = self._log.coverage[partition]
        # A plain checkpoint replaces the throttle, because writes are waiting on the giver.
        latest_start = await self._fetch(partition, copied, trio.lowlevel.checkpoint)
        start = min(copied.start, own.start)
        gaps = as_gaps((*copied.gaps, *own.gaps), start)
        coverage = Coverage(start, taken_over=own.start, downtimes=copied.downtimes, gaps=gaps)
        await self._replace(partition, copied.giver, own, coverage)
        if latest_start < start:  # The giver has extended its log since the copy began.
            await self._departing.inherit(partition, copied.giver)

    async def _continue_own(self, partition: int, giver: bytes) -> None:
        """Add the giver's log to a log that is already running on this node."""
        own = await self._departing.inherit(partition, giver)
        # Fetch the giver's entries since the own log started or last moved, and log them again now.
        # No reader has advanced this node's clock for the partition since then, so the own entries
        # for those changes may have times that a cursor has already passed.
        copied = _Copied(giver, until=max(own.start, own.taken_over))
        await self._fetch(partition, copied, trio.lowlevel.checkpoint)
        # From the start of the giver's log on, its downtimes replace this log's downtimes.
        downtimes = (*overlaps(own.downtimes, [(0, copied.start)]), *copied.downtimes)
        # A gap remains where the giver's log has served no readers, and this log has not either.
        unserved_there = [(0, copied.start), *copied.gaps, (copied.until, OPEN)]
        common_gaps = overlaps(own.gaps, unserved_there)
        down_in_their_gaps = overlaps(own.downtimes, copied.gaps)
        gaps = as_gaps((*common_gaps, *down_in_their_gaps), own.start)
        now = self._log.clock.now()
        await self._replace(partition, giver, own, Coverage(own.start, now, downtimes, gaps))

    async def _replace(
        self, partition: int, giver: bytes, own: Coverage, coverage: Coverage
    ) -> None:
        """Replace the log's coverage ``own`` with ``coverage``, and wait until it is on disk.

        Raises `NodeUnavailable` if the coverage has changed since ``own`` was read.
        """
        if self._log.coverage.get(partition) is not own:
            raise NodeUnavailable("the change log has been restarted meanwhile")
        self._log.cover(partition, coverage)
        self._departing.note_takeover(partition, giver)
        await self._log.wait_flushed()

    def _is_primary(self, partition: int) -> bool:
        view = self._view()
        return view.is_primary(partition, view.me)

    async def _resume(self, partition: int, giver: bytes, permit: Permit) -> _Copied | None:
        """Bring the copy of the giver's log up to date, and return the period that it covers.

        Return None if the giver has no log, or if this node's own log has started meanwhile.
        """
        copied = self._copied.pop(partition, None)  # After a failure, the copy starts again.
        if copied is None or copied.giver != giver:
            copied = _Copied(giver)
            if not await self._clear(partition, permit):
                return None
        try:
            await self._fetch(partition, copied, permit)
        except ProtocolError:
            return None  # The giver runs a release without a log.
        return copied

    async def _clear(self, partition: int, permit: Permit) -> bool:
        """Delete the partition's old entries. Return False if its log has started meanwhile."""
        entries = self._log.entries
        after = b""
        deleted = 0
        while partition not in self._log.coverage:
            assert_unserved(self._log, partition, until=OPEN)
            entries.drop_unpacked(partition)
            row = entries.first_row(partition, after)
            if row is None:
                return True
            entries.delete(row)
            after = row.key
            deleted += 1
            if deleted % CLEARED_ROWS == 0:
                await self._log.wait_flushed()
                await permit()
        return False

    async def _fetch(self, partition: int, copied: _Copied, permit: Permit) -> int:
        """Store the giver's entries after ``copied.until``, and update ``copied`` to match.

        Return the time at which the giver's log now starts.
        """
        while True:
            asked = GetLogEntries(partition, copied.until)
            page = await ask(self._peers, self._view(), copied.giver, asked)
            self._log.clock.observe(page.until)
            self._log.add_restores(page.restores)
            if page.entries:
                self._store(partition, page.entries)
                await self._log.wait_flushed()
            copied.start = max(copied.start, page.start)
            copied.until = page.until
            copied.downtimes = page.downtimes
            copied.gaps = page.gaps
            if not page.has_more:
                return page.start
            await permit()

    def _store(self, partition: int, entries: list[Entry]) -> None:
        """Store the giver's entries. Those that overlap the own log get the current time."""
        own = self._log.coverage.get(partition)
        earlier = [(stamp, key) for stamp, key in entries if own is None or stamp <= own.start]
        self._log.entries.pack(partition, earlier)
        if later := [(partition, key) for _, key in entries[len(earlier) :]]:
            self._log.entries.add(later)

    def _check(self) -> None:
        # The own log must start after all copied entries, because packed rows must not overlap.
        assert all(0 < each.until <= self._log.clock.floor for each in self._copied.values())
        assert all(each.giver != self._view().me for each in self._copied.values())
