"""Finds the partitions in which no majority of the primaries is both up and in sync. No I/O.

Only the partitions of nodes that are down or not in sync are examined.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping

from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.bitmaps import decode_bitmap, members_of
from dynamo_py.wire.client.cluster import LostMajority
from dynamo_py.wire.peer.membership import NodeFacts


def lost_majorities(
    view: ClusterView, stats: Mapping[bytes, NodeFacts | None]
) -> list[LostMajority]:
    """Return up to two entries for each reachable region that has been filled.

    One counts the partitions that wait for members that are down, and one counts the others.
    """
    regions = filter(view.is_reachable, view.regions.filled)
    return [each for region in regions for each in _in_region(view, stats, region)]


def _in_region(
    view: ClusterView, stats: Mapping[bytes, NodeFacts | None], region: str
) -> Iterator[LostMajority]:
    """Yield the entries of `lost_majorities` for one region."""
    placement = view.placement_in(region)
    nodes = view.nodes_in(region)
    # For each partition, the primaries that are down, removed or not in sync.
    absent: defaultdict[int, list[bytes]] = defaultdict(list)
    # For each such primary, the names of the members that must come back before it can count: the
    # primary itself if it is down, or the members from which it has to bootstrap.
    down_for: dict[bytes, Collection[str]] = {}
    for node in nodes.keys() | placement.ring.nodes:
        facts = stats.get(node)
        if node not in nodes:  # It has been removed, but its tokens have not been taken over yet.
            partitions = placement.partitions_of(node)
            down_for[node] = []
        elif facts is None and not view.is_up(node):
            partitions = placement.partitions_of(node)
            down_for[node] = [nodes[node].name]
        elif facts is not None and (facts.starting or facts.out_of_sync):
            partitions = placement.partitions_of(node)
            if not facts.starting:  # No replica of a starting node counts.
                partitions &= frozenset(members_of(decode_bitmap(facts.out_of_sync)))
            refills = (job for job in facts.jobs if job.kind == "refill")
            down_for[node] = [name for job in refills for name in job.waits_for]
        else:
            continue
        for partition in partitions:
            absent[partition].append(node)
    # Count separately the partitions that are blocked by a member that is down.
    counts = Counter[bool]()
    involved: defaultdict[bool, set[bytes]] = defaultdict(set)
    for partition, missing in absent.items():
        # If half of the primaries are absent, the rest are no majority.
        if 2 * len(missing) >= len(placement.preference_list(partition).primaries):
            is_blocked = any(down_for[node] for node in missing)
            counts[is_blocked] += 1
            involved[is_blocked].update(missing)
    for is_blocked in sorted(counts, reverse=True):
        yield LostMajority(
            view.regions[region].name,
            counts[is_blocked],
            # The members that have to come back, and then the live primaries that are not in sync.
            sorted({name for node in involved[is_blocked] for name in down_for[node]}),
            sorted(nodes[node].name for node in involved[is_blocked] if stats.get(node)),
        )
