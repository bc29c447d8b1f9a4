"""The input of a diagnosis: the reports of all nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from dynamo_py.diagnosis.condensing import is_large
from dynamo_py.wire.client.activity import NodeActivity
from dynamo_py.wire.client.cluster import (
    HintFigures,
    LostMajority,
    NodeStatus,
    Reason,
    Status,
    Sync,
    Transfers,
)
from dynamo_py.wire.client.members import Loss
from dynamo_py.wire.client.regions import Region
from dynamo_py.wire.client.vitals import NodeVitals
from dynamo_py.wire.reasons import released

NO_LOSS = Loss([], 1, 0, 0, 0)
NO_HINTS = HintFigures([], 0, [], [])
NO_TRANSFERS = Transfers([], [], [], [])
ALL_IN_SYNC = Sync([], [])
MISSES_MIN = 2
"""Number of failed probes that show a silent node of a large cluster to be down. Only a few nodes
probe it."""


@dataclass(frozen=True)
class Situation:
    """One node's reports about the cluster, and every node's reports about itself."""

    status: Status
    hints: HintFigures = NO_HINTS
    transfers: Transfers = NO_TRANSFERS
    sync: Sync = ALL_IN_SYNC
    loss: Loss = NO_LOSS
    """Counts the partitions that have replicas on members of the local region that are down."""
    regions: Sequence[Region] = ()
    """The regions, if there are several."""
    vitals: Sequence[NodeVitals] = ()
    activity: Sequence[NodeActivity] = ()
    unanswered: Sequence[str] = ()
    """The names of the requests for these reports that have failed."""

    @property
    def region(self) -> str:
        """The name of the local region if there are several, and otherwise an empty string."""
        return next((each.name for each in self.regions if each.is_local), "")

    @cached_property
    def local(self) -> list[NodeStatus]:
        """The members of the local region."""
        region = self.region
        return [node for node in self.nodes if region in ("", node.region)]

    @property
    def nodes(self) -> list[NodeStatus]:
        """The cluster's members."""
        return self.status.nodes

    @cached_property
    def waits(self) -> list[Reason]:
        """The reasons why the cluster has not settled yet."""
        return released.waits_of(self.status)

    @cached_property
    def warnings(self) -> list[Reason]:
        """The warnings about the whole cluster, and those of each member."""
        return released.warnings_of(self.status)

    @cached_property
    def status_of(self) -> dict[str, NodeStatus]:
        """The members by name."""
        return {node.name: node for node in self.nodes}

    @cached_property
    def vitals_of(self) -> dict[str, NodeVitals]:
        """The vitals of the members that have sent them, by name."""
        return {each.node: each for each in self.vitals if each.node in self.status_of}

    @cached_property
    def down(self) -> list[NodeStatus]:
        """The members that send no report, and that are down or answer no other member."""
        reports = self.vitals_of
        # For each member, the number of nodes whose probes could not reach it.
        misses = Counter(name for each in reports.values() for name in each.unreachable)
        # In a small cluster every node probes every member, so all of them must have missed it.
        misses_needed = min(len(reports), MISSES_MIN) if is_large(self.nodes) else len(reports)

        def answers_nobody(node: NodeStatus) -> bool:
            has_sent_stats = node.keys >= 0  # The status has -1 for an unknown count.
            return bool(reports) and not has_sent_stats and misses[node.name] >= misses_needed

        silent = [node for node in self.nodes if node.name not in reports]
        return [node for node in silent if node.state == "down" or answers_nobody(node)]

    @cached_property
    def _down(self) -> frozenset[NodeStatus]:
        return frozenset(self.down)

    def is_down(self, node: NodeStatus) -> bool:
        """Return whether ``node`` is in `down`."""
        return node in self._down

    def lost_majority(self, down: Sequence[NodeStatus]) -> LostMajority | None:
        """Return the partitions that lack a majority because of ``down``, which share a region."""
        names = {node.name for node in down}
        return next((n for n in self.status.lost_majorities if names.intersection(n.down)), None)

    @cached_property
    def activity_of(self) -> dict[str, NodeActivity]:
        """The activity of the members that have sent it, by name."""
        return {each.node: each for each in self.activity}

    @property
    def copies(self) -> int:
        """The number of replicas per key, limited to the number of nodes that own tokens."""
        owners = sum(node.tokens > 0 for node in self.local)
        return max(1, min(self.status.replicas, owners))
