"""Chooses the few members that a node probes and gossips with, if `GossipConfig.partners` is set.

Plain SWIM sends each message to a random member. Over TCP, that needs a connection between every
two members, or a new connection for almost every message.

Instead, the live members of a site are arranged on several rings, each ordered by a different hash
of the node id. A node's *partners* are its two neighbours on each ring. As a result:

- Partnership is mutual, so every member is probed about as often as in plain SWIM.
- Each ring connects all members, and several random rings keep the paths between them short.
- If a member joins or fails, only its own partners get a different partner.

A node finds its partners at another site by looking up its own position on that site's rings.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from hashlib import shake_128

from .members import Member
from .sites import Sites
from .table import MemberTable

_POSITIONS = 1 << 64


@lru_cache(maxsize=8192)
def _positions(node: bytes, rings: int) -> tuple[int, ...]:
    return struct.unpack(f">{rings}Q", shake_128(node).digest(8 * rings))


def choose_partners(me: bytes, others: Sequence[bytes], count: int) -> set[bytes]:
    """Return at most ``count`` of ``others``, or all if there are no more. O(count * others)."""
    if len(others) <= count:
        return set(others)
    rings, chosen = count // 2, set()
    positions = [_positions(node, rings) for node in others]
    for ring, own in enumerate(_positions(me, rings)):
        # The smallest clockwise distance is the next member on this ring, and the largest the
        # previous.
        distances = [(each[ring] - own) % _POSITIONS for each in positions]
        chosen.add(others[distances.index(min(distances))])
        chosen.add(others[distances.index(max(distances))])
    return chosen


class Partners:
    """One node's partners, which are chosen again when the live members or their sites change."""

    def __init__(self, table: MemberTable, count: int) -> None:
        self._table = table
        self._count = count
        self._peers: list[Member] | None = None
        self._sites: Sites | None = None
        self._indexes: list[int] = []

    def at(self, sites: Sites) -> list[Member]:
        """Return the partners at all sites. Do not modify the result."""
        peers = self._table.peers()  # This is a new list whenever a peer was added or removed.
        if not 0 < self._count < len(peers):
            return peers
        if peers is not self._peers or sites is not self._sites:
            self._peers, self._sites = peers, sites
            chosen = self._choose(peers, sites)
            self._indexes = [at for at, peer in enumerate(peers) if peer.node in chosen]
        return [peers[at] for at in self._indexes]

    def _choose(self, peers: list[Member], sites: Sites) -> set[bytes]:
        far, me = sites.far(peers), self._table.me.node
        chosen = choose_partners(me, [peer.node for peer in sites.near(peers)], self._count)
        for site in sites.others:
            nodes = [peer.node for peer in far if sites.of(peer.node) == site]
            chosen |= choose_partners(me, nodes, self._count)
        return chosen
