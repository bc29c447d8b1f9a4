"""Balances the number of replicas per node in a ring with exactly N zones.

In such a ring, each partition has one primary in every zone, namely the owner of the zone's next
token clockwise. A token's owner is therefore a primary of all partitions between the zone's
previous token and this token:

    tokens of the zone    x . . x . . . . x      the owners hold 3 and 5 partitions

This means that nodes with equal numbers of tokens can have unequal loads. `balance_replicas` swaps
the owners of two tokens if that evens out the loads, needs no extra move and causes no clash.

Nodes and zones are identified by number, as in `ring.assignment`. All arithmetic uses integers, so
that every machine computes the same result.
"""

from __future__ import annotations

from typing import Final

from .assignment import Assignment, Domains, next_token, tokens_in

PASSES_MAX: Final = 4
"""Maximum number of passes over the moved tokens."""

TRIES_MAX: Final = 12
"""Maximum number of swap partners to try for one token in one pass."""

SCALE: Final = 1024
"""Fixed-point scale of loads. Fair shares are fractions, so the unit is 1/1024 of a partition."""


class ReplicaLoads:
    """Tracks each node's load, the number of partitions that it is a primary of, during swaps.

    ``unevenness`` is the sum of the squared differences between the nodes' loads and their fair
    shares. Each zone holds all partitions, and a node's fair share of them is proportional to its
    token quota.
    """

    def __init__(self, assignment: Assignment, zones: Domains) -> None:
        self._assignment = assignment
        self._zones = zones
        self._size = assignment.size
        self._tokens = [0] * (max(zones) + 1)
        """The tokens of each zone, as a bitmask."""
        zone_quotas = [0] * len(self._tokens)
        for node, zone in enumerate(zones):
            self._tokens[zone] |= assignment.owned[node]
            zone_quotas[zone] += assignment.quotas[node]
        self._fair = [
            self._size * quota * SCALE // zone_quotas[zone]
            for quota, zone in zip(assignment.quotas, zones, strict=True)
        ]
        self.by_node = [0] * len(zones)
        self.unevenness = sum(fair**2 for fair in self._fair)
        for token, owner in enumerate(assignment.owners):
            assert owner is not None
            self._add(owner, self._gap(zones[owner], token))

    def swap(self, token: int, other: int) -> None:
        """Swap the owners of two tokens. Neither token may be the only token of its zone."""
        first, second = self._assignment.owners[token], self._assignment.owners[other]
        assert first is not None
        assert second is not None
        self._give(token, first, second)
        self._give(other, second, first)

    def is_only_token(self, token: int, zone: int) -> bool:
        """Return whether ``token`` is the only token that the zone owns."""
        return self._tokens[zone] == 1 << token

    def _give(self, token: int, giver: int, receiver: int) -> None:
        """Move ``token`` from ``giver`` to ``receiver``, and update the loads in both zones."""
        # In the giver's zone, the token's partitions pass to the owner of the zone's next token.
        zone = self._zones[giver]
        gap = self._gap(zone, token)
        self._tokens[zone] ^= 1 << token
        self._add(giver, -gap)
        self._add(self._next_owner(zone, token), gap)
        # In the receiver's zone, the token takes its partitions from the owner of the next token.
        zone = self._zones[receiver]
        gap = self._gap(zone, token)
        self._add(self._next_owner(zone, token), -gap)
        self._add(receiver, gap)
        self._tokens[zone] ^= 1 << token
        self._assignment.assign(token, receiver)

    def _add(self, node: int, partitions: int) -> None:
        self.unevenness -= (self.by_node[node] * SCALE - self._fair[node]) ** 2
        self.by_node[node] += partitions
        self.unevenness += (self.by_node[node] * SCALE - self._fair[node]) ** 2

    def _gap(self, zone: int, token: int) -> int:
        """Return the distance back to the zone's previous token, or the ring size if it has
        none."""
        # `below` and `above` are bitmasks of the zone's tokens before and after `token`.
        below = self._tokens[zone] & ((1 << token) - 1)
        if below:
            previous = below.bit_length() - 1
            return token - previous
        above = (self._tokens[zone] >> (token + 1)) << (token + 1)
        if above:  # The previous token is the zone's last, because the ring wraps around.
            previous = above.bit_length() - 1
            return token + self._size - previous
        return self._size

    def _next_owner(self, zone: int, token: int) -> int:
        """Return the owner of the zone's next token after ``token``."""
        owner = self._assignment.owners[next_token(self._tokens[zone], token + 1)]
        assert owner is not None
        return owner

    def _check(self) -> None:
        """Assert that the incrementally updated loads match a fresh count."""
        new = ReplicaLoads(self._assignment, self._zones)
        assert self.by_node == new.by_node
        assert self.unevenness == new.unevenness


def balance_replicas(assignment: Assignment, zones: Domains) -> None:
    """Even out the nodes' replica counts by swapping the owners of moved tokens with other tokens.

    Each node keeps its number of tokens, and neither the number of moves nor the number of clashes
    increases. Takes O(moved tokens * nodes) bitmask operations, repeated at most `PASSES_MAX` *
    `TRIES_MAX` times.
    """
    if not assignment.moved:
        return
    loads = ReplicaLoads(assignment, zones)
    for _ in range(PASSES_MAX):
        before = loads.unevenness
        for token in tokens_in(assignment.moved):
            _improve(assignment, loads, zones, token)
        if loads.unevenness == before:
            return


def _improve(assignment: Assignment, loads: ReplicaLoads, zones: Domains, token: int) -> None:
    """Try a few swap partners for ``token``, and keep the first swap that evens out the loads."""
    is_still_moved = assignment.moved >> token & 1
    if not is_still_moved:
        return  # An earlier swap in this pass returned the token to its initial owner.
    size = assignment.size
    owner = assignment.owners[token]
    assert owner is not None
    # A swap needs no extra move if the other token has also moved. The same is true if the other
    # token belongs to this token's initial owner, who gives that token up and gets this one back.
    options = assignment.moved
    giver = assignment.initial[token]
    if giver is not None:
        options |= assignment.owned[giver]
    options &= ~assignment.owned[owner]
    # A stride close to the golden ratio spreads the candidates around the ring.
    stride = size * 5 // 8 | 1
    for number in range(TRIES_MAX):
        if not options:
            return
        other = next_token(options, (token + number * stride) % size)
        options &= ~(1 << other)
        if not _may_swap(assignment, token, other):
            continue
        # `ReplicaLoads.swap` cannot take away a zone's only token.
        if any(loads.is_only_token(each, zone) for each in (token, other) for zone in set(zones)):
            continue
        before = loads.unevenness
        loads.swap(token, other)
        if loads.unevenness < before:
            return
        loads.swap(token, other)  # Undo the swap.


def _may_swap(assignment: Assignment, token: int, other: int) -> bool:
    """Return whether a swap would keep both owners' new tokens away from their other tokens."""
    first, second = assignment.owners[token], assignment.owners[other]
    assert first is not None
    assert second is not None
    return not (
        assignment.near(1 << token) & assignment.owned[second]
        or assignment.near(1 << other) & assignment.owned[first]
    )
