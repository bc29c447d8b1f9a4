"""Scenarios: sequences of events that independent random faults almost never produce.

A standard run plays at most one scenario, on the new cluster and before the random faults. The
outline of a scenario is fixed, and the seed determines its nodes, keys and timing. A scenario
leaves all nodes running. Its keys are checked at the end of the run, so they must survive the
random faults too.

Start with `testbed`. The scenarios are grouped by subject, such as `clients` and `machines`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dynamo_py.testing.scenarios import clients, liveness, machines, members, overload, spike
from dynamo_py.testing.scenarios.testbed import Stalled, Testbed

__all__ = ["SCENARIOS", "Scenario", "Stalled", "Testbed"]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A scenario, and the cluster that it needs."""

    play: Callable[[Testbed], Awaitable[None]]
    cost_s: float
    """The scenario replaces this many seconds of random faults, so that the run's CPU time stays
    the same."""
    nodes: tuple[int, ...] = ()
    """The possible initial cluster sizes, of which the seed picks one. If this is empty, the run's
    own size is used."""
    needs_distance: bool = False
    """Whether the scenario should usually run with permanent latencies between the nodes."""
    needs_machines: bool = False
    """Whether the scenario needs the topology "machines". No preset chooses such a scenario."""


SCENARIOS = {
    "crowd": Scenario(clients.crowd, 15.0, nodes=(3, 3, 4)),
    "idle": Scenario(clients.idle, 15.0, nodes=(3,)),
    "leases": Scenario(clients.leases, 10.0),
    "grow": Scenario(members.grow, 15.0, nodes=(1, 2, 2, 2)),
    "move": Scenario(members.move, 15.0, nodes=(3,)),
    "downgrade": Scenario(members.downgrade, 15.0, nodes=(3,)),
    "recovery": Scenario(liveness.recovery, 15.0, nodes=(3, 3, 4), needs_distance=True),
    "calm": Scenario(liveness.calm, 8.0, needs_distance=True),
    "overload": Scenario(overload.overload, 15.0, nodes=(3,)),
    "spike": Scenario(spike.spike, 20.0, nodes=(3, 3, 4)),
    "machine-loss": Scenario(machines.machine_loss, 15.0, needs_machines=True),
}
"""All scenarios, by their names on the command line."""
