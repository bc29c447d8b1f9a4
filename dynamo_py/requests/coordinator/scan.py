"""Reads one page of a partition's keys from a quorum of its replicas.

The result is the union of the pages from R primaries. It is cut off where the shortest of these
pages ends, so that no key before the cut is missing. Keys whose merged record has no value are left
out, except that a scan which deletes keys also finds expired values.

In a strong bucket, a write is acknowledged while most replicas still hold it only as a Paxos
proposal, not as a regular record. Each replica's page therefore also lists its proposals. If a key
has a proposal that is newer than all its records, the coordinator reads that key with a get. It
does the same for a strong value that looks expired
(`dynamo_py.requests.coordinator.strong_expiry`).

A key that a transaction holds is listed with its last committed value. Only a scan that deletes
keys or sets ``awaits_commits`` reads such a key with a get, which waits for the transaction.

A page of a consistent cut is the union of the snapshots on all primaries that answer. If these are
not a majority, the page is read from the current records instead, or fails if it is for a program's
snapshot (docs/design/cuts.md).

A page can also cover an *arc* of several partitions. The arc ends before the first partition that
needs more than a merge of R pages, and that partition is read alone (docs/design/scans.md).
For a count, replicas that agree send only the number of keys (`replicas.tallies`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial, reduce
from itertools import chain, islice

import msgspec
import trio

from dynamo_py.causality import (
    Record,
    SiblingWithFields,
    decode_outline,
    decode_record,
    encode_context,
    encode_record,
)
from dynamo_py.causality.codec import NUMBER_COUNT_BITS, number_of
from dynamo_py.causality.intents import has_pending_write, is_held
from dynamo_py.causality.visibility import visible_values
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.cluster.maps.buckets import apply_read_defaults, is_last_write_wins
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    Damaged,
    DynamoError,
    InvalidRequest,
    Overloaded,
    SnapshotLost,
)
from dynamo_py.requests.coordinator.batch import Pace
from dynamo_py.requests.coordinator.page_work import current_work
from dynamo_py.requests.coordinator.raw_records import covers_strong_keys, public_records
from dynamo_py.requests.coordinator.replicas.arcs import VOTE_S, ArcReplies
from dynamo_py.requests.coordinator.replicas.cuts import (
    CutLost,
    check_released,
    cut_id_in,
    decode_handle,
    is_on_majority,
    proposal_in_cut,
)
from dynamo_py.requests.coordinator.replicas.hedging import Hedging
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.replicas.quorum import majority, needs_of_get, too_few_pages
from dynamo_py.requests.coordinator.replicas.tallies import TALLIED_ROWS_MAX
from dynamo_py.requests.coordinator.retries import PlacementChanged
from dynamo_py.requests.coordinator.strong_expiry import (
    GetAll,
    decide_expiries,
    has_expired,
    unexpired,
)
from dynamo_py.ring import is_sorted
from dynamo_py.runtime.environment import Clock, Phases
from dynamo_py.storage.engine import ALL_KEYS, SCAN_BYTES_MAX, KeyRange, RowPage
from dynamo_py.storage.overlay import cut as cut_page
from dynamo_py.wire.bitmaps import lowest_of
from dynamo_py.wire.client.buckets import STRONG_KEYS, is_strong
from dynamo_py.wire.client.values import Fetched, Get, Quorum, Scan, ScanPage
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.levels import LEVEL_WITH_ARCS, LEVEL_WITH_TALLIES
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import Counting, GetPage, OtherPlacement, Page

LIMIT_MAX = 200
"""Maximum number of keys in a page. A node reads and merges that many in about two milliseconds."""
PACED_ROWS_PER_RATE, PACED_ROWS_MIN = 0.25, 16
"""A throttled page has this many rows for each permit per second, but at least the minimum."""
EMPTY_PAGES_MAX = 32
"""Maximum number of additional pages read for one reply, as long as no key has a value."""
FOREIGN_DELETES_MAX = 4
"""Maximum number of keys in a further partition of a deleting scan, unless this node is a primary.
The client has to delete such keys one by one, whereas a primary deletes them in a batch."""
READ_AHEAD_ROWS = 500
"""Number of records in each additional page that is read to skip tombstones. Tombstones are small,
and larger pages save round trips."""
_SNAPSHOT_LOST = (
    "too few nodes can show this snapshot, for example after a failure, a change of members, a fork"
    " of an embedded store or too many writes: take a new one"
)


class MergedRow(msgspec.Struct, frozen=True, gc=False):
    """A key and its record, merged from the replicas' pages."""

    key: bytes
    record: Record
    encoded: bytes


