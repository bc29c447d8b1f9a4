"""Chooses the owners of all tokens together, using a shortest-path search around the ring.

`ring.claim` needs this if tokens can hardly be moved one at a time. With four nodes and N = 3, for
example, a node that gains a token must give up a nearby token, which forces the next move, and so
on.

The search advances by one token per step (Viterbi's algorithm). A state consists of the failure
domains of the last ``spacing - 1`` tokens, and the next owner must not be in any of these domains.
Moving a token away from its current owner costs `MOVE_COST`.

To meet the quotas, each node has a *price* per token (a Lagrange multiplier, adjusted along the
subgradient). After each search, a node that received more than its quota becomes more expensive,
and a node that received less becomes cheaper. The costs of moves vary slightly (`JITTER`), so that
a small change in prices affects only a few tokens. The result may miss the quotas by a few tokens,
which `ring.claim` then corrects.

Nodes are identified by number, as in `ring.assignment`. All costs are integers, so that every
machine finds the same path.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations
from operator import ne
from typing import Final

MOVE_COST: Final = 1000
"""Base cost of moving a token away from its current owner."""

JITTER: Final = 300
"""Range of the hash-based extra cost of a move, which adds 0 to 299 to `MOVE_COST`."""

ROUNDS_MAX: Final = 30
"""Maximum number of searches, each with updated prices. In experiments, more helped little."""

MISSES_ACCEPTED: Final = 2
"""The search ends once the total deviation of all nodes from their quotas is at most this value.

