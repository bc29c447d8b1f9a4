"""An *exchange* compares this node's replica of a partition with a peer's, and repairs both.

The node that starts the exchange does all the work, and the peer only answers requests:

1. Compare the roots of the two Merkle trees. If they are equal, so are the replicas, and the
   exchange ends.
2. Compare the inner hashes, and then the leaves below the inner hashes that differ.
3. Wait briefly, and compare the leaves again if a root has changed meanwhile. A write in
   flight makes two replicas differ for a moment.
4. Find the key ranges that differ, so that neither replica has to be read in full
   (`dynamo_py.storage.replica.trees.range_digests`).
5. For each of these ranges, send the digests of this node's records in the leaves that differ. The
   peer lists its records that match none of these digests.
6. Fetch the records for which this node is behind, and push the records for which the peer is
   behind. `dynamo_py.storage.replica.trees.repair_plan` decides the direction for each record.

The traffic therefore grows with the size of the difference, and only with the logarithm of the size
of the partition (docs/design/anti-entropy.md; DeCandia et al. 2007, section 4.7).

`TreeComparison` takes steps 1 to 4, and this module takes the other two.

An empty replica skips steps 2 to 6, and copies the peer's records page by page.

When `AntiEntropy.exchange` returns, all fetched records are committed on this node and all pushed
records are committed on the peer, except for the records that it counts as failed. If it raises,
any part of the work may have been done, and it is safe to repeat the exchange.

A key range starts after ``start``, which is empty at the beginning of the partition. A *run* is a
batch of small, simple records that is stored without the commit log
(`dynamo_py.storage.replica.runs`). An exchange with another region has a `Puller`, which paces it
and stores its records.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Protocol

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ANSWER_S, M, send, wait_reply
from dynamo_py.background.repair.anti_entropy.leaf_reader import LeafRange, read_leaves
from dynamo_py.background.repair.anti_entropy.root_comparison import RootComparison, compare_roots
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.background.repair.anti_entropy.tree_comparison import TreeComparison
from dynamo_py.causality import decode_record
from dynamo_py.causality.hlc import AHEAD_MS_MAX
from dynamo_py.errors import Damaged, NodeUnavailable, ProtocolError, StorageError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.replica.commits import Commits
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.storage.replica.runs import BUSY_RUN_ROWS, RUN_ROWS_MIN, Rows, rows_per_page
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.trees.hash_tree import LEAVES, digest_of
from dynamo_py.storage.replica.trees.repair_plan import newest_ms, plan_repair, reused_dots
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import HEAD
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRecords,
    LeafRow,
    Leaves,
    Records,
)
from dynamo_py.wire.peer.replicas import (
    GetPage,
    Page,
    ReplicaAcks,
    ReplicaPut,
    ReplicaPuts,
)

LISTING_S = 60.0
"""Timeout for `GetLeaves` and `GetPage`. It is long because the peer's throttle paces these
reads."""
REMOTE_S = 600.0
"""Timeout for all requests to another region. On a slow link, a shorter timeout would discard the
same records again and again."""
SETTLED_MS = 5000
"""Age beyond which a record that differs between replicas is *overdue*. Its write can no longer be
in flight, so a replica has really missed it."""
OVERDUE_SAMPLE = 8
"""Number of records of a run whose age is checked."""
KNOWN_MAX = 4096
"""Maximum number of digests in one `GetLeaves` request (36 KiB)."""
FETCH_KEYS_MAX = 200
"""Maximum number of keys in one `GetRecords` request."""
PUSHES_MAX = 32
"""Maximum number of records being pushed to the peer concurrently."""
PAGE_ROWS = 500
"""Number of rows in the first `GetPage` of a copy, and the limit of peers before release 0.5."""
SPARSE_FACTOR = 4
"""How many times more records a peer must list than this node holds, before pages are copied."""
MERGES_MAX = 125
MERGED_BYTES_MAX = 1024 * 1024
"""Approximate limit on the bytes merged per throttle permit. `MERGES_MAX` limits the number of
records. Together they keep one step to a millisecond or two."""

SMALL_RECORDS = 256
"""A replica with at most this many records sends all its record digests (2 KiB) instead of
descending the Merkle tree. It skips steps 2 to 4 of the exchange."""

log = get_logger("dynamo_py.repair.anti_entropy.exchange")


class Puller(Protocol):
    """Sets the pace of an exchange with another region, and stores the records that it fetches."""

    @property
    def rows_max(self) -> int:
        """Maximum number of records to request in one message."""

    def on_fetched(self, took_s: float) -> None:
        """Report how long the exchange has waited for one message with records."""

    def store(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> None:
        """Merge records into this node's replica, like `Replica.merge`."""


