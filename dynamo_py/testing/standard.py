"""The standard run: built-in clients use a cluster under random faults, and the store's guarantees
are checked.

1. The seed selects the conditions: latencies, zones, and perhaps regions, machines with several
   nodes, or a scenario.
2. Clients run a mix of workloads and read the change feed, while faults start and end. In some
   runs, an operator changes the topology meanwhile, or a region is lost. A large cluster then
   loses a zone, and restarts all its nodes.
3. All faults end, and the cluster has 30 s to converge and repair itself.
4. The workloads and the feed's readers check their results against the final data on the nodes.

At each fault and at the end, the monitors report their violations, and each node checks its own
invariants. The `StandardRun` determines everything, so the same parameters give the same `Report`.

A *preset* is the fault selection "bounded" or "unbounded", as opposed to a list of kinds, and
``is_mix`` says that a run uses one. *Bounded* faults stay within what the store promises to
survive.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeAlias

import trio

from dynamo_py.background.recovery.reporter import REPORT_S
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.requests.coordinator.replicas.quorum import majority
from dynamo_py.requests.strong.lock_embargo import DRIFT, TTL_S_MIN
from dynamo_py.runtime.lifetimes import for_each, in_parallel
from dynamo_py.testing.checkers import ALWAYS, WITHIN_BOUNDS
from dynamo_py.testing.checkers.cluster import (
    check_all_is_decided,
    check_no_hints_are_left,
    check_ownership,
    check_replicas_are_equal,
    check_transactions_are_finished,
    check_zones,
)
from dynamo_py.testing.checkers.purging import check_purging
from dynamo_py.testing.conditions import (
    FAR,
    NARROW,
    RUSH,
    STEPS,
    ZONES,
    Conditions,
    draw_conditions,
)
from dynamo_py.testing.fault_schedule import FaultSchedule
from dynamo_py.testing.faults import COPY, CUT, KINDS, PAGE_FAULTS, READS, SKEW, FaultInjector
from dynamo_py.testing.feed_readers import CheckedReader
from dynamo_py.testing.final_state import (
    FinalState,
    hints_of,
    ownership_of,
    proposals_of,
    replicas_of,
    zones_of,
)
from dynamo_py.testing.founding import start_with_crashes
from dynamo_py.testing.large_clusters import (
    DRILLS,
    SMALL_NODES_MAX,
    Aim,
    PurgeCounter,
    partitions_for,
    purging_mix,
)
from dynamo_py.testing.machine_faults import MACHINE_KINDS, MachineFaults
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.monitors.durability import DurabilityMonitor
from dynamo_py.testing.monitors.ownership import OwnershipMonitor
from dynamo_py.testing.monitors.reads import ReadMonitor
from dynamo_py.testing.monitors.reserve import ReserveMonitor
from dynamo_py.testing.read_paths import ReadPaths
from dynamo_py.testing.region_loss import RegionLoss
from dynamo_py.testing.report import Report, StandardRun
from dynamo_py.testing.scenarios import SCENARIOS, Stalled, Testbed
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.small_bounds import MANY_CUTS, SAVED_TREES, SMALL_CACHE, small_bounds
from dynamo_py.testing.spikes.narrow import narrow
from dynamo_py.testing.spikes.rush import rush
from dynamo_py.testing.step_delays import delayed_steps
from dynamo_py.testing.topology import (
    FIXED,
    MACHINES,
    MIXED,
    MIXED_S_MIN,
    REGIONS,
    THIRD,
    Topology,
    TopologyOperator,
    draw_topology,
)
from dynamo_py.testing.workloads import (
    MIXES,
    Client,
    Weighted,
    Workload,
    choose_workload,
    standard_mix,
    transactions_mix,
)
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.testing.workloads.list_append import ListAppends

Monitor: TypeAlias = OwnershipMonitor | DurabilityMonitor | ReadMonitor | ReserveMonitor

BOUNDED = "bounded"
UNBOUNDED = "unbounded"
NONE = "none"

SETTLE_S = 6.0
"""Time after the last fault by which all earlier operations have finished."""
HEALED_S = 30.0
"""Maximum time after the last fault until the nodes must agree and the replicas must be equal."""
AFTER_LOSS_S = 3.0
"""Duration of each period of requests that follows the removal of a lost region."""
POLL_S = 0.5
UNHURRIED_S_MIN = 6.0
"""A shorter run of only transactions gets as many faults as a run of this duration."""
PURGED_AFTER_S = 30.0
"""A large cluster that has run the standard workloads for this long must have purged keys."""
SHOWN_MAX = 5
"""Maximum number of violations that one check adds to the report."""
FORGET_AFTER_S = 5.0
"""The time for which tombstones are kept. It is much shorter than in production, so that they are
collected within a run."""
OUTDATED_S_MIN = 3.0
"""Under bounded faults, a disk is rolled back only to a snapshot that has been outdated for this
long. The node may not have reported newer writes to its peers yet, so their loss could not be
detected (docs/design/recovery.md)."""

REPLICAS = 3
PARTITIONS = 32
FEW_PARTITIONS = 8
"""The number of partitions in a run with regions, or with only transactions. It is lower to make up
for the extra nodes, or for the many scans."""
CUTS_SHARE = 0.25
"""The number of cuts for each other fault, if a run with regions uses a preset."""
EVERYWHERE_SHARE = 0.15
HALVED_SHARE = 0.75
"""The probability that a scenario's machines get only half of their nodes, to save CPU time."""
ELECTED_SHARE = 0.3
"""The probability that a run starts with the `FOUNDING` fault, if it is one of several kinds."""
REGION_ELECTED_SHARE = 0.05
"""The same for a run with regions, in which the election costs more and tests nothing new."""

