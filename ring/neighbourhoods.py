"""Neighbourhoods: the bounded set of nodes that may store a partition, as replicas or as hints.

A neighbourhood is the start of the partition's preference list (DeCandia et al. 2007, section 4.3).
"""

from __future__ import annotations

from itertools import islice

from .preference import PreferenceLists
from .ring import Node

NEIGHBOURS_MIN = 12
"""Minimum size of a neighbourhood, if the ring has that many nodes."""
FALLBACKS_MIN = 9
"""Minimum number of fallbacks in a neighbourhood, if the ring has that many."""


def neighbourhood(lists: PreferenceLists, partition: int) -> tuple[Node, ...]:
    """Return the partition's primaries, followed by its first fallbacks."""
    primaries = lists.of_partition(partition).primaries
    count = max(FALLBACKS_MIN, NEIGHBOURS_MIN - len(primaries))
    return (*primaries, *islice(lists.fallbacks(partition), count))


def partitions_near(lists: PreferenceLists, node: Node) -> set[int]:
    """Return the partitions whose neighbourhood has ``node``, by walking back from its tokens."""
    ring, found = lists.ring, set[int]()
    for token in ring.tokens_of(node):
        partition = token
        while partition not in found and node in neighbourhood(lists, partition):
            found.add(partition)
            partition = (partition - 1) % ring.partitions
    # Each walk back ends at the first partition without the node, so add any partitions beyond that
    # point of which the node is a primary.
    return found.union(lists.partitions_of(node))
