"""A deterministic simulator that runs a whole cluster in one process, in virtual time.

Use `Simulation` to test your own application under crashes and network faults. To test the store
itself, `python -m dynamo_py.testing` performs standard runs, with built-in clients, random faults
and checks, for one seed or many.
"""

# simulation, machines/                  start here: a cluster, its disks, network and processors
# standard, conditions, command          the standard run, and its command line
# faults, fault_schedule, scenarios/     random faults, and fixed sequences of events
# topology, machine_faults, region_loss  machines and regions, and their faults
# workloads/, history, spikes/           the clients' operations; overload
# checkers/, monitors/, convergence      check the guarantees after and during a run
# formation, large_clusters              hundreds of nodes

from __future__ import annotations

from dynamo_py.testing.simulation import Simulation

__all__ = ["Simulation"]
