"""The regions or machines of a standard run, and the operator who changes N, home and regions.

All choices use their own random streams, so they do not affect runs with a fixed topology.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

import trio

from dynamo_py.client.admin import Admin
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.lifetimes import background
from dynamo_py.testing.faults import COMMAND_RETRY_S, FaultInjector
from dynamo_py.testing.machines.randomness import Streams

TOPOLOGIES = ("mixed", "fixed", "replicas", "regions", "machines")
"""The values of `StandardRun.topology`."""
MIXED, FIXED, REPLICAS, REGIONS, MACHINES = TOPOLOGIES
SHARES = {FIXED: 0.5, MACHINES: 0.1, REPLICAS: 0.1, REGIONS: 0.3}
"""The probability of each topology in a `MIXED` run that is eligible for all of them."""
MIXED_S_MIN = 20.0
"""Minimum duration of a `MIXED` run that is eligible for other topologies than `FIXED`."""

SIZES = ((3, 3), (3, 3), (4, 3), (3, 4), (5, 2), (2, 4))
"""The possible numbers of nodes in the first two regions."""
THIRD, THIRD_NODES = "ap", 2
"""The name and size of the third region, which only some runs have."""
FAR_S = (0.01, 0.04, 0.04, 0.075)
REPLICAS_MAX = 5
PAUSE_S_MAX = 10.0
"""Maximum pause between two changes of N. The home moves half as often."""
LOSS_SHARE = 0.25
"""The probability that a run with regions loses one of its first two regions."""

MACHINES_MIN, MACHINES_MAX = 3, 5
MACHINE_COUNTS = (3, 3, 3, 3, 3, 4, 4, 4, 5)
PROCESS_COUNTS = (4, 4, 4, 4, 4, 4, 4, 4, 4, 5, 5, 6, 7, 8)
"""The possible numbers of nodes on a machine. Small clusters are more likely, because the cost of a
run grows with the square of its nodes."""
MACHINE_ZONES = ((), (), (), (), ("east", "west"), ("east", "north", "west"))


@dataclass(frozen=True, slots=True)
class LossPlan:
    """A region that is lost and then removed by force (`dynamo_py.testing.region_loss`)."""

    region: str
    survivor: str
    """A region that exists throughout the run."""
    is_destroyed: bool
    """Whether the region's nodes stop for good. Otherwise they keep running behind a cut."""


@dataclass(frozen=True, slots=True)
class Topology:
    """The initial regions or machines of a run, and the changes that its operator makes."""

    is_changing: bool = False
    regions: Mapping[str, int] = field(default_factory=dict)
    """The number of nodes in each region. It is empty for a cluster without regions."""
    far_s: float = 0.0
    adds_third: bool = False
    removes_third: bool = False
    loss: LossPlan | None = None
    machines: Mapping[str, int] = field(default_factory=dict)
    """The number of nodes on each machine. It is empty unless the topology is `MACHINES`."""
    zones: tuple[str, ...] = ()
    """The zones to which ``machines`` are assigned in turn."""

    def __str__(self) -> str:
        if self.machines:
            sizes = ", ".join(f"{count} nodes on {name}" for name, count in self.machines.items())
            return f"machines: {sizes}"
        sizes = ", ".join(f"{count} nodes in {name}" for name, count in self.regions.items())
        return f"regions: {sizes}, {self.far_s * 1000:.0f} ms apart each way"


def draw_topology(seed: int, name: str) -> Topology:
    """Choose a topology of the kind ``name``, which is one of `TOPOLOGIES`."""
    generator = Streams(seed).named("topology")
    if name == MIXED:
        (name,) = generator.choices(list(SHARES), list(SHARES.values()))
    if name == MACHINES:
        return _draw_machines(generator)
    if name != REGIONS:
        # A single region, in which either N changes or nothing does.
        return Topology(is_changing=name == REPLICAS)
    regions = dict(zip(("eu", "us"), generator.choice(SIZES), strict=True))
    # The third region is absent, exists throughout, or is added or removed during the run.
    (third,) = generator.choices(("absent", "stays", "added", "removed"), (7, 1, 1, 1))
    if third in ("stays", "removed"):
        regions[THIRD] = THIRD_NODES
    far_s = generator.choice(FAR_S)
    loss = None
    if generator.random() < LOSS_SHARE:
        lost, survivor = generator.sample(("eu", "us"), 2)
        loss = LossPlan(lost, survivor, is_destroyed=generator.choice((False, True)))
    return Topology(
        is_changing=True,
        regions=regions,
        far_s=far_s,
        adds_third=third == "added",
        removes_third=third == "removed",
        loss=loss,
    )


