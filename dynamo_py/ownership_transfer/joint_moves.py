"""Finds the tokens that should change their owner together, in one change of the ring. No I/O.

While a ring has no more nodes, machines or zones than replicas, every partition has a primary in
each of them. The first token of a new one, or the last token of an old one, then changes all
partitions. If it owned only a few tokens in between, each preference list would have to walk most
of the ring, which takes time and memory in proportion to the square of the partitions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

from dynamo_py.ring import Ring

SEPARATE_TOKENS_MAX = 128
"""Up to this many tokens always move in ordinary batches, because such walks are still cheap."""


def joint_moves(ring: Ring, giver: bytes, moves: Mapping[int, bytes]) -> list[dict[int, bytes]]:
    """Return the groups of ``moves`` that must not be split. A move is a token and its receiver.

    A group is either all tokens for a node that has none yet, or all tokens of ``giver``. It counts
    only if it is large, and changes how many nodes, machines or zones the primaries span.
    """
    nodes = set(ring.nodes)
    by_receiver: defaultdict[bytes, dict[int, bytes]] = defaultdict(dict)
    for token, receiver in moves.items():
        by_receiver[receiver][token] = receiver
    # Each candidate is a group of moves, with the nodes that own tokens after these moves.
    candidates = [
        (group, nodes | {receiver})
        for receiver, group in by_receiver.items()
        if receiver not in nodes
    ]
    if len(moves) == len(ring.tokens_of(giver)):  # The giver keeps no token.
        candidates.append((dict(moves), nodes.union(by_receiver) - {giver}))
    return [
        group
        for group, nodes_after in candidates
        if len(group) > SEPARATE_TOKENS_MAX and _spread(ring, nodes_after) != _spread(ring, nodes)
    ]


def _spread(ring: Ring, nodes: Collection[bytes]) -> list[int]:
    """Return the numbers of nodes, machines and zones that the primaries of a partition span."""
    domains = nodes, set(map(ring.machine_of, nodes)), set(map(ring.zone_of, nodes))
    return [min(ring.replicas, len(each)) for each in domains]
