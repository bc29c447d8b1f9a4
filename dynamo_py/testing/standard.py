"""The standard run: a cluster with clients and faults, whose promises are checked.

1. The seed draws the conditions: latencies, zones, and perhaps a scenario, which plays first.
2. Clients use the standard mix of workloads, while faults come and go.
3. All faults end, and the cluster has 30 s to converge and repair itself.
4. The workloads check what clients did and saw against what the nodes hold in the end.

At each fault and at the end the monitors report, and each node checks its own invariants. All of
it follows from the `StandardRun`, so the same one gives the same `Report`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

import trio

from dynamo_py.coordinator.replicas.quorum import majority
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.runtime.lifetimes import in_parallel
from dynamo_py.testing.checkers import ALWAYS, WITHIN_BOUNDS
from dynamo_py.testing.checkers.cluster import (
    check_all_is_decided,
    check_no_hints_are_left,
    check_ownership,
    check_replicas_are_equal,
    check_zones,
)
from dynamo_py.testing.conditions import FAR, ZONES, Conditions, draw_conditions
from dynamo_py.testing.fault_schedule import FaultSchedule
from dynamo_py.testing.faults import KINDS, FaultInjector
from dynamo_py.testing.final_state import (
    FinalState,
    hints_of,
    ownership_of,
    proposals_of,
    replicas_of,
    zones_of,
)
from dynamo_py.testing.founding import start_with_crashes
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.monitors.ownership import OwnershipMonitor
from dynamo_py.testing.monitors.reads import ReadMonitor
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from dynamo_py.testing.report import Report, StandardRun
from dynamo_py.testing.scenarios import SCENARIOS, Stalled, Testbed
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.small_bounds import small_bounds
from dynamo_py.testing.workloads import (
    MIXES,
    Client,
    Weighted,
    Workload,
    choose_workload,
    standard_mix,
)
from dynamo_py.testing.workloads.history_workload import HistoryWorkload

Monitor: TypeAlias = OwnershipMonitor | DurabilityMonitor | ReadMonitor | ReserveMonitor

BOUNDED = "bounded"
UNBOUNDED = "unbounded"
NONE = "none"

SETTLE_S = 6.0
"""An operation that began before the last fault ended has finished after this time."""
HEALED_S = 30.0
"""After this time without faults the nodes must agree, and replicas must be equal."""
POLL_S = 0.5
SHOWN_MAX = 5
"""The number of violations that one check may add to the report."""
FORGET_AFTER_S = 5.0
"""Much shorter than in production, so that tombstones are collected within a run."""
OUTDATED_S_MIN = 3.0
"""Within bounds a disk is rolled back only to a copy that has been outdated for this long. What is
younger the node has not reported to its peers, so nobody could notice its loss
(docs/design/recovery.md)."""

REPLICAS = 3
PARTITIONS = 32
QUORUM = majority(REPLICAS)
ELECTED_SHARE = 0.3
"""The share of runs, of those with `FOUNDING` among other faults, that begin with it."""

MACHINE = "machine"
"""Every machine has two nodes in runs with this fault, so only those that name it have it."""
OLDER = "older"
HALF = 0.5
FOUNDING = "founding"
"""This fault happens before all others: the nodes are started by one same line, and crash."""

TLS = "tls"
"""No fault: all connections are encrypted in runs that name it."""

SMALL = "small"
"""No fault: runs that name it have `dynamo_py.testing.small_bounds`."""

FAULT_KINDS = (*KINDS, FOUNDING, TLS, SMALL, FAR, ZONES, *SCENARIOS)
"""What ``faults`` of a `StandardRun` may name."""
NAMED_ONLY = (MACHINE, TLS, SMALL)
"""The kinds that `BOUNDED` and `UNBOUNDED` leave out."""


def run_standard(run: StandardRun) -> Report:
    """Carries out ``run``.

    Raises `InvalidRequest` for unknown faults, and the exception of a node that fails on a bug.
    """
    kinds = kinds_in(run.faults)
    # Nodes of release 0.1 are refused once a value has a data type.
    has_data_types = OLDER not in kinds or Streams(run.seed).named("data types").random() < HALF
    uses_strong = run.workloads == "strong" or (run.workloads == "standard" and has_data_types)
    conditions = draw_conditions(
        run,
        kinds,
        is_mix=run.faults in (BOUNDED, UNBOUNDED),
        allows_scenario=uses_strong and run.faults == BOUNDED and run.nodes >= REPLICAS,
    )
    if has_data_types or conditions.scenario:
        kinds = [kind for kind in kinds if kind != OLDER]
    sim = _simulation(run.seed, kinds, conditions)
    chosen = MIXES.get(run.workloads)
    mix = chosen() if chosen else standard_mix(data_types=has_data_types)
    with small_bounds() if SMALL in kinds else nullcontext():
        return sim.run(lambda _: _Execution(sim, run, kinds, mix, conditions).run_all())


def _simulation(seed: int, kinds: Sequence[str], conditions: Conditions) -> Simulation:
    founding = Streams(seed).named(FOUNDING)
    is_elected = FOUNDING in kinds and (len(kinds) == 1 or founding.random() < ELECTED_SHARE)
    sim = Simulation(
        seed=seed,
        nodes=conditions.nodes,
        replicas=REPLICAS,
        partitions=PARTITIONS,
        expect=majority(conditions.nodes) if is_elected else 0,
        processes=2 if MACHINE in kinds else 1,
        is_encrypted=TLS in kinds,
        zones=conditions.zones,
        forget_after_s=FORGET_AFTER_S,
    )
    start = partial(start_with_crashes, generator=founding) if is_elected else sim.start_hosts

    async def start_hosts(sim: Simulation) -> None:
        if conditions.distance is not None:
            sim.network.distance_s = conditions.distance.between
        await start(sim)

    sim.start_hosts = start_hosts
    return sim


def kinds_in(faults: str) -> Sequence[str]:
    """The kinds that ``faults`` of a `StandardRun` name. Raises `InvalidRequest` for others."""
    if faults == NONE:
        return ()
    if faults in (BOUNDED, UNBOUNDED):
        return [kind for kind in FAULT_KINDS if kind not in NAMED_ONLY]
    kinds = [kind.strip() for kind in faults.split(",")]
    unknown = [kind for kind in kinds if kind not in FAULT_KINDS]
    if unknown:
        choices = ", ".join((NONE, BOUNDED, UNBOUNDED, *FAULT_KINDS))
        raise InvalidRequest(f"there are no faults of the kind {unknown[0]!r}: choose {choices}")
    return kinds


@dataclass
class _Execution:
    """A standard run that is being carried out."""

    sim: Simulation
    run: StandardRun
    kinds: Sequence[str]
    mix: list[Weighted]
    conditions: Conditions
    workloads: list[Workload] = field(default_factory=list)
    """The workloads of the scenario and of the mix."""
    timeline: list[tuple[float, str]] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    monitors: list[Monitor] = field(default_factory=list)

    @property
    def is_bounded(self) -> bool:
        """Whether the faults stay within what the store promises to survive."""
        return self.run.faults != UNBOUNDED

    async def run_all(self) -> Report:
        if self.sim.hosts[0].config.expect:
            crashes = sum(host.boots - 1 for host in self.sim.hosts)
            self._note(f"founding: started by one same line, with {crashes} crashes")
        if self.conditions.distance is not None:
            self._note(str(self.conditions.distance))
        if self.conditions.zones:
            self._note(f"zones: {' '.join(self.conditions.zones)}")
        if not await self._play_scenario():
            return self._report()
        self.workloads += [workload for _, workload in self.mix]
        self._start_monitors()
        async with AsyncExitStack() as stack:
            clients = [await self._client(f"c{k}", stack) for k in range(1, self.run.clients + 1)]
            tasks = [partial(self._use, client) for client in clients]
            if any(kind in KINDS for kind in self.kinds):
                tasks.append(partial(self._schedule().run, self.conditions.duration_s))
            left = iter(tasks)
            await in_parallel(lambda: next(left)(), len(tasks))
            await self._heal()
            await self._check_workloads()
        return self._report()

    async def _play_scenario(self) -> bool:
        """Plays the scenario, if there is one. Returns False if it could not be completed."""
        if self.conditions.scenario is None:
            return True
        generator = self.sim.streams.named("scenario")
        testbed = Testbed(self.sim, generator, self._note, self.workloads, self.violations)
        try:
            await self.conditions.scenario.play(testbed)
            await testbed.converge()
            await testbed.wait_for("the transfers to end", self.sim.has_tokens_in_place)
        except Stalled as error:
            self.violations.append(str(error))
            return False
        return True

    def _start_monitors(self) -> None:
        self.monitors = [OwnershipMonitor(self.sim), ReserveMonitor(self.sim)]
        # Without bounds all disks may be lost; with fewer nodes than replicas N changes.
        if self.is_bounded and len(self.sim.nodes) >= REPLICAS:
            workloads = [
                each
                for _, each in self.mix
                if isinstance(each, HistoryWorkload) and not each.is_strong
            ]
            disks = DurabilityMonitor(self.sim, workloads, partitions=PARTITIONS, quorum=QUORUM)
            self.monitors += [disks, ReadMonitor(self.sim, workloads, disks, quorum=QUORUM)]

    # --- clients --------------------------------------------------------------------------------

    async def _client(self, name: str, stack: AsyncExitStack) -> Client:
        store = await stack.enter_async_context(self.sim.client(name))
        generator = self.sim.streams.named(f"workload {name}")
        return Client(name, store, generator, trio.current_time)

    async def _use(self, client: Client) -> None:
        """Takes steps at the client's share of the load, one at a time."""
        end_s = trio.current_time() + self.conditions.duration_s
        rate = self.run.operations_per_s / self.run.clients
        next_s = trio.current_time()
        while True:
            next_s = max(next_s + client.random.expovariate(rate), trio.current_time())
            if next_s >= end_s:
                return
            await trio.sleep_until(next_s)
            await choose_workload(self.mix, client.random).step(client)

    # --- faults -----------------------------------------------------------------------------------

    def _schedule(self) -> FaultSchedule:
        generator = self.sim.streams.named("faults")
        hosts = [host for host in self.sim.hosts if not host.is_retired]
        if not self.is_bounded:
            victims = hosts
        else:
            # An acknowledged write is on two disks, so one may be lost, unless there is only one.
            victims = [generator.choice(hosts)] if len(hosts) > 1 else []
        injector = FaultInjector(
            self.sim,
            generator,
            tuple(f"c{k}" for k in range(1, self.run.clients + 1)),
            tuple(victims),
            outdated_s_min=OUTDATED_S_MIN if self.is_bounded else 0.0,
        )
        kinds = [kind for kind in self.kinds if kind in KINDS]
        return FaultSchedule(injector, kinds, note=self._note)

    def _note(self, text: str) -> None:
        self.timeline.append((self.sim.now, text))
        self.sim.trace.note("fault", text)
        self._check_nodes()

    def _check_nodes(self) -> None:
        for node in self.sim.nodes.values():
            node._check()
        for monitor in self.monitors:
            self.violations += monitor.check()[:SHOWN_MAX]

    # --- the end ----------------------------------------------------------------------------------

    async def _heal(self) -> None:
        """Ends all faults, and waits until the cluster has recovered."""
        self.sim.heal()
        for host in self.sim.hosts:
            host.clock.correct()
            host.resume()
            host.start()
        end_s = trio.current_time() + HEALED_S
        await trio.sleep(SETTLE_S)
        # The condition spans all nodes, so no single event marks it.
        while (missing := self._missing()) and trio.current_time() < end_s:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        late = f"{HEALED_S:g} s after the end of all faults"
        self.violations += [f"{late}: {what}" for what in missing[:SHOWN_MAX]]
        self._check_nodes()

    def _missing(self) -> list[str]:
        """What the cluster still lacks to have recovered."""
        if not self.sim.is_converged():
            ended = [host for host in self.sim.hosts if host.is_running and host.exit_error]
            return [f"{h.name} does not start: {h.exit_error}" for h in ended] or ["not converged"]
        members = (host.name for host in self.sim.hosts if host.is_running)
        wrong = check_ownership(ownership_of(self.sim), members)
        if self.conditions.zones:
            wrong += check_zones(zones_of(self.sim))
        if wrong:
            return wrong
        if not self.is_bounded:
            return []  # Lost records cannot be repaired.
        return [
            *check_no_hints_are_left(hints_of(self.sim)),
            *check_all_is_decided(proposals_of(self.sim)),
            *check_replicas_are_equal(replicas_of(self.sim)),
        ]

    async def _check_workloads(self) -> None:
        if not self.sim.nodes:
            self.violations.append("no node has come up again")
            return
        checkers = WITHIN_BOUNDS if self.is_bounded else ALWAYS
        final = FinalState(self.sim)
        for workload in self.workloads:
            try:
                await workload.read_final(final.read)
            except DynamoError as error:
                self.violations.append(f"{workload.name}: no get in the end: {error.message}")
            self.violations += workload.violations(checkers, is_lossless=self.is_bounded)

    def _report(self) -> Report:
        names = ("operations", "acknowledged", "unknown", "not_applied", "degraded")
        done = [workload.statistics for workload in self.workloads]
        strong = [workload.statistics for workload in self.workloads if workload.is_strong]
        totals = {name: sum(getattr(each, name) for each in done) for name in names}
        found = len(self.violations)
        self.sim.trace.note("end", totals["operations"], totals["acknowledged"], found)
        return Report(
            run=self.run,
            timeline=tuple(self.timeline),
            violations=tuple(self.violations),
            **totals,
            virtual_s=self.sim.now,
            trace=self.sim.trace.digest,
            events=self.sim.trace.events,
            strong_calls=sum(each.operations for each in strong),
            strong_unknown=sum(each.unknown for each in strong),
        )