MACHINE = "machine"
"""The fault that crashes a whole machine. It requires two nodes on every machine, so it is used
only if a run names it explicitly."""
OLDER = "older"
HALF = 0.5
FOUNDING = "founding"
"""The fault in which the nodes start with identical command lines, and crash while they elect the
founder. It happens before all other faults."""

TLS = "tls"
"""A condition rather than a fault: runs that name it encrypt all connections."""

SMALL = "small"
"""A condition rather than a fault: runs that name it use `dynamo_py.testing.small_bounds`."""

CONDITIONS = (TLS, SMALL, STEPS, RUSH, NARROW, FAR, ZONES)
FAULT_KINDS = (*KINDS, FOUNDING, *CONDITIONS, *SCENARIOS, *DRILLS, *MACHINE_KINDS)
"""All names that `StandardRun.faults` may list."""
MACHINE_SCENARIOS = [name for name, scenario in SCENARIOS.items() if scenario.needs_machines]
NAMED_ONLY = (MACHINE, SKEW, TLS, SMALL, READS, *PAGE_FAULTS, *MACHINE_SCENARIOS)
"""The kinds that the presets `BOUNDED` and `UNBOUNDED` do not include."""
NOT_WITH_MACHINES = (COPY, "replace", "rescue", FOUNDING)
"""The kinds that a run with the topology "machines" leaves out. A copy must not overlap with faults
of machines, a single successor would be a machine with one node, a rescue would take most of a
short run, and the cluster starts formed."""


def run_standard(run: StandardRun) -> Report:
    """Execute ``run``, and return its report.

    Raises `InvalidRequest` for an unknown fault kind. If a node fails because of a bug, its
    exception is raised here.
    """
    kinds = kinds_in(run.faults)
    is_mix = run.faults in (BOUNDED, UNBOUNDED)
    has_data_types = _draw_data_types(run, kinds, is_mix=is_mix)
    allows_scenario = _allows_scenario(run, has_data_types=has_data_types)
    conditions = draw_conditions(run, kinds, is_mix=is_mix, allows_scenario=allows_scenario)
    topology = _topology(run, kinds, conditions, is_mix=is_mix)
    if topology.is_changing:
        has_data_types = True  # Earlier releases know neither regions nor a new N.
    if topology.regions:
        first_region_nodes = next(iter(topology.regions.values()))
        conditions = replace(conditions, nodes=first_region_nodes, distance=None)
        if is_mix:
            # The schedule chooses uniformly from the list, so repeating a kind gives it weight.
            cuts = round(CUTS_SHARE * len(KINDS.keys() - {READS, *PAGE_FAULTS}))
            kinds = [*kinds, *[CUT] * cuts]
    if topology.machines:
        has_data_types = True  # Earlier releases count processes instead of machines.
        nodes = sum(topology.machines.values())
        conditions = replace(
            conditions, nodes=nodes, distance=None, zones=topology.zones, drills=()
        )
        kinds = [kind for kind in kinds if kind not in NOT_WITH_MACHINES]
    # The fault `OLDER` runs a node as an earlier release, which lacks the features that these runs
    # use.
    if has_data_types or conditions.scenario:
        kinds = [kind for kind in kinds if kind != OLDER]
    if not has_data_types or (is_mix and not _is_broad(run)):
        conditions = replace(conditions, has_rush=False)
    if is_mix and not _is_broad(run):
        conditions = replace(conditions, is_narrow=False)
    if conditions.has_rush or conditions.is_narrow:
        kinds = [kind for kind in kinds if kind != COPY]  # A copy needs nodes that respond.
    sim = _simulation(run, kinds, conditions, topology)
    mix = _workloads(run, topology, has_data_types=has_data_types, is_mix=is_mix)
    if is_mix and not any(isinstance(each, ListAppends) for _, each in mix):
        conditions = replace(conditions, delays_steps=False)  # The run has no transactions.
    with (
        # Override some size limits, so that a run with few keys still reaches the code for large
        # data.
        small_bounds() if SMALL in kinds else small_bounds(SAVED_TREES),
        small_bounds(SMALL_CACHE if READS in kinds else {}),
        small_bounds(MANY_CUTS if conditions.delays_steps else {}),
        delayed_steps(sim) if conditions.delays_steps else nullcontext(),
    ):
        return sim.run(lambda _: _Execution(sim, run, kinds, mix, conditions, topology).run_all())


