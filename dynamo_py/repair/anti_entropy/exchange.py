"""An *exchange* compares this node's replica of a partition with a peer's, and repairs both.

The node that starts the exchange does all the work, and the peer only answers requests:

1. Compare the roots of the two Merkle trees. If they are equal, so are the replicas, and the
   exchange ends.
2. Compare the inner hashes, and then the leaves below the inner hashes that differ.
3. Wait for `SETTLE_S`, and compare the leaves again if a root has changed meanwhile. A write in
   flight makes two replicas differ for a moment.
4. Find the key ranges that differ, so that neither replica has to be read in full
   (`dynamo_py.replica.trees.range_digests`).
5. For each of these ranges, send the digests of this node's records in the leaves that differ. The
   peer lists its records that match none of these digests.
6. Fetch the records for which this node is behind, and push the records for which the peer is
   behind. `dynamo_py.replica.trees.repair_plan` decides the direction for each record.

The traffic therefore grows with the size of the difference, and only with the logarithm of the size
of the partition (docs/design/anti-entropy.md; DeCandia et al. 2007, section 4.7).

An empty replica skips steps 2 to 6, and copies the peer's records page by page.

When `AntiEntropy.exchange` returns, all fetched records are committed on this node and all pushed
records are committed on the peer, except for the records that it counts as failed. If it raises,
any part of the work may have been done, and it is safe to repeat the exchange.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ANSWER_S, M, ask, send, wait_reply
from dynamo_py.causality import decode_record
from dynamo_py.causality.hlc import AHEAD_MS_MAX
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, NodeUnavailable, ProtocolError, StorageError
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.observability.log import get_logger
from dynamo_py.repair.anti_entropy.leaf_reader import LeafRange, read_leaves
from dynamo_py.repair.anti_entropy.root_sums import equal_partitions
from dynamo_py.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.runs import BUSY_RUN_ROWS, RUN_ROWS_MIN, Rows, rows_per_page
from dynamo_py.replica.store import OnCommit
from dynamo_py.replica.trees.hash_tree import FANOUT, LEAVES, digest_of
from dynamo_py.replica.trees.range_digests import (
    RANGES_MAX,
    KeysAfter,
    adjoined,
    differing_ranges,
    differing_spans,
    overlapping,
)
from dynamo_py.replica.trees.repair_plan import differing, newest_ms, plan_repair, reused_dots
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import HEAD
from dynamo_py.wire.levels import (
    LEVEL_WITH_MANY_PARTITIONS,
    LEVEL_WITH_RANGE_SUMS,
    LEVEL_WITH_SPANS,
)
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetRootSums,
    GetSpanSums,
    GetTree,
    LeafRow,
    Leaves,
    PartitionPlacement,
    RangeSum,
    RangeSums,
    Records,
    Roots,
    RootSums,
    SpanSums,
    TreeHashes,
)
from dynamo_py.wire.peer.replicas import (
    GetPage,
    Page,
    ReplicaAcks,
    ReplicaPut,
    ReplicaPuts,
)

ROOTS_MAX = 64
"""Maximum number of partitions in one `GetRoots`, which takes the peer at most a millisecond."""
ROOTS_PAUSES_S = (0.02, 0.05, 0.1)
"""Pauses between repeated requests for the roots of Merkle trees that are not built yet."""

LISTING_S = 60.0
"""Timeout for `GetLeaves` and `GetPage`. It is long because the peer's throttle paces these
reads."""
REMOTE_S = 600.0
"""Timeout for all requests to another region. On a slow link, a shorter timeout would discard the
same records again and again."""
SETTLE_S = 0.1
"""Time after which a write that was in flight has reached all responsive replicas."""
LARGE_SETTLE_S = 2.0
"""Replaces `SETTLE_S` for replicas that may contain large values."""
REMOTE_SETTLE_S = (0.1, 0.4, 1.5)
"""Successive pauses that replace `SETTLE_S` between regions, where a busy link delays writes for
longer. Waiting is cheaper than scanning both replicas for a write that is on its way."""
REMOTE_SETTLING_MAX = LEAVES // 8
"""Maximum number of differing leaves that writes in flight between regions may explain."""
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

_TREE_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 1.0, 1.0)
"""Pauses between retries of a `GetTree` request while the peer is building its tree."""

T = TypeVar("T")

log = get_logger(__name__)


class Puller(Protocol):
    """Sets the pace of an exchange with another region, and stores the records that it fetches."""

    @property
    def rows_max(self) -> int:
        """Maximum number of records to request in one message."""

    def on_fetched(self, took_s: float) -> None:
        """Report how long the exchange has waited for one message with records."""

    def store(self, puts: Sequence[ReplicaPut], on_commit: OnCommit) -> None:
        """Merge records into this node's replica, like `Replica.merge`."""