class _Pages:
    """Requests one page from enough replicas to form a quorum, asking slow replicas last.

    This object must not be part of a reference cycle, because pages are large and must be freed
    without waiting for the garbage collector.
    """

    def __init__(
        self,
        peers: Peers,
        view: ClusterView,
        message: GetPage,
        required: int,
        hedging: Hedging,
        monotonic: Callable[[], float],
        *,
        phases: Phases,
        wait_s: float,
    ) -> None:
        self._phases = phases
        self._latencies = hedging.latencies
        self._monotonic = monotonic
        self._peers = peers
        self._view = view
        self._message = message
        self._required = required
        self._wait_s = wait_s
        route = view.route(message.partition)
        self._has_one_replica = len(route.primaries) == 1
        self._to_ask = list(hedging.order(view, route, required, monotonic()))
        if message.cut:  # A cut waits for every node that it asks.
            self._to_ask = [node for node in self._to_ask if view.is_up(node)]
        self._waiting = 0
        self.votes = 0
        """Number of replies from replicas that are not missing any acknowledged write."""
        self.by_node: dict[bytes, Page] = {}
        self.placement_changed = False
        self.decided = trio.Event()

    def ask_for_quorum(self) -> None:
        """Ask as many more replicas as the quorum needs. Set `decided` if waiting cannot help."""
        if self.decided.is_set():
            return
        self._ask(max(0, self._required - self.votes - self._waiting))
        if self.votes >= self._required or not self._waiting or self.placement_changed:
            self.decided.set()

    def ask_all(self) -> None:
        """Ask all remaining replicas, because some of the replicas already asked are slow."""
        if not self.decided.is_set():
            self._ask(len(self._to_ask))

    def _ask(self, count: int) -> None:
        """Ask the next ``count`` replicas. This node goes last, so the others read meanwhile."""
        nodes, self._to_ask = self._to_ask[:count], self._to_ask[count:]
        self._waiting += len(nodes)
        for node in sorted(nodes, key=self._view.me.__eq__):
            if node == self._view.me:
                self._phases.send_now()
            began = self._monotonic()
            self._latencies.sent(node, began)
            on_reply = partial(self._on_reply, node, began)
            self._peers.ask(self._view, node, self._message, wait_s=self._wait_s, on_reply=on_reply)

    def _on_reply(self, node: bytes, began: float, reply: Message | DynamoError) -> None:
        """Store a replica's page, count it if the replica has all writes, and ask more nodes."""
        is_answered = not isinstance(reply, DynamoError)
        self._latencies.end(node, began, self._monotonic(), is_answered=is_answered)
        self._waiting -= 1
        self.placement_changed |= isinstance(reply, OtherPlacement)
        if isinstance(reply, Damaged) and self._has_one_replica:
            # No retry can help, so the scan becomes degraded.
            reply = Page([], None, [], False, has_loss=True)
        if isinstance(reply, Page):
            self.by_node[node] = reply
            # A node for which other nodes hold hints is missing those writes. In a cut, `complete`
            # already accounts for the hints at the time of the snapshot.
            is_hinted = node in self._view.nodes_with_pending_hints(self._message.prefix)
            if reply.complete and (self._message.cut or not is_hinted):
                self.votes += 1
        self.ask_for_quorum()


class ScanCoordinator:
    """Coordinates the scans that reach one node."""

    def __init__(
        self,
        peers: Peers,
        clock: Clock,
        *,
        hedge_s: float,
        get_all: GetAll,
        pace: Pace | None,
        phases: Callable[[], Phases],
    ) -> None:
        """A scan with too few replies waits at least ``hedge_s`` before it asks all primaries.

        ``pace`` throttles the pages that are read as background work.
        """
        self._get_all = get_all
        self._pace = pace
        self._phases = phases
        self._peers = peers
        self.hedging = Hedging(hedge_s)
        self._monotonic = clock.monotonic
        self._wall_ms = clock.wall_ms

    async def scan(self, view: ClusterView, scan: Scan, *, deadline: float) -> ScanPage:
        """Return a page of keys that have a value. Raises `QuorumNotMet` or `PlacementChanged`.

        If a page contains only tombstones, the scan continues with larger pages. There may be many
        deleted keys, and the client would otherwise need a request for each empty page. The scan
        stops skipping tombstones after half its time, because a timeout would lose its progress.
        It also stops if other pages are waiting for their turn.
        """
        if scan.partition >= view.ring.partitions:
            raise InvalidRequest(f"there is no partition {scan.partition}")
        limit = self._paced_rows(scan, min(scan.limit, LIMIT_MAX))
        scan = msgspec.structs.replace(scan, limit=max(1, limit))
        if scan.cut and scan.deletes:
            raise InvalidRequest("a scan of a cut cannot delete keys")
        if _can_tally(view, scan) and (page := await self._counted_page(view, scan, deadline)):
            return page
        # `scan.further` is the number of partitions after the first that the page may cover.
        is_arc = (
            scan.further and not scan.reverse and not view.members_known_to_lack(LEVEL_WITH_ARCS)
        )
        # An *arc* is a page that covers several consecutive partitions.
        if is_arc and (page := await self._arc_page(view, scan, deadline)):
            return page
        if scan.cut:
            with suppress(CutLost):
                return await self._first_live_page(view, scan, deadline)
            if cut_id_in(scan.cut).is_exact:
                raise SnapshotLost(_SNAPSHOT_LOST, outcome="not_applied")
            # The cut cannot serve this page, so read the current records instead.
            scan = msgspec.structs.replace(scan, cut=b"")
        return await self._first_live_page(view, scan, deadline)

    def _paced_rows(self, scan: Scan, rows: int) -> int:
        """Return how many of ``rows`` records one step of ``scan`` may read.

        Clients wait behind a step, and a full page of large records can exceed their whole budget.
        No rate is low enough for such steps, so the pages shrink with the rate. The pages of a cut
        stay full, because a slower backup could exceed the bound on old versions and lose its cut.
        """
        if not scan.patient or self._pace is None or self._pace.rate == math.inf:
            return rows
        if scan.cut:
            return min(rows, LIMIT_MAX)
        return min(rows, LIMIT_MAX, max(PACED_ROWS_MIN, int(self._pace.rate * PACED_ROWS_PER_RATE)))

    def _arc_replies(self, view: ClusterView, scan: Scan, first: GetPage) -> ArcReplies:
        return ArcReplies(
            self._peers,
            view,
            first,
            min(scan.partition + 1 + scan.further, view.ring.partitions),
            _required(view, scan),
            asks_all=_reads_all_snapshots(scan),
            hedging=self.hedging,
            monotonic=self._monotonic,
            phases=self._phases(),
        )

    async def _counted_page(
        self, view: ClusterView, scan: Scan, deadline: float
    ) -> ScanPage | None:
        """Count the keys on which the replicas agree. Return None if that covers no partition."""
        now_ms = self._wall_ms()
        first = _page_request(view, scan, TALLIED_ROWS_MAX, b"")
        counting = Counting(now_ms, scan.is_last_write_wins or _has_one_winner(view, scan))
        tallies, stop = await self._arc_replies(view, scan, first).count(counting, deadline)
        if stop == scan.partition:
            return None
        rows, keys = sum(each.rows for each in tallies), sum(each.keys for each in tallies)
        work = current_work()
        work.rows += rows
        work.tombstones += rows - keys
        # Only a reply that covers a single partition can end within that partition.
        next_start = tallies[0].next_start if tallies else None
        further = stop - scan.partition - 1
        return ScanPage([], next_start, now_ms=now_ms, further=further, counted=keys)

    async def _arc_page(self, view: ClusterView, scan: Scan, deadline: float) -> ScanPage | None:
        """Return a page of as many partitions as fit, or None if the first must be read alone."""
        # A patient scan is background work, which the throttle paces.
        if scan.patient and self._pace is not None:
            await self._pace.deferrable_permit()
        replies = self._arc_replies(view, scan, _page_request(view, scan, scan.limit, b""))
        occupied, stop = await replies.collect(deadline)
        if (handle := decode_handle(scan.cut)) and _reads_all_snapshots(scan):
            for count, partitions in handle.with_snapshots():
                stop = min(stop, lowest_of(replies.lacking(count) & partitions, stop))
            occupied = [each for each in occupied if each[0] < stop]
        now_ms = cut_id_in(scan.cut).time_ms if scan.cut else self._wall_ms()
        has_one_winner = _has_one_winner(view, scan)
        rows: list[MergedRow] = []
        size_bytes = 0
        next_start = None
        prefix = scan.prefix
        is_ordinary = SEPARATOR in prefix and not (is_strong(prefix) or is_sorted(prefix))
        # Add whole partitions while they fit. `stop` is the first partition that the page omits.
        for partition, pages in occupied:
            if not (is_ordinary or _is_plain(view, partition, pages, now_ms)):
                stop = partition
                break
            end = _end_of(pages, is_reversed=False)
            seen = ALL_KEYS.until(end)  # The keys that all replicas' pages cover.
            found = list(self._wanted_rows(view, scan, pages, seen, has_one_winner, now_ms))
            for row in found:
                size_bytes += len(row.encoded)
            deletes_here = scan.deletes and not scan.only_lists
            deletes_elsewhere = deletes_here and not view.is_primary(partition, view.me)
            is_full = len(rows) + len(found) > scan.limit or size_bytes > SCAN_BYTES_MAX
            is_truncated = end is not None
            has_many_foreign_deletes = deletes_elsewhere and len(found) > FOREIGN_DELETES_MAX
            if is_full or is_truncated or has_many_foreign_deletes:
                if partition == scan.partition:  # The page covers only the first partition.
                    rows = found
                    next_start = end
                    stop = partition + 1
                else:
                    stop = partition
                break
            rows += found
        if stop == scan.partition:
            return None
        return msgspec.structs.replace(
            self._build_page(scan, rows, next_start, has_one_winner, False, now_ms),
            further=stop - scan.partition - 1,
            has_transactions=scan.awaits_commits and replies.has_transactions,
        )

    async def _first_live_page(self, view: ClusterView, scan: Scan, deadline: float) -> ScanPage:
        """Read pages of one partition until one has a key with a value, or a limit is reached."""
        # Nodes free a cut's records up to the key `received`. It stays at the client's own start
        # while pages are skipped, because a retry would begin there again.
        received = scan.start if scan.cut else b""
        halfway_s = (self._monotonic() + deadline) / 2
        page = await self._page(view, scan, scan.limit, deadline, received)
        is_degraded, is_damaged = page.degraded, page.is_damaged
        for _ in range(EMPTY_PAGES_MAX):
            if page.keys or page.next_start is None or self._monotonic() >= halfway_s:
                break
            scan = msgspec.structs.replace(scan, start=page.next_start)
            page = await self._page(view, scan, READ_AHEAD_ROWS, deadline, received)
            is_degraded |= page.degraded
            is_damaged |= page.is_damaged
            if current_work().are_others_waiting():
                break
        return msgspec.structs.replace(page, degraded=is_degraded, is_damaged=is_damaged)

    async def _page(
        self, view: ClusterView, scan: Scan, rows: int, deadline: float, received: bytes
    ) -> ScanPage:
        """Read the next ``rows`` records, and return up to ``scan.limit`` keys with a value."""
        required = _required(view, scan)
        if scan.patient and self._pace is not None:
            await self._pace.deferrable_permit()
            rows = self._paced_rows(scan, rows)
        answers = await self._pages(view, scan, rows, required, deadline, received)
        now_ms = cut_id_in(scan.cut).time_ms if scan.cut else self._wall_ms()
        pages = list(answers.by_node.values())
        is_degraded = answers.votes < required
        # `seen` is the range of keys that all replicas' pages cover.
        seen = KeyRange(is_reversed=scan.reverse).until(_end_of(pages, scan.reverse))
        if scan.cut and is_degraded:
            raise CutLost
        if scan.cut and covers_strong_keys(scan.prefix):
            machines = view.route(scan.partition).machines
            pages = await self._with_proposals(scan.cut, answers.by_node, seen, machines, deadline)
        held = _held(pages, seen) if _awaits_commits(view, scan) else None
        # Use gets for the strong keys that have a newer proposal or are held by a transaction, and
        # then for those that look expired. Each of these two steps appends a page, which may end
        # earlier or be incomplete.
        unsettled = sorted({*_undecided(pages, seen), *(held or ())})
        if unsettled:
            pages.append(await self._read_strong_keys(unsettled, held, seen, deadline))
            is_degraded |= not pages[-1].complete
            seen = seen.until(pages[-1].next_start)
        # A scan with r=1 accepts stale data, so it does not ask whether a value has expired.
        if covers_strong_keys(scan.prefix) and scan.quorum.answers != 1:
            pages = await self._with_decided_expiry(view, scan, pages, now_ms, deadline)
            is_degraded |= not pages[-1].complete
            seen = seen.until(pages[-1].next_start)
        has_one_winner = _has_one_winner(view, scan)
        found = self._wanted_rows(view, scan, pages, seen, has_one_winner, now_ms)
        built = self._build_page(
            scan, found, _end_of(pages, scan.reverse), has_one_winner, is_degraded, now_ms
        )
        if scan.awaits_commits and any(page.has_transactions for page in pages):
            built = msgspec.structs.replace(built, has_transactions=True)
        # Damage is reported as such only if no other replica could repair it.
        if is_degraded and any(page.has_loss or page.damaged for page in pages):
            return msgspec.structs.replace(built, is_damaged=view.has_one_replica(scan.partition))
        return built

    def _wanted_rows(
        self,
        view: ClusterView,
        scan: Scan,
        pages: Sequence[Page],
        seen: KeyRange,
        has_one_winner: bool,
        now_ms: int,
    ) -> Iterator[MergedRow]:
        """Return the merged rows in the range ``seen`` that the scan should report.

        ``has_one_winner`` means that the bucket uses last-write-wins. ``scan.until``, unless 0,
        excludes the keys that were written after that timestamp.
        """
        found = self._live_records(pages, seen, has_one_winner, now_ms, with_expired=scan.deletes)
        if SEPARATOR not in scan.prefix:  # The scan covers several buckets.
            found = self._seen_by_readers(view, found, now_ms)
        if scan.until:
            found = (row for row in found if row.record.timestamp() <= scan.until)
        return found

    def _build_page(
        self,
        scan: Scan,
        found: Iterable[MergedRow],
        next_start: bytes | None,
        has_one_winner: bool,
        is_degraded: bool,
        now_ms: int,
    ) -> ScanPage:
        """Build the reply from the first rows, with the parts that ``scan`` asks for."""
        rows = iter(found)
        live = [] if scan.field else list(islice(rows, scan.limit))
        fields: list[list[bytes]] = []
        for row in rows:
            contents = (
                _contents(row.record, scan.field, now_ms, has_one_winner) if scan.field else []
            )
            # A scan for a named field lists only the keys that have this field.
            if scan.field and not contents:
                continue
            if len(live) == scan.limit:
                next_start = live[-1].key
                break
            live.append(row)
            fields.append(contents)
        context_rows = live if scan.with_contexts else ()
        contexts = [encode_context(row.record.context()) for row in context_rows]
        record_rows = live if scan.with_records else ()
        records = [row.encoded for row in record_rows]
        return ScanPage(
            [row.key for row in live],
            next_start,
            contexts,
            fields,
            records=public_records(scan.prefix, records),
            now_ms=now_ms,
            degraded=is_degraded,
            expired=sum(not row.record.values(now_ms) for row in live) if scan.deletes else 0,
            is_cut=bool(scan.cut),
            # The indexes of the keys whose newest sibling is a delete or has expired. A client that
            # resolves siblings by last-write-wins skips them.
            deleted_last=[
                number
                for number, row in enumerate(live)
                if len(row.record.siblings) > 1
                and not visible_values(row.record, now_ms, is_last_write_wins=True)
            ],
        )

    async def _with_proposals(
        self,
        cut: bytes,
        by_node: Mapping[bytes, Page],
        seen: KeyRange,
        machines: ReplicaMachines,
        deadline: float,
    ) -> list[Page]:
        """Return the pages of a cut with the proposals that belong to it. Raises `CutLost`."""
        pages = list(by_node.values())
        # The proposals that belong to the cut, but that the snapshots do not prove to be chosen.
        unconfirmed: dict[bytes, bytes] = {}
        if any(page.proposed for page in pages):
            proposals, unconfirmed = _proposals_in_cut(by_node, seen, machines)
            pages.append(proposals)
        rows = chain.from_iterable(page.rows for page in pages)
        strong = ((key, record) for key, record in rows if key.startswith(STRONG_KEYS))
        # The cut is unusable if it has caught a transaction that had yet to write one of these
        # keys.
        check_released(cut, ((key, record) for key, record in strong if key in seen))
        await confirm_proposals(self._get_all, unconfirmed, deadline)
        return pages

    async def _read_strong_keys(
        self, keys: Sequence[bytes], held: set[bytes] | None, seen: KeyRange, deadline: float
    ) -> Page:
        """Read strong keys with gets, and return them as a page. It is incomplete if any fails.

        ``held`` is None unless the scan awaits commits. Such a scan fails if a key stays held,
        because clients eventually accept a degraded page.
        """
        # A strong get names no quorum, and the 0 says that no client's ring was used.
        outcomes = await self._get_all([Get(key, Quorum(), 0) for key in keys], deadline=deadline)
        if held is not None:
            for key, each in zip(keys, outcomes, strict=True):
                # A get of a held key ends with `Overloaded`. The key may be missing from `held`,
                # because the pages do not show an intent that is still a proposal.
                if isinstance(each, Overloaded) or (key in held and isinstance(each, DynamoError)):
                    raise copy(each)
        found = {k: each for k, each in zip(keys, outcomes, strict=True) if type(each) is Fetched}
        rows = [(key, each.record) for key, each in found.items() if each.record is not None]
        # Limit the page's size, as a replica would.
        page = cut_page(RowPage(tuple(sorted(rows, reverse=seen.is_reversed))), LIMIT_MAX, seen)
        return Page(list(page.rows), page.next_start, [], complete=len(found) == len(keys))

    async def _with_decided_expiry(
        self, view: ClusterView, scan: Scan, pages: list[Page], now_ms: int, deadline: float
    ) -> list[Page]:
        """Return ``pages``, corrected for the strong values that look expired but are not.

        The clock of a key's coordinator decides, so each such key is read with a get. The result
        has an additional, empty page. That page ends at the last key that was checked, and is
        marked as incomplete if a get has failed.
        """
        is_exact = bool(scan.cut) and cut_id_in(scan.cut).is_exact
        if is_exact:
            pages = [_with_held_values(page, now_ms) for page in pages]
        seen = KeyRange(is_reversed=scan.reverse).until(_end_of(pages, scan.reverse))
        rows = [(key, record) for page in pages for key, record in page.rows if key in seen]
        expiries = await decide_expiries(
            self._get_all,
            view,
            sorted(rows, reverse=scan.reverse),
            now_ms,
            is_cut=bool(scan.cut),
            deadline=deadline,
            monotonic=self._monotonic,
        )
        # A clock is far off. Once the value has expired, the same read would give another result.
        if expiries.alive and is_exact:
            raise CutLost
        revised = [
            msgspec.structs.replace(page, rows=[(k, expiries.shown(k, r)) for k, r in page.rows])
            for page in pages
        ]
        return [*revised, Page([], expiries.end, [], complete=not expiries.undecided)]

    def _seen_by_readers(
        self, view: ClusterView, found: Iterable[MergedRow], now_ms: int
    ) -> Iterator[MergedRow]:
        """Skip the keys of last-write-wins buckets whose last write is a delete."""
        properties_of = view.buckets.properties_of_key
        for row in found:
            has_one_winner = is_last_write_wins(properties_of(row.key))
            if not has_one_winner or visible_values(row.record, now_ms, has_one_winner):
                yield row

    async def _pages(
        self,
        view: ClusterView,
        scan: Scan,
        rows: int,
        required: int,
        deadline: float,
        received: bytes,
    ) -> _Pages:
        """Fetch pages from ``required`` replicas, preferring replicas that are in sync.

        Raises `QuorumNotMet` or `PlacementChanged` if too few replicas answer.
        """
        wait_s = max(0.0, deadline - self._monotonic())
        message = _page_request(view, scan, rows, received)
        pages = _Pages(
            self._peers,
            view,
            message,
            len(view.route(scan.partition).primaries) if _reads_all_snapshots(scan) else required,
            self.hedging,
            self._monotonic,
            phases=self._phases(),
            wait_s=wait_s,
        )
        pages.ask_for_quorum()
        hedge_s = self.hedging.page_wait_s(view, scan.partition, self._monotonic())
        with trio.move_on_after(min(hedge_s, wait_s / 2)):
            await pages.decided.wait()
        pages.ask_all()
        with trio.move_on_after(max(0.0, deadline - self._monotonic())):
            # Every `VOTE_S`, check whether the replies are enough without the slow replicas.
            while not pages.decided.is_set():
                with trio.move_on_after(VOTE_S):
                    await pages.decided.wait()
                # A page can be degraded, but a cut needs replicas that are in sync.
                usable = pages.votes if scan.cut else len(pages.by_node)
                if usable >= required:
                    break
        if len(pages.by_node) >= required:
            return pages
        if pages.placement_changed:
            raise PlacementChanged(outcome="not_applied")
        if scan.cut and len(pages.by_node) >= majority(len(view.route(scan.partition).primaries)):
            raise CutLost  # This node is not cut off, so no other coordinator would do better.
        raise too_few_pages(view, scan.partition, list(pages.by_node), required)

    def _live_records(
        self,
        pages: Sequence[Page],
        seen: KeyRange,
        has_one_winner: bool,
        now_ms: int,
        *,
        with_expired: bool,
    ) -> Iterator[MergedRow]:
        """Yield the merged records that have a value, in scan order.

        With ``with_expired``, an expired value counts too, unless its key is strong.
        """
        work = current_work()
        for key, encoded in _merged_records(pages, seen):
            work.rows += 1
            record = decode_record(encoded)
            at_ms = 0 if with_expired and not is_strong(key) else now_ms  # At 0, none has expired.
            if visible_values(record, at_ms, has_one_winner):
                yield MergedRow(key, record, encoded)
            else:
                work.tombstones += 1


