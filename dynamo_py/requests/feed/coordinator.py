"""Reads one page of a change feed. These are the steps, in order:

    _open      If no sweep is in progress, start one that ends at the latest of the nodes' clocks.
    _list      Ask every primary which keys it has stored during the sweep's period.
    _judge     Defer the partitions without a majority, and find those whose logs are too short.
    _locate    If logs are too short, find the former primaries that still have longer logs.
    _keys      Merge the lists, as far as all of them reach.
    _decide    Resolve pending proposals of strong keys, whose writes may have been acknowledged.
    read       Read the state of each key from its replicas, and compute the next position.

A node whose clock is behind advances it to the end of the sweep, so it cannot hold a cursor back.

A *sweep* reads the changes of one period, from the reader's cursor (``since``) to ``until``, in all
partitions. A partition is *deferred* if it is left to the next sweep, and *expired* if its logs no
longer reach back to the cursor. A node is *silent* if it is down or has not answered. A *witness*
is a log that took part in the reader's last read of its partition. A node's *promise* is a time at
which it answered the reader. If its data directory says that it was down at that time, it has been
*rolled back* to an older copy. `LogState` describes complete, late and trimmed logs.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import cached_property, partial
from itertools import chain, islice
from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.causality import decode_outline, timestamp_at
from dynamo_py.causality.intents import is_held
from dynamo_py.causality.visibility import visible_values
from dynamo_py.cluster.maps.buckets import is_last_write_wins
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest, QuorumNotMet
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.requests.coordinator.raw_records import covers_strong_keys, public_records
from dynamo_py.requests.coordinator.replicas.cuts import CutLost, decode_cut_id
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.coordinator.retries import STARTS_MAX, PlacementChanged
from dynamo_py.requests.coordinator.scan import confirm_proposals
from dynamo_py.requests.coordinator.strong_expiry import decide_expiries
from dynamo_py.requests.feed.listing import LISTED_PARTITIONS_MAX
from dynamo_py.requests.feed.partial_scans import skippable_count
from dynamo_py.requests.feed.rounds import LateReplies, Rounds
from dynamo_py.requests.feed.states import read_states
from dynamo_py.requests.feed.sweep import (
    LogState,
    PlainReads,
    Sweep,
    Verdict,
    common_end,
    is_before,
    overlapping_count,
    promised_by,
    rewound,
    started,
    verdict_of,
)
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.loop.turnstile import Turnstile
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.replica.change_log.log import INHERITED_DOWNTIMES_MAX
from dynamo_py.storage.replica.change_log.rows import is_within
from dynamo_py.wire.bitmaps import bitmap_of, in_at_least, members_of
from dynamo_py.wire.client.changes import (
    PAGE_BYTES_MAX,
    PAGE_KEYS_MAX,
    ChangePage,
    FeedPosition,
    ReadChanges,
    SweepOffset,
)
from dynamo_py.wire.client.values import Get, Quorum
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import (
    LEVEL_WITH_ARCS,
    LEVEL_WITH_CHANGES,
    LEVEL_WITH_FORMER_LOGS,
    LEVEL_WITH_OUTAGES,
)
from dynamo_py.wire.peer.change_log import (
    ChangedKeys,
    Downtimes,
    GetDowntimes,
    GetLogStarts,
    GetLogTime,
    ListChanges,
    ListedArc,
    ListingEnd,
    LogStarts,
    LogTime,
)
from dynamo_py.wire.reasons.advice import cursor_expired

CLOCK_LEAD_MAX = timestamp_at(60_000)
"""The time by which the log of a silent node may plausibly be ahead of all other logs."""
_ALL_KEYS = (b"",)
"""The prefixes that select every key."""


def partitions_with(view: ClusterView, prefix: bytes) -> range:
    """Return the partitions that can hold keys with ``prefix``: one for a group, otherwise all."""
    if is_sorted(prefix) and b"/" in prefix.partition(SEPARATOR)[2]:
        partition = view.partition_of(prefix)
        return range(partition, partition + 1)
    return range(view.ring.partitions)


def primaries_of(view: ClusterView, partitions: range) -> set[bytes]:
    """Return the nodes that are a primary of any of ``partitions``."""
    wanted = bitmap_of(partitions)
    return {node for node, its in view.placement.bitmaps.items() if its & wanted}


def _check_region(view: ClusterView, position: FeedPosition) -> None:
    """Reject another region's position, because each region logs a write at a different time."""
    # The position of a new feed, whose `since` is 0, belongs to no region yet.
    if not position.since or position.region == view.region:
        return
    own, theirs = view.regions[view.region].name, position.region
    # A region's id starts with its name and a "#", so even a removed region can be named.
    name = view.regions[theirs].name if theirs in view.regions else theirs.partition("#")[0]
    if name == own:
        raise cursor_expired(f"it belongs to an earlier region {own}, which has been removed")
    raise cursor_expired(f"it belongs to region {name:.64}, and this node is in region {own}")


def _lacks_logs(logs: dict[bytes, LogState]) -> bool:
    """Return whether a write can be acknowledged without reaching any of the complete logs."""
    return sum(log is LogState.COMPLETE for log in logs.values()) < overlapping_count(len(logs))


def _may_have_been_down(listed: ChangedKeys, time: int) -> bool:
    """Return whether ``time`` is in one of a node's downtimes, or beyond a truncated list.

    A node lists only its first `INHERITED_DOWNTIMES_MAX` downtimes. If the list is full, any later
    time may be in a downtime that was left out.
    """
    is_truncated = len(listed.downtimes) >= INHERITED_DOWNTIMES_MAX
    if is_within(time, listed.downtimes):
        return True
    if not is_truncated:
        return False
    _, last_end = listed.downtimes[-1]
    return last_end < time


