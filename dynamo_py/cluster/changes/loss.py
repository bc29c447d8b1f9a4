"""Estimates the data loss from removing members: whole keys, or their latest writes. No I/O."""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.cluster.maps.members import REMOVED, is_called
from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.client.members import Loss


def loss_without(view: ClusterView, names: Collection[str]) -> Loss:
    """Return the data that may be lost if the members in ``names`` are removed.

    If ``names`` is empty, use the members whose removal is staged. Two other kinds of node also
    count as lost, because they may never return: members that are down, and removed members whose
    tokens have not been taken over yet.
    """
    members = view.members
    lost = {
        entry.node
        for entry in members.present
        if any(is_called(entry, name) for name in names) or (not names and entry.staged == REMOVED)
    }
    if lost:
        lost.update(entry.node for entry in members.present if not view.is_up(entry.node))
        lost.update(owner for owner in view.ring.owners if members.is_removed(owner))
    gone = newest = touched = 0
    for partition in range(view.ring.partitions):
        primaries = view.preference_list(partition).primaries
        count = sum(node in lost for node in primaries)
        if count == len(primaries):
            gone += 1
        elif 2 * count > len(primaries):
            newest += 1
        elif count:
            touched += 1
    found = sorted(entry.name for entry in members.entries if entry.node in lost)
    return Loss(found, view.ring.partitions, gone, newest, touched)
