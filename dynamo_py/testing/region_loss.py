"""Loses a whole region during a standard run, and removes it by force.

A forced removal gives up the writes that no other region has. Under bounded faults, the loss
therefore waits for a moment at which there are no such writes, so that all checks still apply:

1. The region's clients stop. All other clients hold back their strong requests, because the region
   may be the home. Their ordinary requests, the faults and the operator's commands continue.
2. As soon as a majority in a surviving region has all its records, the region is cut off or
   destroyed. Strong requests resume.
3. An operator removes the region. If it was only cut off, its nodes keep running until the network
   heals, and must then be rejected.

The *home* is the region that decides strong keys.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from dynamo_py.causality import decode_record, merge_all
from dynamo_py.errors import DynamoError
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.storage.engine import Space
from dynamo_py.testing.faults import COMMAND_RETRY_S, FaultInjector
from dynamo_py.testing.final_state import records_of
from dynamo_py.testing.machines.disk import Corrupt
from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.topology import LossPlan
from dynamo_py.testing.workloads import Client, Workload

POLL_S = 0.25
REMOVAL_DELAY_S_MAX = 4.0
"""Maximum time from the loss to the operator's first command."""


class RegionLoss:
    """Carries out one `LossPlan`. All clients must take their steps through `step`."""

    def __init__(
        self,
        loss: LossPlan,
        injector: FaultInjector,
        note: Callable[[str], None],
        *,
        is_bounded: bool,
    ) -> None:
        """Unless ``is_bounded``, the region is lost without waiting for its writes."""
        self._loss = loss
        self._injector = injector
        self._sim = injector.sim
        self._note = note
        self._is_bounded = is_bounded
        self._has_started = False
        self._steps_at_risk = 0
        """Number of unfinished steps whose writes may be stored only in the region."""
        self.pending = "lost, because other regions are missing its writes"
        """The event that `run` is waiting for, as the end of "the region was not …"."""
        self.was_home = False
        """Whether the region may have been the home when it was lost."""

    async def step(self, workload: Workload, client: Client) -> None:
        """Make the client take one step of ``workload``, unless the loss could undo that step.

        A step is at risk if its writes may be stored only in the doomed region. Such steps are
        counted while they run, so that the loss can wait for them, and are skipped once the loss
        has begun.
        """
        region = self._loss.region
        # The home moves during a run, so the region may decide strong keys until it is lost.
        may_be_home = region not in self._injector.lost_regions
        is_at_risk = client.region == region or (workload.is_strong and may_be_home)
        if not is_at_risk:
            await workload.step(client)
        elif not self._has_started:
            self._steps_at_risk += 1
            try:
                await workload.step(client)
            finally:
                self._steps_at_risk -= 1

    async def run(self, duration_s: float) -> None:
        """Start in the first half of ``duration_s``, and return when the region is removed."""
        generator, region = self._sim.streams.named("region loss"), self._loss.region
        await trio.sleep(generator.uniform(0.1, 0.5) * duration_s)
        self._has_started = True
        # These conditions span several nodes, so no single event marks them.
        while self._is_bounded and not self._is_dispensable():  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        self._lose()
        self.pending = "removed"
        await trio.sleep(generator.uniform(0, REMOVAL_DELAY_S_MAX))
        # Repeat the command, because the only node that knows of it may lose its disk.
        while not self._is_removed():
            with suppress(DynamoError):
                admin = self._injector.admin_in(self._loss.survivor)
                if (await admin.remove_region(region, force=True)).done:
                    self._note(f"region remove --force: {region}")
            await trio.sleep(COMMAND_RETRY_S)

    def _hosts_in(self, region: str) -> list[Host]:
        return [host for host in self._injector.hosts if host.region == region]

    def _lose(self) -> None:
        """Cut the region off, and destroy its nodes if the plan says so."""
        region = self._loss.region
        # While the home moves, a node may know several possible homes.
        self.was_home = any(
            node.view.regions[home].name == region
            for node in self._sim.nodes.values()
            for home in node.view.regions.possible_homes
        )
        self._injector.lost_regions.append(region)
        self._sim.cut(region)
        if self._loss.is_destroyed:
            for host in self._hosts_in(region):
                self._injector.declare_dead(host)
                host.retire()
        how = "destroyed" if self._loss.is_destroyed else "cut off"
        self._note(f"region lost: {region}{', the home,' if self.was_home else ''} is {how}")

    def _is_removed(self) -> bool:
        return all(
            host.node is not None and not host.node.view.regions.named(self._loss.region)
            for host in self._hosts_in(self._loss.survivor)
            if not host.is_declared_dead
        )

    def _is_dispensable(self) -> bool:
        """Return whether losing the region now would lose nothing that a client has seen.

        No step at risk may be running, all the region's nodes must be up without hints or undecided
        proposals, and the surviving region must have all their records.
        """
        # A running copy of a node's data directory may have writes that are not examined below.
        if self._steps_at_risk or any(copy.is_running for copy in self._sim.copies):
            return False
        hosts = self._hosts_in(self._loss.region)
        nodes = [host.node for host in hosts if host.node is not None]
        if any(host.node is None and not host.is_declared_dead for host in hosts):
            return False
        if any(node.stats().hints or node.proposals.undecided() for node in nodes):
            return False
        for partition in range(hosts[0].config.partitions):
            rows = {row for node in nodes for row in records_of(node, partition).items()}
            if not all(self._survives(partition, key, record) for key, record in rows):
                return False
        return True

    def _survives(self, partition: int, key: bytes, record: bytes) -> bool:
        """Return whether a majority of the surviving region has synced a record or a successor."""
        holders = 0
        # ``required`` becomes the largest majority that any in-sync replica uses, because the nodes
        # may disagree while N changes.
        required = 1
        for host in self._hosts_in(self._loss.survivor):
            if host.node is not None and host.node.in_sync_replicas.is_voting(partition):
                required = max(required, majority(host.node.view.ring.replicas_in_force))
                stored = host.rows.synced.get((Space.RECORDS, partition, key))
                if _includes(stored, record):
                    holders += 1
        return holders >= required


def _includes(stored: bytes | None, record: bytes) -> bool:
    """Return whether merging ``record`` into ``stored`` would change nothing."""
    if stored is None or isinstance(stored, Corrupt):
        return False
    if stored == record:
        return True
    decoded = decode_record(stored)
    return merge_all([decoded, decode_record(record)]) == decoded