def _draw_data_types(run: StandardRun, kinds: Sequence[str], *, is_mix: bool) -> bool:
    """Return whether the run uses data types and strong buckets rather than older releases.

    A run cannot use both, because the cluster rejects release 0.1 once a CRDT value exists.
    """
    if OLDER not in kinds:
        return True
    if run.workloads == "transactions":
        return True  # Earlier releases reject all commits.
    if is_mix and run.nodes > SMALL_NODES_MAX:
        return True  # There are few large runs, so each must check everything.
    return Streams(run.seed).named("data types").random() < HALF


def _allows_scenario(run: StandardRun, *, has_data_types: bool) -> bool:
    """Return whether a preset may add a scenario to the run.

    Most scenarios use strong keys, and all need a small cluster without regions.
    """
    uses_strong = run.workloads == "strong" or (run.workloads == "standard" and has_data_types)
    return (
        uses_strong
        and run.faults == BOUNDED
        and run.topology in (MIXED, FIXED)
        and REPLICAS <= run.nodes <= SMALL_NODES_MAX
    )


def _is_broad(run: StandardRun) -> bool:
    """Return whether a preset may add transactions, a rush and narrow links to the run.

    A run that is short or fixes its topology looks for particular bugs, and these additions would
    take steps away from its workloads.
    """
    return run.duration_s >= MIXED_S_MIN and run.topology != FIXED


def _workloads(
    run: StandardRun, topology: Topology, *, has_data_types: bool, is_mix: bool
) -> list[Weighted]:
    """Return the run's weighted workloads: a named mix, or the standard mix with its additions."""
    if run.workloads in MIXES:
        return MIXES[run.workloads]()
    added = transactions_mix() if has_data_types and is_mix and _is_broad(run) else []
    if run.nodes > SMALL_NODES_MAX or topology.machines:
        added += purging_mix()
    return [*standard_mix(data_types=has_data_types), *added]