class ExchangeOutcome(msgspec.Struct):
    """Statistics on the differences that one exchange found and repaired."""

    differences: int = 0
    """Number of keys that differed."""
    is_overdue: bool = False
    """Whether any differing key was last written more than `SETTLED_MS` ago."""
    fetched: int = 0
    pushed: int = 0
    failed: int = 0
    """Number of records that the peer could not store or could not read."""
    bytes: int = 0
    """Total size of the frames that were sent and received."""

    @property
    def is_in_sync(self) -> bool:
        """Whether the replicas were equal, apart from records that had only just been written."""
        return not self.is_overdue and not self.failed


class AntiEntropy:
    """Compares this node's replicas with other nodes' replicas, repairs them, and keeps metrics."""

    def __init__(self, context: BackgroundContext, tree_builder: TreeBuilder) -> None:
        self._context = context
        self._tree_builder = tree_builder
        self.run_lock = trio.Lock()
        """Held until a run is committed, so that a client's write waits for only one run."""
        self._exchanges = 0
        self._bytes = 0
        self.fetched = 0
        """Number of records fetched by exchanges that have finished."""
        self.pushed = 0
        self.reused_dots = 0
        """Number of dots (unique version stamps) that were found with two different values.
        Anything above 0 indicates a faulty disk or a bug."""

    async def compare_roots(self, peer: bytes, partitions: Sequence[int]) -> RootComparison:
        """See `dynamo_py.background.repair.anti_entropy.root_comparison.compare_roots`."""
        return await compare_roots(self._context, self._tree_builder.trees, peer, partitions)

    async def exchange(
        self,
        partition: int,
        peer: bytes,
        *,
        is_fetching: bool = True,
        is_urgent: bool = False,
        repairs_former: bool = False,
    ) -> ExchangeOutcome:
        """Compare this node's replica of ``partition`` with the peer's, and repair both.

        If ``is_fetching`` is false, only the peer's replica is repaired. Set ``is_urgent`` if
        client writes are waiting for the exchange. It then bypasses the throttle, and does not
        pause to let writes in flight arrive. A peer that is not a primary is repaired only if
        ``repairs_former`` is set.

        Raises `NodeUnavailable` if the peer does not answer or the ring is changing. Errors from
        the store are propagated.
        """
        exchange = _Exchange(
            self,
            self._context,
            self._tree_builder,
            partition,
            peer,
            _is_fetching=is_fetching,
            _is_urgent=is_urgent,
            _repairs_former=repairs_former,
        )
        return await self._run(partition, exchange)

    async def wait_for_other_sources(self, peer: bytes) -> None:
        """Wait while another node than ``peer`` may be sending the records that are missing."""
        await self._context.intake.wait_for_other_sources(peer)

    async def pull(self, partition: int, peer: bytes, puller: Puller) -> ExchangeOutcome:
        """Like `exchange`, but for a peer in another region, to which nothing is sent."""
        return await self._run(partition, self._new_pull(partition, peer, puller))

    async def pull_keys(
        self, partition: int, peer: bytes, puller: Puller, keys: Sequence[bytes]
    ) -> ExchangeOutcome:
        """Like `pull`, but fetch only these keys, without comparing the replicas."""
        return await self._run(partition, self._new_pull(partition, peer, puller), keys)

    async def would_copy_pages(self, partition: int) -> bool:
        """Return whether this node's replica is empty, so that an exchange copies whole pages."""
        await self._tree_builder.wait_built(partition)
        records, _ = self._tree_builder.trees.size(partition)
        return records == 0

    def _new_pull(self, partition: int, peer: bytes, puller: Puller) -> _Exchange:
        return _Exchange(self, self._context, self._tree_builder, partition, peer, _puller=puller)

    async def _run(
        self, partition: int, exchange: _Exchange, keys: Sequence[bytes] | None = None
    ) -> ExchangeOutcome:
        """Run ``exchange``, or only fetch ``keys`` if they are given, and update the metrics."""
        # Wait until this node may store and send the partition's records. Then register the
        # exchange as work in flight, so that no tombstone is purged while it carries records.
        await self._context.replica.gate.enter(partition)
        try:
            with self._context.peers.in_flight.work_on(partition):
                await (exchange.run() if keys is None else exchange.fetch(keys))
            if exchange.skipped:
                raise NodeUnavailable(exchange.skipped)
        finally:
            self._exchanges += 1
            self.fetched += exchange.outcome.fetched
            self.pushed += exchange.outcome.pushed
        return exchange.outcome

    def count_bytes(self, outcome: ExchangeOutcome, frame: Message) -> None:
        """Add a frame's size to the totals immediately, because the exchange may never finish."""
        size = HEAD.size + len(encode_body(frame)[1])
        outcome.bytes += size
        self._bytes += size

    def metrics(self) -> dict[str, int]:
        """Return the metrics by name."""
        return {
            "exchanges_total": self._exchanges,
            "exchange_bytes_total": self._bytes,
            "exchanged_records_total": self.fetched + self.pushed,
            "dot_clashes_total": self.reused_dots,
        }


