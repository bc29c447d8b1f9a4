"""Switches the cluster to the rule that spreads replicas over fewer zones than replicas.

Releases before 0.4 ignore zones if there are fewer of them than replicas (`ring.preference`). All
members must place replicas by the same rule, so the rule is part of the cluster's state, and a
cluster starts with the old one. The member with the lowest id switches it, permanently, once

- the new rule chooses other primaries for some partition. Until then the switch would gain nothing,
  and would only lock older releases out;
- every member supports the new rule. From then on, nodes of older releases are refused;
- every member is up and has no copy that is bootstrapping. The new primaries cannot vote until all
  former ones have answered, so a partition could otherwise be left without a majority of voters.

To each node the switch is a change of placement like any other: new primaries bootstrap before they
vote (`Bootstrap`), and former ones drop their copies (`Cleanup`). Nodes that disagree on the rule
have different placement digests wherever the primaries differ, so they never acknowledge the same
write.
"""

from __future__ import annotations

import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import UP, ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError
from dynamo_py.maintenance.peer_calls import ask
from dynamo_py.observability.log import get_logger
from dynamo_py.wire.levels import LEVEL_WITH_ZONE_SPREAD
from dynamo_py.wire.peer.membership import GetNodeFacts

RETRY_S = 0.5
"""Pause before the members are asked again whether they have finished bootstrapping."""

log = get_logger(__name__)


def is_switch_due(view: ClusterView) -> bool:
    """Whether the cluster switches as soon as no member is bootstrapping."""
    return (
        bool(view.placement.unspread_partitions)
        and all(seen.state == UP for seen in view.nodes.values())
        and view.nodes.keys() >= set(view.ring.owners)
        and not view.names_below(LEVEL_WITH_ZONE_SPREAD)
    )


async def switch_when_due(membership: Membership, peers: PeerAsking) -> None:
    """Make the switch when it is due and this node has the lowest id; runs until cancelled."""
    while not membership.state.members.spreads_over_zones:
        view = membership.view
        if min(view.nodes, default=None) != view.me or not is_switch_due(view):
            await membership.changed.wait()
        elif await _are_all_voting(peers, view) and _is_still_due(view, membership.view):
            moved = len(view.placement.unspread_partitions)
            log.info("replicas are spread over zones from now on", partitions_to_move=moved)
            await membership.state.spread_over_zones()
        else:
            await trio.sleep(RETRY_S)
    await trio.sleep_forever()


def _is_still_due(before: ClusterView, now: ClusterView) -> bool:
    return now.placement is before.placement and is_switch_due(now)


async def _are_all_voting(peers: PeerAsking, view: ClusterView) -> bool:
    """Whether every member knows this node's ownership table, and all its copies vote."""
    for node in view.nodes:
        try:
            stats = await ask(peers, view, node, GetNodeFacts())
        except DynamoError:
            return False
        if stats.starting or stats.incomplete or stats.table_version != view.table.version:
            return False
    return True