def _page_request(view: ClusterView, scan: Scan, rows: int, received: bytes) -> GetPage:
    """Build the request for ``rows`` records of a replica, without values if none are needed."""
    return GetPage(
        scan.partition,
        view.placement.digest(scan.partition),
        scan.prefix,
        scan.start,
        rows,
        bare=not scan.with_records,
        low=scan.low,
        high=scan.high,
        reverse=scan.reverse,
        cut=scan.cut and cut_id_in(scan.cut).encoded(),
        received=received,
    )


def _can_tally(view: ClusterView, scan: Scan) -> bool:
    """Return whether ``scan`` is a plain count in one bucket, and the replicas can count."""
    if not scan.counts or SEPARATOR not in scan.prefix:
        return False
    needs_records = scan.with_records or scan.with_contexts or scan.field or scan.until
    is_special = scan.cut or scan.deletes or scan.awaits_commits or scan.patient or scan.reverse
    return not (needs_records or is_special or view.members_known_to_lack(LEVEL_WITH_TALLIES))


def _required(view: ClusterView, scan: Scan) -> int:
    """Return the number of replicas that have to answer.

    It is R for an ordinary scan, and at least a majority for a scan of a cut.
    """
    primaries = len(view.route(scan.partition).primaries)
    bucket = view.buckets.properties_of_key(scan.prefix)
    required = needs_of_get(
        apply_read_defaults(bucket, scan.quorum), primaries, view.quorum_max
    ).answers
    if (handle := decode_handle(scan.cut)) and _reads_all_snapshots(scan):
        # A write may be in only one snapshot, and two reads of its key must not differ.
        return max(majority(primaries), handle.snapshots_of(scan.partition))
    return majority(primaries) if scan.cut else required


