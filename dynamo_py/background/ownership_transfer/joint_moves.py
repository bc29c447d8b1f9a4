"""Finds the tokens that should change their owner together, in one change of the ring. No I/O.

While a ring has no more nodes, machines or zones than replicas, every partition has a primary in
each of them. The first token of a new one, or the last token of an old one, then changes all
partitions. If it owned only a few tokens in between, each preference list would have to walk most
of the ring, which takes time and memory in proportion to the square of the partitions. And the
first node of a new machine to get a token would receive all keys, only to pass most of them on.

One change of the ring can only move the tokens of one owner, so several owners follow a `Schedule`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from dynamo_py.ring import Ring

SEPARATE_TOKENS_MAX = 128
"""Up to this many tokens for one node move in ordinary batches, because such walks are cheap."""
RELAY_STEP = 8
"""One in this many tokens of each new node is relayed."""


class Schedule(NamedTuple):
    """The order of the moves to a target whose primaries span more or fewer machines or zones.

    1. The owners give the ``relayed`` tokens, which lie all around the ring, to ``relay``.
    2. That node gives them to the new nodes in one change.
    3. Each owner gives away all its other tokens in one change.

    One owner moves at a time, because nearly every move invalidates the others' confirmations.
    """

    target: Sequence[bytes]
    relay: bytes
    relayed: Mapping[int, bytes]
    """The first tokens of the new nodes, with their target owners."""

    def next_moves(self, ring: Ring) -> tuple[bytes, dict[int, bytes]]:
        """Return the owner that should move next, and its moves, which are none at the target."""
        wanted = dict(enumerate(self.target))
        if _spreading(ring, self.relayed):
            if all(ring.owners[token] == self.relay for token in self.relayed):
                return self.relay, dict(self.relayed)
            wanted = dict.fromkeys(self.relayed, self.relay)
        moves = {token: node for token, node in wanted.items() if ring.owners[token] != node}
        giver = min((ring.owners[token] for token in moves), default=self.relay)
        return giver, {token: moves[token] for token in ring.tokens_of(giver) if token in moves}


def schedule_for(ring: Ring, target: Sequence[bytes]) -> Schedule | None:
    """Return the schedule for reaching ``target``, or None if the owners may move concurrently."""
    staying = set(ring.nodes).intersection(target)
    if not (ring.machines and staying) or _spread(ring, set(target)) == _spread(ring, ring.nodes):
        return None
    moves = _spreading(ring, dict(enumerate(target)))
    givers = {ring.owners[token] for token in moves}
    return Schedule(target, min(staying), _sample(ring, moves) if len(givers) > 1 else {})


def _sample(ring: Ring, moves: Mapping[int, bytes]) -> dict[int, bytes]:
    """Return a few of ``moves`` that bring each receiver about the same partitions as all do."""
    by_receiver: defaultdict[bytes, list[int]] = defaultdict(list)
    for token, receiver in moves.items():
        by_receiver[receiver].append(token)
    relayed: dict[int, bytes] = {}
    for receiver, tokens in by_receiver.items():
        # The last token of an arc brings the whole arc to its node, so count back from that token.
        gaps = [(token - tokens[at - 1]) % ring.partitions for at, token in enumerate(tokens)]
        first = gaps.index(max(gaps))
        relayed |= dict.fromkeys((tokens[first:] + tokens[:first])[::-RELAY_STEP], receiver)
    return relayed


def joint_moves(ring: Ring, giver: bytes, moves: Mapping[int, bytes]) -> list[dict[int, bytes]]:
    """Return the groups of ``moves`` that must not be split. A move is a token and its receiver.

    A group is either all tokens for new nodes, or all tokens of ``giver``. It counts only if it is
    large, and changes how many nodes, machines or zones the primaries span.
    """
    groups = [_spreading(ring, moves)]
    if len(moves) == len(ring.tokens_of(giver)):  # The giver keeps no token.
        nodes_after = {*ring.nodes, *moves.values()} - {giver}
        if _spread(ring, nodes_after) != _spread(ring, ring.nodes):
            groups.append(dict(moves))
    return [group for group in groups if _is_large(ring, group)]


def _spreading(ring: Ring, moves: Mapping[int, bytes]) -> dict[int, bytes]:
    """Return the moves of which each makes the primaries span more nodes, machines or zones."""
    spread = _spread(ring, ring.nodes)
    new_nodes = set(moves.values()).difference(ring.nodes)
    receivers = {node for node in new_nodes if _spread(ring, (*ring.nodes, node)) != spread}
    return {token: node for token, node in moves.items() if node in receivers}


def _is_large(ring: Ring, group: Mapping[int, bytes]) -> bool:
    """Return whether a group has many tokens, or goes to several nodes of one machine."""
    receivers = set(group.values())
    shares_machine = len(set(map(ring.machine_of, receivers))) < len(receivers)
    return shares_machine or len(group) > SEPARATE_TOKENS_MAX


def _spread(ring: Ring, nodes: Collection[bytes]) -> list[int]:
    """Return the numbers of nodes, machines and zones that the primaries of a partition span."""
    domains = nodes, set(map(ring.machine_of, nodes)), set(map(ring.zone_of, nodes))
    return [min(ring.replicas, len(each)) for each in domains]