def _topology(
    run: StandardRun, kinds: Sequence[str], conditions: Conditions, *, is_mix: bool
) -> Topology:
    """Choose the run's regions or machines, and the changes that an operator makes to them.

    A "mixed" run gets regions if it names the fault `CUT`, and machines if it names one of
    `MACHINE_KINDS` or `MACHINE_SCENARIOS`. It stays fixed if it has another scenario, is large, or
    is not eligible for changes. Otherwise its seed decides.
    """
    name: str = run.topology
    is_eligible = is_mix and run.duration_s >= MIXED_S_MIN and run.nodes >= REPLICAS
    needs_machines = not is_mix and not {*MACHINE_KINDS, *MACHINE_SCENARIOS}.isdisjoint(kinds)
    if name == MIXED and CUT in kinds:
        name = REGIONS
    elif name == MIXED and needs_machines:
        name = MACHINES
    elif name == MIXED and (conditions.scenario or conditions.is_large or not is_eligible):
        name = FIXED
    if name == REGIONS and conditions.scenario:
        raise InvalidRequest("a scenario needs a cluster without regions: choose another topology")
    if needs_machines and name != MACHINES:
        raise InvalidRequest("faults of whole machines need the topology `machines`")
    needs_nodes = conditions.scenario and not conditions.scenario.needs_machines
    if name == MACHINES and not is_mix and (needs_nodes or conditions.drills):
        raise InvalidRequest("the topology `machines` has no drills, and only its own scenario")
    topology = draw_topology(run.seed, name)
    if conditions.scenario and Streams(run.seed).named("halved").random() < HALVED_SHARE:
        halved = {machine: (size + 1) // 2 for machine, size in topology.machines.items()}
        topology = replace(topology, machines=halved)
    # Only the presets lose a region. The removal needs a client in the surviving region.
    return topology if run.clients and is_mix else replace(topology, loss=None)


def _simulation(
    run: StandardRun, kinds: Sequence[str], conditions: Conditions, topology: Topology
) -> Simulation:
    """Return a simulation that is configured for the run's faults, conditions and topology."""
    founding = Streams(run.seed).named(FOUNDING)
    share = REGION_ELECTED_SHARE if topology.regions else ELECTED_SHARE
    # In an elected cluster, the nodes choose their founder while they crash. This always happens if
    # `FOUNDING` is the only fault, and otherwise only sometimes.
    is_elected = FOUNDING in kinds and (len(kinds) == 1 or founding.random() < share)
    needs_few = topology.regions or (run.workloads == "transactions" and not conditions.scenario)
    partitions = FEW_PARTITIONS if needs_few else PARTITIONS
    if topology.machines:
        # Partitions cost CPU time, so one token for each node must do. A scenario gets more,
        # so that joining nodes have tokens to take.
        partitions = partitions_for(conditions.nodes)
        partitions = max(PARTITIONS, partitions) if conditions.scenario else partitions // 2
    elif conditions.is_large:
        partitions = partitions_for(conditions.nodes)
        # Growing a large cluster is slow, so it normally starts with its final ring
        # (``is_formed``).
        is_elected = list(kinds) == [FOUNDING]
    sim = Simulation(
        seed=run.seed,
        nodes=conditions.nodes,
        replicas=REPLICAS,
        partitions=partitions,
        is_formed=bool(conditions.is_large or topology.machines) and not is_elected,
        regions=topology.regions or None,
        far_s=topology.far_s,
        expect=majority(conditions.nodes) if is_elected else 0,
        processes=2 if MACHINE in kinds and not topology.machines else 1,
        machines=topology.machines or None,
        is_encrypted=TLS in kinds,
        zones=conditions.zones,
        forget_after_s=FORGET_AFTER_S,
    )
    start = partial(start_with_crashes, generator=founding) if is_elected else sim.start_hosts

    # The network and the hosts exist only once the simulation runs, so configure them at its start.
    async def start_hosts(sim: Simulation) -> None:
        if conditions.distance is not None:
            sim.network.distance_s = conditions.distance.between
        for host in sim.hosts:
            host.has_pages = any(kind in PAGE_FAULTS for kind in kinds)
        await start(sim)

    sim.start_hosts = start_hosts
    return sim


def kinds_in(faults: str) -> Sequence[str]:
    """Return the fault kinds that ``faults`` selects, given a preset or a comma-separated list.

    Raises `InvalidRequest` for an unknown kind.
    """
    if faults == NONE:
        return ()
    if faults in (BOUNDED, UNBOUNDED):
        return [kind for kind in FAULT_KINDS if kind not in (*NAMED_ONLY, CUT)]
    kinds = [kind.strip() for kind in faults.split(",")]
    unknown = [kind for kind in kinds if kind not in FAULT_KINDS]
    if unknown:
        choices = ", ".join((NONE, BOUNDED, UNBOUNDED, *FAULT_KINDS))
        raise InvalidRequest(f"there are no faults of the kind {unknown[0]!r}: choose {choices}")
    return kinds


@dataclass
class _Execution:
    """The state of a standard run in progress."""

    sim: Simulation
    run: StandardRun
    kinds: Sequence[str]
    mix: list[Weighted]
    conditions: Conditions
    topology: Topology
    workloads: list[Workload] = field(default_factory=list)
    """The workloads of the scenario and of the mix."""
    timeline: list[tuple[float, str]] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    monitors: list[Monitor] = field(default_factory=list)
    loss: RegionLoss | None = None
    machine_faults: int = 0

    def __post_init__(self) -> None:
        self._purges = PurgeCounter(self.sim)

    @property
    def is_bounded(self) -> bool:
        """Whether the faults stay within what the store promises to survive."""
        return self.run.faults != UNBOUNDED

    @property
    def _survivor(self) -> str | None:
        """The region of the feed's readers and of the final reads, if the run loses a region."""
        return self.topology.loss.survivor if self.topology.loss else None

    async def run_all(self) -> Report:
        """Carry out the steps in the module's docstring, and return the report."""
        self._record_conditions()
        # There are two readers of the change feed. The *absent* reader takes a cursor now and reads
        # only at the end. The *follower* reads during the faults.
        absent = await self._absent_reader()
        if not await self._play_scenario():
            return self._report()
        self.workloads += [workload for _, workload in self.mix]
        self._start_monitors()
        # Spread the clients over the regions, starting with the second. The follower reads the feed
        # in the first client's region, and the absent reader in the first region. If a region will
        # be lost, both read in the survivor.
        regions = list(self.topology.regions) or [self.sim.hosts[0].region]
        placed = {f"c{k}": regions[k % len(regions)] for k in range(1, self.run.clients + 1)}
        # The follower adds its reads to the workloads' histories only under bounded faults.
        checked = self.workloads if self.is_bounded else ()
        follower_region = self._survivor or placed.get("c1")
        follower = CheckedReader(self.sim, "feed reader", checked, follower_region)
        follower.add_companions()
        async with AsyncExitStack() as stack:
            clients = [await self._client(name, region, stack) for name, region in placed.items()]
            began_s = self.sim.now
            await self._run_under_faults(clients, follower)
            await self._run_after_loss(clients)
            await self._run_drills(clients)
            await self._heal()
            await self._check_purges(self.sim.now - began_s)
            await self._check_workloads()
            await self._check_feeds(follower, absent, *follower.companions)
            await self._check_read_paths()
        return self._report()

    def _record_conditions(self) -> None:
        """Add the run's founding, latencies, zones, regions and machines to the timeline."""
        # ``expect`` is set if the nodes have elected their founder. Each boot but the first
        # followed a crash.
        if self.sim.hosts[0].config.expect:
            crashes = sum(host.boots - 1 for host in self.sim.hosts)
            self._record_event(f"founding: started by one same line, with {crashes} crashes")
        if self.conditions.distance is not None:
            self._record_event(str(self.conditions.distance))
        if self.conditions.delays_steps:
            self._record_event("steps: single steps of commits and cuts are delayed")
        if self.conditions.zones:
            self._record_event(f"zones: {' '.join(self.conditions.zones)}")
        if self.topology.regions or self.topology.machines:
            self._record_event(str(self.topology))

    async def _run_under_faults(self, clients: Sequence[Client], follower: CheckedReader) -> None:
        """Run the clients, the feed reader, the faults and the operator concurrently."""
        duration_s = self.conditions.duration_s
        end_s = self.sim.now + duration_s
        tasks = [partial(self._run_client, client, end_s) for client in clients]

        local_stores = (client.store for client in clients if client.region == follower.region)
        tasks.append(partial(follower.follow, next(local_stores, self.sim.store), duration_s))

        injector = self._injector(clients)
        tasks += [partial(each.run, duration_s) for each in self._disturbances(injector)]
        if self.topology.machines:
            tasks.append(partial(self._fail_machines, injector))
        if plan := self.topology.loss:
            self.loss = RegionLoss(plan, injector, self._record_event, is_bounded=self.is_bounded)
            tasks.append(partial(self._lose_region, self.loss))
        if self.conditions.has_rush and clients:
            tasks.append(partial(rush, self.sim, clients[-1].store, duration_s, self._record_event))
        if self.conditions.is_narrow:
            names = [client.name for client in clients]
            tasks.append(partial(narrow, self.sim, names, duration_s, self._record_event))
        if self.topology.adds_third and clients:
            tasks.append(partial(self._run_late_client, end_s))

        # `in_parallel` calls one function several times, so each call takes the next task.
        not_started = iter(tasks)
        await in_parallel(lambda: next(not_started)(), len(tasks))

    async def _absent_reader(self) -> CheckedReader:
        """Return a feed reader that takes its cursor now, and reads only at the end of the run."""
        reader = CheckedReader(self.sim, "absent feed reader", (), self._survivor)
        if self._survivor is None:
            await reader.start_now(self.sim.store)
        else:
            async with self.sim.client("absent", region=self._survivor) as store:
                await reader.start_now(store)
        return reader

    async def _play_scenario(self) -> bool:
        """Play the scenario, if there is one. Return False if it could not be completed."""
        if self.conditions.scenario is None:
            return True
        generator = self.sim.streams.named("scenario")
        testbed = Testbed(self.sim, generator, self._record_event, self.workloads, self.violations)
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
        # Unbounded faults may destroy all disks, and N changes if there are fewer nodes than
        # replicas. The durability and read monitors cannot handle either case.
        if self.is_bounded and len(self.sim.nodes) >= REPLICAS:
            workloads = [
                each
                for _, each in self.mix
                if isinstance(each, HistoryWorkload) and not each.is_strong
            ]
            partitions = self.sim.hosts[0].config.partitions
            has_machines = bool(self.topology.machines)
            disks = DurabilityMonitor(
                self.sim, workloads, partitions=partitions, shares_disks=has_machines
            )
            self.monitors += [disks, ReadMonitor(self.sim, workloads, disks)]

    # --- clients --------------------------------------------------------------------------------

    async def _client(self, name: str, region: str, stack: AsyncExitStack) -> Client:
        """Connect a client in ``region``. It stays connected until ``stack`` closes."""
        store = await stack.enter_async_context(self.sim.client(name, region=region))
        generator = self.sim.streams.named(f"workload {name}")
        share = EVERYWHERE_SHARE if self.topology.regions else 0.0
        return Client(
            name,
            store,
            generator,
            trio.current_time,
            region=region,
            has_other_regions=bool(self.topology.regions),
            everywhere_share=share,
        )

    async def _run_late_client(self, end_s: float) -> None:
        """Run a client in the region that is being added, as soon as it can connect."""
        async with AsyncExitStack() as stack:
            client = None
            while client is None and self.sim.now < end_s:
                await trio.sleep(POLL_S)
                if any(self.sim.host(k).region == THIRD for k in self.sim.nodes):
                    with suppress(DynamoError):
                        client = await self._client("late", THIRD, stack)
            if client is not None:
                await self._run_client(client, end_s)

    async def _run_client(self, client: Client, end_s: float) -> None:
        """Take steps one at a time, at random times, to produce this client's share of load."""
        rate = self.run.operations_per_s / self.run.clients
        next_s = trio.current_time()
        while True:
            # If the previous step took too long, start now, but do not catch up on the missed
            # steps.
            next_s = max(next_s + client.random.expovariate(rate), trio.current_time())
            if next_s >= end_s:
                return
            await trio.sleep_until(next_s)
            workload = choose_workload(self.mix, client.random)
            if self.loss:
                await self.loss.step(workload, client)
            else:
                await workload.step(client)

    async def _run_after_loss(self, clients: Sequence[Client]) -> None:
        """Run the clients for a while after a lost region has been removed.

        If that region was the home of the strong keys, the new home grants no locks until the old
        leases must have expired. The clients then run a second time, after that embargo.
        """
        if self.loss is None:
            return
        pauses_s = [0.0]
        if self.loss.was_home:
            # The new home assumes leases of at least `TTL_S_MIN`, and adds a margin for clock
            # drift.
            lock_embargo_s = TTL_S_MIN * (1 + DRIFT)
            pauses_s.append(lock_embargo_s)
        for pause_s in pauses_s:
            await trio.sleep(pause_s)
            run = partial(self._run_client, end_s=self.sim.now + AFTER_LOSS_S)
            await for_each(clients, run, at_once=len(clients))

    # --- faults -----------------------------------------------------------------------------------

    async def _run_drills(self, clients: Sequence[Client]) -> None:
        """Run the drills, if there are any, while the clients keep working."""
        if not self.conditions.drills:
            return
        generator = self.sim.streams.named("drills")
        ended = trio.Event()
        testbed = Testbed(self.sim, generator, self._record_event, self.workloads, self.violations)

        async def work(client: Client) -> None:
            # The drills have no fixed duration, so run the client in short periods until they end.
            while not ended.is_set():
                end_s = self.sim.now + POLL_S
                await self._run_client(client, end_s)
                await trio.sleep_until(end_s)

        async def drill() -> None:
            try:
                self._record_totals("the random faults")
                for name in self.conditions.drills:
                    await DRILLS[name](testbed)
                    self._record_totals(name)
            except Stalled as error:
                self.violations.append(str(error))
            ended.set()

        # `in_parallel` calls one function several times, so each call takes the next task.
        tasks = iter([drill(), *map(work, clients)])
        await in_parallel(lambda: next(tasks), len(clients) + 1)

    def _record_totals(self, phase: str) -> None:
        done = [workload.statistics for workload in self.workloads]
        self._record_event(
            f"after {phase}: {sum(each.acknowledged for each in done)} of"
            f" {sum(each.operations for each in done)} operations acknowledged,"
            f" {self._purges.total()} keys purged"
        )

    async def _lose_region(self, loss: RegionLoss) -> None:
        """Carry out the loss of a region, and report a violation if it does not finish in time."""
        with trio.move_on_after(self.conditions.duration_s + HEALED_S) as scope:
            await loss.run(self.conditions.duration_s)
        if scope.cancelled_caught:
            self.violations.append(
                f"{HEALED_S:g} s after the end of all faults: the region was not {loss.pending}"
            )

    async def _fail_machines(self, injector: FaultInjector) -> None:
        kinds = [kind for kind in self.kinds if kind in MACHINE_KINDS]
        faults = MachineFaults(injector, kinds, self._record_event)
        await faults.run(self.conditions.duration_s)
        self.machine_faults = faults.count
        if self.is_bounded:  # Otherwise, the cluster may be right to refuse a removal.
            self.violations += faults.violations()

    def _disturbances(self, injector: FaultInjector) -> list[FaultSchedule | TopologyOperator]:
        """Return the run's fault schedule and its topology operator, each only if it is needed."""
        found: list[FaultSchedule | TopologyOperator] = []
        if kinds := [kind for kind in self.kinds if kind in KINDS]:
            pace = 1.0
            if self.run.workloads == "transactions":
                pace = max(pace, UNHURRIED_S_MIN / self.conditions.duration_s)
            found.append(FaultSchedule(injector, kinds, note=self._record_event, pace=pace))
        if self.topology.is_changing:
            found.append(TopologyOperator(self.topology, injector, self._record_event))
        return found

    def _injector(self, clients: Sequence[Client]) -> FaultInjector:
        """Return the fault injector, and choose its victims: the hosts that may lose disks."""
        generator = self.sim.streams.named("faults")
        hosts = [host for host in self.sim.hosts if not host.is_retired]
        aim = None
        outdated_s_min = OUTDATED_S_MIN
        if self.conditions.is_large:
            # Direct the faults at the hosts around one key, and choose the victims among these
            # hosts.
            aim = Aim(self.sim, self.mix, generator).hosts
            hosts = aim() or hosts
            # In a large cluster, a node's progress report waits for the next gossip probe, so other
            # nodes learn of its writes later.
            outdated_s_min += REPORT_S
        if not self.is_bounded:
            victims = hosts
        else:
            # An acknowledged write is on two disks, so one disk may be destroyed, unless the
            # cluster has only one node.
            victims = [generator.choice(hosts)] if len(hosts) > 1 else []
        if self.topology.machines:
            victims = [host for host in self.sim.hosts if any(map(host.shares_machine, victims))]
        return FaultInjector(
            self.sim,
            generator,
            tuple(f"c{k}" for k in range(1, self.run.clients + 1)),
            tuple(victims),
            aim=aim,
            has_machines=bool(self.topology.machines),
            outdated_s_min=outdated_s_min if self.is_bounded else 0.0,
            admins={c.region: c.store.admin for c in clients if c.region != hosts[0].region},
        )

    def _record_event(self, text: str) -> None:
        """Add an event to the timeline and the trace, and check the nodes' invariants."""
        self.timeline.append((self.sim.now, text))
        self.sim.trace.note("fault", text)
        self._purges.total()  # Save the nodes' counts, which a later crash would lose.
        self._check_nodes()

    def _check_nodes(self) -> None:
        """Assert the invariants of each running node, and collect the monitors' violations."""
        for host in self.sim.hosts:
            # The checks read all rows, and would fail on a malformed page.
            if host.node is not None and not host.rows.zeroed:
                host.node._check()
        for monitor in self.monitors:
            self.violations += monitor.check()[:SHOWN_MAX]

    # --- final checks -----------------------------------------------------------------------------

    async def _heal(self) -> None:
        """End all faults, and wait until the cluster has recovered."""
        self.sim.heal()
        for host in self.sim.hosts:
            host.clock.correct()
            host.resume()
            host.start()
        end_s = trio.current_time() + HEALED_S
        await trio.sleep(SETTLE_S)
        # The condition spans all nodes, so no single event marks it.
        problems = self._recovery_problems()
        while problems and trio.current_time() < end_s:
            await trio.sleep(POLL_S)
            problems = self._recovery_problems()
        late = f"{HEALED_S:g} s after the end of all faults"
        self.violations += [f"{late}: {problem}" for problem in problems[:SHOWN_MAX]]
        self._check_nodes()

    async def _check_purges(self, worked_s: float) -> None:
        """Check that a large run has tested purging at all."""
        if self.conditions.is_large:
            self._record_totals("healing")
            has_deleted = self.run.workloads == "standard" and self.run.clients > 0
            if has_deleted and worked_s >= PURGED_AFTER_S and not self._purges.total():
                # Outages of machines can stop the clients for most of a run.
                if self.topology.machines and not self.violations:
                    await self._provoke_purge()
                if not self._purges.total():
                    self.violations.append("no deleted key was purged")

    async def _provoke_purge(self) -> None:
        """Delete a key in the healed cluster, and give the nodes time to purge it."""
        async with self.sim.client("purger") as store:
            bucket = store.bucket("purged")
            await bucket.put("key", b"value")
            await bucket.delete("key", context=(await bucket.get("key")).context)
        with trio.move_on_after(HEALED_S):
            while not self._purges.total():  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def _recovery_problems(self) -> list[str]:
        """Return the reasons why the cluster has not recovered yet, or an empty list if it has."""
        if not self.sim.is_converged():
            ended = [host for host in self.sim.hosts if host.is_running and host.exit_error]
            return [f"{h.name} does not start: {h.exit_error}" for h in ended] or ["not converged"]
        wrong = []
        for region in sorted({self.sim.host(k).region for k in self.sim.nodes}):
            members = (h.name for h in self.sim.hosts if h.is_running and h.region == region)
            wrong += check_ownership(ownership_of(self.sim, region), members)
            if self.conditions.zones:
                wrong += check_zones(zones_of(self.sim, region))
        if wrong:
            return wrong
        if not self.is_bounded:
            return []  # Lost records cannot be repaired.
        replicas = replicas_of(self.sim)
        return [
            *check_no_hints_are_left(hints_of(self.sim)),
            *check_all_is_decided(proposals_of(self.sim)),
            *check_replicas_are_equal(replicas),
            *check_transactions_are_finished(replicas),
            *(each for node in self.sim.nodes.values() for each in check_purging(node)),
        ]

    async def _check_workloads(self) -> None:
        """Read each workload's final values from the nodes, and collect its violations."""
        if not self.sim.nodes:
            self.violations.append("no node has come up again")
            return
        checkers = WITHIN_BOUNDS if self.is_bounded else ALWAYS
        final = FinalState(self.sim, self._survivor)
        for workload in self.workloads:
            try:
                await workload.read_final(final.read)
            except DynamoError as error:
                self.violations.append(f"{workload.name}: no get in the end: {error.message}")
            self.violations += workload.violations(checkers, is_lossless=self.is_bounded)

    async def _check_feeds(self, *readers: CheckedReader) -> None:
        """Let each reader catch up with the feed, and collect its violations."""
        if not self.is_bounded:
            # Unbounded faults may destroy a key's latest state on a majority. The feed then rightly
            # shows an older state.
            return
        if self.sim.is_converged():  # Otherwise `_heal` has reported a violation.
            for region in sorted({reader.region for reader in readers}):
                name = f"feed-{region}" if self.topology.regions else "feed"
                async with self.sim.client(name, region=region) as store:
                    for reader in (each for each in readers if each.region == region):
                        await reader.finish(store)
        for reader in readers:
            self.violations += reader.violations[:SHOWN_MAX]

    async def _check_read_paths(self) -> None:
        # Replicas that have lost records or have not converged may well answer differently.
        if self.is_bounded and not self.violations:
            async with self.sim.client("paths", region=self._survivor) as store:
                paths = ReadPaths(self.sim, store, self.sim.streams.named("read paths"))
                self.violations += (await paths.violations())[:SHOWN_MAX]

    def _report(self) -> Report:
        names = ("operations", "acknowledged", "unknown", "not_applied", "degraded")
        done = [workload.statistics for workload in self.workloads]
        strong = [workload.statistics for workload in self.workloads if workload.is_strong]
        totals = {name: sum(getattr(each, name) for each in done) for name in names}
        found = len(self.violations)
        # Include the totals in the trace, so that its hash also covers the results.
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
            machine_faults=self.machine_faults,
            snapshots=sum(each.snapshots for each in done),
            snapshots_failed=sum(each.snapshots_failed for each in done),
        )
