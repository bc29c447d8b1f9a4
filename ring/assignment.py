"""The mutable assignment of tokens to nodes on which `ring.claim` works.

In this module, nodes are identified by number. A set of tokens is a bitmask with one bit per token,
so a few shifts are enough to find all tokens that a node could take.

Each node belongs to a *failure domain*, which is its zone or the node itself. Two tokens *clash* if
they are less than ``spacing`` apart on the ring and their owners share a failure domain.

A *chain* is a sequence of moves that gives a node one more token without causing a clash, like an
augmenting path in bipartite matching. It ends with a *spare* token, which either has no owner or
has an owner that is above its quota (the number of tokens that it should own). If the node cannot
take a spare token itself, another node takes the spare token and gives up one of its own, and so
on:

    node 1 takes token 2 from node 0, which takes token 4, which had no owner

The number of tokens of the intermediate nodes does not change.

Invariants: each token has at most one owner. The quotas add up to the number of tokens, so there
are exactly as many tokens to spare as the nodes below their quotas still need.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

Domains = Sequence[int]
"""The failure domain of each node, indexed by node number."""

CANDIDATES_MAX: Final = 8
"""Maximum number of spare tokens to compare when choosing one. Among them, the token whose owner is
furthest above its quota wins."""


class Move(NamedTuple):
    """One step in a chain of moves: ``receiver`` becomes the owner of ``token``."""

    receiver: int
    token: int


def tokens_in(tokens: int) -> Iterator[int]:
    """Yield the tokens in a bitmask in ascending order."""
    while tokens:
        lowest = tokens & -tokens  # This keeps only the lowest set bit.
        yield lowest.bit_length() - 1
        tokens ^= lowest


def next_token(tokens: int, cursor: int) -> int:
    """Return the first token in a non-empty bitmask, going clockwise from ``cursor``."""
    # `x & -x` keeps only the lowest set bit of x. If no token is ahead, the search wraps around.
    ahead = tokens >> cursor
    if ahead:
        return cursor + (ahead & -ahead).bit_length() - 1
    return (tokens & -tokens).bit_length() - 1


class Assignment:
    """Tracks the owner of each token while tokens move from the ``initial`` owners to meet the
    ``quotas``.

    An owner is a node number or None. The following attributes are bitmasks of tokens:

    - ``owned``: the tokens of each node.
    - ``free``: the tokens without an owner.
    - ``surplus``: all tokens of the nodes that are above their quota.
    - ``moved``: the tokens whose owner differs from the initial owner.
    """

    def __init__(self, initial: Sequence[int | None], quotas: Sequence[int], spacing: int) -> None:
        self.size = len(initial)
        self.initial = tuple(initial)
        self.quotas = tuple(quotas)
        self.spacing = spacing
        self.owners: list[int | None] = list(initial)
        self.owned = [0] * len(quotas)
        self.free = 0
        self.moved = 0
        self._all_tokens = (1 << self.size) - 1
        for token, owner in enumerate(initial):
            if owner is None:
                self.free |= 1 << token
            else:
                self.owned[owner] |= 1 << token
        self.counts = [tokens.bit_count() for tokens in self.owned]
        self.surplus = 0
        for node in range(len(quotas)):
            if self.counts[node] > quotas[node]:
                self.surplus |= self.owned[node]

    def near(self, tokens: int) -> int:
        """Return all tokens that are less than ``spacing`` away from another token in
        ``tokens``."""
        found = 0
        # Rotate the bitmask in both directions, because the ring wraps around.
        for distance in range(1, self.spacing):
            found |= tokens << distance | tokens >> (self.size - distance)
            found |= tokens >> distance | tokens << (self.size - distance)
        return found & self._all_tokens

    def clashing(self, domains: Domains) -> int:
        """Return all tokens that are too close to another token of the same failure domain."""
        owned_by_domain: dict[int, int] = {}
        for node, tokens in enumerate(self.owned):
            owned_by_domain[domains[node]] = owned_by_domain.get(domains[node], 0) | tokens
        found = 0
        for tokens in owned_by_domain.values():
            found |= tokens & self.near(tokens)
        return found

    def assign(self, token: int, receiver: int | None) -> None:
        """Make ``receiver`` the owner of ``token``. With None, the token has no owner."""
        bit = 1 << token
        giver = self.owners[token]
        if giver is None:
            self.free ^= bit
        else:
            self.owned[giver] ^= bit
            self.counts[giver] -= 1
            self._update_surplus(giver)
            # The giver no longer owns the token, so `_update_surplus` has not cleared its bit.
            self.surplus &= ~bit
        self.owners[token] = receiver
        if receiver is None:
            self.free ^= bit
        else:
            self.owned[receiver] ^= bit
            self.counts[receiver] += 1
            self._update_surplus(receiver)
        if receiver == self.initial[token]:
            self.moved &= ~bit
        else:
            self.moved |= bit

    def apply(self, chain: Sequence[Move]) -> None:
        """Apply all moves of a chain."""
        # Apply the moves in reverse, so that no node temporarily exceeds its quota.
        for move in reversed(chain):
            self.assign(move.token, move.receiver)

    def complete_owners(self) -> list[int]:
        """Return the list of owners, indexed by token. Every token must have an owner."""
        assert not self.free
        return [owner for owner in self.owners if owner is not None]

    def next_spare(self, cursor: int) -> int:
        """Return the next unowned token clockwise from ``cursor``.

        If all tokens have owners, return the next token whose owner is above its quota.
        """
        return next_token(self.free or self.surplus, cursor)

    def find_chain(
        self, receiver: int, domains: Domains, cursor: int, *, direct: bool = False
    ) -> list[Move] | None:
        """Find a chain of moves that gives ``receiver`` one more token without a clash.

        Returns None if no chain is found. With ``direct``, only a single move is allowed, in which
        ``receiver`` takes a spare token itself. Among equally good tokens, the search prefers the
        first clockwise from ``cursor``.

        The search is breadth-first, so it finds short chains first. Moving a token that has already
        left its initial owner costs nothing extra, so such a step is explored before all others.
        The worst case is O(nodes**2) bitmask operations, but usually the first step finds a spare
        token.
        """
        # For each node that the search has reached: the node that takes its token, and that token.
        taken_from: dict[int, tuple[int, int]] = {}
        queue = deque([receiver])
        done: set[int] = set()
        while queue:
            node = queue.popleft()
            if node in done:
                continue
            done.add(node)
            moves = self._moves_to(node, receiver, taken_from)
            takeable = self._takeable(node, domains, moves)
            spare = takeable & (self.free | self.surplus)
            if spare:
                return [*moves, Move(node, self._choose_spare(spare, cursor))]
            if direct:
                return None
            # No spare token fits, so try to take a token from another node, which then needs a new
            # one.
            for giver in range(len(self.owned)):
                options = 0 if giver in done else self.owned[giver] & takeable
                if not options:
                    continue
                # Taking a token that has already moved adds no move, so visit its giver next.
                at_no_cost = options & self.moved
                if at_no_cost:
                    taken_from[giver] = (node, next_token(at_no_cost, cursor))
                    queue.appendleft(giver)
                elif giver not in taken_from:
                    taken_from[giver] = (node, next_token(options, cursor))
                    queue.append(giver)
        return None

    def _moves_to(
        self, node: int, receiver: int, taken_from: dict[int, tuple[int, int]]
    ) -> list[Move]:
        """Return the moves through which ``receiver`` gains a token and ``node`` loses one."""
        moves: list[Move] = []
        while node != receiver:
            node, token = taken_from[node]
            moves.append(Move(node, token))
        moves.reverse()
        return moves

    def _takeable(self, node: int, domains: Domains, moves: list[Move]) -> int:
        """Return the tokens that ``node`` could take without a clash after ``moves``."""
        # `owned` becomes the set of tokens that the node's failure domain owns after the moves.
        domain = domains[node]
        owned = 0
        for other, tokens in enumerate(self.owned):
            if domains[other] == domain:
                owned |= tokens
        for move in moves:
            giver = self.owners[move.token]
            if giver is not None and domains[giver] == domain:
                owned &= ~(1 << move.token)
        for move in moves:
            if domains[move.receiver] == domain:
                owned |= 1 << move.token
        return self._all_tokens & ~self.near(owned) & ~self.owned[node]

    def _choose_spare(self, spare: int, cursor: int) -> int:
        """Return the token whose owner is furthest above its quota, among the next few spares."""
        candidates = []
        for _ in range(CANDIDATES_MAX):
            if not spare:
                break
            token = next_token(spare, cursor)
            spare ^= 1 << token
            candidates.append(token)
        return max(candidates, key=self._surplus_of_owner)

    def _surplus_of_owner(self, token: int) -> int:
        owner = self.owners[token]
        return 0 if owner is None else self.counts[owner] - self.quotas[owner]

    def _update_surplus(self, node: int) -> None:
        if self.counts[node] > self.quotas[node]:
            self.surplus |= self.owned[node]
        else:
            self.surplus &= ~self.owned[node]

    def _check(self) -> None:
        """Assert the invariants listed in the module docstring."""
        seen = self.free
        for node, tokens in enumerate(self.owned):
            assert not seen & tokens
            seen |= tokens
            assert self.counts[node] == tokens.bit_count()
            assert all(self.owners[token] == node for token in tokens_in(tokens))
        assert seen == self._all_tokens
        missing = sum(max(0, q - c) for q, c in zip(self.quotas, self.counts, strict=True))
        over = sum(max(0, c - q) for q, c in zip(self.quotas, self.counts, strict=True))
        assert missing == over + self.free.bit_count()
