"""Assigns tokens round robin in a ring that has at most N nodes (N is the number of replicas).

In such a ring, every node is a primary of every partition, so any assignment would work. Round
robin is used because it prepares the ring for nodes that join later:

    N = 3, nodes a and b     slot    0 1 2 0 1 2 0 1 2 ...
                             owner   a b a a b b a b a ...

Token t belongs to slot (t - first) mod N. Each node has one slot to itself, and the tokens of the
remaining slots are shared according to the nodes' quotas. A node that joins takes over the tokens
of a shared slot, so no other tokens have to move.

With N nodes, any N consecutive tokens have N different owners. The exception is the point where the
ring wraps around, because the number of tokens is a power of two and may not be divisible by N.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations
from typing import Final

from .ring import Node

PERMUTED_SLOTS_MAX: Final = 6
"""Maximum number of slots for which all assignments of slots to nodes (at most 720) are tried."""

CONTIGUOUS_TOKENS_MAX: Final = 256
"""Size of the largest ring in which a node keeps one contiguous part of a shared slot."""


def round_robin(
    present: Sequence[Node], quotas: Mapping[Node, int], slots: int
) -> tuple[Node, ...] | None:
    """Return the round-robin owners that meet ``quotas`` with the fewest moves from ``present``.

    The result is indexed by token. ``quotas`` must not have more nodes than there are ``slots``.
    Returns None if it is impossible to give each node a whole slot without exceeding its quota.
    O(slots * (Q + ways * nodes * slots)), where ways is the number of permutations tried.
    """
    nodes = sorted(quotas)
    # The value of `first`, and the slot of each node, with which the most tokens keep their owners.
    best: tuple[int, tuple[int, ...]] | None = None
    kept_max = -1
    # `first` determines where the pattern wraps around. A node's tokens may be too close there.
    for first in range(min(slots, len(present))):
        slot_of = _slots_by_token(len(present), slots, first)
        sizes = [slot_of.count(slot) for slot in range(slots)]
        # For each node, the number of tokens that it owns now in each slot.
        held = {node: [0] * slots for node in nodes}
        for slot, owner in zip(slot_of, present, strict=True):
            if owner in held:
                held[owner][slot] += 1
        for own_slots in _slot_permutations(nodes, quotas, slots):
            kept = 0  # The number of tokens that would not move.
            for node, slot in zip(nodes, own_slots, strict=True):
                if sizes[slot] > quotas[node]:
                    break
                # A node keeps its tokens in its own slot, and those in shared slots up to its
                # quota.
                shared = sum(count for at, count in enumerate(held[node]) if at not in own_slots)
                kept += held[node][slot] + min(shared, quotas[node] - sizes[slot])
            else:  # Each node's slot fits into its quota.
                if kept > kept_max:
                    kept_max = kept
                    best = (first, own_slots)
    if best is None:
        return None
    first, own_slots = best
    node_of = dict(zip(own_slots, nodes, strict=True))
    return _deal(present, quotas, node_of, _slots_by_token(len(present), slots, first))


def _slots_by_token(size: int, slots: int, first: int) -> list[int]:
    return [(token - first) % size % slots for token in range(size)]


def _slot_permutations(
    nodes: Sequence[Node], quotas: Mapping[Node, int], slots: int
) -> Iterator[tuple[int, ...]]:
    """Yield the ways to give each node its own slot, as tuples in the order of ``nodes``."""
    if slots <= PERMUTED_SLOTS_MAX:
        yield from permutations(range(slots), len(nodes))
        return
    # There are too many ways to try, so yield only one. The nodes with the largest quotas get the
    # first slots, which have one extra token if N does not divide the number of tokens.
    by_quota = sorted(nodes, key=lambda node: (-quotas[node], node))
    yield tuple(by_quota.index(node) for node in nodes)


def _deal(
    present: Sequence[Node],
    quotas: Mapping[Node, int],
    node_of: Mapping[int, Node],
    slot_of: Sequence[int],
) -> tuple[Node, ...]:
    """Give each node its own slot (see ``node_of``), and divide the shared slots by quota."""
    target = [node_of.get(slot) for slot in slot_of]
    deficits = dict(quotas)
    for owner in target:
        if owner is not None:
            deficits[owner] -= 1
    # In shared slots, the current owners keep their tokens as far as their quotas allow.
    shared = [token for token, owner in enumerate(target) if owner is None]
    if len(present) > CONTIGUOUS_TOKENS_MAX:
        # The next node to join gets this slot from one owner after another. If its first tokens
        # were all in one half of the ring, the preference lists of the other half would be very
        # long. Sorting by the reversed bits of the index spreads each owner's tokens around the
        # ring.
        bit_reversed_order = sorted(range(len(shared)), key=lambda at: f"{at:b}"[::-1])
        shared = [shared[at] for at in bit_reversed_order]
    for token in shared:
        owner = present[token]
        if deficits.get(owner, 0) > 0:
            target[token] = owner
            deficits[owner] -= 1
    for token, owner in enumerate(target):
        if owner is None:
            # Choose the node with the largest deficit, so that nodes alternate in a shared slot.
            receiver = max(sorted(deficits), key=deficits.__getitem__)
            target[token] = receiver
            deficits[receiver] -= 1
    assert not any(deficits.values())
    return tuple(owner for owner in target if owner is not None)
