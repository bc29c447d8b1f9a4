"""Finds the bootstrapping replicas that may need data of the members that are to be removed.

A majority of a partition's primaries that is in sync has every acknowledged write. If such a
majority stays, the partition's other replicas can copy it, and need nothing from a removed member.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from dynamo_py.background.copying.history import ASKED_NODES_MAX, ASKED_PARTITIONS_MAX
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.server.admin.all_members import ask_members
from dynamo_py.wire.levels import LEVEL_WITH_HISTORIES
from dynamo_py.wire.peer.anti_entropy import PartitionPlacement
from dynamo_py.wire.peer.transfers import GetHistories

Reports = dict[bytes, dict[int, bool]]
"""For each primary, whether its replica of each reported partition is in sync."""


async def replicas_at_risk(
    peers: PeerAsking,
    view: ClusterView,
    placement: Placement,
    incomplete: Mapping[bytes, int],
    removed: Collection[bytes],
) -> dict[bytes, int]:
    """Return each node's number of ``incomplete`` replicas that no remaining majority covers."""
    older = view.members_last_seen_below(LEVEL_WITH_HISTORIES)
    if older and any(view.name_of(node) in older for node in incomplete):
        return dict(incomplete)
    wanted = {p for node in incomplete if incomplete[node] for p in placement.partitions_of(node)}
    reports: Reports = {node: {} for node in sorted(incomplete) if node not in removed}

    async def ask_node(node: bytes) -> None:
        own = sorted(wanted & placement.partitions_of(node))
        for first in range(0, len(own), ASKED_PARTITIONS_MAX):
            some = own[first : first + ASKED_PARTITIONS_MAX]
            asked = GetHistories([PartitionPlacement(at, placement.digest(at)) for at in some])
            reply = (await ask_members(peers, view, [node], asked)).get(node)
            if reply is None:
                return
            pairs = zip(some, reply.histories, strict=False)
            reports[node].update((at, each.is_in_sync) for at, each in pairs if each is not None)

    await for_each(reports, ask_node, at_once=ASKED_NODES_MAX)
    return _uncovered(placement, incomplete, reports)


def _uncovered(
    placement: Placement, incomplete: Mapping[bytes, int], reports: Reports
) -> dict[bytes, int]:
    in_sync = Counter(at for report in reports.values() for at in report if report[at])
    counts = dict(incomplete)
    for node, report in reports.items():
        behind = [at for at in report if not report[at]]
        covered = sum(
            in_sync[at] >= majority(len(placement.preference_list(at).primaries)) for at in behind
        )
        # A replica that the node has counted but not reported stays at risk.
        counts[node] = max(incomplete[node], len(behind)) - covered
    return counts