@dataclass
class _Exchange:
    """The state of one exchange."""

    _anti_entropy: AntiEntropy
    _context: BackgroundContext
    _tree_builder: TreeBuilder
    _partition: int
    _peer: bytes
    _is_fetching: bool = True
    _is_urgent: bool = False
    _puller: Puller | None = None
    _repairs_former: bool = False
    outcome: ExchangeOutcome = field(default_factory=ExchangeOutcome)
    skipped: str = ""
    """Why the last record that does not fit into a frame was skipped. The exchange repairs the
    other records first, and then fails, so that no caller takes the replicas for equal."""

    def __post_init__(self) -> None:
        # To *settle* is to pause until writes in flight have arrived. A replica that only pushes is
        # about to be removed, so such writes will not reach it.
        self._is_settling = self._is_fetching and not self._is_urgent
        self._replica = self._context.replica
        self._view = self._context.view()
        # A former primary needs no records, and a node of another region pulls them itself.
        self._is_pushing = self._repairs_former or self._view.is_primary(
            self._partition, self._peer
        )
        self._placement_digest = self._view.placement_of(self._peer).digest(self._partition)

    async def run(self) -> None:
        """Compare the two replicas, and repair the differences.

        An empty list of leaves stands for all leaves.
        """
        trees = self._tree_builder.trees
        await self._tree_builder.wait_built(self._partition)
        records, _ = trees.size(self._partition)
        if not self._is_fetching and records <= SMALL_RECORDS:
            # Skip comparing the roots. A replica that only pushes has usually missed writes, so
            # they would differ anyway.
            if records:
                await self._repair_leaves(leaves=[])
            return
        # The comparison refers to this exchange, so an attribute would form a reference cycle.
        comparison = TreeComparison(
            self._tree_builder,
            self._view,
            self._partition,
            self._peer,
            ask=self._ask,
            is_settling=self._is_settling,
            is_remote=self._puller is not None,
        )
        roots = await comparison.roots()
        if roots.mine == roots.theirs:
            return
        records, size_bytes = trees.size(self._partition)
        if not records and self._is_fetching:
            await self._copy_pages(start=b"")
        elif records <= SMALL_RECORDS:
            if not (self._is_settling and await comparison.becomes_equal(size_bytes)):
                await self._repair_leaves(leaves=[])
        else:
            leaves, ranges = await comparison.differences(roots)
            if len(leaves) > LEAVES // 2:
                # Ask for all leaves. The list would take more bytes than the digests it saves.
                leaves = []
            for start, end in ranges:
                await self._repair_leaves(leaves, start, end)

    # --- finding the records that differ --------------------------------------------------------

    async def _repair_leaves(
        self, leaves: list[int], start: bytes | None = b"", last: bytes | None = None
    ) -> None:
        """Repair the records that differ in ``leaves``, one key range at a time.

        An empty list means all leaves. Only keys after ``start`` and up to ``last`` are repaired.
        If ``last`` is None, the repair continues to the end of the partition.
        """
        among = frozenset(leaves) or range(LEAVES)
        while start is not None:
            held, end = await self._read_digests(among, start, last)
            # Whether this node has no record at all in the rest of the range.
            has_no_more = not held and end is None
            if has_no_more and not self._is_fetching:
                return
            if has_no_more and last is None and len(among) > LEAVES // 2:
                # This node lacks most of the remaining records, so listing them first is a waste.
                await self._copy_pages(start)
                return
            start = await self._repair_range(leaves, held, start, end, last)

    async def _read_digests(
        self, leaves: Container[int], start: bytes, last: bytes | None
    ) -> tuple[list[tuple[bytes, int]], bytes | None]:
        """Read the next batch of this node's records in ``leaves``.

        Return their keys and digests, and the last key that was read. That key is None if the whole
        range was read.
        """
        held: list[tuple[bytes, int]] = []

        def take(key: bytes, record: bytes) -> bool:
            held.append((key, digest_of(key, record)))
            return len(held) >= KNOWN_MAX

        asked = LeafRange(self._partition, leaves, start, last)
        return held, await read_leaves(self._replica, self._wait_permit, asked, take)

    async def _repair_range(
        self,
        leaves: list[int],
        held: list[tuple[bytes, int]],
        start: bytes,
        end: bytes | None,
        last: bytes | None,
    ) -> bytes | None:
        """Repair the keys after ``start``. Return the start of the next range, or None at the end.

        ``end`` is the last key that this node has read into ``held``, or None if it has read all
        keys up to ``last``.
        """
        known = [digest for _, digest in held]
        message = GetLeaves(
            self._partition,
            self._placement_digest,
            leaves,
            start,
            last if end is None else end,
            known,
            self._is_urgent,
        )
        theirs = await self._ask(message, Leaves, wait_s=LISTING_S)
        # The keys whose records on this node match no record of the peer.
        unknown_there = [held[index][0] for index in theirs.unknown if index < len(held)]
        # The peer has stopped early, and has checked only the keys up to `theirs.reached`.
        if theirs.reached is not None:
            if theirs.reached <= start:
                raise NodeUnavailable(
                    f"no progress while listing leaves: partition {self._partition}, "
                    f"node {self._peer_name}"
                )
            unknown_there = [key for key in unknown_there if key <= theirs.reached]
        rows = theirs.rows
        # The last key that both nodes have read, or None if both have read the whole range.
        reached = end if theirs.reached is None else theirs.reached
        own = {key for key, _ in held if reached is None or key <= reached}
        is_sparse = len(rows) >= max(RUN_ROWS_MIN, SPARSE_FACTOR * len(own))
        # Pages cover all leaves, so they suit only a request for all of them, which is an empty
        # list.
        if is_sparse and self._is_fetching and not leaves:
            # The peer has far more records, so copy whole pages instead of fetching by key. This
            # replica has little more than the latest writes, as after the loss of its disk.
            # If this node has read only a few records, copy the pages up to the last of them.
            # Receiving those again costs less than more listings.
            if len(held) < len(rows):
                own = {key for key, _ in held}
                reached = end
            equal = await self._copy_pages(start, last if reached is None else reached, own)
            rows = []
            unknown_there = sorted(own - equal)
        await self._repair(rows, unknown_there if self._is_pushing else [])
        # If a former primary has none of a full batch of records, it is deleting its replica. Skip
        # the part that is gone, instead of listing it batch by batch.
        peer_has_none = not theirs.rows and len(theirs.unknown) == KNOWN_MAX
        is_former_primary = not (self._is_pushing or self._puller)
        if peer_has_none and is_former_primary and reached and self._is_fetching:
            return await self._skip_deleted(reached, last)
        return reached

    async def _skip_deleted(self, start: bytes, last: bytes | None) -> bytes | None:
        """Skip the keys that a former primary has already deleted while removing its replica.

        Fetch its first record after ``start``, and return the position from which to continue.
        """
        page = await self._receive(await self._ask_page(start, last, limit=1), Page)
        commits = Commits()
        await self._merge(page.rows, commits)
        await commits.wait()
        return page.next_start

    # --- repairing ------------------------------------------------------------------------------

    async def _repair(self, rows: list[LeafRow], unknown_there: list[bytes]) -> None:
        """Fetch and push the records that differ, as far as this exchange does either.

        ``rows`` describes the peer's records that this node does not have in the same form.
        ``unknown_there`` has the keys of this node's records that the peer does not have in the
        same form.
        """
        plan = plan_repair(rows, unknown_there, self._readable_record)
        self.outcome.differences += plan.keys
        await self.fetch(plan.fetch if self._is_fetching else ())
        if not self._is_pushing:
            return
        for first in range(0, len(plan.push), PUSHES_MAX):
            await self._push(plan.push[first : first + PUSHES_MAX])

    def _readable_record(self, key: bytes) -> bytes | None:
        """Return this node's record, or None if it is missing or damaged.

        A damaged record counts as missing, so that the peer's record replaces it.
        """
        try:
            return self._replica.get(self._partition, key)
        except Damaged:
            return None

    async def fetch(self, keys: Sequence[bytes]) -> None:
        """Merge the peer's records with these keys, and wait until they are committed."""
        for first in range(0, len(keys), FETCH_KEYS_MAX):
            await self._fetch(list(keys[first : first + FETCH_KEYS_MAX]))

    async def _fetch(self, keys: list[bytes]) -> None:
        """Fetch and commit the records of ``keys``. A reply may cover only the first few keys."""
        count_max = len(keys)
        while keys:
            wanted = keys[: min(count_max, self._rows_max)]
            try:
                asked = GetRecords(self._partition, self._placement_digest, wanted)
                reply = await self._ask(asked, Records)
            except ProtocolError as error:  # The reply was too large, so look for the cause.
                if len(wanted) == 1:
                    self._skip(keys.pop(0), error)
                count_max = len(wanted) // 2 or len(keys)
                continue
            if not 0 < reply.answered <= len(keys):
                raise NodeUnavailable(
                    f"{self._peer_name} answered for {reply.answered} of {len(keys)} records"
                )
            self.outcome.failed += len(reply.damaged)
            commits = Commits()
            await self._merge(reply.rows, commits)
            await commits.wait()
            keys = keys[reply.answered :]

    def _skip(self, key: bytes, error: ProtocolError) -> None:
        self.skipped = f"the key {shown_key(key)} cannot be copied: {error.message}"
        log.warning("oversized key: merge its siblings", key=shown_key(key), peer=self._peer_name)

    async def _copy_pages(
        self, start: bytes | None, last: bytes | None = None, held: Set[bytes] = frozenset()
    ) -> set[bytes]:
        """Copy the peer's records after ``start`` and up to ``last``, of which this node has few.

        Return the keys in ``held`` whose records are now equal on both nodes. The next page
        is in transit while one page is being stored.
        """
        equal: set[bytes] = set()
        commits = Commits()
        limit = PAGE_ROWS
        ahead: AwaitedReply | None = None  # The request for the next page, if it has been sent.
        while start is not None:
            try:
                page = await self._receive(ahead or await self._ask_page(start, last, limit), Page)
            except ProtocolError:  # The page was too large, so list its keys, and fetch by key.
                asked = await self._ask_page(start, last, limit, is_bare=True)
                page = await self._receive(asked, Page)
                await self.fetch([key for key, _ in page.rows])
                page = msgspec.structs.replace(page, rows=[])
            # Request the next page early only after a full page. A shorter page has large rows, and
            # holding several such pages would use much memory.
            is_full = len(page.rows) >= min(limit, PAGE_ROWS)
            start = page.next_start
            limit = rows_per_page(page.rows)
            ahead = None
            if start is not None and is_full:
                ahead = await self._ask_page(start, last, limit)
            self.outcome.differences += len(page.rows)
            previous_commits = commits
            commits = Commits()
            outside_runs = await self._store_runs(page.rows, commits)
            await self._merge(outside_runs, commits)
            # The commits may lag one page behind, but only while the next page is in transit.
            await previous_commits.wait()
            if ahead is None:
                await commits.wait()
            if held:
                for key, record in page.rows:
                    if key in held and self._readable_record(key) == record:
                        equal.add(key)
        return equal

    async def _ask_page(
        self, start: bytes, last: bytes | None, limit: int, *, is_bare: bool = False
    ) -> AwaitedReply:
        """Request the peer's records after ``start`` and up to ``last``. Do not wait."""
        await self._wait_permit()
        asked = GetPage(
            self._partition,
            self._placement_digest,
            prefix=b"",
            start=start,
            limit=self._rows_max if self._puller else limit,
            bare=is_bare,
            patient=not self._is_urgent,
            high=last + b"\0" if last else b"",  # It is exclusive, so this includes `last`.
        )
        return self._send(asked, LISTING_S)

    async def _store_runs(self, rows: Rows, commits: Commits) -> Rows:
        """Like `_store_run`, but in two halves if clients' writes would wait too long otherwise."""
        # The throttle's rate is infinite if there are no clients.
        if len(rows) <= BUSY_RUN_ROWS or self._context.throttle.rate == math.inf:
            return await self._store_run(rows, commits)
        middle = len(rows) // 2
        first_rest = await self._store_run(rows[:middle], commits)
        second_rest = await self._store_run(rows[middle:], commits)
        return [*first_rest, *second_rest]

    async def _store_run(self, rows: Rows, commits: Commits) -> Rows:
        """Store the new, suitable records among ``rows`` as a run, and return the other rows."""
        async with self._anti_entropy.run_lock:
            run, rest = self._replica.new_run(self._partition, rows)
            if run is None:
                return rest
            # A puller's commit may wait for other nodes, so do not wait for it under the lock.
            if self._puller:
                puts = self._puts(zip(run.keys, run.records, strict=True))
                self._puller.store(puts, commits.add())
            else:
                self._replica.add_run(run, commits.add())
                await commits.wait()
        # Check the age of only a sample, which is spread evenly over the run.
        self._check_overdue(run.records[:: 1 + len(run.records) // OVERDUE_SAMPLE])
        self.outcome.fetched += len(run.keys)
        return rest

    async def _merge(self, rows: Iterable[tuple[bytes, bytes]], commits: Commits) -> None:
        """Merge records into this node's replica. Use ``commits`` to wait for their commit."""
        store = self._puller.store if self._puller else self._replica.merge
        for number, chunk in enumerate(_chunks(dict(rows).items())):
            if number > 0:  # The request for these rows has paid for the first chunk.
                await self._wait_permit()
            await self._replica.prefetch.records([(self._partition, key) for key, _ in chunk])
            held = self._replica.stored_among(self._partition, [key for key, _ in chunk])
            for key, encoded in chunk:
                if key in held:
                    self._report_reused_dots(key, encoded)
            self._check_overdue(encoded for _, encoded in chunk)
            store(self._puts(chunk), commits.add())
            self.outcome.fetched += len(chunk)

    def _report_reused_dots(self, key: bytes, theirs: bytes) -> None:
        """Log and count dots that have different values in the local record and ``theirs``.

        A *dot* identifies one write, so two values mean a faulty disk or a bug.
        """
        mine = self._readable_record(key)
        if mine is not None and mine != theirs:
            dots = len(reused_dots(decode_record(mine), decode_record(theirs)))
            if dots:
                self._anti_entropy.reused_dots += dots
                log.error(
                    "one dot has two values", partition=self._partition, key=key.hex(), dots=dots
                )

    def _check_overdue(self, records: Iterable[bytes]) -> None:
        """Mark the outcome as overdue if any of these records is too old to be in flight."""
        now_ms = self._context.clock.wall_ms()
        ages_ms = (now_ms - newest_ms(decode_record(encoded)) for encoded in records)
        # A record that a wrong clock has dated in the future counts too, because its real age is
        # unknown.
        self.outcome.is_overdue = self.outcome.is_overdue or not all(
            -AHEAD_MS_MAX <= age_ms <= SETTLED_MS for age_ms in ages_ms
        )

    async def _push(self, keys: Sequence[bytes]) -> None:
        """Send this node's records to the peer, and wait until it commits or rejects each."""
        await self._wait_permit()
        await self._replica.prefetch.records([(self._partition, key) for key in keys])
        replies = {}
        for key in keys:
            encoded = self._readable_record(key)
            if encoded is None:
                continue
            self._check_overdue([encoded])
            replies[key] = self._send(ReplicaPuts(self._puts([(key, encoded)])), ANSWER_S)
        for key, reply in replies.items():
            try:
                await self._receive(reply, ReplicaAcks)
                self.outcome.pushed += 1
            except StorageError:
                # The peer's disk may be full. The records fetched from it are still committed here.
                self.outcome.failed += 1
            except ProtocolError as error:
                self._skip(key, error)

    def _puts(self, rows: Iterable[tuple[bytes, bytes]]) -> list[ReplicaPut]:
        partition, digest = self._partition, self._placement_digest
        return [ReplicaPut(partition, key, digest, record, is_repair=True) for key, record in rows]

    # --- messages -------------------------------------------------------------------------------

    async def _wait_permit(self) -> None:
        """Wait for a throttle permit, unless the exchange is urgent. Always a trio checkpoint."""
        if self._is_urgent:
            await trio.lowlevel.checkpoint()
        else:
            await self._context.throttle.permit()

    async def _ask(self, message: Message, kind: type[M], *, wait_s: float = ANSWER_S) -> M:
        await self._wait_permit()
        return await self._receive(self._send(message, wait_s), kind)

    def _send(self, message: Message, wait_s: float) -> AwaitedReply:
        self._anti_entropy.count_bytes(self.outcome, message)
        wait_s = REMOTE_S if self._puller else wait_s
        return send(self._context.peers, self._view, self._peer, message, wait_s=wait_s)

    async def _receive(self, reply: AwaitedReply, kind: type[M]) -> M:
        started_s = trio.current_time()
        answer = await wait_reply(reply, kind)
        if self._puller and isinstance(answer, Page | Records):
            self._puller.on_fetched(trio.current_time() - started_s)
        self._anti_entropy.count_bytes(self.outcome, answer)
        return answer

    @property
    def _rows_max(self) -> int:
        return min(PAGE_ROWS, self._puller.rows_max) if self._puller else PAGE_ROWS

    @property
    def _peer_name(self) -> str:
        return self._view.name_of(self._peer)


def _chunks(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Split ``rows`` into chunks that are small enough to merge with one throttle permit each."""
    chunk: list[tuple[bytes, bytes]] = []
    size_bytes = 0
    for row in rows:
        chunk.append(row)
        size_bytes += len(row[1])
        if len(chunk) == MERGES_MAX or size_bytes >= MERGED_BYTES_MAX:
            yield chunk
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk
