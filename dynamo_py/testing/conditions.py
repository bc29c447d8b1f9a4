"""The conditions of a standard run: what its seed draws before the cluster starts.

A run that had every condition would be slow, and one condition would hide the effects of another.
So each seed draws a few of them (Groce et al. 2012, "Swarm testing"). A condition that ``faults``
names explicitly is always in force.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.scenarios import SCENARIOS, Scenario

FAR = "far"
"""One node, or every node, is permanently far from the other nodes."""
ZONES = "zones"
"""The nodes are in two zones."""

DISTANCES_S = (0.01, 0.04, 0.04, 0.06, 0.075)
"""One-way latencies, for round trips of up to 150 ms. Gossip expects a round trip below its
``ack_timeout_s`` of 200 ms, and keeps suspecting a node that is farther away."""
FAR_SHARE = 0.2
FAR_SHARE_IF_NEEDED = 0.9
ZONES_SHARE = 0.2
SCENARIO_SHARE = 0.7
"""The share of runs with a scenario, among the runs that may have one."""
RANDOM_SHARE_MIN = 0.25
"""Random faults get at least this share of a run's duration."""


@dataclass(frozen=True, slots=True)
class Distance:
    """A permanent latency between nodes. Clients are close to all nodes."""

    one_way_s: float
    node: str | None
    """The machine that is far from all other nodes. None if all nodes are far from each other."""

    def between(self, source: str, target: str) -> float:
        """The one-way latency between two machines of a simulation."""
        are_nodes = source != target and source.startswith("n") and target.startswith("n")
        return self.one_way_s if are_nodes and self.node in (None, source, target) else 0.0

    def __str__(self) -> str:
        who = "all nodes are" if self.node is None else f"{self.node} is"
        return f"far: {who} {self.one_way_s * 1000:.0f} ms from the others, each way"


@dataclass(frozen=True, slots=True)
class Conditions:
    """The cluster of a run, and the scenario that precedes its random faults."""

    nodes: int
    duration_s: float
    """The duration of the random faults."""
    scenario: Scenario | None
    distance: Distance | None
    zones: tuple[str, ...]


def draw_conditions(
    run: StandardRun, names: Sequence[str], *, is_mix: bool, allows_scenario: bool
) -> Conditions:
    """Draws the conditions of ``run`` among ``names``.

    With ``is_mix`` each name is only a possibility, and a scenario needs ``allows_scenario``.
    """
    generator = Streams(run.seed).named("conditions")
    scenarios = [SCENARIOS[name] for name in names if name in SCENARIOS]
    if is_mix:
        spare_s = run.duration_s * (1 - RANDOM_SHARE_MIN)
        is_drawn = generator.random() < SCENARIO_SHARE and allows_scenario
        scenarios = [each for each in scenarios if is_drawn and each.cost_s <= spare_s]
    scenario = generator.choice(scenarios) if scenarios else None
    nodes, duration_s = run.nodes, run.duration_s
    if scenario is not None:
        nodes = generator.choice(scenario.nodes or (nodes,))
        duration_s = max(duration_s - scenario.cost_s, duration_s * RANDOM_SHARE_MIN)

    def is_in_force(name: str, share: float) -> bool:
        return name in names and (not is_mix or generator.random() < share)

    far_share = FAR_SHARE_IF_NEEDED if scenario and scenario.needs_distance else FAR_SHARE
    distance = _draw_distance(generator, nodes) if is_in_force(FAR, far_share) else None
    zones = ("east", "west") if is_in_force(ZONES, ZONES_SHARE) else ()
    return Conditions(nodes, duration_s, scenario, distance, zones)


def _draw_distance(generator: random.Random, nodes: int) -> Distance:
    node = f"n{generator.randint(1, nodes)}" if generator.random() < 0.5 else None
    return Distance(generator.choice(DISTANCES_S), node)
