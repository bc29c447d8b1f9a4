"""Handles requests to count the keys in buckets, by asking one replica of each partition.

A request may cover an *arc*: its own partition and up to ``further`` following ones. Each node then
counts its *share* of the arc. Sets of partitions are bitmaps, in which bit n stands for partition
n. In a message, the bitmap is shifted so that bit 0 stands for the arc's first partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from dynamo_py.background.peer_calls import ask, send, wait_reply
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.wire.bitmaps import bitmap_of, decode_bitmap, encode_bitmap, lowest_of
from dynamo_py.wire.client.buckets import BucketKeys, CountKeys, KeyCounts
from dynamo_py.wire.levels import LEVEL_WITH_ARCS
from dynamo_py.wire.peer.replicas import CountShare, ShareCounts

COUNT_S = 2.0
"""How long a replica may take to count one page. It does that as low-priority background work."""


class KeyCounting:
    """Handles `CountKeys` by asking the partition's primaries, nearest first."""

    def __init__(
        self, view: Callable[[], ClusterView], peers: Peers, *, wall_ms: Callable[[], int]
    ) -> None:
        self._view = view
        self._peers = peers
        self._wall_ms = wall_ms

    async def count(self, asked: CountKeys) -> KeyCounts:
        """Return the key counts from the first primary that is up and in sync.

        If there is no such primary and a request to a primary failed, raise that error. If none
        failed, return an empty reply whose ``complete`` is false.
        """
        view = self._view()
        view.check_open()
        if asked.partition >= view.ring.partitions:
            raise InvalidRequest(f"there is no partition {asked.partition}")
        # End the arc at the last partition, and fix one time by which all nodes judge expiry.
        further = min(asked.further, view.ring.partitions - asked.partition - 1)
        asked = msgspec.structs.replace(asked, now_ms=self._wall_ms(), further=further)
        is_arc = further and not view.members_known_to_lack(LEVEL_WITH_ARCS)
        if is_arc and (page := await self._arc(view, asked)):
            return page
        # Otherwise, count only the first partition.
        asked = msgspec.structs.replace(asked, further=0)
        failure: DynamoError | None = None
        for node in _in_order(view, view.route(asked.partition).nearest_first):
            try:
                counted = await ask(self._peers, view, node, asked, wait_s=COUNT_S)
            except DynamoError as error:
                failure = error
                continue
            if counted.complete:
                return counted
        if failure is not None:
            raise failure
        return KeyCounts([], None, complete=False)

    async def _arc(self, view: ClusterView, asked: CountKeys) -> KeyCounts | None:
        """Count several partitions, or return None if the first one has to be counted alone.

        Each round gives every uncounted partition to a primary that has not been asked for it yet.
        The result ends before the first partition that no reply has covered.
        """
        first = asked.partition
        stop = asked.partition + 1 + asked.further
        uncounted = bitmap_of(range(first, stop))
        replies: list[ShareCounts] = []
        # Prefer the primaries of the first partition, nearest first, and then all other owners.
        nodes = [*view.route(first).nearest_first, *view.ring.nodes]
        # For each node, a bitmap of the partitions for which it has not been asked yet.
        usable = dict.fromkeys(_in_order(view, nodes), uncounted)
        while shares := _shares(view, usable, uncounted & bitmap_of(range(stop))):
            sent = {}
            for node, share in shares.items():
                usable[node] &= ~share
                request = CountShare(asked, encode_bitmap(share >> first))
                sent[node] = send(self._peers, view, node, request, wait_s=COUNT_S)
            for node, awaited in sent.items():
                try:
                    reply = await wait_reply(awaited, ShareCounts)
                except DynamoError:
                    del usable[node]
                    continue
                unfit = decode_bitmap(reply.unfit) << first
                # The node has no replica in sync of these partitions, so they stay uncounted.
                uncounted &= ~shares[node] | unfit
                stop = min(stop, reply.stop)
                replies.append(reply)
        stop = min(stop, lowest_of(uncounted, stop))
        return _added_up(replies, range(first, stop)) if stop > first else None


def _in_order(view: ClusterView, nodes: Iterable[bytes]) -> list[bytes]:
    """Return the nodes that are up. A node with waiting hints lacks keys, so it comes last."""
    return sorted(filter(view.is_up, nodes), key=view.hinted.__contains__)


def _shares(view: ClusterView, usable: dict[bytes, int], left: int) -> dict[bytes, int]:
    """Assign each partition in ``left`` to the first of its primaries that may be asked for it."""
    shares = {}
    for node, partitions in usable.items():
        if share := left & partitions & view.placement.bitmaps.get(node, 0):
            shares[node] = share
            left &= ~share
    return shares


def _added_up(replies: list[ShareCounts], arc: range) -> KeyCounts:
    """Add up each bucket's counts over the partitions in ``arc``, and ignore later partitions."""
    totals: dict[str, BucketKeys] = {}
    for reply in replies:
        for partition, bucket, keys, size_bytes in reply.counts:
            if partition in arc:
                _, keys_before, bytes_before = totals.get(bucket, (bucket, 0, 0))
                totals[bucket] = BucketKeys(bucket, keys_before + keys, bytes_before + size_bytes)
    # The next page resumes at the earliest key at which any node has stopped.
    next_start = min((each.next_start for each in replies if each.next_start), default=None)
    return KeyCounts(list(totals.values()), next_start, further=len(arc) - 1)
