"""The fair number of replicas for each machine and node, within the rules of `ring.preference`.

Replicas cannot always follow the weights. With N = 3 and machines of 8, 4 and 4 nodes, each machine
holds every partition once, so a node of the large machine holds half as much as the other nodes.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Final

WHOLE: Final = 1024
"""One replica, in the unit of shares. Shares are integers, so that all nodes compute the same."""


def fair_shares(
    weights: Sequence[int], groups: Sequence[Hashable], replicas: int, partitions: int
) -> list[int]:
    """Return the share of each holder, given its weight and its group.

    A holder, such as a machine, has at most one replica of a partition. A partition's replicas are
    spread as evenly as possible over the groups, such as zones.

    >>> [share // WHOLE for share in fair_shares([8, 2, 2, 4], "abcd", 3, 256)]
    [256, 128, 128, 256]
    """
    members: dict[Hashable, list[int]] = {}
    for holder, group in enumerate(groups):
        members.setdefault(group, []).append(holder)
    sizes = [len(holders) for holders in members.values()]
    # Each group has `rounds` replicas of every partition if it is large enough, or one more.
    rounds = max(n for n in range(replicas + 1) if sum(min(size, n) for size in sizes) <= replicas)
    full = partitions * WHOLE
    totals = _divide(
        replicas * full,
        [sum(weights[holder] for holder in holders) for holders in members.values()],
        [(min(size, rounds) * full, min(size, rounds + 1) * full) for size in sizes],
    )
    shares: dict[int, int] = {}
    for holders, total in zip(members.values(), totals, strict=True):
        parts = _divide(total, [weights[holder] for holder in holders], [(1, full)] * len(holders))
        shares.update(zip(holders, parts, strict=True))
    return [shares[holder] for holder in range(len(weights))]


def _divide(total: int, weights: Sequence[int], bounds: Sequence[tuple[int, int]]) -> list[int]:
    """Divide ``total`` by weight, as far as each part's lower and upper bound allow."""
    heaviest = max(weights)

    def parts(level: int) -> list[int]:
        pairs = zip(weights, bounds, strict=True)
        return [max(low, min(high, level * weight // heaviest)) for weight, (low, high) in pairs]

    low, high = 0, total * heaviest
    while low < high:
        middle = (low + high) // 2
        low, high = (middle + 1, high) if sum(parts(middle)) < total else (low, middle)
    return parts(low)


def excess(load: int, share: int, percent: int) -> int:
    """Return how far ``load`` replicas are outside the tolerance around ``share``, or 0.

    A node may hold ``percent`` more than its share. It may hold twice that much less, because only
    the fullest node limits a cluster. For the same reason, too many replicas count fourfold.
    """
    slack = max(WHOLE, share * percent // 100)
    surplus = load * WHOLE - share
    return max(0, 4 * (surplus - slack), -surplus - 2 * slack)