def _is_reserved(record: bytes | None) -> bool:
    """Return whether a record exists only for an intent. Its release will list the key again."""
    return record is not None and is_held(record) and not decode_outline(record).siblings


class SweepEnd(NamedTuple):
    """A reading of the primaries' clocks, at which several sweeps can end."""

    until: int
    view: ClusterView
    silent: frozenset[bytes]


async def _latest_time(rounds: Rounds, partitions: range) -> int:
    nodes = primaries_of(rounds.view, partitions)
    times = await rounds.ask(dict.fromkeys(nodes, GetLogTime()), LogTime)
    return max((each.now for each in times.values()), default=0)


class FeedCoordinator:
    """Coordinates the `ReadChanges` requests that reach one node."""

    def __init__(self, peers: PeerAsking, coordinator: Coordinator) -> None:
        self._peers = peers
        self._coordinator = coordinator
        self._turnstile = Turnstile()
        self._late = LateReplies()

    async def end_of_sweep(self, prefix: bytes, deadline: float) -> SweepEnd:
        """Return an end for the sweeps of ``prefix``, and of longer prefixes, that start now."""
        rounds = self._rounds(deadline)
        self._allow_deferring(rounds, prefix, FeedPosition())
        until = await _latest_time(rounds, partitions_with(rounds.view, prefix))
        return SweepEnd(until, rounds.view, frozenset(rounds.silent))

    async def read(
        self,
        asked: ReadChanges,
        *,
        deadline: float,
        end: SweepEnd | None = None,
        wanted: tuple[bytes, ...] = _ALL_KEYS,
    ) -> ChangePage:
        """Return a page. Raises `CursorExpired`, `Damaged`, `QuorumNotMet` or `WrongState`.

        A new sweep ends at ``end`` if possible. Keys without a prefix in ``wanted`` are omitted.
        """
        # A read of this node's own log may never block. Without this wait, all pending reads would
        # run in one iteration of the event loop, and no get or put could run between them.
        await self._turnstile.wait()
        view = self._coordinator.view
        _check_region(view, asked.position)
        if asked.cut:
            page = await self._read_cut(asked, deadline)
        else:
            page = await self._read(asked, deadline, end, wanted)
        base = page.base._replace(region=view.region)
        following = page.next._replace(region=view.region)
        return replace(page, base=base, next=following)

    async def _read_cut(self, asked: ReadChanges, deadline: float) -> ChangePage:
        """Read a page as of a cut, or from the current records if the cut is lost.

        A *cut* is a consistent snapshot of the cluster. Its id includes the time that the change
        logs had when it was taken.
        """
        log_time = decode_cut_id(asked.cut).log_time
        try:
            page = await self._read(asked, deadline, None, _ALL_KEYS)
        except CutLost:
            page = await self._read(replace(asked, cut=b""), deadline, None, _ALL_KEYS)
        # `until` is 0 once the sweep has ended. The sweep has shown each key as of the cut, so move
        # the cursor back, and let the next sweep list the changes after the cut again.
        return page if page.next.until else replace(page, next=rewound(page.next, log_time))

    def _rounds(self, deadline: float) -> Rounds:
        view = self._coordinator.view
        view.require_support(LEVEL_WITH_CHANGES, "change feeds", if_unknown="allow")
        left_s = partial(self._coordinator.left_s, deadline)
        return Rounds(self._peers, view, left_s, counts_machines=True)

    def _allow_deferring(self, rounds: Rounds, prefix: bytes, position: FeedPosition) -> None:
        if len(partitions_with(rounds.view, prefix)) > 1:
            rounds.allow_deferring(self._late, is_retry=bool(position.backlog.partitions))

    async def _read(
        self, asked: ReadChanges, deadline: float, end: SweepEnd | None, wanted: tuple[bytes, ...]
    ) -> ChangePage:
        """Read one page, and start again if the placement changes meanwhile."""
        tries_left = STARTS_MAX
        while True:
            rounds = self._rounds(deadline)
            # A backup, and a feed that starts now, are of no use without all partitions.
            starts_now = asked.skips_existing and not asked.position.since
            if not asked.for_backup and not starts_now:
                self._allow_deferring(rounds, asked.prefix, asked.position)
            reader = _PageReader(asked, rounds, self._coordinator, deadline)
            try:
                return await reader.read(end, wanted)
            except PlacementChanged:
                tries_left -= 1
                if not tries_left:
                    raise


