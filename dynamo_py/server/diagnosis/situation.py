"""The input of a diagnosis: the reports of all nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.server.diagnosis.condensing import is_large
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.machines import Machines
from dynamo_py.server.diagnosis.symptoms import Symptom, symptoms_of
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
from dynamo_py.wire.client.vitals import NodeVitals, RejectedPeer
from dynamo_py.wire.reasons import compat

NO_LOSS = Loss([], 1, 0, 0, 0)
NO_HINTS = HintFigures([], 0, [], [])
NO_TRANSFERS = Transfers([], [], [], [])
ALL_IN_SYNC = Sync([], [])
MISSES_MIN = 2
"""Number of machines whose failed probes show a silent node of a large cluster to be down. Only a
few nodes probe it."""
STARTING_MS = 15_000
"""Maximum time that a new member may need to answer after its admission."""
STATUS_SKEW_MS = 1000
"""Maximum difference between the ages in one status of states that began at the same time."""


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
    unusable: Mapping[str, str] = field(default_factory=dict)
    """For each node that could not be used at its client address, the reason."""
    unreached: Mapping[str, str] = field(default_factory=dict)
    """For each silent node that the examiner has asked directly, the error."""
    round_trips_ms: Mapping[str, int] = field(default_factory=dict)
    """For each node that could be used at its client address, the fastest round trip there."""
    ignored: Sequence[str] = ()
    """The codes and culprits of the findings that the user will not see."""

    def is_ignored(self, finding: Finding) -> bool:
        """Return whether the user will not see ``finding``."""
        return finding.code in self.ignored or finding.culprit in self.ignored

    def can_explain(self, finding: Finding) -> bool:
        """Return whether ``finding`` may hide its effects, because the user gets it as a task."""
        if finding.code is Code.CERTIFICATE_EXPIRING and not finding.nodes:
            return False  # The certificate is still valid, or is a client's.
        return finding.severity > Severity.NOTE and not self.is_ignored(finding)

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
        return compat.waits_of(self.status)

    @cached_property
    def warnings(self) -> list[Reason]:
        """The warnings about the whole cluster, and those of each member."""
        return compat.warnings_of(self.status)

    @cached_property
    def status_of(self) -> dict[str, NodeStatus]:
        """The members by name."""
        return {node.name: node for node in self.nodes}

    @cached_property
    def vitals_of(self) -> dict[str, NodeVitals]:
        """The vitals of the members that have sent them, by name."""
        return {each.node: each for each in self.vitals if each.node in self.status_of}

    @cached_property
    def symptoms(self) -> list[Symptom]:
        """The ways in which clients have recently suffered."""
        return list(symptoms_of([*self.vitals_of.values()], has_regions=bool(self.regions)))

    @cached_property
    def machines(self) -> Machines:
        """The members, grouped by machine."""
        return Machines(self.nodes)

    @cached_property
    def _units(self) -> dict[str, FailureUnits[NodeStatus]]:
        machines: defaultdict[str, dict[NodeStatus, str]] = defaultdict(dict)
        for node in self.nodes:
            machines[node.region][node] = node.machine
        staged = {node for node in self.nodes if node.membership == "joining"}
        replicas = {region.name: region.replicas for region in self.regions}
        return {
            region: FailureUnits(
                members, replicas.get(region) or self.status.replicas, staged=staged
            )
            for region, members in machines.items()
        }

    def units_in(self, region: str) -> FailureUnits[NodeStatus]:
        """Return the members of a region that has members, grouped into units of failure."""
        return self._units[region]

    def share_a_region(self, name: str, peer: str) -> bool:
        """Return whether ``peer`` is a member of the region of the member ``name``."""
        return peer in self.status_of and self.status_of[peer].region == self.status_of[name].region

    def count_units(self, names: Iterable[str]) -> int:
        """Return the number of failures that it takes to lose these members."""
        nodes = [self.status_of[name] for name in names]
        return sum(units.count(nodes) for units in self._units.values())

    def is_majority(self, names: Iterable[str], region: str) -> bool:
        """Return whether these members are a majority of ``region``."""
        return self.units_in(region).is_majority(self.status_of[name] for name in names)

    def is_half_down(self, region: str) -> bool:
        """Return whether ``region`` has members, and those that are running are no majority."""
        return region in self._units and self.units_in(region).is_at_least_half(self.down)

    @cached_property
    def down(self) -> list[NodeStatus]:
        """The members that send no report, and that are down or answer no other member."""
        reports = self.vitals_of
        # For each member, the nodes whose probes could not reach it.
        misses: defaultdict[str, set[str]] = defaultdict(set)
        for each in reports.values():
            for name in each.unreachable:
                misses[name].add(each.node)
        units_needed = min(self.count_units(reports), MISSES_MIN)

        def is_silent(node: NodeStatus) -> bool:
            has_sent_stats = node.keys >= 0  # The status has -1 for an unknown count.
            return node.name not in reports and (node.state == "down" or not has_sent_stats)

        def are_enough(witnesses: set[str]) -> bool:
            if is_large(self.nodes):
                return self.count_units(witnesses) >= units_needed
            return len(witnesses) == len(reports)  # Every node has probed every member.

        def has_failed(node: NodeStatus) -> bool:
            # The nodes of a dead machine are declared down one by one, and a probe tests only some
            # of them. If all of them are silent, the evidence against one counts for all.
            machine = self.machines.of[node.name]
            is_whole = machine.is_shared and all(map(is_silent, machine.nodes))
            nodes = machine.nodes if is_whole else [node]
            witnesses = {name for each in nodes for name in misses[each.name]}
            is_declared = any(each.state == "down" for each in nodes)
            return is_declared or (bool(witnesses) and are_enough(witnesses))

        started = (node for node in self.nodes if node.name not in self.newcomers)
        return [node for node in started if is_silent(node) and has_failed(node)]

    @cached_property
    def newcomers(self) -> set[str]:
        """The names of the members that have just been admitted, and are still starting."""
        # After its own start, the replying node has known all members for an equally short time.
        longest_ms = max((node.state_ms for node in self.nodes), default=0)
        recent_ms = min(STARTING_MS, longest_ms - STATUS_SKEW_MS)
        return {
            node.name
            for node in self.nodes
            if node.name not in self.vitals_of and 0 <= node.state_ms < recent_ms
            # Gossip brings a member's address together with its first sign of life.
            if not node.address or (node.state == "up" and not node.tokens)
        }

    @cached_property
    def rejected(self) -> dict[str, RejectedPeer]:
        """The members whose certificate another member rejects, by name. Most seem to be down."""
        reported = (each for vitals in self.vitals_of.values() for each in vitals.rejected)
        rejected = {each.peer: each for each in reported if each.peer in self.status_of}
        # A probe tests only some nodes, but the nodes of one machine share a certificate.
        for each in list(rejected.values()):
            for node in filter(self.is_down, self.machines.of[each.peer].nodes):
                host = node.address.rpartition(":")[0].strip("[]")
                if each.missing_host in ("", host):
                    rejected.setdefault(node.name, each)
        return rejected

    @cached_property
    def stopped(self) -> list[NodeStatus]:
        """The members in `down`, except those whose rejected certificate shows that they run."""
        return [node for node in self.down if node.name not in self.rejected]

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
    def machines_left(self) -> int:
        """The local region's machines if it has lost others and lacks replicas, and otherwise 0."""
        return self.status.machines_left.get(self.local[0].region, 0) if self.local else 0

    @property
    def copies(self) -> int:
        """The number of replicas per key, limited by the nodes or machines that own tokens."""
        owners = sum(node.tokens > 0 for node in self.local)
        return self.machines_left or max(1, min(self.status.replicas, owners))