def _draw_machines(generator: random.Random) -> Topology:
    """Choose machines with several nodes each. In a quarter of the runs, all get the same size."""
    sizes = generator.choices(PROCESS_COUNTS, k=generator.choice(MACHINE_COUNTS))
    if generator.random() < 0.25:
        sizes = sizes[:1] * len(sizes)
    machines = {machine_name(index): size for index, size in enumerate(sizes)}
    return Topology(machines=machines, zones=generator.choice(MACHINE_ZONES))


def machine_name(index: int) -> str:
    """Return the name of the machine that has ``index`` machines before it."""
    return f"m{index + 1}"


class TopologyOperator:
    """Changes the topology at random times, regardless of faults and of unfinished changes."""

    def __init__(
        self, topology: Topology, injector: FaultInjector, note: Callable[[str], None]
    ) -> None:
        """``note`` is called with a description of each command that the cluster accepts."""
        self._topology = topology
        self._injector = injector
        self._sim = injector.sim
        self._note = note
        self._random = self._sim.streams.named("operator")
        self._initial = list(topology.regions) or [self._sim.hosts[0].region]
        if topology.removes_third:
            self._initial.remove(THIRD)

    @property
    def _regions(self) -> list[str]:
        return [each for each in self._initial if each not in self._injector.lost_regions]

    async def run(self, duration_s: float) -> None:
        """Send commands for ``duration_s``. The changes that they start may take longer."""
        async with background() as nursery:
            nursery.start_soon(self._change_replicas)
            if self._topology.regions:
                nursery.start_soon(self._move_home)
                nursery.start_soon(self._change_regions, self._random.uniform(0, duration_s / 2))
            await trio.sleep(duration_s)

    async def _change_replicas(self) -> None:
        """Keep changing the N of random regions, until cancelled."""
        requested_by_region: dict[str, int] = {}
        await trio.sleep(self._random.uniform(0, PAUSE_S_MAX / 2))
        while True:
            region = self._random.choice(self._regions)
            counts = self._other_replica_counts(region, requested_by_region)
            if counts:
                count = self._random.choice(counts)
                # The cluster accepts a single replica only with ``force``.
                call = partial(Admin.set_replicas, replicas=count, region=region, force=count == 1)
                if await self._send(f"replicas: {count} in {region}", call):
                    requested_by_region[region] = count
                    await trio.sleep(self._random.uniform(0, PAUSE_S_MAX - COMMAND_RETRY_S))
            await trio.sleep(COMMAND_RETRY_S)

    def _other_replica_counts(self, region: str, targets: Mapping[str, int]) -> list[int]:
        """Return the values to which a region's N may change.

        ``targets`` holds the N that was last requested for each region, if any.
        """
        nodes = sum(host.region == region for host in self._injector.staying)
        # A single replica would not survive the loss of a disk.
        may_lose_disk = any(host.region == region for host in self._injector.victims)
        least = 2 if may_lose_disk else 1
        most = min(nodes, REPLICAS_MAX)
        initial = min(nodes, self._sim.hosts[0].config.replicas)
        current = targets.get(region, initial)
        return [count for count in range(least, most + 1) if count != current]

    async def _move_home(self) -> None:
        """Keep moving the home, the region that decides strong keys, to another region."""
        home = self._regions[0]
        while True:
            await trio.sleep(self._random.uniform(0, 2 * PAUSE_S_MAX))
            others = [each for each in self._regions if each != home]
            if not others:
                return
            region = self._random.choice(others)
            if await self._send(f"home: {region}", partial(Admin.set_home, name=region)):
                home = region

    async def _change_regions(self, delay_s: float) -> None:
        """After ``delay_s``, add or remove the third region if the topology says so."""
        await trio.sleep(delay_s)
        if self._topology.adds_third:
            for _ in range(THIRD_NODES):
                self._sim.add(region=THIRD)
            verb, call = "add", partial(Admin.add_region, name=THIRD, replicas=THIRD_NODES)
        elif self._topology.removes_third:
            verb, call = "remove", partial(Admin.remove_region, name=THIRD)
        else:
            return
        while not await self._send(f"region {verb}: {THIRD}", call):  # noqa: ASYNC110
            await trio.sleep(COMMAND_RETRY_S)

    async def _send(self, text: str, call: Callable[[Admin], Awaitable[object]]) -> bool:
        """Send a command to a random region, and return whether it was accepted."""
        try:
            await call(self._injector.admin_in(self._random.choice(self._regions)))
        except DynamoError as error:
            self._sim.trace.note("command refused", error.message)
            return False
        self._note(text)
        return True
