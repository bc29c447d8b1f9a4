"""Finds the leaves and key ranges in which two replicas differ, by comparing only hashes.

These are steps 1 to 4 of an exchange (`dynamo_py.background.repair.anti_entropy.exchange`). A write
in flight makes two replicas differ for a moment. A comparison can therefore *settle*: it pauses,
compares again, and keeps only the differences that it has found both times.

Level 0 of a tree is its root, whose children are the *inner* nodes on level 1. Their children are
the leaves. A key range, or *span*, is a pair of the key after which it starts and its last key, so
``(b"", None)`` is the whole partition.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

import trio

from dynamo_py.background.peer_calls import M
from dynamo_py.background.repair.anti_entropy.tree_builder import TreeBuilder
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import NodeUnavailable, ProtocolError
from dynamo_py.storage.replica.trees.hash_tree import FANOUT, LEAVES
from dynamo_py.storage.replica.trees.range_digests import (
    RANGES_MAX,
    KeysAfter,
    adjoined,
    differing_ranges,
    differing_spans,
    overlapping,
)
from dynamo_py.storage.replica.trees.repair_plan import differing
from dynamo_py.wire.levels import LEVEL_WITH_RANGE_SUMS, LEVEL_WITH_SPANS
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.anti_entropy import (
    GetRangeSums,
    GetRoots,
    GetSpanSums,
    GetTree,
    PartitionPlacement,
    RangeSum,
    RangeSums,
    Roots,
    SpanSums,
    TreeHashes,
)

SETTLE_S = 0.1
"""Time after which a write that was in flight has reached all responsive replicas."""
LARGE_SETTLE_S = 2.0
"""Replaces `SETTLE_S` for replicas that may contain large values."""
REMOTE_SETTLE_S = (0.1, 0.4, 1.5)
"""Successive pauses that replace `SETTLE_S` between regions, where a busy link delays writes for
longer. Waiting is cheaper than scanning both replicas for a write that is on its way."""
REMOTE_SETTLING_MAX = LEAVES // 8
"""Maximum number of differing leaves that writes in flight between regions may explain."""
TREE_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 1.0, 1.0)
"""Pauses between retries of a request while the peer is building its tree."""


class AskPeer(Protocol):
    """Sends a request to the peer of an exchange."""

    async def __call__(self, message: Message, kind: type[M]) -> M:
        """Return the reply, which has the type ``kind``. Raises `DynamoError`."""
        ...


class RootPair(NamedTuple):
    """The roots of the two Merkle trees."""

    mine: int
    theirs: int | None
    """None if the peer has not built its tree yet."""


class TreeComparison:
    """Compares this node's Merkle tree of one partition with a peer's tree."""

    def __init__(
        self,
        tree_builder: TreeBuilder,
        view: ClusterView,
        partition: int,
        peer: bytes,
        *,
        ask: AskPeer,
        is_settling: bool,
        is_remote: bool,
    ) -> None:
        """``is_remote`` says whether the peer is in another region."""
        self._tree_builder = tree_builder
        self._view = view
        self._partition = partition
        self._peer = peer
        self._placement_digest = view.placement_of(peer).digest(partition)
        self._ask = ask
        self._is_settling = is_settling
        self._is_remote = is_remote

    async def roots(self) -> RootPair:
        """Return the roots of this node's tree and the peer's tree, read at about the same time."""
        await self._tree_builder.wait_built(self._partition)
        asked = GetRoots([PartitionPlacement(self._partition, self._placement_digest)])
        reply = await self._ask(asked, Roots)
        tree = await self._tree_builder.wait_built(self._partition)
        return RootPair(tree.root(), reply.roots[0] if reply.roots else None)

    async def becomes_equal(self, size_bytes: int) -> bool:
        """Wait for writes in flight, and return whether the replicas are then known to be equal.

        The roots are compared again only if the replica may contain a large value. Reading such a
        replica blocks both nodes' event loops for tenths of a second, so it is worth avoiding.
        """
        await trio.sleep(SETTLE_S)
        if size_bytes < LARGE_VALUE_BYTES:
            return False
        await trio.sleep(LARGE_SETTLE_S - SETTLE_S)
        roots = await self.roots()
        return roots.mine == roots.theirs

    async def differences(self, roots: RootPair) -> tuple[list[int], list[KeysAfter]]:
        """Return the leaves and the key ranges that differ below these different ``roots``."""
        inner = await self._differing_children(level=0, indices=[0])
        if not inner:
            return [], []
        leaves = await self._differing_children(level=1, indices=inner)
        # Writes in flight can explain only a few differences. Waiting does not help against more.
        has_few_leaves = len(leaves) <= (REMOTE_SETTLING_MAX if self._is_remote else FANOUT)
        if leaves and has_few_leaves and self._is_settling:
            leaves = await self._still_differing(leaves, roots)
        if not leaves:
            return [], []
        ranges = await self._differing_ranges()
        # New writes in flight may have added ranges, each of which would cost both nodes a scan. So
        # if there are more than expected, keep only those that differ again after a pause.
        expected_ranges = len(leaves) if has_few_leaves else 1
        if len(ranges) > expected_ranges and self._is_settling:
            await trio.sleep(SETTLE_S)
            if await self.roots() != roots:
                ranges = overlapping(ranges, await self._differing_ranges())
        return leaves, list(adjoined(ranges))

    # --- finding the leaves that differ ---------------------------------------------------------

    async def _differing_children(self, level: int, indices: list[int]) -> list[int]:
        """Return the children of the nodes ``indices`` on ``level`` that differ in the trees."""
        message = GetTree(self._partition, self._placement_digest, level, indices)

        async def ask_hashes() -> list[int]:
            return (await self._ask(message, TreeHashes)).hashes

        theirs = await self._retry_until_built(ask_hashes)
        tree = await self._tree_builder.wait_built(self._partition)
        mine = [hash_ for index in indices for hash_ in tree.children(level, index)]
        # Both lists have `FANOUT` hashes for each parent.
        positions = (divmod(at, FANOUT) for at in differing(mine, theirs))
        return [indices[parent] * FANOUT + child for parent, child in positions]

    async def _retry_until_built[T](self, ask_tree: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """Retry ``ask_tree`` while it returns nothing because the peer is building its tree."""
        # The final 0.0 adds one attempt after the last pause.
        for pause_s in (*TREE_PAUSES_S, 0.0):
            found = await ask_tree()
            if found:
                return found
            await trio.sleep(pause_s)
        name = self._view.name_of(self._peer)
        raise NodeUnavailable(
            f"{name} has not built its hash tree of partition {self._partition} yet"
        )

    async def _still_differing(self, leaves: list[int], roots: RootPair) -> list[int]:
        """Return the leaves that still differ after the writes in flight have arrived."""
        pauses_s = REMOTE_SETTLE_S if self._is_remote else (SETTLE_S,)
        for pause_s in pauses_s:
            await trio.sleep(pause_s)
            roots_before = roots
            roots = await self.roots()
            if roots == roots_before:
                continue  # Neither replica has changed, so the same leaves differ.
            inner = sorted({leaf // FANOUT for leaf in leaves})
            again = set(await self._differing_children(level=1, indices=inner))
            leaves = [leaf for leaf in leaves if leaf in again]
            if not leaves:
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
        """Return the narrowest parts of a differing span that both replicas can compare.

        Divide the span, compare the digests of its parts, and repeat that for each part that
        differs.
        """
        builder = self._tree_builder
        bounds = (await builder.wait_ranges(self._partition)).divide(span)
        if bounds == list(span):  # This node has no boundary within the span.
            return [span]

        async def ask_digests() -> list[int | None]:
            message = GetSpanSums(self._partition, self._placement_digest, bounds)
            return (await self._ask(message, SpanSums)).digests

        theirs = await self._retry_until_built(ask_digests)
        if len(theirs) != len(bounds):
            raise ProtocolError(f"expected {len(bounds)} digests, received {len(theirs)}")
        mine = (await builder.wait_ranges(self._partition)).digests_until(bounds)
        parts = differing_spans(bounds, mine, theirs)
        if parts == [span]:  # The digests have not narrowed the span, so stop here.
            return parts
        return [each for part in parts for each in await self._narrowed(part)]

    async def _differing_among_all(self) -> list[KeysAfter]:
        """Compare the digests of all ranges, with a peer of release 0.3 or 0.4."""
        found = []
        start: bytes | None = b""
        while start is not None:
            message = GetRangeSums(self._partition, self._placement_digest, start)

            # The default argument binds this iteration's message.
            async def ask_ranges(message: GetRangeSums = message) -> list[RangeSum]:
                return (await self._ask(message, RangeSums)).ranges

            theirs = await self._retry_until_built(ask_ranges)
            mine = await self._tree_builder.wait_ranges(self._partition)
            in_page, start = differing_ranges(mine.page(start, RANGES_MAX), theirs, start)
            found += in_page
        return found

    def _is_peer_known_to_support(self, level: int) -> bool:
        peer = self._view.nodes.get(self._peer)
        return peer is not None and peer.is_known_to_support(level)
