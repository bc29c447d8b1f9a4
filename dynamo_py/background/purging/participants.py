"""Decides which nodes take part in the purges of a partition.

The *participants* are the members of all regions that may hold or send one of its records. Without
neighbourhoods, these are all members. The *collector* is the participant that leads the purge.
"""

from __future__ import annotations

from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.levels import LEVEL_WITH_SHARED_ROUNDS


def participants(view: ClusterView, partition: int) -> frozenset[bytes]:
    """Return the members of all regions that may hold or send a record of ``partition``."""
    return view.holders(partition)


def members_digest(view: ClusterView) -> int:
    """Return a digest of the members and the roster, on which all participants must agree."""
    return view.members.digest ^ view.roster.digest


def participants_down(view: ClusterView, partition: int) -> frozenset[bytes]:
    """Return the participants that are down. Each of them blocks the partition's collection."""
    return participants(view, partition) - view.up


def is_collector(view: ClusterView, partition: int) -> bool:
    """Return whether this node is the partition's first live primary in the oldest region."""
    live = (node for node in view.preference_list(partition).primaries if view.is_up(node))
    return next(live, None) == view.me and view.region == view.regions.oldest


def can_share_rounds(view: ClusterView, partition: int) -> bool:
    """Return whether the partition needs rounds, and they may cover other partitions too."""
    members = [view.nodes[node] for node in participants(view, partition)]
    if len(members) <= 1:
        return False
    return all(seen.is_known_to_support(LEVEL_WITH_SHARED_ROUNDS) for seen in members)
