"""Decides whether a simulated cluster has converged, by looking directly at its nodes.

A *neighbourhood* is the set of nodes that may hold records of a partition. A large cluster purges
by asking only these nodes, and its *roster* lists the partitions of each node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from dynamo_py.background.ownership_transfer.compat.zone_switch import is_switch_due
from dynamo_py.background.purging.neighbourhoods.service import needs_neighbourhoods
from dynamo_py.cluster.changes.replica_count import is_changing
from dynamo_py.cluster.maps.members import JOINING
from dynamo_py.cluster.view import ClusterView
from dynamo_py.node.node import Node
from dynamo_py.testing.machines.hosts import Host


def have_settled(hosts: Sequence[Host]) -> bool:
    """Return whether the running nodes agree, and have finished all changes that they can.

    A host may still be starting only if it waits for its region to be added.
    """
    running = [host for host in hosts if host.is_running]
    nodes = [host.node for host in running if host.node is not None]
    # ``host.node`` is None until the process has finished starting.
    starting = [host for host in running if host.node is None]
    if not all(_waits_for_region(host, nodes) for host in starting):
        return False
    if any(map(_has_damaged_pages, running)):
        return False
    up = frozenset(node.view.me for node in nodes)
    return (
        # The first two digests cover the ownership tables and the members.
        len({node.membership.state.digest()[:2] for node in nodes}) == 1
        # Each node must consider exactly the running nodes to be up.
        and all(node.view.up == up for node in nodes)
        and all(map(_is_settled, nodes))
        and not any(map(_lacks_neighbourhoods, nodes))
        and all(node.membership.is_converged for node in nodes)
        and _have_switched(nodes)
    )


def _has_damaged_pages(host: Host) -> bool:
    return bool(host.rows.outdated or host.rows.zeroed or host.rows.misplaced)


def _lacks_neighbourhoods(node: Node) -> bool:
    """Return whether the cluster needs neighbourhoods, but the node does not use them yet."""
    return not node.replica.gate.is_active and needs_neighbourhoods(node.view)


def _have_switched(nodes: Sequence[Node]) -> bool:
    """Return whether the cluster has finished switching to neighbourhoods, or need not do so now.

    The result is True unless all nodes use neighbourhoods and all members are up. The switch is
    worth waiting for, because a crash in its middle would block all purging.
    """
    if not all(node.replica.gate.is_active and _are_all_up(node.view) for node in nodes):
        return True
    have_same_roster = len({node.view.roster.digest for node in nodes}) == 1
    return have_same_roster and not any(
        node.background.neighbourhoods.is_switching for node in nodes
    )


def region_lag_s(nodes: Iterable[Node]) -> float:
    """Return the age of the oldest write that a region may be missing.

    While a member is down, its region may be unable to catch up, so the result is 0.
    """
    complete = [node for node in nodes if _are_all_up(node.view)]
    return max((lag for node in complete for lag in node.regions.lags_s().values()), default=0.0)


def _waits_for_region(host: Host, nodes: Sequence[Node]) -> bool:
    """Return whether the cluster lists the host as a node of a region that has yet to be added."""
    if any(node.view.regions.named(host.region) for node in nodes):
        return False
    waiting = {join.name for node in nodes for join in node.regions.waiting_nodes.requests()}
    return host.name in waiting


def _is_settled(node: Node) -> bool:
    """Return whether a node's replicas are in sync and it has no change left to make, or whether it
    is waiting to be admitted.

    While a member is down, a change may be unable to finish, so pending changes are ignored.
    """
    view = node.view
    member = view.members.get(view.me)
    region = view.regions[view.region]
    if member is not None and member.state == JOINING:
        return True
    if _are_all_up(view) and view.regions.deciding != view.regions.next_home:
        # The home, the region that decides strong keys, is still moving.
        return False
    has_finished_transfers = node.background.sender.is_settled and not is_changing(region)
    has_member_down = len(view.local_up) < len(view.local_nodes)
    # A due switch to another placement rule is a pending change too.
    return node.is_ready and (has_finished_transfers or has_member_down) and not is_switch_due(view)


def _are_all_up(view: ClusterView) -> bool:
    return len(view.up) >= len(view.nodes)


def have_settled_rosters(nodes: Collection[Node]) -> bool:
    """Return whether all nodes have the same roster, and no node needs to change its entry.

    A cluster that neither uses nor needs neighbourhoods always passes.
    """
    if not any(node.replica.gate.is_active or needs_neighbourhoods(node.view) for node in nodes):
        return True
    if len({node.view.roster.digest for node in nodes}) != 1:
        return False
    services = (node.background.neighbourhoods for node in nodes)
    # Compare the partitions that the roster lists for the node, those for which it admits records,
    # and those whose neighbour it is.
    return all(each.stored.listed == each.stored.gate.admitted == each.near() for each in services)
