"""Limits the number of replicas that a join copies in a ring with zones.

Without zones, a moved token copies N replicas, all to its receiver. With zones, a preference list
skips some tokens, so the cost depends on the token. If it changes its zone, third nodes can become
primaries too:

    zones before    a b c a b c a b c
    zones after     a b c a a c a b c     the next node of zone b gains three partitions

`limit_copies` lets givers keep their most expensive tokens, and give cheaper ones instead. Nodes
and zones are identified by number, as in `ring.assignment`.

A *walk* is the clockwise search from a partition's token for its primaries. A *third node* is
neither the giver nor the receiver of a token.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from .assignment import Assignment, Domains, tokens_in

COPIES_PERCENT_MAX: Final = 115
"""Acceptable number of copied replicas, as a percentage of N for each forced move. A lower limit
would undo more of the choices of `ring.replica_balance`."""

MOVES_MAX: Final = 512
"""Maximum number of moves in a change that is examined."""

OPTIONS_MAX: Final = 32
"""Maximum number of a giver's other tokens that are compared with a moved token."""

WALK_PER_REPLICA_MAX: Final = 8
"""Number of tokens per replica after which the estimate of a preference list ends."""


class _Copies(NamedTuple):
    """The numbers of replicas that one move copies."""

    total: int
    to_third_nodes: int


class _CopyCounter:
    """Estimates the cost of moves. Unlike `ring.preference`, it ignores machines."""

    def __init__(self, assignment: Assignment, zones: Domains) -> None:
        self.owners = assignment.complete_owners()
        self._zones = zones
        self._replicas = assignment.spacing
        self._per_zone_max = -(-self._replicas // len(set(zones)))  # Rounded up.
        self._walk_max = min(assignment.size, WALK_PER_REPLICA_MAX * self._replicas)

    def of_move(self, token: int, giver: int, receiver: int) -> _Copies:
        """Return the cost of moving ``token``, if all other tokens keep their `owners`."""
        owner = self.owners[token]
        gainers: list[int] = []
        # Go backwards through the partitions, for as long as their walks reach the token.
        for distance in range(self._walk_max):
            self.owners[token] = giver
            before, walked = self._primaries(token - distance)
            if walked <= distance:
                break
            self.owners[token] = receiver
            after, _ = self._primaries(token - distance)
            gainers += (node for node in after if node not in before)
        self.owners[token] = owner
        return _Copies(len(gainers), len(gainers) - gainers.count(receiver))

    def _primaries(self, partition: int) -> tuple[list[int], int]:
        """Return a partition's primaries, and the number of tokens that determine them."""
        nodes, zones = list[int](), list[int]()
        for step in range(self._walk_max):
            node = self.owners[(partition + step) % len(self.owners)]
            if node not in nodes and zones.count(self._zones[node]) < self._per_zone_max:
                nodes.append(node)
                zones.append(self._zones[node])
                if len(nodes) == self._replicas:
                    return nodes, step + 1
        return nodes, self._walk_max


def limit_copies(
    assignment: Assignment, zones: Domains, apart: Sequence[Domains], forced_moves: int
) -> None:
    """Replace moved tokens with other tokens of their givers, until few enough replicas move.

    Each node keeps its number of tokens, and the number of moves stays the same. No clash is added
    within the failure domains in ``apart``. Takes O(moves * `OPTIONS_MAX`) short walks.
    """
    if not 0 < assignment.moved.bit_count() <= MOVES_MAX or _has_rare_zone(assignment, zones):
        return
    counter, replicas = _CopyCounter(assignment, zones), assignment.spacing
    moves = [
        (counter.of_move(token, giver, counter.owners[token]).total, token)
        for token in tokens_in(assignment.moved)
        if (giver := assignment.initial[token]) is not None
    ]
    # The number of copies above the budget. The most expensive moves are replaced first.
    excess = sum(cost for cost, _ in moves) - forced_moves * replicas * COPIES_PERCENT_MAX // 100
    for cost, token in sorted(moves, reverse=True):
        # Stop within the budget, or at a move that copies no more than the usual N replicas.
        if excess <= 0 or cost <= replicas:
            return
        excess -= _give_cheaper(assignment, counter, apart, token, max(replicas, cost - excess))


def _has_rare_zone(assignment: Assignment, zones: Domains) -> bool:
    """Return whether preference lists need a zone whose tokens are too far apart to estimate."""
    quotas: Counter[int] = Counter()
    for zone, quota in zip(zones, assignment.quotas, strict=True):
        quotas[zone] += quota
    _, rarest_tokens = quotas.most_common(assignment.spacing)[-1]  # Among the N largest zones.
    # With many zones, each of them is rare, but a preference list can use any others.
    has_few_zones = len(quotas) <= WALK_PER_REPLICA_MAX
    walk_max = WALK_PER_REPLICA_MAX * assignment.spacing
    # On average, that zone's tokens are more than half of the longest walk apart.
    is_rare = 2 * assignment.size > rarest_tokens * walk_max
    return has_few_zones and is_rare


def _give_cheaper(
    assignment: Assignment, counter: _CopyCounter, apart: Sequence[Domains], token: int, wanted: int
) -> int:
    """Replace ``token`` with one that costs about ``wanted``. Return the number of copies saved.

    The token returns to its giver, which gives the receiver one of its other tokens instead. The
    cost of a move is the number of replicas that it copies.
    """
    owners = counter.owners
    replicas = assignment.spacing
    giver = assignment.initial[token]
    assert giver is not None

    def fits(at: int, node: int) -> bool:
        """Return whether ``node`` can own the token ``at`` without a clash."""
        near = [owners[(at + step) % len(owners)] for step in range(1 - replicas, replicas) if step]
        return all(domains[node] != domains[other] for domains in apart for other in near)

    if not fits(token, giver):
        return 0
    receiver = owners[token]
    owners[token] = giver
    others = (at for at in tokens_in(assignment.owned[giver]) if assignment.initial[at] == giver)
    # The token itself stays an option, in case no other token is better.
    options = token, *islice((at for at in others if fits(at, receiver)), OPTIONS_MAX)
    costs = {at: counter.of_move(at, giver, receiver) for at in options}

    def rank(at: int) -> tuple[int, int, int]:
        # All costs up to `wanted` rank equally, because with even fewer copies the receiver would
        # not get its share. Ties go to the fewest copies to third nodes, and then to the most
        # copies.
        return max(wanted, costs[at].total), costs[at].to_third_nodes, -costs[at].total

    best = min(options, key=rank)
    owners[best] = receiver
    assignment.assign(token, giver)
    assignment.assign(best, receiver)
    return costs[token].total - costs[best].total