class RootComparison(msgspec.Struct):
    """Partitions, grouped by the result of comparing two nodes' Merkle tree roots."""

    equal: list[int] = msgspec.field(default_factory=list)
    differing: list[int] = msgspec.field(default_factory=list)
    bootstrapping: list[int] = msgspec.field(default_factory=list)
    """Partitions whose roots differ and whose replica on the peer is still bootstrapping."""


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
        self.run_turn = trio.Lock()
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
        """Compare the Merkle tree roots of ``partitions`` on this node and on ``peer``.

        If either tree of a partition is not built yet, the request is retried a few times. If a
        root is still unknown after that, the partition counts as differing. Raises the same errors
        as `exchange`.
        """
        found = RootComparison(await self._in_equal_blocks(peer, partitions))
        equal = set(found.equal)
        unknown = [partition for partition in partitions if partition not in equal]
        for pause_s in (0.0, *ROOTS_PAUSES_S):
            await trio.sleep(pause_s)
            asked, unknown = unknown, []
            for first in range(0, len(asked), ROOTS_MAX):
                unknown += await self._ask_roots(peer, asked[first : first + ROOTS_MAX], found)
            if not unknown:
                break
        found.differing += unknown
        return found

    async def _in_equal_blocks(self, peer: bytes, partitions: Sequence[int]) -> list[int]:
        """Return the partitions that are found equal without comparing each of their roots."""
        view = self._context.view()
        seen = view.nodes.get(peer)
        has_root_sums = seen is not None and seen.is_known_to_support(LEVEL_WITH_MANY_PARTITIONS)
        if len(partitions) <= ROOTS_MAX or not has_root_sums:
            return []

        async def ask_sums(asked: GetRootSums) -> RootSums:
            await self._context.throttle.permit()
            return await ask(self._context.peers, self._context.view(), peer, asked)

        trees = self._tree_builder.trees
        return await equal_partitions(partitions, view.placement_of(peer), trees, ask_sums)

    async def _ask_roots(
        self, peer: bytes, partitions: Sequence[int], found: RootComparison
    ) -> list[int]:
        """Add each partition to ``found``. Return the partitions for which a root is unknown."""
        view = self._context.view()
        await self._context.throttle.permit()
        digest = view.placement_of(peer).digest
        asked = GetRoots([PartitionPlacement(p, digest(p)) for p in partitions])
        roots = await ask(self._context.peers, view, peer, asked)
        unknown = []
        for index, (partition, theirs) in enumerate(zip(partitions, roots.roots, strict=False)):
            tree = self._tree_builder.trees.tree(partition)
            if tree is not None and theirs == tree.root():
                found.equal.append(partition)
            elif index in roots.bootstrapping:
                found.bootstrapping.append(partition)
            elif tree is None or theirs is None:
                unknown.append(partition)
            else:
                found.differing.append(partition)
        return unknown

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
        await self._context.replica.gate.enter(partition)
        try:
            with self._context.peers.in_flight.work_on(partition):
                await (exchange.run() if keys is None else exchange.fetch(keys))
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

    def __post_init__(self) -> None:
        # A replica that only pushes is about to be removed, so writes in flight will not reach it.
        self._is_settling = self._is_fetching and not self._is_urgent
        self._replica = self._context.replica
        self._view = self._context.view()
        # A former primary needs no records, and a node of another region pulls them itself.
        self._is_pushing = self._repairs_former or self._view.is_primary(
            self._partition, self._peer
        )
        self._placement_digest = self._view.placement_of(self._peer).digest(self._partition)

    async def run(self) -> None:
        """Compare the two replicas, and repair the differences."""
        trees = self._tree_builder.trees
        await self._tree_builder.wait_built(self._partition)
        records = trees.size(self._partition)[0]
        if not self._is_fetching and records <= SMALL_RECORDS:
            # A replica that only pushes has usually missed writes, so the roots would differ
            # anyway.
            if records:
                await self._repair_leaves([])
            return
        roots = await self._roots()
        if roots[0] != roots[1]:
            records, size_bytes = trees.size(self._partition)
            if not records and self._is_fetching:
                await self._copy_pages(b"")
            elif records <= SMALL_RECORDS:
                if not (self._is_settling and await self._becomes_equal(size_bytes)):
                    await self._repair_leaves([])
            else:
                inner = await self._differing_children(0, [0])
                if inner:
                    await self._repair_below(inner, roots)

    async def _becomes_equal(self, size_bytes: int) -> bool:
        """Wait for writes in flight, and return whether the replicas are then known to be equal.

        The roots are compared again only if the replica may contain a large value. Reading such a
        replica blocks both nodes' event loops for tenths of a second, so it is worth avoiding.
        """
        await trio.sleep(SETTLE_S)
        if size_bytes < LARGE_VALUE_BYTES:
            return False
        await trio.sleep(LARGE_SETTLE_S - SETTLE_S)
        mine, theirs = await self._roots()
        return mine == theirs

    # --- finding the leaves that differ ---------------------------------------------------------

    async def _roots(self) -> tuple[int, int | None]:
        """Return the roots of this node's tree and the peer's tree, read at about the same time."""
        await self._tree_builder.wait_built(self._partition)
        asked = GetRoots([PartitionPlacement(self._partition, self._placement_digest)])
        reply = await self._ask(asked, Roots)
        tree = await self._tree_builder.wait_built(self._partition)
        return tree.root(), reply.roots[0] if reply.roots else None

    async def _repair_below(self, inner: list[int], roots: tuple[int, int | None]) -> None:
        """Repair the leaves that differ below these inner nodes."""
        leaves = await self._differing_children(1, inner)
        is_few = len(leaves) <= (REMOTE_SETTLING_MAX if self._puller else FANOUT)
        if leaves and is_few and self._is_settling:
            leaves = await self._still_differing(leaves, roots)
        if not leaves:
            return
        ranges = await self._differing_ranges()
        if len(ranges) > (len(leaves) if is_few else 1) and self._is_settling:
            await trio.sleep(SETTLE_S)
            if await self._roots() != roots:  # See `_still_differing`.
                ranges = overlapping(ranges, await self._differing_ranges())
        for start, end in adjoined(ranges):
            # A long list of leaves would take more bytes than the digests that it saves.
            await self._repair_leaves(leaves if len(leaves) <= LEAVES // 2 else [], start, end)

    async def _differing_children(self, level: int, indices: list[int]) -> list[int]:
        """Return the children of the nodes ``indices`` on ``level`` that differ in the trees."""
        message = GetTree(self._partition, self._placement_digest, level, indices)

        async def ask_hashes() -> list[int]:
            return (await self._ask(message, TreeHashes)).hashes

        theirs = await self._retry_until_built(ask_hashes)
        tree = await self._tree_builder.wait_built(self._partition)
        mine = [hash_ for index in indices for hash_ in tree.children(level, index)]
        found = differing(mine, theirs)
        return [indices[at // FANOUT] * FANOUT + at % FANOUT for at in found]

    async def _retry_until_built(self, ask_tree: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """Retry ``ask_tree`` while it returns nothing because the peer is building its tree."""
        for pause_s in (*_TREE_PAUSES_S, 0.0):
            found = await ask_tree()
            if found:
                return found
            await trio.sleep(pause_s)
        raise NodeUnavailable(
            f"{self._peer_name} has not built its hash tree of partition {self._partition} yet"
        )

    async def _still_differing(self, leaves: list[int], roots: tuple[int, int | None]) -> list[int]:
        """Return the leaves that still differ after the writes in flight have arrived."""
        for pause_s in REMOTE_SETTLE_S if self._puller else (SETTLE_S,):
            await trio.sleep(pause_s)
            before, roots = roots, await self._roots()
            if roots == before:
                continue
            inner = sorted({leaf // FANOUT for leaf in leaves})
            again = set(await self._differing_children(1, inner))
            if not (leaves := [leaf for leaf in leaves if leaf in again]):
                break
        return leaves

    # --- finding the key ranges that differ -----------------------------------------------------

    async def _differing_ranges(self) -> list[KeysAfter]:
        """Return sorted key ranges that contain all differences."""
        if self._is_peer_known_to_support(LEVEL_WITH_SPANS):
            return await self._narrowed((b"", None))
        if self._is_peer_known_to_support(LEVEL_WITH_RANGE_SUMS):
            return await self._differing_among_all()
        return [(b"", None)]

    async def _narrowed(self, span: KeysAfter) -> list[KeysAfter]:
        """Return the narrowest parts of a differing span that both replicas can compare."""
        builder = self._tree_builder
        bounds = (await builder.wait_ranges(self._partition)).divide(span)
        if bounds == list(span):
            return [span]

        async def ask_digests() -> list[int | None]:
            message = GetSpanSums(self._partition, self._placement_digest, bounds)
            return (await self._ask(message, SpanSums)).digests

        theirs = await self._retry_until_built(ask_digests)
        if len(theirs) != len(bounds):
            raise ProtocolError(f"expected {len(bounds)} digests, received {len(theirs)}")
        mine = (await builder.wait_ranges(self._partition)).digests_until(bounds)
        parts = differing_spans(bounds, mine, theirs)
        if parts == [span]:
            return parts
        return [each for part in parts for each in await self._narrowed(part)]

    async def _differing_among_all(self) -> list[KeysAfter]:
        """Compare the digests of all ranges, with a peer of release 0.3 or 0.4."""
        found = []
        start: bytes | None = b""
        while start is not None:
            message = GetRangeSums(self._partition, self._placement_digest, start)

            async def ask_ranges(message: GetRangeSums = message) -> list[RangeSum]:
                return (await self._ask(message, RangeSums)).ranges

            theirs = await self._retry_until_built(ask_ranges)
            mine = await self._tree_builder.wait_ranges(self._partition)
            differing, start = differing_ranges(mine.page(start, RANGES_MAX), theirs, start)
            found += differing
        return found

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
            if not held and end is None and not self._is_fetching:
                return
            if not held and end is last is None and len(among) > LEAVES // 2:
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
        unknown_there = [held[index][0] for index in theirs.unknown if index < len(held)]
        if theirs.reached is not None:
            if theirs.reached <= start:
                raise NodeUnavailable(
                    f"no progress while listing leaves: partition {self._partition}, "
                    f"node {self._peer_name}"
                )
            unknown_there = [key for key in unknown_there if key <= theirs.reached]
        rows, reached = theirs.rows, end if theirs.reached is None else theirs.reached
        own = {key for key, _ in held if reached is None or key <= reached}
        is_sparse = len(rows) >= max(RUN_ROWS_MIN, SPARSE_FACTOR * len(own))
        if is_sparse and self._is_fetching and not leaves:
            # This replica has little more than the latest writes, as after the loss of its disk.
            if len(held) < len(rows):  # Receiving all of those again costs less than more listings.
                own, reached = {key for key, _ in held}, end
            equal = await self._copy_pages(start, last if reached is None else reached, own)
            rows, unknown_there = [], sorted(own - equal)
        await self._repair(rows, unknown_there if self._is_pushing else [])
        is_emptied = not theirs.rows and len(theirs.unknown) == KNOWN_MAX
        if is_emptied and reached and self._is_fetching and not (self._is_pushing or self._puller):
            return await self._skip_deleted(reached, last)
        return reached

    async def _skip_deleted(self, start: bytes, last: bytes | None) -> bytes | None:
        """Fetch the next record of a former primary that is deleting its copy, and resume there."""
        page = await self._receive(await self._ask_page(start, last, 1), Page)
        await self._merge(page.rows, commits := Commits())
        await commits.wait()
        return page.next_start

    # --- repairing ------------------------------------------------------------------------------

    async def _repair(self, rows: list[LeafRow], unknown_there: list[bytes]) -> None:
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
        while keys:
            reply = await self._ask(
                GetRecords(self._partition, self._placement_digest, keys[: self._rows_max]), Records
            )
            if not 0 < reply.answered <= len(keys):
                raise NodeUnavailable(
                    f"{self._peer_name} answered for {reply.answered} of {len(keys)} records"
                )
            self.outcome.failed += len(reply.damaged)
            commits = Commits()
            await self._merge(reply.rows, commits)
            await commits.wait()
            keys = keys[reply.answered :]

    async def _copy_pages(
        self, start: bytes | None, last: bytes | None = None, held: Set[bytes] = frozenset()
    ) -> set[bytes]:
        """Copy the peer's records after ``start`` and up to ``last``, of which this node has few.

        Return the keys in ``held`` whose records are now equal on both nodes. The next page
        is in transit while one page is being stored.
        """
        commits, limit, equal = Commits(), PAGE_ROWS, set[bytes]()
        ahead: AwaitedReply | None = None
        while start is not None:
            page = await self._receive(ahead or await self._ask_page(start, last, limit), Page)
            # A short page has large rows, and holding several such pages would use much memory.
            is_full = len(page.rows) >= min(limit, PAGE_ROWS)
            start, ahead, limit = page.next_start, None, rows_per_page(page.rows)
            if start is not None and is_full:
                ahead = await self._ask_page(start, last, limit)
            self.outcome.differences += len(page.rows)
            before, commits = commits, Commits()
            await self._merge(await self._store_runs(page.rows, commits), commits)
            await before.wait()
            if ahead is None:
                await commits.wait()
            for key, record in page.rows if held else ():
                if key in held and self._readable_record(key) == record:
                    equal.add(key)
        return equal

    async def _ask_page(self, start: bytes, last: bytes | None, limit: int) -> AwaitedReply:
        placement = self._partition, self._placement_digest
        await self._wait_permit()
        limit, high = self._rows_max if self._puller else limit, last + b"\0" if last else b""
        asked = GetPage(*placement, b"", start, limit, False, not self._is_urgent, high=high)
        return self._send(asked, LISTING_S)

    async def _store_runs(self, rows: Rows, commits: Commits) -> Rows:
        """Like `_store_run`, but in two halves if clients' writes would wait too long otherwise."""
        if len(rows) <= BUSY_RUN_ROWS or self._context.throttle.rate == math.inf:
            return await self._store_run(rows, commits)
        halves = rows[: len(rows) // 2], rows[len(rows) // 2 :]
        return [row for half in halves for row in await self._store_run(half, commits)]

    async def _store_run(self, rows: Rows, commits: Commits) -> Rows:
        """Store the new, suitable records among ``rows`` as a run, and return the other rows."""
        async with self._anti_entropy.run_turn:
            run, rest = self._replica.new_run(self._partition, rows)
            if run is None:
                return rest
            if self._puller:  # It may wait for other nodes, so it must not keep the turn.
                puts = self._puts(zip(run.keys, run.records, strict=True))
                self._puller.store(puts, commits.add())
            else:
                self._replica.add_run(run, commits.add())
                await commits.wait()
        self._check_overdue(run.records[:: 1 + len(run.records) // OVERDUE_SAMPLE])
        self.outcome.fetched += len(run.keys)
        return rest

    async def _merge(self, rows: Iterable[tuple[bytes, bytes]], commits: Commits) -> None:
        """Merge records into this node's replica. Use ``commits`` to wait for their commit."""
        store = self._puller.store if self._puller else self._replica.merge
        for number, chunk in enumerate(_chunks(dict(rows).items())):
            if number:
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
        """Log and count dots that have different values in the local record and ``theirs``."""
        mine = self._readable_record(key)
        if mine is not None and mine != theirs:
            dots = len(reused_dots(decode_record(mine), decode_record(theirs)))
            if dots:
                self._anti_entropy.reused_dots += dots
                log.error(
                    "one dot has two values", partition=self._partition, key=key.hex(), dots=dots
                )

    def _check_overdue(self, records: Iterable[bytes]) -> None:
        now_ms = self._context.clock.wall_ms()
        ages_ms = (now_ms - newest_ms(decode_record(encoded)) for encoded in records)
        # If a wrong clock has dated a record in the future, its real age is unknown.
        self.outcome.is_overdue = self.outcome.is_overdue or not all(
            -AHEAD_MS_MAX <= age_ms <= SETTLED_MS for age_ms in ages_ms
        )

    async def _push(self, keys: Sequence[bytes]) -> None:
        """Send this node's records to the peer, and wait until it commits or rejects each."""
        await self._wait_permit()
        await self._replica.prefetch.records([(self._partition, key) for key in keys])
        replies = []
        for key in keys:
            encoded = self._readable_record(key)
            if encoded is None:
                continue
            self._check_overdue([encoded])
            replies.append(self._send(ReplicaPuts(self._puts([(key, encoded)])), ANSWER_S))
        for reply in replies:
            try:
                await self._receive(reply, ReplicaAcks)
                self.outcome.pushed += 1
            except StorageError:
                # The peer's disk may be full. The records fetched from it are still committed here.
                self.outcome.failed += 1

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

    def _is_peer_known_to_support(self, level: int) -> bool:
        peer = self._view.nodes.get(self._peer)
        return peer is not None and peer.is_known_to_support(level)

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
