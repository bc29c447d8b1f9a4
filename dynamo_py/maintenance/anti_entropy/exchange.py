"""Compares this node's copy of a partition with another node's, and repairs both.

The node that starts an exchange does all the work; its peer only answers:

    1. roots         equal: the copies are equal, and the exchange ends
    2. inner hashes  then the leaves below those that differ
    3. leaves again  after `SETTLE_S`, if a root changed meanwhile: a write in flight makes two
                     copies differ for a moment
    4. digests       of this node's records in the leaves that differ, a range of keys at a time;
                     the peer lists its records that have none of these digests
    5. records       fetched where this node is behind, pushed where the peer is

So the bytes sent grow with the difference, not with the partition (docs/design/anti-entropy.md).
Large copies compare digests of ranges of keys in place of leaves, so that neither is read whole
(`dynamo_py.replica.trees.range_digests`). A copy without records reads the peer's page by page
instead of steps 2 to 5. `dynamo_py.replica.trees.repair_plan` decides which record goes where.
(DeCandia et al. 2007, section 4.7)

When `AntiEntropy.exchange` returns, every fetched record is committed here, and every pushed one
there, except those that it counts as failed. When it raises, any part of this may have happened,
and the exchange can simply be repeated.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec
import trio

from dynamo_py.causality import decode_record
from dynamo_py.causality.hlc import AHEAD_MS_MAX
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import Damaged, NodeUnavailable, StorageError
from dynamo_py.maintenance.anti_entropy.leaf_reader import LeafRange, read_leaves
from dynamo_py.maintenance.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.maintenance.peer_calls import ANSWER_S, M, ask, send, wait_reply
from dynamo_py.maintenance.throttle import Throttle
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.commits import Commits
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.trees.hash_tree import FANOUT, LEAVES, digest_of
from dynamo_py.replica.trees.range_digests import (
    LARGE_COPY_KEYS,
    RANGES_MAX,
    KeysAfter,
    adjoined,
    differing_ranges,
)
from dynamo_py.replica.trees.repair_plan import differing, newest_ms, plan_repair, reused_dots
from dynamo_py.runtime.environment import Clock
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import HEAD
from dynamo_py.wire.levels import LEVEL_WITH_RANGE_SUMS, UNKNOWN_LEVEL
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetTree,
    LeafRow,
    Leaves,
    PartitionPlacement,
    RangeSum,
    RangeSums,
    Records,
    Roots,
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
"""Partitions in one `GetRoots`: at worst a millisecond's work for the peer."""
ROOTS_PAUSES_S = (0.02, 0.05, 0.1)
"""Pauses before roots of trees that are not built yet are asked for again."""

LISTING_S = 60.0
"""Timeout of a `GetLeaves` or `GetPage`: the peer reads for it at its own background pace."""
SETTLE_S = 0.1
"""By then a write that was in flight is on all replicas that answer."""
LARGE_SETTLE_S = 2.0
"""The same where the copies have large values."""
SETTLED_MS = 5000
"""A record older than this that still differs is overdue: its write is not in flight any more."""
KNOWN_MAX = 4096
"""Digests in one `GetLeaves`: 36 KiB."""
FETCH_KEYS_MAX = 200
"""Keys in one `GetRecords`."""
PUSHES_MAX = 32
"""Records in flight to the peer at once."""
PAGE_ROWS = 500
"""Rows in one `GetPage`: half a millisecond of the peer's time."""
MERGES_MAX = 125
MERGED_BYTES_MAX = 1024 * 1024
"""Records merged with one permit, and about how many bytes of them: a millisecond or two."""

SMALL_RECORDS = 256
"""A copy with at most this many records skips steps 2 and 3: all its digests take 2 KiB."""

_TREE_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 1.0, 1.0)
"""Pauses before a `GetTree` is repeated, while the peer builds its tree."""

T = TypeVar("T")

log = get_logger(__name__)


