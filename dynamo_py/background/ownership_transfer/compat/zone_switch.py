"""Enables the placement rule that spreads replicas over zones even if there are fewer zones than N.

Releases before 0.4 ignore zones if there are fewer zones than replicas (`ring.preference`). All
members must place replicas by the same rule, so the rule is part of the cluster's state, and every
cluster starts with the old rule. The member with the lowest id switches to the new rule,
permanently, when all of these conditions hold:

- The new rule chooses different primaries for some partition. Until then, the switch would gain
  nothing, and would only lock out older releases.
- Every member supports the new rule. After the switch, nodes that run older releases are rejected.
- Every member is up, and none has a bootstrapping replica. The new primaries are not in sync until
  all former primaries have answered them, so a partition could otherwise be left without a majority
  of replicas that are in sync.

Each node treats the switch like any other change of placement. New primaries bootstrap before they
count towards quorums (`Bootstrap`), and former primaries delete their replicas (`Cleanup`). Nodes
that disagree about the rule have different placement digests for each partition whose primaries
differ, so they never acknowledge the same write.
"""

from __future__ import annotations

import trio

from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.changes.replica_count import is_handing_over
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import UP, ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD
from dynamo_py.wire.peer.membership import GetNodeFacts

RETRY_S = 0.5
"""Pause before the members are asked again whether they have finished bootstrapping."""

log = get_logger("dynamo_py.ownership_transfer.zone_switch")


def is_switch_due(view: ClusterView) -> bool:
    """Return whether the cluster should switch rules as soon as no member is bootstrapping."""
    return (
        bool(view.placement.unspread_partitions)  # The new rule would move these partitions.
        and all(seen.state == UP for seen in view.nodes.values())
        and not is_handing_over(view.regions[view.region].current)
        and view.nodes.keys() >= set(view.ring.owners)  # Every token belongs to a member.
        and not view.members_that_may_lack(LEVEL_WITH_ZONE_SPREAD)
    )


async def switch_when_due(membership: Membership, peers: PeerAsking) -> None:
    """Switch to the new zone rule when it is due, if this node has the lowest id. Never returns."""
    while not membership.state.members.spreads_over_zones:
        view = membership.view
        if min(view.nodes, default=None) != view.me or not is_switch_due(view):
            await membership.changed.wait()
        elif await _are_all_in_sync(peers, view) and _is_still_due(view, membership.view):
            moved = len(view.placement.unspread_partitions)
            log.info("replicas are spread over zones from now on", partitions_to_move=moved)
            await membership.state.spread_over_zones()
        else:
            await trio.sleep(RETRY_S)
    await trio.sleep_forever()


def _is_still_due(before: ClusterView, now: ClusterView) -> bool:
    return now.placement is before.placement and is_switch_due(now)


async def _are_all_in_sync(peers: PeerAsking, view: ClusterView) -> bool:
    """Return whether every member has this node's ownership table, and only in-sync replicas."""
    for node in view.nodes:
        try:
            stats = await ask(peers, view, node, GetNodeFacts())
        except DynamoError:
            return False
        if stats.starting or stats.incomplete or stats.table_version != view.table.version:
            return False
    return True
