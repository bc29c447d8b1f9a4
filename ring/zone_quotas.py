"""Adjusts the quotas of a large ring, so that tokens stay in their zones.

A token that moves within its zone changes no third node's replicas, and causes no clash of zones.
That is worth a small deviation from the exact shares. If the zones grow in turn, the deviation
disappears again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from .ring import Node

SLACK_PERCENT: Final = 5
"""Maximum deviation of a node's quota from its rounded share."""

ZONES_MAX: Final = 8
"""Maximum number of zones that keep their tokens. With more zones, it is easy to find a token that
can change its zone without side effects."""


def allowed_tokens(partitions: int, weight: int, total_weight: int) -> range:
    """Return the numbers of tokens that a node may own in a large ring with zones.

    >>> allowed_tokens(4096, 1, 300), allowed_tokens(16384, 1, 300)
    (range(13, 15), range(52, 58))
    """
    floor, remainder = divmod(partitions * weight, total_weight)
    slack = floor * SLACK_PERCENT // 100
    return range(floor - slack, floor + bool(remainder) + slack + 1)


def kept_within_zones(
    quotas: Mapping[Node, int],
    present: Sequence[Node],
    weights: Mapping[Node, int],
    zones: Mapping[Node, str],
) -> dict[Node, int]:
    """Return the quotas closest to ``quotas`` with which the fewest tokens change their zone.

    ``present`` lists the current owner of each token. Each quota stays within `allowed_tokens`.
    """
    zone_count = len({zone for node, zone in zones.items() if weights[node]})
    if not 1 < zone_count <= ZONES_MAX:
        return dict(quotas)
    size = len(present)
    total = sum(weights.values())
    counts = Counter(present)
    allowed = {node: allowed_tokens(size, weight, total) for node, weight in weights.items()}
    if all(counts[node] in allowed.get(node, ()) for node in (*counts, *weights)):
        return dict(counts)  # No token has to move.
    adjusted = Counter(quotas)
    gains = Counter[str]()  # The number of tokens that each zone would gain, or lose if negative.
    for node, zone in zones.items():
        gains[zone] += adjusted[node] - counts[node]

    def steps(sign: int) -> list[Node]:
        """List a node once for each useful change of its quota by ``sign``, the fairest first."""
        ranked = []
        for node, weight in weights.items():
            for quota in allowed[node]:
                if sign * (quota - adjusted[node]) > 0:
                    # Rank by the distance from the exact share, then from the present number of
                    # tokens.
                    beyond_share = sign * (quota * total - size * weight)
                    beyond_present = sign * (quota - counts[node])
                    ranked.append((beyond_share, beyond_present, node))
        # A change is useful while it brings its zone's gain closer to 0.
        useful_by_zone = {zone: -sign * gain for zone, gain in gains.items()}
        nodes = []
        for _, _, node in sorted(ranked):
            if useful_by_zone[zones[node]] > 0:
                useful_by_zone[zones[node]] -= 1
                nodes.append(node)
        return nodes

    # Lower one quota and raise another in pairs, so that the quotas keep their sum.
    for lowered, raised in zip(steps(-1), steps(1), strict=False):
        adjusted[lowered] -= 1
        adjusted[raised] += 1
    return {node: quota for node, quota in adjusted.items() if quota > 0}
