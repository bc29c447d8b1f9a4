"""Estimates the data loss from removing members: whole keys, or their latest writes. No I/O."""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.cluster.maps.members import REMOVED, is_called
from dynamo_py.cluster.view import ClusterView
from dynamo_py.wire.client.members import Loss

HALF_APPLIED_WARNING = (
    "warning: recent transactions may be half applied; the nodes log the keys that are known to be"
    ' affected as "transaction half applied", but other keys can be affected too'
)


def may_tear_transactions(view: ClusterView, removed: Collection[bytes]) -> bool:
    """Return whether removing these members can lose a step of a transaction.

    That is possible if a partition loses a majority of its replicas in a region that may have been
    the home of strong buckets, where transactions are decided.
    """
    if not view.members.has_transactions:
        return False
    homes = view.regions.possible_homes
    names = [e.node.hex() for e in view.members.present if e.node in removed and e.region in homes]
    if not names:
        return False
    loss = loss_without(view, names)
    # These count the partitions that lose all of their replicas, and those that lose a majority.
    return bool(loss.gone or loss.newest)


def loss_without(view: ClusterView, names: Collection[str]) -> Loss:
    """Return the data that may be lost if the members in ``names`` are removed.

    If ``names`` is empty, use the members whose removal is staged. Two other kinds of node also
    count as lost, because they may never return: members that are down, and removed members whose
    tokens have not been taken over yet.

    Only the regions of the removed members count. If there are several, each partition is judged
    by the region in which it loses the largest share of its replicas.
    """
    members = view.members
    if names:
        lost = {e.node for e in members.present if any(is_called(e, name) for name in names)}
    else:
        lost = {e.node for e in members.present if e.staged == REMOVED}
    regions = {entry.region for entry in members.present if entry.node in lost}
    placements = [view.placement_in(region) for region in regions]
    lost.update(e.node for e in members.present if e.region in regions and not view.is_up(e.node))
    for placement in placements:
        # A removed member stays an owner until another node has taken over its tokens.
        lost.update(owner for owner in placement.ring.owners if members.is_removed(owner))
    # The numbers of partitions that lose all of their replicas, a majority, or fewer.
    losing_all = losing_majority = losing_fewer = 0
    for partition in range(view.ring.partitions):
        by_region = (placement.preference_list(partition).primaries for placement in placements)
        shares = (len(lost.intersection(primaries)) / len(primaries) for primaries in by_region)
        lost_share = max(shares, default=0)
        if lost_share == 1:
            losing_all += 1
        elif lost_share > 1 / 2:
            losing_majority += 1
        elif lost_share > 0:
            losing_fewer += 1
    lost_names = sorted(entry.name for entry in members.entries if entry.node in lost)
    return Loss(lost_names, view.ring.partitions, losing_all, losing_majority, losing_fewer)