A deviation of 2 means that one node has a token too many and another has a token too few, which a
single chain of moves can correct.
"""

SLOWDOWN: Final = 6
"""Number of rounds after which price adjustments have shrunk to half their initial size. After
twice as many rounds they are a third of that size, and so on."""

UNREACHED: Final = 1 << 60
"""Cost of an unreachable state, which is far higher than the cost of any real path."""

WORK_MAX: Final = 100_000
"""Maximum work for one search, measured as tokens * (transitions + nodes). `ROUNDS_MAX` searches of
this size take about 1 s."""


def cheapest_owners(
    present: Sequence[int | None], quotas: Sequence[int], domains: Sequence[int], spacing: int
) -> list[int] | None:
    """Return an owner for each token, with no clashes, few moves, and ``quotas`` almost met.

    ``present`` lists the current owners, with None for an unowned token. Returns None in these
    cases:

    - ``spacing`` is 1, so no tokens can clash.
    - The search would exceed `WORK_MAX`.
    - No path is found. The path starts and ends at the *anchor*, which is the first run of
      ``spacing - 1`` tokens without a clash. The anchor's tokens keep their owners, so the search
      may miss a solution that would change them.

    Each of the up to `ROUNDS_MAX` searches takes O(tokens * (domains**spacing + nodes)).
    """
    if spacing < 2:
        return None
    distinct = sorted(set(domains))
    # Count the transitions between states: all sequences of `spacing` different domains.
    transitions = len(distinct)
    for fewer in range(1, spacing):
        transitions *= max(0, len(distinct) - fewer)
    # There is no transition if there are fewer than `spacing` domains.
    if not transitions or len(present) * (transitions + len(quotas)) > WORK_MAX:
        return None
    search = _Search.from_anchor(present, [distinct.index(domain) for domain in domains], spacing)
    if search is None:
        return None
    prices = [0] * len(quotas)
    best: list[int] | None = None
    best_cost = 0
    for number in range(ROUNDS_MAX):
        owners = search.shortest_path(prices)
        if owners is None:
            return None
        excess_by_node = [owners.count(node) - quota for node, quota in enumerate(quotas)]
        misses = sum(map(abs, excess_by_node))
        moves = sum(map(ne, present, owners))
        # Count a miss like a move, because `ring.claim` needs further moves to correct the misses.
        if best is None or moves + misses < best_cost:
            best = owners
            best_cost = moves + misses
        if misses <= MISSES_ACCEPTED:
            break
        # Adjust each price in proportion to the node's excess, by less in each later round.
        for node, excess in enumerate(excess_by_node):
            # In the first round, an excess of half the average quota adds one `MOVE_COST`.
            step = 2 * MOVE_COST * len(quotas) * excess * SLOWDOWN
            prices[node] += step // (len(present) * (SLOWDOWN + number))
    return best


class _Search:
    """Finds the shortest path around the ring that starts and ends at the anchor.

    The anchor is a run of tokens that keep their owners. Failure domains and states are both
    identified by numbers that start at 0.
    """

    @classmethod
    def from_anchor(
        cls, present: Sequence[int | None], domains: Sequence[int], spacing: int
    ) -> _Search | None:
        """Create a search that starts at the first usable anchor, or return None if there is
        none."""
        for start in range(len(present) - spacing + 2):
            anchor = [owner for owner in present[start : start + spacing - 1] if owner is not None]
            # The anchor is usable if all its tokens have owners, in different failure domains.
            if len({domains[owner] for owner in anchor}) == spacing - 1:
                return cls(present, domains, start, anchor)
        return None

    def __init__(
        self, present: Sequence[int | None], domains: Sequence[int], start: int, anchor: list[int]
    ) -> None:
        size, distinct = len(present), range(max(domains) + 1)
        self._anchor = {start + offset: owner for offset, owner in enumerate(anchor)}
        self._order = [(start + step) % size for step in range(len(anchor), size)]
        """The tokens outside the anchor, in the order in which the search visits them."""
        self._members = [
            [node for node, of_node in enumerate(domains) if of_node == domain]
            for domain in distinct
        ]
        """The nodes of each failure domain."""
        self._costs = [
            [
                0 if node == owner else MOVE_COST + _jitter(token, node)
                for node in range(len(domains))
            ]
            for token, owner in enumerate(present)
        ]
        """The cost of giving each token to each node."""
        # A state is the sequence of the failure domains of the last few tokens, which all differ.
        states = list(permutations(distinct, len(anchor)))
        numbers = {state: number for number, state in enumerate(states)}
        self._sources: list[list[int]] = [[] for _ in states]
        """For each state, the states from which it can be reached in one step."""
        for number, state in enumerate(states):
            for domain in distinct:
                if domain not in state:
                    self._sources[numbers[(*state, domain)[1:]]].append(number)
        self._last = [state[-1] for state in states]
        """For each state, the failure domain of its most recent token."""
        first = tuple(domains[owner] for owner in anchor)
        self._start = numbers[first]
        self._closing = [numbers[state] for state in states if _fits_before(state, first)]
        """The states in which a path may end."""

    def shortest_path(self, prices: Sequence[int]) -> list[int] | None:
        """Return the cheapest owner list at these prices, or None if no path completes the ring."""
        costs = [UNREACHED] * len(self._sources)
        costs[self._start] = 0
        # For each token: the best previous state for each state, and each domain's cheapest node.
        taken: list[tuple[list[int], list[int]]] = []
        for token in self._order:
            # `offers` is the cost of this token for each node, and `steps` is the cheapest previous
            # state for each state.
            offers = [cost + price for cost, price in zip(self._costs[token], prices, strict=True)]
            cheapest = [min(nodes, key=offers.__getitem__) for nodes in self._members]
            steps = [min(sources, key=costs.__getitem__) for sources in self._sources]
            costs = [
                costs[step] + offers[cheapest[domain]]
                for step, domain in zip(steps, self._last, strict=True)
            ]
            taken.append((steps, cheapest))
        state = min(self._closing, key=costs.__getitem__)
        # Compare with half of `UNREACHED`, because negative prices may have lowered the cost.
        if costs[state] >= UNREACHED // 2:
            return None
        # Follow the path backwards from its final state.
        owners = self._anchor.copy()
        for token, (steps, cheapest) in zip(reversed(self._order), reversed(taken), strict=True):
            owners[token] = cheapest[self._last[state]]
            state = steps[state]
        return [owners[token] for token in range(len(owners))]


def _fits_before(state: tuple[int, ...], anchor: tuple[int, ...]) -> bool:
    """Return whether the anchor's tokens can directly follow ``state`` without a clash."""
    joined, spacing = (*state, *anchor), len(anchor) + 1
    return all(len(set(joined[at : at + spacing])) == spacing for at in range(len(state)))


def _jitter(token: int, node: int) -> int:
    """Hash ``token`` and ``node`` to a number in 0..JITTER - 1."""
    # Knuth's multiplicative hash (TAOCP vol. 3, 6.4), applied to both numbers.
    mixed = (token * 2654435761 ^ node * 2246822519) & 0xFFFFFFFF
    mixed = (mixed ^ mixed >> 15) * 2654435761 & 0xFFFFFFFF
    return (mixed >> 8) * JITTER >> 24
