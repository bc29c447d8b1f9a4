"""Builds the list of regions from the reports of all members."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import permutations

import trio

from dynamo_py.background.regions.delivery import why_undelivered
from dynamo_py.cluster.changes.replica_count import lowest_count
from dynamo_py.cluster.maps.regions import FILLING
from dynamo_py.cluster.view import ClusterView
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.observability.shell import command
from dynamo_py.server.admin.all_members import ask_members
from dynamo_py.wire.client.regions import GetRegions, OtherRegion, Region, RegionLags, Regions
from dynamo_py.wire.peer.membership import Join
from dynamo_py.wire.peer.regions import GetRegionReport, RegionReport
from dynamo_py.wire.region_entries import RegionEntry

WAITING = "waiting"


async def list_regions(peers: PeerAsking, view: ClusterView, asked: GetRegions) -> Regions:
    """Return the regions of the cluster, followed by the regions that nodes are waiting for."""
    undelivered: defaultdict[str, list[str]] = defaultdict(list)
    until_s = trio.current_time() - (asked.compare_ms or 0) / 1000

    async def compare(source: str, target: str) -> None:
        why = await why_undelivered(peers, view, source, target, until_s=until_s)
        undelivered[target].append(why)

    async with trio.open_nursery() as nursery:
        # On request, also check that each region has the other regions' writes up to `until_s`.
        if asked.compare_ms is not None:
            for source, target in permutations(view.regions.present, 2):
                nursery.start_soon(compare, source.id, target.id)
        reports = await ask_members(peers, view, view.up, GetRegionReport())
    present = [_region(view, each, reports, undelivered[each.id]) for each in view.regions.present]
    waiting = []
    for name, joins in waiting_nodes(view, reports.values()).items():
        advice = f"its nodes wait for {command('region add', name)}"
        waiting.append(Region(name, WAITING, [join.name for join in joins], waiting_for=[advice]))
    return Regions(present + waiting)


async def list_other_regions(peers: PeerAsking, view: ClusterView) -> RegionLags:
    """Return how far this node's region is behind each other region."""
    reports = await ask_members(peers, view, view.up, GetRegionReport())
    others = (each for each in view.regions.present if each.id != view.region)
    return RegionLags([_other_region(view, each, reports) for each in others])


def _other_region(
    view: ClusterView, entry: RegionEntry, reports: Mapping[bytes, RegionReport]
) -> OtherRegion:
    """Return the lag of this node's region behind the region ``entry``.

    ``lags_ms[region]`` in a node's report is the age of the oldest write that the node has yet to
    deliver to that region.
    """
    replicas = lowest_count(view, entry)
    nodes = view.nodes_in(entry.id).keys()
    # A region that is still being filled serves no clients, so it has no writes to deliver.
    if entry.state == FILLING:
        return OtherRegion(entry.name, replicas, 0, is_reachable=True, has_reported=True)
    is_reachable = view.is_reachable(entry.id)
    if is_reachable:
        lags_ms = [reports[node].lags_ms.get(view.region, 0) for node in nodes & reports.keys()]
    else:
        # Its nodes cannot report, so estimate the lag from the opposite direction.
        lags_ms = [each.lags_ms.get(entry.id, 0) for each in reports.values()]
    # The lag is reliable if all of the region's live nodes have reported, and if they are a
    # majority of each partition. Other primaries take over a failed node's backlog, but only a
    # majority is sure to have every write.
    has_reported = nodes & view.up <= reports.keys() and all(
        len(reports.keys() & each.primaries) >= majority(len(each.primaries))
        for each in view.placement_in(entry.id).preference_lists
    )
    return OtherRegion(entry.name, replicas, max(lags_ms, default=0), is_reachable, has_reported)


def waiting_nodes(view: ClusterView, reports: Iterable[RegionReport]) -> dict[str, list[Join]]:
    """Return the requests of the nodes that wait for a region to be added, by the region's name."""
    joins = {join.node: join for report in reports for join in report.waiting}
    found: defaultdict[str, list[Join]] = defaultdict(list)
    for join in sorted(joins.values(), key=lambda join: (join.region, join.name)):
        if view.members.get(join.node) is None and not view.regions.named(join.region):
            found[join.region].append(join)
    return dict(found)


def _region(
    view: ClusterView,
    entry: RegionEntry,
    reports: Mapping[bytes, RegionReport],
    undelivered: list[str],
) -> Region:
    """Return one region's row of the list, with its lag and the reasons why it has not settled.

    ``undelivered`` has, for each compared region, the reason why its writes may be missing here, or
    "".
    """
    nodes = sorted(view.nodes_in(entry.id).values(), key=lambda seen: seen.name)
    # A region that cannot be reached may have accepted writes since it was last seen.
    unreachable = [region for region in view.remote if not view.is_reachable(region)]
    lags_ms = (
        report.lags_ms.get(region, 0)
        for report in reports.values()
        for region in (entry.id, *unreachable)
    )
    reasons = list(undelivered)
    silent = view.up - reports.keys() - view.nodes_in(entry.id).keys()
    if names := ", ".join(sorted(map(view.name_of, silent & view.nodes.keys()))):
        reasons.append(f"the lag may be higher, because of missing reports from {names}")
    # Any node's obstacle will do. `max` picks one that is not empty, if there is one.
    blocked = max((report.blocked.get(entry.id, "") for report in reports.values()), default="")
    obstacle = f": {blocked}" if blocked else ""
    # The home is the region that decides strong buckets, and `next_home` is where it moves to.
    if entry.id == view.regions.next_home and entry.id != view.regions.deciding:
        reasons.append(f"region {entry.name} is becoming the home{obstacle}")
    if not view.regions.is_open(entry.id):
        reasons.append(f"region {entry.name} is {entry.state}{obstacle}")
    return Region(
        entry.name,
        entry.state,
        [seen.name for seen in nodes],
        [seen.name for seen in nodes if seen.node not in view.up],
        entry.current.replicas,
        entry.target.replicas,
        entry.id == view.regions.deciding,
        entry.id == view.region,
        max(lags_ms, default=0) / 1000,
        sorted(filter(None, reasons)),
    )
