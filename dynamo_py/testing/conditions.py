"""The conditions of a standard run, which its seed selects before the cluster starts: permanent
latencies, zones, delayed steps, a rush, narrow links and a scenario.

A run with every condition would be slow, and one condition would hide the effects of another. So
each seed selects only a few (Groce et al. 2012, "Swarm testing"). A condition that ``faults`` names
explicitly always applies.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from dynamo_py.testing.large_clusters import DRILLS, SMALL_NODES_MAX, THREE_ZONES
from dynamo_py.testing.machines.randomness import Streams
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.scenarios import SCENARIOS, Scenario

FAR = "far"
"""The condition in which one node, or every node, has a permanently high latency to the others."""
ZONES = "zones"
"""The condition in which the nodes are in two zones."""
STEPS = "steps"
"""The condition that uses `dynamo_py.testing.step_delays`."""
RUSH = "rush"
"""The condition that uses `dynamo_py.testing.spikes.rush`."""
NARROW = "narrow"
"""The condition that uses `dynamo_py.testing.spikes.narrow`."""

DISTANCES_S = (0.01, 0.04, 0.04, 0.06, 0.075)
"""The possible one-way latencies, for round trips of up to 150 ms. Gossip expects a round trip to
be shorter than its ``ack_timeout_s`` of 200 ms, and would keep suspecting a more distant node."""
FAR_SHARE = 0.2
FAR_SHARE_IF_NEEDED = 0.9
ZONES_SHARE = 0.2
STEPS_SHARE = 0.8
RUSH_SHARE = 0.4
NARROW_SHARE = 0.2
SCENARIO_SHARE = 0.7
"""The share of eligible runs that play a scenario."""
DRILLED_S_MIN = 20.0
"""Minimum duration of a run to which a preset adds the drills."""
RANDOM_SHARE_MIN = 0.25
"""Minimum share of a run's duration that is left for random faults."""


@dataclass(frozen=True, slots=True)
class Distance:
    """A permanent latency between nodes. Clients are close to all nodes."""

    one_way_s: float
    node: str | None
    """The machine that is far from all other nodes. None if all nodes are far from each other."""

    def between(self, source: str, target: str) -> float:
        """Return the one-way latency between two simulated machines."""
        # The machines of nodes are called n1, n2 and so on.
        are_nodes = source != target and source.startswith("n") and target.startswith("n")
        return self.one_way_s if are_nodes and self.node in (None, source, target) else 0.0

    def __str__(self) -> str:
        who = "all nodes are" if self.node is None else f"{self.node} is"
        return f"far: {who} {self.one_way_s * 1000:.0f} ms from the others, each way"


@dataclass(frozen=True, slots=True)
class Conditions:
    """The cluster setup of a run, and the scenario that plays before its random faults."""

    nodes: int
    duration_s: float
    """The duration of the random faults."""
    scenario: Scenario | None
    distance: Distance | None
    zones: tuple[str, ...]
    drills: tuple[str, ...] = ()
    delays_steps: bool = False
    has_rush: bool = False
    is_narrow: bool = False

    @property
    def is_large(self) -> bool:
        """Whether the run uses `dynamo_py.testing.large_clusters`."""
        return self.nodes > SMALL_NODES_MAX


def draw_conditions(
    run: StandardRun, names: Sequence[str], *, is_mix: bool, allows_scenario: bool
) -> Conditions:
    """Choose the conditions of ``run`` from the fault kinds in ``names``, using the run's seed.

    If ``is_mix`` is true, the names come from a preset ("bounded" or "unbounded"). Each condition
    then applies only with some probability, and a scenario is chosen only if ``allows_scenario`` is
    true. A scenario's cost is subtracted from the time for random faults. *Drills* are the zone
    loss and the rolling restart that follow those faults.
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
        # A scenario may require its own cluster size.
        possible_sizes = scenario.nodes or (nodes,)
        nodes = generator.choice(possible_sizes)
        duration_s = max(duration_s - scenario.cost_s, duration_s * RANDOM_SHARE_MIN)

    def is_in_force(name: str, share: float) -> bool:
        if name not in names:
            return False
        return generator.random() < share if is_mix else True

    far_share = FAR_SHARE_IF_NEEDED if scenario and scenario.needs_distance else FAR_SHARE
    distance = _draw_distance(generator, nodes) if is_in_force(FAR, far_share) else None
    zones: tuple[str, ...] = ("east", "west") if is_in_force(ZONES, ZONES_SHARE) else ()
    is_large = nodes > SMALL_NODES_MAX and run.topology != "regions"
    # Drills that are named explicitly always run. A preset adds them only to long runs of a large
    # cluster.
    may_drill = not is_mix or (is_large and run.duration_s >= DRILLED_S_MIN)
    drills = tuple(name for name in DRILLS if name in names and may_drill)
    if drills:
        zones = THREE_ZONES
    delays_steps = is_in_force(STEPS, STEPS_SHARE)
    has_rush = is_in_force(RUSH, RUSH_SHARE)
    is_narrow = is_in_force(NARROW, NARROW_SHARE)
    return Conditions(
        nodes, duration_s, scenario, distance, zones, drills, delays_steps, has_rush, is_narrow
    )


def _draw_distance(generator: random.Random, nodes: int) -> Distance:
    node = f"n{generator.randint(1, nodes)}" if generator.random() < 0.5 else None
    return Distance(generator.choice(DISTANCES_S), node)