def _reads_all_snapshots(scan: Scan) -> bool:
    """Return whether the scan reads a cut in which two majorities may have different records."""
    return bool(scan.cut) and not (is_strong(scan.prefix) and cut_id_in(scan.cut).is_exact)


def _has_one_winner(view: ClusterView, scan: Scan) -> bool:
    """Return whether the scan applies last-write-wins, under which a newer delete hides a value."""
    # The client of a snapshot applies the resolver that the bucket had, which may have changed.
    if scan.cut and cut_id_in(scan.cut).is_exact:
        return False
    # A caller that asks for contexts in order to delete the keys must also see values that a
    # newer tombstone hides.
    bucket = view.buckets.properties_of_key(scan.prefix)
    return not scan.with_contexts and is_last_write_wins(bucket)


def _is_plain(view: ClusterView, partition: int, pages: Sequence[Page], now_ms: int) -> bool:
    """Return whether merging the pages is enough, and each key's hash tells its partition."""
    for page in pages:
        # A strong key needs a get if it has a pending proposal, is held, or looks expired.
        if page.undecided or page.proposed:
            return False
        for key, record in page.rows:
            if is_strong(key) and (has_pending_write(record) or has_expired(record, now_ms)):
                return False
            if is_sorted(key) and view.partition_of(key) != partition:  # It awaits regrouping.
                return False
    return True


