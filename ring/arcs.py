"""Divides one machine's tokens among its nodes, starting from the data that the nodes hold.

An *arc* is a series of the machine's tokens that belong to one node. If each node has one arc, it
shares its partitions with few other nodes. There are two divisions, here after node 2 has left:

    before    1 1 1 2 2 2 3 3 3 4 4 4
    recut     1 1 1 1 3 3 3 3 4 4 4 4     one arc per node
    patched   1 1 1 1 4 3 3 3 3 4 4 4     fewer copies
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import accumulate, groupby
from typing import Final, NamedTuple

from .ring import Node
from .shares import WHOLE, excess

AIM_PERCENT: Final = 13
"""Tolerance around a node's share that a division may use to save copies."""
CUT_REACH: Final = 3
"""Maximum number of tokens between the end of an arc and the place that the shares give it."""
UNALIGNED_COPIES: Final = 10
"""Cost, in copies, of an arc that ends elsewhere than the arcs of equal machines should end.
Each such end adds replica sets."""


class Token(NamedTuple):
    """One of the machine's tokens."""

    number: int
    load: int
    """The number of partitions of which the token makes its owner a primary."""
    held: Mapping[Node, int]
    """The number of these partitions that each of the machine's nodes holds now."""


def copies(tokens: Sequence[Token], owners: Sequence[Node]) -> int:
    """Return the number of replicas that these owners of the tokens would have to copy."""
    pairs = zip(tokens, owners, strict=True)
    return sum(token.load - token.held.get(node, 0) for token, node in pairs)


def recut(tokens: Sequence[Token], shares: Mapping[Node, int], partitions: int) -> list[Node]:
    """Return owners with one arc per node. There must be at least as many tokens as nodes.

    The first arc starts at the first token, so that the arcs of all machines line up. Dynamic
    programming chooses the ends of the arcs, with costs for copies and for uneven loads.
    """
    loads = [0, *accumulate(token.load for token in tokens)]
    order = _order(tokens, loads, sorted(shares))
    # For each end of the latest arc: the lowest cost, and the lengths of the arcs so far.
    best: dict[int, tuple[int, tuple[int, ...]]] = {0: (0, ())}
    numbers = [token.number for token in tokens]
    due, total = 0, sum(shares.values())
    for number, node in enumerate(order, 1):
        share = shares[node]
        due += share
        kept = [0, *accumulate(token.held.get(node, 0) for token in tokens)]
        first, last = min(best) + 1, len(tokens) - (len(order) - number)
        ideal = max(first, min(last, bisect_left(loads, due // WHOLE)))
        near = range(max(first, ideal - CUT_REACH), min(last, ideal + CUT_REACH) + 1)
        aligned = bisect_left(numbers, partitions * due // total)
        best = {
            end: min(
                (
                    cost
                    + _arc_cost(loads[end] - loads[start], kept[end] - kept[start], share)
                    + (end != aligned) * UNALIGNED_COPIES * WHOLE,
                    (*lengths, end - start),
                )
                for start, (cost, lengths) in best.items()
                if start < end
            )
            for end in (near if number < len(order) else [last])
        }
    arcs = zip(order, best[len(tokens)][1], strict=True)
    return [node for node, length in arcs for _ in range(length)]


def _arc_cost(load: int, kept: int, share: int) -> int:
    return (load - kept) * WHOLE + excess(load, share, AIM_PERCENT) ** 2 // WHOLE


def _order(tokens: Sequence[Token], loads: Sequence[int], nodes: Sequence[Node]) -> list[Node]:
    """Return the order of the arcs in which the nodes stay near their data."""
    overlaps: Counter[tuple[int, Node]] = Counter()
    for token, before in zip(tokens, loads, strict=False):
        place = (before + token.load // 2) * len(nodes) // loads[-1]
        for node, count in token.held.items():
            overlaps[place, node] += count
    placed: dict[int, Node] = {}
    for (place, node), _ in overlaps.most_common():
        if place not in placed and node not in placed.values():
            placed[place] = node
    others = (node for node in nodes if node not in placed.values())
    return [placed[place] if place in placed else next(others) for place in range(len(nodes))]


def patched(tokens: Sequence[Token], shares: Mapping[Node, int]) -> list[Node]:
    """Return owners that keep their data as far as the shares allow, in any number of arcs."""
    patch = _Patch(tokens, shares)
    patch.fill_gaps()
    while patch.even_out():
        pass
    return [patch.owners[at] for at in range(len(tokens))]


class _Patch:
    """A division in progress. At first, each token belongs to the node with most of its data."""

    def __init__(self, tokens: Sequence[Token], shares: Mapping[Node, int]) -> None:
        self._tokens = tokens
        self._shares = shares
        self._loads = dict.fromkeys(shares, 0)
        self.owners: dict[int, Node] = {}
        for at, token in enumerate(tokens):
            if token.held:
                self._give(at, max(token.held, key=token.held.__getitem__))

    def fill_gaps(self) -> None:
        """Give each token without an owner to an adjacent arc with room, or start a new arc."""
        runs = groupby(range(len(self._tokens)), key=self.owners.__contains__)
        gaps = sorted((list(run) for is_owned, run in runs if not is_owned), key=len)
        for gap in gaps:
            for at in (*gap, *reversed(gap)):
                self._extend_to(at)
        for gap in gaps:
            for at in gap:
                self._extend_to(at)
                if at not in self.owners:
                    self._give(at, min(self._shares, key=self._surplus))

    def even_out(self) -> bool:
        """Move tokens from a full node to an empty one. Return False if that helps no more."""
        by_surplus = sorted(self._shares, key=self._surplus)
        taker = by_surplus[0]
        for giver in reversed(by_surplus[1:]):
            has_moved = False
            for at in self._offered(giver, taker):
                load = self._tokens[at].load
                before = self._excess(giver, 0) ** 2 + self._excess(taker, 0) ** 2
                if self._excess(giver, -load) ** 2 + self._excess(taker, load) ** 2 < before:
                    self._give(at, taker)
                    has_moved = True
            if has_moved:
                return True
        return False

    def _offered(self, giver: Node, taker: Node) -> list[int]:
        """Return the tokens of ``giver``, starting at the end that touches ``taker``, if any."""
        owned = sorted(at for at, owner in self.owners.items() if owner == giver)
        return owned[::-1] if owned and self.owners.get(owned[-1] + 1) == taker else owned

    def _extend_to(self, at: int) -> None:
        for node in (self.owners.get(at - 1), self.owners.get(at + 1)):
            if node is not None and at not in self.owners:
                load = self._loads[node] + self._tokens[at].load
                if load * WHOLE * 100 <= self._shares[node] * (100 + AIM_PERCENT):
                    self._give(at, node)

    def _give(self, at: int, node: Node) -> None:
        if at in self.owners:
            self._loads[self.owners[at]] -= self._tokens[at].load
        self.owners[at] = node
        self._loads[node] += self._tokens[at].load

    def _surplus(self, node: Node) -> int:
        return self._loads[node] * WHOLE - self._shares[node]

    def _excess(self, node: Node, added: int) -> int:
        return excess(self._loads[node] + added, self._shares[node], AIM_PERCENT)
