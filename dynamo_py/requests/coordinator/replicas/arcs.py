"""Collects the pages of an *arc*, a series of consecutive partitions, with one request per node.

1. Ask a quorum of the first partition. The replies show how far one page can reach, so that a scan
   of a large bucket involves no other nodes.
2. Ask the primaries of the partitions within that reach that still lack a quorum.
3. End the arc before the first partition without a quorum.

A *vote* is the reply of a primary that is in sync. Votes are counted for each partition, by the
rules for a single page (docs/design/scans.md). A set of partitions is an integer bitmap.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.hedging import Hedging
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.requests.coordinator.replicas.tallies import agreed_tallies
from dynamo_py.runtime.environment import Phases
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.storage.engine import SCAN_BYTES_MAX
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, in_at_least, lowest_of
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.replicas import ArcPages, Counting, GetArc, GetPage, Page, PageTally

VOTE_S = 0.25
"""How long to wait for another in-sync replica, once there are enough replies for a degraded
page."""
SHARE_FACTOR = 2
SPARE_ROWS = 4
"""A node may send `SHARE_FACTOR` times its even share of a page, plus `SPARE_ROWS`. The page ends
where the shortest reply ends, and keys are not spread quite evenly."""


class ArcReplies:
    """The replies of the nodes about one arc. Like a page, it must not be in a reference cycle."""

    def __init__(
        self,
        peers: Peers,
        view: ClusterView,
        first: GetPage,
        stop: int,
        required: int,
        *,
        asks_all: bool,
        hedging: Hedging,
        monotonic: Callable[[], float],
        phases: Phases,
    ) -> None:
        """The arc ends before ``stop``. Each partition needs ``required`` replicas in sync.

        ``asks_all`` means that the replies of all primaries that answer are needed, as for a cut.
        """
        self._asks_all = asks_all
        self._peers = peers
        self._view = view
        self._first = first
        self._stop = stop
        self._required = required
        self._hedging = hedging
        self._monotonic = monotonic
        self._phases = phases
        self._asked: set[bytes] = set()
        self._waiting: set[bytes] = set()
        self._changed = Signal()
        self._votes: dict[bytes, int] = {}
        """For each node that has replied, the partitions for which its reply counts."""
        self._pages: defaultdict[int, list[Page]] = defaultdict(list)
        self._counting: Counting | None = None
        self._tallies: list[tuple[int, dict[int, PageTally]]] = []
        """For each reply to a count, the partitions that it covers, and their tallies."""
        self.has_transactions = False

    async def collect(self, deadline: float) -> tuple[list[tuple[int, list[Page]]], int]:
        """Return the replicas' pages of each partition that has any, and the end of the arc."""
        view, route = self._view, self._view.route(self._first.partition)
        order = self._hedging.order(view, route, self._required, self._monotonic())
        wanted = len(order) if self._asks_all else self._required
        self._ask(order[:wanted], deadline)
        if self._waiting or self.lacking(wanted):  # This node's own reply may be enough.
            with trio.move_on_after(max(0.0, deadline - self._monotonic())):
                await self._complete(order, wanted, deadline)
        # Step 3: the arc ends before the first partition without a quorum.
        stop = lowest_of(self.lacking(self._required), self._stop)
        return [(at, list(self._pages[at])) for at in sorted(self._pages) if at < stop], stop

    async def count(self, counting: Counting, deadline: float) -> tuple[list[PageTally], int]:
        """Like `collect`, but return the tallies on which the replicas agree."""
        self._counting = counting
        _, stop = await self.collect(deadline)
        return agreed_tallies(self._tallies, stop)

    async def _complete(self, order: Iterable[bytes], wanted: int, deadline: float) -> None:
        """Wait for the first replies, and get ``wanted`` votes for the partitions in reach."""
        now_s = self._monotonic()
        hedge_s = self._hedging.page_wait_s(self._view, self._first.partition, now_s)
        with trio.move_on_after(min(hedge_s, max(0.0, deadline - now_s) / 2)):
            while self._waiting:
                await self._changed.wait()
        # Step 2: ask all primaries of the partitions that still have too few votes.
        lacking = self.lacking(wanted)
        if lacking:
            bitmaps = self._view.placement.bitmaps
            self._ask([node for node in bitmaps if bitmaps[node] & lacking], deadline)
        while self._is_open:
            with trio.move_on_after(VOTE_S):
                while self._is_open:
                    await self._changed.wait()
            if len(self._votes.keys() & order) >= self._required:
                break  # The first partition has enough replies for a degraded page.

    @property
    def _is_open(self) -> bool:
        """Whether to wait for more replies."""
        return bool(self._waiting and (self._asks_all or self.lacking(self._required)))

    def lacking(self, votes: int) -> int:
        """Return a bitmap of the arc's partitions that have fewer than ``votes`` votes."""
        arc = bitmap_of(range(self._first.partition, self._stop))
        return arc & ~in_at_least(votes, self._votes.values())

    def _ask(self, nodes: Iterable[bytes], deadline: float) -> None:
        """Ask the new ``nodes``. This node goes last, so the others read meanwhile."""
        view = self._view
        first, stop = self._first, self._stop
        arc = bitmap_of(range(first.partition, stop))
        new = [node for node in nodes if node not in self._asked and view.is_up(node)]
        self._asked.update(new)
        self._waiting.update(new)
        for node in sorted(new, key=view.me.__eq__):
            if node == view.me:
                self._phases.send_now()
            # Ask each node for rows in proportion to the part of the arc that it stores.
            own = view.placement.bitmap(node) & arc
            share = min(1.0, SHARE_FACTOR * own.bit_count() / (stop - first.partition))
            rows = min(first.limit, math.ceil(share * first.limit) + SPARE_ROWS)
            size_bytes = int(share * SCAN_BYTES_MAX)
            asked = GetArc(
                first, stop, view.placement.ring_digest, rows, size_bytes, self._counting
            )
            began = self._monotonic()
            self._hedging.latencies.sent(node, began)
            on_reply = partial(self._on_reply, node, began)
            self._peers.ask(view, node, asked, wait_s=max(0.0, deadline - began), on_reply=on_reply)

    def _on_reply(self, node: bytes, began: float, reply: Message | DynamoError) -> None:
        """Store a node's pages, and record the partitions for which its reply is a vote."""
        is_answered = not isinstance(reply, DynamoError)
        self._hedging.latencies.end(node, began, self._monotonic(), is_answered=is_answered)
        self._waiting.discard(node)
        self._changed.set()
        # Ignore an error, and a reply that does not cover even the first partition.
        if not isinstance(reply, ArcPages) or reply.stop <= self._first.partition:
            return
        placement, first = self._view.placement, self._first
        self._stop = min(self._stop, reply.stop)
        self.has_transactions |= reply.has_transactions
        # Use only the partitions of which both nodes agree that `node` is a primary. The reply
        # lists its placements only if the two rings differ.
        placed = placement.bitmap(node)
        if reply.placements is not None:
            placed &= bitmap_of(
                partition
                for partition, digest in reply.placements
                if partition < self._stop and digest == placement.digest(partition)
            )
        for partition, page in reply.pages:
            if placed >> partition & 1:
                self._pages[partition].append(page)
        if self._counting is not None:
            if reply.pages:  # The node runs an older release, although its level was unknown.
                self._stop = min(self._stop, reply.pages[0][0])
            own = {each.partition: each for each in reply.tallies if placed >> each.partition & 1}
            self._tallies.append((placed, own))
        # A node for which other nodes hold hints is missing writes, so it has no votes. In a cut,
        # the reply already accounts for the hints at the time of the snapshot.
        is_hinted = not first.cut and node in self._view.nodes_with_pending_hints(first.prefix)
        # `unfit` has the partitions whose page may lack keys. Its bit 0 is the first partition.
        unfit = decode_bitmap(reply.unfit) << first.partition
        self._votes[node] = 0 if is_hinted else placed & ~unfit