def _end_of(pages: Sequence[Page], is_reversed: bool) -> bytes | None:
    """Return the key up to which all pages reach, or None if all of them reach the end."""
    if len(pages) == 1:
        return pages[0].next_start
    ends = [page.next_start for page in pages if page.next_start is not None]
    return (max if is_reversed else min)(ends, default=None)


def _undecided(pages: Sequence[Page], seen: KeyRange) -> list[bytes]:
    """Return the keys for which some replica has a proposal that is newer than all records.

    A proposal is a write to a strong key that may or may not have been chosen. Of two records or
    proposals of a key, the one with the higher *number* is newer.
    """
    # The highest number among each key's proposals. The sort puts that number last.
    numbers: dict[bytes, int] = {}
    for key, number in sorted(chain.from_iterable(page.undecided for page in pages)):
        if key in seen:
            numbers[key] = number
    if numbers:
        for key, record in chain.from_iterable(page.rows for page in pages):
            if key in numbers and number_of(record) >= numbers[key]:
                del numbers[key]
    return list(numbers)


def _awaits_commits(view: ClusterView, scan: Scan) -> bool:
    """Return whether the scan has to wait for the transactions that hold its keys."""
    if scan.cut or not (scan.awaits_commits or scan.deletes):
        return False
    # Only the home region has the current state of transactions.
    is_home = view.regions.deciding == view.region
    return scan.needs_home or (is_home and covers_strong_keys(scan.prefix))


