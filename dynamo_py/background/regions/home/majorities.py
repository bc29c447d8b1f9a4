"""Checks that every region has the majorities that a move of the home needs."""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.quorum import majority


def why_no_majorities(view: ClusterView) -> str:
    """Return the reason that some region cannot be fenced now, or "" if all regions can."""
    if (region := region_without_majority(view, view.up)) is None:
        return ""
    down = ", ".join(sorted(map(view.name_of, view.nodes_in(region).keys() - view.up)))
    return f"region {view.regions[region].name} has no majority without {down}"


def region_without_majority(view: ClusterView, nodes: Collection[bytes]) -> str | None:
    """Return a filled region in which ``nodes`` are no majority of some partition, or None."""
    for region in view.regions.filled:
        for each in view.placement_in(region).preference_lists:
            if sum(node in nodes for node in each.primaries) < majority(len(each.primaries)):
                return region
    return None