class RootComparison(msgspec.Struct):
    """Partitions by how the roots of two nodes' hash trees compared."""

    equal: list[int] = msgspec.field(default_factory=list)
    differing: list[int] = msgspec.field(default_factory=list)
    bootstrapping: list[int] = msgspec.field(default_factory=list)
    """The roots differ, and the peer is still bootstrapping its copy."""


class ExchangeOutcome(msgspec.Struct):
    """What one exchange found and repaired."""

    differences: int = 0
    """Keys that differed."""
    is_overdue: bool = False
    """Whether the newest write of one of them is more than `SETTLED_MS` old."""
    fetched: int = 0
    pushed: int = 0
    failed: int = 0
    """Records that the peer could not store, or could not read."""
    bytes: int = 0
    """The size of all frames that were sent and received."""

    @property
    def is_in_sync(self) -> bool:
        """Whether nothing differed except records that were written just now."""
        return not self.is_overdue and not self.failed


class AntiEntropy:
    """Compares copies with other nodes', repairs what differs, and counts the work."""

    def __init__(
        self,
        replica: Replica,
        tree_builder: TreeBuilder,
        peers: PeerAsking,
        view: Callable[[], ClusterView],
        throttle: Throttle,
        *,
        clock: Clock,
    ) -> None:
        self.replica = replica
        self.tree_builder = tree_builder
        self.peers = peers
        self.view = view
        self.throttle = throttle
        self.clock = clock
        self._exchanges = 0
        self._bytes = 0
        self.fetched = 0
        """Records fetched by exchanges that have ended."""
        self.pushed = 0
        self.reused_dots = 0
        """Dots found with two different values. Above 0 a disk or a program has failed."""

    async def compare_roots(self, peer: bytes, partitions: Sequence[int]) -> RootComparison:
        """Compare the hash trees' roots of many partitions. Raises as `exchange` does.

        Asks again, a few times, where one of the two trees is not built yet; a partition whose
        roots are still unknown then counts as differing.
        """
        found = RootComparison()
        unknown = list(partitions)
        for pause_s in (0.0, *ROOTS_PAUSES_S):
            await trio.sleep(pause_s)
            asked, unknown = unknown, []
            for first in range(0, len(asked), ROOTS_MAX):
                unknown += await self._ask_roots(peer, asked[first : first + ROOTS_MAX], found)
            if not unknown:
                break
        found.differing += unknown
        return found

    async def _ask_roots(
        self, peer: bytes, partitions: Sequence[int], found: RootComparison
    ) -> list[int]:
        """Add each partition to ``found``; return those of which a root is not known."""
        view = self.view()
        await self.throttle.permit()
        asked = GetRoots([PartitionPlacement(p, view.placement.digest(p)) for p in partitions])
        roots = await ask(self.peers, view, peer, asked)
        unknown = []
        for index, (partition, theirs) in enumerate(zip(partitions, roots.roots, strict=False)):
            tree = self.tree_builder.trees.tree(partition)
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
    ) -> ExchangeOutcome:
        """Compare this node's copy of ``partition`` with the one of ``peer``, and repair both.

        With ``is_fetching`` False only the peer's copy is repaired. An urgent exchange, for which
        writes wait, neither waits for writes in flight nor asks the throttle.
        Raises `NodeUnavailable` if the peer does not answer or the ring is changing, and what the
        store raises.
        """
        one = _Exchange(self, partition, peer, is_fetching, is_urgent)
        try:
            with self.peers.in_flight.work_on(partition):
                await one.run()
        finally:
            self._exchanges += 1
            self.fetched += one.outcome.fetched
            self.pushed += one.outcome.pushed
        return one.outcome

    def count_bytes(self, outcome: ExchangeOutcome, frame: Message) -> None:
        """Count a frame when it is sent or received, since the exchange may never end."""
        size = HEAD.size + len(encode_body(frame)[1])
        outcome.bytes += size
        self._bytes += size

    def metrics(self) -> dict[str, int]:
        """The metrics by name."""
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
    _partition: int
    _peer: bytes
    _is_fetching: bool
    _is_urgent: bool
    outcome: ExchangeOutcome = field(default_factory=ExchangeOutcome)

    def __post_init__(self) -> None:
        # A copy that only pushes is about to be removed: writes in flight do not come to it.
        self._is_settling = self._is_fetching and not self._is_urgent
        self._replica = self._anti_entropy.replica
        self._view = self._anti_entropy.view()
        self._placement_digest = self._view.placement.digest(self._partition)

    async def run(self) -> None:
        """Compare and repair."""
        trees = self._anti_entropy.tree_builder.trees
        await self._anti_entropy.tree_builder.wait_built(self._partition)
        records = trees.size(self._partition)[0]
        if not self._is_fetching and records <= SMALL_RECORDS:
            # Such a copy has missed writes, as a rule, so its root would differ.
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
            elif records >= LARGE_COPY_KEYS and self._peer_level >= LEVEL_WITH_RANGE_SUMS:
                await self._repair_ranges(roots)
            else:
                inner = await self._differing_children(0, [0])
                if inner:
                    await self._repair_below(inner, roots)
        if trees.has_damage(self._partition) and self.outcome.fetched:
            trees.mark_dirty(self._partition)  # A fetched record may have replaced the damaged one.

    async def _becomes_equal(self, size_bytes: int) -> bool:
        """Wait for writes in flight; returns whether the copies are known to be equal then.

        The roots are compared again only where there may be a large value: to read the copies then
        holds up both event loops for tenths of a second.
        """
        await trio.sleep(SETTLE_S)
        if size_bytes < LARGE_VALUE_BYTES:
            return False
        await trio.sleep(LARGE_SETTLE_S - SETTLE_S)
        mine, theirs = await self._roots()
        return mine == theirs

    # --- finding the leaves that differ ---------------------------------------------------------

    async def _roots(self) -> tuple[int, int | None]:
        """The roots of this node's tree and of the peer's, read at about the same time."""
        await self._anti_entropy.tree_builder.wait_built(self._partition)
        asked = GetRoots([PartitionPlacement(self._partition, self._placement_digest)])
        reply = await self._ask(asked, Roots)
        tree = await self._anti_entropy.tree_builder.wait_built(self._partition)
        return tree.root(), reply.roots[0] if reply.roots else None

    async def _repair_below(self, inner: list[int], roots: tuple[int, int | None]) -> None:
        """Repair the leaves that differ below these inner nodes."""
        leaves = await self._differing_children(1, inner)
        if leaves and len(leaves) <= FANOUT and self._is_settling:
            leaves = await self._settled(leaves, roots)
        if leaves:
            await self._repair_leaves(leaves)

    async def _differing_children(self, level: int, indices: list[int]) -> list[int]:
        """The children that differ, of these nodes on ``level`` of the two trees."""
        message = GetTree(self._partition, self._placement_digest, level, indices)

        async def ask_hashes() -> list[int]:
            return (await self._ask(message, TreeHashes)).hashes

        theirs = await self._once_built(ask_hashes)
        tree = await self._anti_entropy.tree_builder.wait_built(self._partition)
        mine = [hash_ for index in indices for hash_ in tree.children(level, index)]
        found = differing(mine, theirs)
        return [indices[at // FANOUT] * FANOUT + at % FANOUT for at in found]

    async def _once_built(self, ask_tree: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """What the peer says of its tree: nothing while that is built, so it is asked again."""
        for pause_s in (*_TREE_PAUSES_S, 0.0):
            found = await ask_tree()
            if found:
                return found
            await trio.sleep(pause_s)
        raise NodeUnavailable(
            f"{self._peer_name} has not built its hash tree of partition {self._partition} yet"
        )

    async def _settled(self, leaves: list[int], roots: tuple[int, int | None]) -> list[int]:
        """Those of ``leaves`` that still differ once writes in flight have arrived."""
        await trio.sleep(SETTLE_S)
        if await self._roots() == roots:
            return leaves
        inner = sorted({leaf // FANOUT for leaf in leaves})
        again = await self._differing_children(1, inner)
        return [leaf for leaf in leaves if leaf in again]

    async def _repair_ranges(self, roots: tuple[int, int | None]) -> None:
        """Repair the ranges of keys that differ, each on its own: no copy is read whole."""
        ranges = await self._differing_ranges()
        if ranges and self._is_settling:
            await trio.sleep(SETTLE_S)
            if await self._roots() != roots:  # As in `_settled`.
                again = await self._differing_ranges()
                ranges = [each for each in ranges if each in again]
        for start, end in adjoined(ranges):
            await self._repair_leaves([], start, end)

    async def _differing_ranges(self) -> list[KeysAfter]:
        found = []
        start: bytes | None = b""
        while start is not None:
            message = GetRangeSums(self._partition, self._placement_digest, start)

            async def ask_ranges(message: GetRangeSums = message) -> list[RangeSum]:
                return (await self._ask(message, RangeSums)).ranges

            theirs = await self._once_built(ask_ranges)
            await self._anti_entropy.tree_builder.wait_built(self._partition)
            mine = self._anti_entropy.tree_builder.trees.ranges(self._partition, start, RANGES_MAX)
            differing, start = differing_ranges(mine, theirs, start)
            found += differing
        return found

    # --- finding the records that differ --------------------------------------------------------

    async def _repair_leaves(
        self, leaves: list[int], start: bytes | None = b"", last: bytes | None = None
    ) -> None:
        """Repair the records that differ in these leaves, or in all (``[]``), range by range.

        Only those of keys after ``start`` up to ``last``; None: up to the end.
        """
        among = frozenset(leaves) or range(LEAVES)
        while start is not None:
            held, end = await self._held(among, start, last)
            if not held and end is None and not self._is_fetching:
                return
            if not held and end is last is None and len(among) > LEAVES // 2:
                await self._copy_pages(start)
                return
            start = await self._repair_range(leaves, held, start, end, last)

    async def _held(
        self, leaves: Container[int], start: bytes, last: bytes | None
    ) -> tuple[list[tuple[bytes, int]], bytes | None]:
        """Keys and digests of this node's next records, and the last key read (None: all)."""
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
        """Repair the keys after ``start``; return where the next range starts (None: nowhere).

        ``end`` is the last key that was read here; None: all were, up to ``last``.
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
        await self._repair(theirs.rows, unknown_there)
        return end if theirs.reached is None else theirs.reached

    # --- repairing ------------------------------------------------------------------------------

    async def _repair(self, rows: list[LeafRow], unknown_there: list[bytes]) -> None:
        plan = plan_repair(rows, unknown_there, self._readable_copy)
        self.outcome.differences += plan.keys
        fetch = plan.fetch if self._is_fetching else ()
        for first in range(0, len(fetch), FETCH_KEYS_MAX):
            await self._fetch(list(fetch[first : first + FETCH_KEYS_MAX]))
        if not self._view.is_primary(self._partition, self._peer):
            return  # A former primary, which this node bootstraps from: it needs no records.
        for first in range(0, len(plan.push), PUSHES_MAX):
            await self._push(plan.push[first : first + PUSHES_MAX])

    def _readable_copy(self, key: bytes) -> bytes | None:
        """This node's record; None also where it is damaged, so that the peer's replaces it."""
        try:
            return self._replica.get(self._partition, key)
        except Damaged:
            return None

    async def _fetch(self, keys: list[bytes]) -> None:
        while keys:
            reply = await self._ask(
                GetRecords(self._partition, self._placement_digest, keys), Records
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

    async def _copy_pages(self, start: bytes | None) -> None:
        """Copy all of the peer's records after ``start``: this node holds none there.

        While one page is merged the next one is on its way, and the one before is being committed.
        """
        commits = Commits()
        ahead: AwaitedReply | None = None
        while start is not None:
            page = await self._receive(ahead or await self._ask_page(start), Page)
            start, ahead = page.next_start, None
            # A page with fewer rows has large ones: several of those would take much memory.
            if start is not None and len(page.rows) == PAGE_ROWS:
                ahead = await self._ask_page(start)
            self.outcome.differences += len(page.rows)
            before, commits = commits, Commits()
            await self._merge(page.rows, commits)
            await before.wait()
            if ahead is None:
                await commits.wait()

    async def _ask_page(self, start: bytes) -> AwaitedReply:
        place = self._partition, self._placement_digest
        await self._wait_permit()
        asked = GetPage(*place, b"", start, PAGE_ROWS, False, not self._is_urgent)
        return self._send(asked, LISTING_S)

    async def _merge(self, rows: Iterable[tuple[bytes, bytes]], commits: Commits) -> None:
        """Merge records into this node's copy; ``commits`` waits until they are committed."""
        for number, portion in enumerate(_portions(dict(rows).items())):
            if number:
                await self._wait_permit()
            held = self._replica.stored_among(self._partition, [key for key, _ in portion])
            for key, encoded in portion:
                if key in held:
                    self._report_reused_dots(key, encoded)
                self._note_age(encoded)
            self._replica.merge([self._put(*row) for row in portion], commits.add())
            self.outcome.fetched += len(portion)

    def _report_reused_dots(self, key: bytes, theirs: bytes) -> None:
        """Log and count dots under which the two records hold different values."""
        mine = self._readable_copy(key)
        if mine is not None and mine != theirs:
            dots = len(reused_dots(decode_record(mine), decode_record(theirs)))
            if dots:
                self._anti_entropy.reused_dots += dots
                log.error(
                    "one dot has two values", partition=self._partition, key=key.hex(), dots=dots
                )

    def _note_age(self, encoded: bytes) -> None:
        if not self.outcome.is_overdue:
            age_ms = self._anti_entropy.clock.wall_ms() - newest_ms(decode_record(encoded))
            # One that a clock dated in the future may be of any age.
            self.outcome.is_overdue = not -AHEAD_MS_MAX <= age_ms <= SETTLED_MS

    async def _push(self, keys: Sequence[bytes]) -> None:
        """Send this node's records, and wait until each is committed there or refused."""
        await self._wait_permit()
        replies = []
        for key in keys:
            encoded = self._readable_copy(key)
            if encoded is None:
                continue
            self._note_age(encoded)
            replies.append(self._send(ReplicaPuts([self._put(key, encoded)]), ANSWER_S))
        for reply in replies:
            try:
                await self._receive(reply, ReplicaAcks)
                self.outcome.pushed += 1
            except StorageError:
                # Its disk is full, for instance. What was fetched from it is committed here.
                self.outcome.failed += 1

    def _put(self, key: bytes, encoded: bytes) -> ReplicaPut:
        return ReplicaPut(self._partition, key, self._placement_digest, encoded, is_repair=True)

    # --- messages -------------------------------------------------------------------------------

    async def _wait_permit(self) -> None:
        """Wait until the next bounded piece of work may be done. A checkpoint."""
        if self._is_urgent:
            await trio.lowlevel.checkpoint()
        else:
            await self._anti_entropy.throttle.permit()

    async def _ask(self, message: Message, kind: type[M], *, wait_s: float = ANSWER_S) -> M:
        await self._wait_permit()
        return await self._receive(self._send(message, wait_s), kind)

    def _send(self, message: Message, wait_s: float) -> AwaitedReply:
        self._anti_entropy.count_bytes(self.outcome, message)
        return send(self._anti_entropy.peers, self._view, self._peer, message, wait_s=wait_s)

    async def _receive(self, reply: AwaitedReply, kind: type[M]) -> M:
        answer = await wait_reply(reply, kind)
        self._anti_entropy.count_bytes(self.outcome, answer)
        return answer

    @property
    def _peer_level(self) -> int:
        peer = self._view.nodes.get(self._peer)
        return UNKNOWN_LEVEL if peer is None else peer.level

    @property
    def _peer_name(self) -> str:
        return self._view.name_of(self._peer)


def _portions(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """The rows in portions that are merged with one permit each."""
    portion: list[tuple[bytes, bytes]] = []
    size_bytes = 0
    for row in rows:
        portion.append(row)
        size_bytes += len(row[1])
        if len(portion) == MERGES_MAX or size_bytes >= MERGED_BYTES_MAX:
            yield portion
            portion, size_bytes = [], 0
    if portion:
        yield portion