def _held(pages: Sequence[Page], seen: KeyRange) -> set[bytes]:
    """Return the keys that, according to some replica, a transaction has yet to write."""
    rows = chain.from_iterable(page.rows for page in pages)
    return {k for k, record in rows if is_strong(k) and k in seen and has_pending_write(record)}


def _with_held_values(page: Page, now_ms: int) -> Page:
    """Keep the values that transactions have read from expiring, because these may yet commit."""
    rows = [(k, unexpired(r, now_ms) if is_strong(k) and is_held(r) else r) for k, r in page.rows]
    return msgspec.structs.replace(page, rows=rows)


def _proposals_in_cut(
    pages: Mapping[bytes, Page], seen: KeyRange, machines: ReplicaMachines
) -> tuple[Page, dict[bytes, bytes]]:
    """Return a page of the proposals in a cut, and the subset that may not have been chosen.

    A proposal belongs to the cut if a majority may have accepted it by then, because its write may
    have been acknowledged.
    """
    # Both have one mapping from keys to records for each snapshot.
    proposed = [dict(page.proposed) for page in pages.values()]
    newest = {
        node: dict(page.rows + page.proposed) for node, page in pages.items() if page.complete
    }
    rows, unconfirmed = [], {}
    for key in sorted(set(chain.from_iterable(proposed)), reverse=seen.is_reversed):
        records = [each[key] for each in proposed if key in each]
        held = {node: each.get(key) for node, each in newest.items()}
        record = proposal_in_cut(records, held, machines)
        if record is not None and key in seen:
            rows.append((key, record))
            if not is_on_majority(record, held, machines):
                unconfirmed[key] = record
    return Page(rows, None, []), unconfirmed