class _PageReader:
    """One attempt to read a page, under one view of the cluster."""

    _sweep: Sweep

    def __init__(
        self, asked: ReadChanges, rounds: Rounds, coordinator: Coordinator, deadline: float
    ) -> None:
        self._asked = asked
        self._rounds, self._view = rounds, rounds.view
        self._coordinator = coordinator
        self._deadline = deadline
        self._limit = max(1, min(asked.limit, PAGE_KEYS_MAX))
        self._partitions = partitions_with(self._view, asked.prefix)
        """The partitions that the sweep has not finished."""
        self._lists: dict[bytes, ChangedKeys] = {}
        self._restarted: set[bytes] = set()
        """The nodes that answer, but count as silent because they were down at the period's end."""
        self._states: dict[tuple[int, bytes], LogState] = {}
        """The logs that are not complete although their node has answered."""
        self._deferred: set[int] = set()
        self._expired: set[int] = set()
        self._suspects: dict[tuple[int, bytes], LogState] = {}
        """The states of the logs whose inherited downtime no witness has explained."""
        self._outages: set[tuple[int, bytes]] = set()
        """The logs whose inherited downtime is the outage of a node that the reader has skipped."""
        self._in_gap: set[tuple[int, bytes]] = set()
        """The logs that were serving no readers when their partition was last read."""
        self._replayed: set[int] = set()
        """The partitions whose new primaries have to list their whole logs."""
        self._former_starts: dict[bytes, dict[int, int] | None] = {}
        """The start of each log by member and partition, or None if the member has not answered."""

    async def read(self, shared_end: SweepEnd | None, wanted: tuple[bytes, ...]) -> ChangePage:
        """Run all steps, and return the page."""
        sweep = self._sweep = Sweep(await self._open(shared_end))
        first = max(self._partitions.start, sweep.position.offset.partition)
        self._partitions = range(first, self._partitions.stop)
        self._judge(await self._list(ignores_inherited=False))
        # A sweep may end only at a time that some node has promised. Otherwise, all clocks could
        # restart before that time, as they do after a rollback.
        if not (self._lists or self._asked.position.until):
            raise self._no_majority()
        if self._needs_longer_logs():
            await self._locate()
            # A former primary may have finished its handover since the primaries have answered.
            self._judge(await self._list(ignores_inherited=False))
        # If a suspected rollback may be a mere outage of a log's earlier owner, list again without
        # the downtimes of those owners.
        if self._deferred or self._expired:
            self._outages = await self._find_outages()
            if self._weigh_downtimes():
                self._judge(await self._list(ignores_inherited=True))
        self._check_cursor()
        end = common_end(each.end for each in self._lists.values())
        keys = [(partition, key) for partition, key in self._keys(end) if key.startswith(wanted)]
        # A cut has its own copy of the pending Paxos proposals, so only a read of the current
        # records has to resolve them first.
        if self._asked.cut:
            self._check_cut()
        else:
            await self._decide(keys[: self._limit])
        size_bytes = max(1, min(self._asked.size_bytes, PAGE_BYTES_MAX))
        states = await read_states(self._rounds, keys[: self._limit], size_bytes, self._asked.cut)
        self._deferred |= states.failed
        # If the page shows a proposal from a cut, make sure that Paxos has not dropped it since.
        await confirm_proposals(self._coordinator.get_all, states.unconfirmed, self._deadline)
        cut = self._asked.cut
        now_ms = decode_cut_id(cut).time_ms if cut else self._coordinator.wall_ms()
        records = await self._with_decided_expiry(keys, states.records, now_ms)
        offsets = [sweep.offset_after(end, *address) for address in keys[: len(records)]]
        # The offset at which the next page starts, or None if this page ends the sweep.
        following = None if end is None else sweep.offset_at(end)
        # The page had no room for all listed keys, so the next page resumes after its last key.
        if len(offsets) < len(keys):
            following = offsets[-1]
        return self._page(offsets, records, following, now_ms)

    async def _open(self, end: SweepEnd | None) -> FeedPosition:
        """Return the position of the sweep in progress, or start a new sweep.

        ``end`` is a recent reading of the primaries' clocks that several sweeps share, if any.
        """
        asked, position = self._asked, self._asked.position
        is_sweep_in_progress = bool(position.until)
        if is_sweep_in_progress:
            has_valid_period = 0 < position.since <= position.until
            if not has_valid_period or position.offset.ceiling > position.until:
                raise InvalidRequest("position: pass a position from an earlier page")
            return position
        # A new sweep ends at the latest of the primaries' clocks. The shared reading is usable if
        # it was taken under the same view, and is later than the cursor.
        if end is not None and end.view is self._view and end.until > position.since:
            until = end.until
            if end.silent:
                self._rounds.silent |= end.silent & primaries_of(self._view, self._partitions)
        else:
            until = await _latest_time(self._rounds, self._partitions)
        if until <= position.since:
            raise self._ahead_of_clocks(until)
        if position.since:  # Otherwise, this is a new feed.
            return FeedPosition(position.since, until, backlog=position.backlog)
        return started(until, () if asked.skips_existing else self._partitions)

    def _ahead_of_clocks(self, latest: int) -> DynamoError:
        """Return the error for a cursor that is ahead of ``latest``, the latest clock reading.

        Some node has promised to stay ahead of every real cursor. So either that node is silent or
        removed, and the reader should retry, or the cluster has gone back to older data.
        """
        position, silent = self._asked.position, self._rounds.silent
        answered = primaries_of(self._view, self._partitions) - silent
        is_promise_broken = any(promised_by(node, position) >= latest for node in answered)
        is_near = position.since - latest < CLOCK_LEAD_MAX
        is_from_silent = silent and (is_near or not is_promise_broken)
        is_from_removed = is_near and not is_promise_broken  # The other clocks will soon pass it.
        if is_from_silent or is_from_removed or not self._has_majorities():
            return self._no_majority()
        return cursor_expired("it is ahead of the cluster, whose data may be an old copy")

    def _has_majorities(self) -> bool:
        bitmaps = self._view.placement.bitmaps
        return not self._without_majority(bitmaps[n] for n in bitmaps.keys() - self._rounds.silent)

    def _without_majority(self, bitmaps: Iterable[int]) -> int:
        """Return the remaining partitions that are in too few of the primaries' ``bitmaps``."""
        required = majority(self._view.ring.replicas_in_force)
        return bitmap_of(self._partitions) & ~in_at_least(required, bitmaps)

    async def _list(self, *, ignores_inherited: bool) -> dict[bytes, ChangedKeys]:
        """Ask every primary for its changed keys, and return the replies by node.

        With ``ignores_inherited``, a primary does not take the downtimes of a log's earlier owners
        for a sign of a rollback. An *arc* names a whole range of partitions at once.
        """
        request = partial(self._request, ignores_inherited=ignores_inherited)
        nodes = primaries_of(self._view, self._partitions)
        self._rounds.silent |= nodes - self._view.up
        requests = {
            node: request(node, self._arc_for(node)) for node in nodes - self._rounds.silent
        }
        lists = await self._rounds.ask(requests, ChangedKeys)
        # A node with another ring cannot expand an arc, so name its partitions one by one.
        again = {node: request(node, None) for node in lists if lists[node].is_other_ring}
        if again:
            lists = {node: listed for node, listed in lists.items() if node not in again}
            lists |= await self._rounds.ask(again, ChangedKeys)
        # Skip a node that was down at the end of the period. Otherwise, the next cursor would say
        # that it has answered at that time, which looks like a rollback.
        for node, listed in list(lists.items()):
            was_down = is_within(self._sweep.position.until, listed.downtimes)
            if was_down and not (listed.trimmed or listed.late):
                self._restarted.add(node)
                del lists[node]
        self._rounds.silent |= self._restarted
        # If the reader's scan has missed a write, only an entry from before the scan may be left.
        if found := self._with_few_old_logs(lists, self._sweep.unscanned_logs_max) - self._replayed:
            self._replayed |= found
            return await self._list(ignores_inherited=ignores_inherited)
        return lists

    def _with_few_old_logs(self, lists: dict[bytes, ChangedKeys], skipped_max: int) -> set[int]:
        """Return the partitions that have new primaries, and at most ``skipped_max`` old ones.

        A silent primary may be new too. A partition that the reader has never read is omitted.
        """
        if not skipped_max:
            return set()
        newcomers = Counter(at for each in lists.values() for at in each.newcomers)
        return {
            at
            for at, count in newcomers.items()
            if at in self._partitions and self._sweep.last_read_of(at)
            if len(lists.keys() & self._view.route(at).primaries) - count <= skipped_max
        }

    def _side_rounds(self) -> Rounds:
        """Return rounds for questions about the past, which a restarted node can answer too."""
        rounds = self._rounds.fork()
        rounds.silent -= self._restarted
        return rounds

    def _arc_for(self, node: bytes) -> ListedArc | None:
        """Return the remaining partitions as one range (an *arc*) for a request to ``node``.

        The result is None if the request has to name each partition, because the node is too old
        for arcs, or because the cursor does not treat all these partitions alike.
        """
        view, sweep, partitions = self._view, self._sweep, self._partitions
        both = view.nodes[node], view.nodes.get(view.me, view.nodes[node])
        supports_arcs = all(each.is_known_to_support(LEVEL_WITH_ARCS) for each in both)
        if not supports_arcs or not sweep.is_uniform(node, partitions):
            return None
        first, ring = partitions.start, view.placement.ring_digest
        is_unscanned = first in sweep.unscanned
        return ListedArc(first, partitions.stop, ring, sweep.since(first, node), is_unscanned)

    def _request(
        self, node: bytes, arc: ListedArc | None, *, ignores_inherited: bool
    ) -> ListChanges:
        """Build the `ListChanges` for a node. Without an ``arc``, it names each partition."""
        sweep, placement = self._sweep, self._view.placement
        own = members_of(placement.bitmaps[node] & bitmap_of(self._partitions))
        if arc is None:
            named = list(own)
        elif arc.is_unscanned:
            # A new feed lists existing keys. Even with an arc, name the first partitions, so that
            # the node can preload their records.
            named = list(islice(own, LISTED_PARTITIONS_MAX))
        else:
            named = []
        return ListChanges(
            self._asked.prefix,
            [(at, placement.digest(at), sweep.since(at, node)) for at in named],
            unscanned=[at for at in named if at in sweep.unscanned],
            oldest=sweep.oldest,
            until=sweep.position.until,
            # Only a new sweep has just read its end from a node's clock. Any other end comes from
            # the client, and must not advance a clock.
            advances=not self._asked.position.until,
            offset=sweep.position.offset,
            limit=self._limit,
            cut=self._asked.cut,
            promised=promised_by(node, self._asked.position),
            ignores_inherited=ignores_inherited,
            last_read=sweep.reads_to_check(node, named),
            arc=arc,
            replayed=sorted(self._replayed),
        )

    def _judge(self, lists: dict[bytes, ChangedKeys]) -> None:
        """Derive the state of each log from ``lists``, and defer or expire partitions."""
        asked, sweep = self._asked, self._sweep
        self._lists = lists
        self._states = {}
        self._deferred = set()
        self._expired = set()
        for node, listed in self._lists.items():
            # A restore expires older cursors. Compare it with the cursor's oldest time, because
            # earlier sweeps may have skipped all nodes that know of the restore.
            if asked.position.since and listed.restored > sweep.oldest and not asked.for_backup:
                raise cursor_expired("a backup has been restored to its keys since")
            self._states |= {(at, node): LogState.TRIMMED for at in self._rolled_back(node)}
            self._states |= {(partition, node): LogState.LATE for partition in listed.late}
            self._states |= {(partition, node): LogState.TRIMMED for partition in listed.trimmed}
            self._states |= {(partition, node): LogState.UNKNOWN for partition in listed.unfit}
        # A repeated listing ignores inherited downtimes, so apply what `_weigh_downtimes` has
        # concluded from them.
        for address, state in self._suspects.items():
            if self._states.get(address) is not LogState.TRIMMED:
                self._states[address] = state
        self._judge_gaps()
        # The reader's scan may have skipped every replica that is left.
        if self._view.ring.replicas_in_force <= sweep.unscanned_logs_max:
            self._expired.update(self._partitions)
            return
        # A partition with a majority of complete logs, and no other replies, is always read.
        unusual = self._without_majority(self._view.placement.bitmaps[node] for node in lists)
        unusual |= bitmap_of(at for at, _ in self._states if at in self._partitions)
        for partition in members_of(unusual):
            self._judge_partition(partition)
        # A backup's position has no mark, so assume that the previous backup has skipped nodes.
        if asked.for_backup and asked.position.since:
            skipped_max = skippable_count(self._view.ring.replicas_in_force)
            self._expired |= self._with_few_old_logs(lists, skipped_max)
            self._deferred -= self._expired

    def _judge_partition(self, partition: int) -> None:
        """Defer or expire the partition, unless its logs are good enough to read it.

        A *late* log started after the time that the reader needs. It *grows* if a former primary
        hands its older entries over.
        """
        logs = self._logs(partition)
        verdict = self._verdict(partition, logs)
        # Before a cursor expires, it also waits for the members that have not reported their logs.
        if self._may_grow(partition, logs, counts_silent=verdict is Verdict.EXPIRED):
            # The late logs may become complete, so they count like the logs of silent nodes.
            logs |= {node: LogState.UNKNOWN for node in logs if logs[node] is LogState.LATE}
            verdict = self._verdict(partition, logs)
        if verdict is Verdict.READ and self._would_lack_witness(logs):
            verdict = Verdict.DEFER
        if verdict is Verdict.DEFER:
            self._deferred.add(partition)
        elif verdict is Verdict.EXPIRED:
            self._expired.add(partition)

    def _rolled_back(self, node: bytes) -> list[int]:
        """Return the partitions for which a node's listing proves that it has been rolled back.

        For each of them, the cursor says that the node took part in the partition's previous read,
        but the node's data directory says that it was not running then.
        """
        sweep, listed = self._sweep, self._lists[node]
        return [
            partition
            for partition in listed.absent
            if sweep.was_present(partition, node)
            and is_within(sweep.previous_read_of(partition), listed.downtimes)
        ]

    def _judge_gaps(self) -> None:
        """Treat a log as late if the last read is in one of its gaps, unless a witness is left.

        The reader may have seen states on a replica that has been lost since, together with the log
        that would fill the gap.

        A *gap* is a period in which a log served no readers, because its node was not an in-sync
        primary.
        """
        sweep, self._in_gap = self._sweep, set()
        for node, listed in self._lists.items():
            for partition, start, end in listed.gaps:
                if start < sweep.last_read_of(partition) < end:
                    self._in_gap.add((partition, node))
        for partition, node in self._in_gap:
            if not any(
                log is LogState.COMPLETE and self._is_witness(partition, other)
                for other, log in self._logs(partition).items()
            ):
                self._states.setdefault((partition, node), LogState.LATE)

    def _verdict(self, partition: int, logs: dict[bytes, LogState]) -> Verdict:
        """Decide whether to read, defer or expire the partition, given the states of its logs."""
        # After a partial scan, some log must come from a node that the scan has not skipped.
        usable = sum(log in (LogState.COMPLETE, LogState.UNKNOWN) for log in logs.values())
        if usable <= self._sweep.unscanned_logs_max and self._sweep.last_read_of(partition):
            return Verdict.EXPIRED
        # The logs that may be witnesses: they did not start too late, and nothing shows that they
        # missed the last read.
        candidates = (
            node
            for node, log in logs.items()
            if log is not LogState.LATE and not self._was_absent(partition, node)
        )
        proven = [node for node in logs if not self._is_disqualified(partition, node)]
        return verdict_of(
            list(logs.values()),
            is_strict=self._asked.for_backup,
            has_witness=self._sweep.has_witness(partition, candidates, proven),
        )

    def _would_lack_witness(self, logs: dict[bytes, LogState]) -> bool:
        """Return whether release 0.4 would see only skipped nodes when it needs a witness.

        A member of that release may serve the reader's next sweep, and ignores the cursor's record
        of witnesses. A witness is needed if too few of the partition's ``logs`` are complete.
        """
        complete = (node for node, log in logs.items() if log is LogState.COMPLETE)
        is_needed = bool(self._older_members) and _lacks_logs(logs)
        return is_needed and all(map(self._sweep.missed_page, complete))

    def _needs_longer_logs(self) -> bool:
        """Return whether a partition would expire, or be read from too few logs, for late logs."""
        if self._asked.for_backup:  # A backup copies the partition instead.
            return False
        late = {at for (at, _), log in self._states.items() if log is LogState.LATE}
        return any(_lacks_logs(self._logs(partition)) for partition in late - self._deferred)

    @cached_property
    def _older_members(self) -> set[bytes]:
        members = self._view.local_nodes.items()
        return {node for node, seen in members if seen.is_known_to_lack(LEVEL_WITH_FORMER_LOGS)}

    async def _locate(self) -> None:
        """Ask all members how far back their logs reach, to find the logs of former primaries."""
        members = self._view.local_nodes.keys() - self._older_members
        replies = await self._side_rounds().ask(dict.fromkeys(members, GetLogStarts()), LogStarts)
        self._former_starts = {
            node: dict(replies[node].starts) if node in replies else None for node in members
        }

    def _may_grow(
        self, partition: int, logs: dict[bytes, LogState], *, counts_silent: bool
    ) -> bool:
        """Return whether a former primary may extend the late logs of a partition far enough.

        With ``counts_silent``, a member that has not reported its logs counts as such a primary, if
        it is up or may have records of the partition.
        """
        if not (self._former_starts and _lacks_logs(logs)):
            return False
        late = (node for node, log in logs.items() if log is LogState.LATE)
        since = max((self._needed_from(partition, node) for node in late), default=0)
        # In a large cluster, some member is always down. Waiting for every silent member would keep
        # each expired cursor waiting forever.
        awaited = (self._view.holders(partition) | self._view.up) if counts_silent else ()
        for node, starts in self._former_starts.items():
            if node in logs:  # It is a current primary.
                continue
            if starts is None:  # It has not answered.
                if node in awaited:
                    return True
            elif starts.get(partition, math.inf) <= since:
                return True
        return False

    def _needed_from(self, partition: int, node: bytes) -> int:
        """Return the latest time at which another log may start to be of use to a late log."""
        if (partition, node) in self._in_gap:
            return self._sweep.last_read_of(partition)
        return self._sweep.since(partition, node)

    async def _find_outages(self) -> set[tuple[int, bytes]]:
        """Return the logs whose inherited downtime is provably the outage of a skipped node.

        The node that was down still has the original downtime, and the cursor shows whether the
        reader got an answer from that node meanwhile.
        """
        sweep, members = self._sweep, self._view.local_nodes
        suspects = [log for log, state in self._states.items() if state is LogState.TRIMMED]
        quorum = majority(self._view.ring.replicas_in_force)
        counts = Counter(at for at, _ in suspects)
        doubtful = [at for at, count in counts.items() if count >= quorum or at in self._expired]
        skipped = set(filter(sweep.was_skipped, members))
        if not (doubtful and skipped):
            return set()
        asked = GetDowntimes([(at, sweep.previous_read_of(at)) for at in sorted(doubtful)])
        rounds = self._side_rounds()
        nodes = (skipped | {node for _, node in suspects}) & (self._view.up - rounds.silent)
        able = {node for node in nodes if not members[node].is_known_to_lack(LEVEL_WITH_OUTAGES)}
        replies = await rounds.ask(dict.fromkeys(able, asked), Downtimes)
        if missing := able - replies.keys():  # A slow reply must not expire the cursor.
            self._rounds.silent |= missing
            raise self._no_majority()
        outages = {
            (partition, start, end)
            for node in skipped & able
            for partition, start, end in replies[node].own
            if sweep.has_missed_since(partition, node, start)
            and not start < promised_by(node, self._asked.position) < end
        }
        inherited: defaultdict[tuple[int, bytes], list[bool]] = defaultdict(list)
        for node, reply in replies.items():
            for partition, start, end in reply.inherited:
                inherited[partition, node].append((partition, start, end) in outages)
        return {log for log, are_outages in inherited.items() if all(are_outages)}

    def _weigh_downtimes(self) -> bool:
        """Decide which signs of a rollback count, and return whether any of them may be an outage.

        If a node that the reader has skipped hands a log over, the new owner only knows that the
        log was not running at the cursor's time. A rollback affects a majority, and leaves no log
        that was running. So a witness refutes it, and a primary that has not answered still may.
        For a proven outage, any log that was running is enough, even if it has moved since.
        """
        sweep = self._sweep
        # Without a skipped node or a deferred partition, every node has answered the reader's last
        # read, so no outage can explain a downtime at that time.
        if not (sweep.position.backlog.nodes or sweep.last_read):
            return False
        may_be_outage = False
        trimmed = {at for (at, _), log in self._states.items() if log is LogState.TRIMMED}
        for partition in trimmed:
            logs = self._logs(partition)
            # A log that may have been rolled back is reported as trimmed.
            suspects = [node for node, log in logs.items() if log is LogState.TRIMMED]
            unproven = [node for node in suspects if (partition, node) not in self._outages]
            # The states of the witnesses' logs. `UNKNOWN` means that a witness may still answer.
            witnesses = {log for node, log in logs.items() if self._is_witness(partition, node)}
            # An unexplained downtime in a majority of the logs counts as a rollback.
            if len(unproven) >= majority(len(logs)):
                return False
            if LogState.COMPLETE in witnesses or (not unproven and self._has_kept_log(partition)):
                may_be_outage = True
                continue
            # Leave the question open if the partition would expire, but a witness has yet to
            # answer.
            is_open = partition in self._expired and LogState.UNKNOWN in witnesses
            may_be_outage |= is_open
            for node in suspects:
                self._suspects[partition, node] = LogState.UNKNOWN if is_open else LogState.TRIMMED
        return may_be_outage

    def _has_kept_log(self, partition: int) -> bool:
        """Return whether a complete log was running at the partition's last read."""
        time = self._sweep.last_read_of(partition)
        return any(
            log is LogState.COMPLETE
            and not self._served_no_readers(partition, node)
            and not _may_have_been_down(self._lists[node], time)
            for node, log in self._logs(partition).items()
        )

    def _served_no_readers(self, partition: int, node: bytes) -> bool:
        """Return whether the partition's last read is within a gap or an outage of a node's log."""
        return (partition, node) in self._in_gap or (partition, node) in self._outages

    def _is_witness(self, partition: int, node: bytes) -> bool:
        """Return whether nothing shows that a node's log missed the partition's last read."""
        sweep = self._sweep
        if self._served_no_readers(partition, node):
            return False
        # The cursor has no details for this partition, so judge by the whole previous sweep.
        if partition not in sweep.last_read and not sweep.was_present(partition, node):
            return sweep.has_joined_last_sweep(node)
        return not (self._is_disqualified(partition, node) or self._was_absent(partition, node))

    def _is_disqualified(self, partition: int, node: bytes) -> bool:
        """Return whether the partition is ``unwitnessed``, and the node's log is no exception.

        A log that missed the last read may have moved to a node that took part in it. So such a
        node counts only if it still has its own log. A silent node may yet report that.
        """
        sweep, listed = self._sweep, self._lists.get(node)
        if partition not in sweep.unwitnessed:
            return False
        has_own_log = listed is None or partition in listed.unmoved
        return not (has_own_log and sweep.was_present(partition, node))

    def _was_absent(self, partition: int, node: bytes) -> bool:
        """Return whether a node's listing shows that its log missed the partition's last read.

        ``listed.absent`` has the partitions whose log the node owned at the time of that read, but
        did not serve.
        """
        sweep, listed = self._sweep, self._lists.get(node)
        if listed is None:
            return False
        if self._served_no_readers(partition, node):
            return True
        if sweep.was_present(partition, node):
            # The cursor says that the node took part. The node reports every read after its promise
            # as missed, so believe it only if it may have been down then. An older node does not
            # list its downtimes.
            time = sweep.previous_read_of(partition)
            is_unproven = node in self._older_members or _may_have_been_down(listed, time)
            return is_unproven and partition in listed.absent
        return partition in sweep.last_read and partition in listed.absent

    def _check_cursor(self) -> None:
        """Raise an error if a new feed cannot start, or if the reader's cursor has expired."""
        asked = self._asked
        # A new feed, whose `since` is 0, has no cursor that could expire. It fails if too few logs
        # are usable. If it skips the existing keys, no partition may be deferred either, because it
        # needs a majority's promise to log all later writes.
        is_unpromised = self._expired or (self._deferred and asked.skips_existing)
        if is_unpromised and not asked.position.since:
            raise self._no_majority()
        if self._expired and not asked.for_backup:
            raise cursor_expired(
                "the nodes' change logs no longer reach back to it (see the settings change_log_s"
                " and change_log_bytes), or their data was rolled back"
            )

    def _check_cut(self) -> None:
        """Raise `CutLost` unless a majority has listed each readable partition from the cut.

        Deferred and expired partitions are not read, so they need no snapshot.
        """
        bitmaps = self._view.placement.bitmaps
        held = (bitmaps[node] & ~bitmap_of(each.without_cut) for node, each in self._lists.items())
        if self._without_majority(held) & ~bitmap_of(self._deferred | self._expired):
            raise CutLost

    def _logs(self, partition: int) -> dict[bytes, LogState]:
        """Return the state of each primary's log."""
        return {
            node: self._states.get((partition, node), LogState.COMPLETE)
            if node in self._lists
            else LogState.UNKNOWN
            for node in self._view.route(partition).primaries
        }

    def _keys(self, end: ListingEnd | None) -> list[KeyAddress]:
        """Return the listed keys of the readable partitions, from the position up to ``end``."""
        start, unread = self._sweep.position.offset, self._deferred | self._expired
        listed = {key for each in self._lists.values() for key in chain(each.keys, each.undecided)}
        return sorted(
            (partition, key)
            for partition, key in listed
            if partition not in unread
            and (partition, key) > (start.partition, start.key)
            and is_before(end, partition, key)
        )

    async def _decide(self, keys: list[KeyAddress]) -> None:
        """Resolve the pending proposals of ``keys``. Defer a partition if that fails.

        A strong key's write may have been acknowledged while the replicas still hold it only as a
        Paxos proposal. An ordinary get runs Paxos, which turns such a proposal into a record.
        """
        proposed = {address for each in self._lists.values() for address in each.undecided}
        if undecided := sorted(proposed.intersection(keys)):
            # `Quorum()` is the bucket's default, and 0 says that no client has routed the get.
            gets = [Get(key, Quorum(), 0) for _, key in undecided]
            # Leave half of the remaining time for reading the page's records.
            halfway = self._deadline - self._coordinator.left_s(self._deadline) / 2
            outcomes = await self._coordinator.get_all(gets, deadline=halfway)
            for (partition, _), outcome in zip(undecided, outcomes, strict=True):
                if isinstance(outcome, DynamoError):
                    self._deferred.add(partition)

    async def _with_decided_expiry(
        self, keys: list[KeyAddress], records: list[bytes | None], now_ms: int
    ) -> list[bytes | None]:
        """Return ``records``, corrected for the strong values that look expired but are not.

        The clock of a key's coordinator decides, so each such key is read with a get. The result is
        shorter than ``records`` if there was no time to check them all.
        """
        rows = [(key, record) for (_, key), record in zip(keys, records, strict=False)]
        expiries = await decide_expiries(
            self._coordinator.get_all,
            self._view,
            rows,
            now_ms,
            is_cut=bool(self._asked.cut),
            deadline=self._deadline,
            monotonic=self._coordinator.monotonic,
        )
        if expiries.end is not None:
            last_decided = [key for key, _ in rows].index(expiries.end)
            del rows[last_decided + 1 :]
        self._deferred.update(map(self._view.partition_of, expiries.undecided))
        return [record and expiries.shown(key, record) for key, record in rows]

    def _page(
        self,
        offsets: list[SweepOffset],
        records: list[bytes | None],
        following: SweepOffset | None,
        now_ms: int,
    ) -> ChangePage:
        """Return the page with these keys, which resumes at ``following`` or ends the sweep.

        ``following`` is None at the end of the sweep. The page also has the reader's next position,
        whose backlog lists the nodes and partitions that this page could not read.
        """
        sweep, cut = self._sweep, self._asked.cut
        stop = self._partitions.stop if following is None else following.partition + 1
        visited = range(self._partitions.start, stop)
        if following is not None and following.partition in self._deferred | self._expired:
            following = SweepOffset(stop)  # Skip the rest of the unreadable partition.
        self._record_backlog(visited)
        self._keep_promises()
        if sweep.has_backlog:
            self._record_attendance(visited, {offset.partition for offset in offsets})
        shown = []
        for offset, record in zip(offsets, records, strict=True):
            if offset.partition in self._deferred:
                continue
            # A listing of the existing keys omits deleted keys, unlike a listing of changes.
            if offset.partition not in sweep.unscanned or self._exists(offset.key, record, now_ms):
                shown.append((offset, record))
        # Omit a key without a value that a transaction holds. It is logged again on its release.
        if covers_strong_keys(self._asked.prefix) and not self._asked.for_backup:
            shown = [(offset, record) for offset, record in shown if not _is_reserved(record)]
        # Report a problem only for partitions that really lack a majority. For the `hurried` ones,
        # a slow node was not awaited. A problem starts the reader's timeout, which may expire
        # before the next sweep can retry.
        is_unavailable = bitmap_of(self._deferred) & ~self._rounds.hurried
        return ChangePage(
            [offset for offset, _ in shown],
            public_records(self._asked.prefix, [record for _, record in shown]),
            # The page's `base`, to which a reader adds an offset to get the cursor of one change.
            sweep.position_at(SweepOffset()),
            sweep.position_at(following),
            now_ms,
            self._no_majority().message if is_unavailable else "",
            sorted(at for at in self._expired if at in visited),
            is_cut=bool(cut),
            degraded=any(at in visited for at in self._replayed),  # Logs lose their oldest entries.
        )

    def _record_backlog(self, visited: range) -> None:
        """Leave the silent nodes and the deferred partitions to the next sweep."""
        sweep, silent = self._sweep, self._rounds.silent
        for node in silent:
            sweep.skip_node(node)
        for partition in filter(visited.__contains__, self._deferred):
            logs = self._logs(partition).items()
            for node, log in logs:
                if log is LogState.UNKNOWN and sweep.was_skipped(node):
                    sweep.skip_node(node)  # Its older entries for this partition are still unread.
            answered = [node for node, log in logs if log is LogState.COMPLETE]
            sweep.defer(partition, answered, self._accounted(partition))
        # A partition that an earlier sweep deferred is read now, but without its silent primaries.
        for partition in sweep.resumed_partitions:
            if partition in visited and partition not in self._deferred:
                sweep.record_read(partition, silent & set(self._view.route(partition).primaries))
        sweep.record_partial_scan(self._view.ring.replicas_in_force)

    def _accounted(self, partition: int) -> set[bytes]:
        """Return the primaries for which the next sweep can tell by itself if they are witnesses.

        For any other primary, `Sweep.defer` may have to mark the partition as ``unwitnessed`` in
        the cursor. That mark also disqualifies a real witness whose log has moved since.
        """
        time = self._sweep.last_read_of(partition)
        primaries = self._view.route(partition).primaries
        if not time or self._older_members:
            return set()  # An older release relies on the mark alone.
        # A downtime stays with the log, and shows that it has missed the read.
        down = {
            node
            for node in self._lists.keys() & primaries
            if any(start < time < end for start, end in self._lists[node].downtimes)
        }
        # These primaries last answered the reader before that read.
        missed = {
            node
            for node in primaries
            if 0 < promised_by(node, self._asked.position) < time
            and not self._sweep.was_present(partition, node)
        }
        # The number of primaries that a read by a majority can do without.
        spare_count = len(primaries) - majority(len(primaries))
        if len(missed) < spare_count:
            return down
        return down | (set(primaries) - missed)  # The read needed all other primaries.

    def _keep_promises(self) -> None:
        """Keep the evidence of a rollback until enough nodes have answered to judge it.

        The evidence is a node's promise. The next cursor keeps it for each node that is silent, or
        that has reported a problem with a deferred partition, so that the next sweep checks it
        again.
        """
        doubtful = {node for partition, node in self._states if partition in self._deferred}
        for node in self._rounds.silent | doubtful:
            # A node that has failed only after its listing has taken part in this sweep.
            is_judged = node in self._lists and node not in doubtful
            position = self._sweep.position if is_judged else self._asked.position
            self._sweep.keep_promise(node, promised_by(node, position))

    def _record_attendance(self, visited: range, fetched: set[int]) -> None:
        """Record which nodes took part in each read. ``fetched`` has the partitions with keys."""
        # These partitions are examined one by one. All others were read from every primary that has
        # answered, so bitmaps describe them.
        unusual = {visited.start, *fetched, *self._expired, *(at for at, _ in self._states)}
        read = (at for at in unusual - self._deferred if at in visited)
        reads = {at: self._usable_logs(at, fetched) for at in read}
        replicas, bitmaps = self._view.ring.replicas_in_force, self._view.placement.bitmaps
        needs_all_primaries = majority(replicas) == replicas
        plain = PlainReads(
            partitions=bitmap_of(visited) & ~bitmap_of(unusual | self._deferred),
            usable=None if needs_all_primaries else {node: bitmaps[node] for node in self._lists},
        )
        # All partitions that this sweep has passed, including those of its earlier pages.
        swept = range(partitions_with(self._view, self._asked.prefix).start, visited.stop)
        # An older release does not list its downtimes, which `_was_absent` needs.
        self._sweep.record_attendance(swept, reads, self._older_members, plain)

    def _usable_logs(self, partition: int, fetched: set[int]) -> set[bytes] | None:
        """Return the nodes whose logs have served a read, or None if it needed all primaries."""
        logs = self._logs(partition)
        if majority(len(logs)) == len(logs) and partition not in self._expired:
            return None
        complete = {node for node, log in logs.items() if log is LogState.COMPLETE}
        # A node that fails after its listing misses only the partitions whose records are fetched.
        return complete - self._rounds.silent if partition in fetched else complete

    def _exists(self, key: bytes, encoded: bytes | None, now_ms: int) -> bool:
        if encoded is None:
            return False
        has_one_winner = is_last_write_wins(self._view.buckets.properties_of_key(key))
        return bool(visible_values(decode_outline(encoded), now_ms, has_one_winner))

    def _no_majority(self) -> QuorumNotMet:
        names = ", ".join(sorted(map(self._view.name_of, self._rounds.silent)))
        reason = f"no answer from {names}" if names else "replicas are being moved or repaired"
        return QuorumNotMet(
            f"the change feed needs a majority of each partition's replicas ({reason}); try again",
            required=majority(self._view.ring.replicas_in_force),
            outcome="not_applied",
        )