async def confirm_proposals(
    get_all: GetAll, proposals: dict[bytes, bytes], deadline: float
) -> None:
    """Raise `CutLost` unless each key's proposal is chosen, or replaced by a later write.

    Both outcomes are logged as changes. A proposal that simply vanished with its node would not be,
    so no incremental backup would ever remove it.
    """
    if proposals:
        # A strong get forces a decision on the key's proposal, and returns the chosen record.
        outcomes = await get_all([Get(key, Quorum(), 0) for key in proposals], deadline=deadline)
        for proposal, found in zip(proposals.values(), outcomes, strict=True):
            if not isinstance(found, Fetched) or _may_be_discarded(proposal, found.record):
                raise CutLost


def _may_be_discarded(proposal: bytes, found: bytes | None) -> bool:
    """Return whether a get's result may show the key as it was before ``proposal``."""
    if found is None or number_of(found) < number_of(proposal):
        return True
    if number_of(found) >> NUMBER_COUNT_BITS == number_of(proposal) >> NUMBER_COUNT_BITS:
        return False
    # A later ballot overrules a proposal by giving the previous value a higher record number. The
    # value itself keeps its timestamp.
    proposed, current = decode_outline(proposal), decode_outline(found)
    if current.siblings:
        return current.timestamp() < proposed.timestamp()
    return any(each.value is not None for each in proposed.siblings)


def _merged_records(pages: Sequence[Page], seen: KeyRange) -> Iterable[tuple[bytes, bytes]]:
    """Return each key with the merge of its records from ``pages``, in scan order."""
    first = pages[0].rows
    if len(pages) == 1 or all(page.rows == first for page in pages[1:]):  # The usual case.
        return first
    held: dict[bytes, dict[bytes, None]] = {}
    for page in pages:
        for key, record in page.rows:
            if key in seen:
                held.setdefault(key, {})[record] = None
    return ((key, _merged(*held[key])) for key in sorted(held, reverse=seen.is_reversed))


def _merged(first: bytes, *others: bytes) -> bytes:
    if not others:
        return first
    return encode_record(reduce(Record.merge, map(decode_record, others), decode_record(first)))


def _contents(record: Record, field: str, now_ms: int, has_one_winner: bool) -> list[bytes]:
    """Return the content of ``field`` in each sibling that readers can see."""
    return [
        content
        for sibling in visible_values(record, now_ms, has_one_winner)
        if type(sibling) is SiblingWithFields
        for name, content in sibling.fields
        if name == field
    ]
