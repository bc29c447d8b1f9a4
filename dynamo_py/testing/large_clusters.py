"""The parts of a standard run that only a large cluster needs.

Among a hundred nodes, random faults would almost never meet at the replicas of one key. `Aim`
therefore directs them at the nodes around one key at a time. Two *drills* follow the random faults,
while the clients keep working: the loss of a zone, and a rolling restart of all nodes.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice

import trio

from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.scenarios.testbed import Testbed
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.workloads import Weighted
from dynamo_py.testing.workloads.history_workload import HistoryWorkload
from dynamo_py.testing.workloads.recreate import Recreate
from dynamo_py.wire.keys import routing_key

SMALL_NODES_MAX = 12
"""Maximum number of nodes in a cluster in which every node may hold every key."""
THREE_ZONES = ("east", "north", "west")
AIM_S = 15.0
"""Time for which the faults stay with one key."""
AIMED_FALLBACKS = 2
ZONE_LOSS_S = 8.0
"""Time for which a zone is down. It is longer than failure detection takes."""
RESTARTING_MAX = 10
"""Maximum number of nodes of one zone that restart together. One by one would take too long."""


def partitions_for(nodes: int) -> int:
    """Return the smallest power of two that gives each node two tokens."""
    return 1 << math.ceil(math.log2(2 * nodes))


def purging_mix() -> list[Weighted]:
    """Return workloads that leave tombstones all over the ring, long enough to be purged."""
    return [
        Weighted(25, Recreate(f"recreate {number}", keys_count=8, left_alone_s_max=20.0))
        for number in (2, 3)
    ]


class Aim:
    """Chooses the hosts that faults should hit."""

    def __init__(self, sim: Simulation, mix: Sequence[Weighted], generator: random.Random) -> None:
        self._sim, self._random = sim, generator
        # Take each workload's first key, which is its hottest. Repeating it ``weight`` times makes
        # a uniform choice follow the weights.
        self._keys = [
            routing_key(workload.name, workload.keys[0])
            for weight, workload in mix
            if isinstance(workload, HistoryWorkload)
            for _ in range(weight)
        ]
        self._until_s = -math.inf
        self._hosts: list[Host] = []

    def hosts(self) -> list[Host]:
        """Return the primaries and the first fallbacks of the current key, if there is one."""
        if self._keys and self._sim.now >= self._until_s:
            self._choose_next_key()
        return [host for host in self._hosts if not host.is_retired]

    def _choose_next_key(self) -> None:
        """Aim at the hosts of a random key, unless no member is running to locate the key."""
        views = (host.node.view for host in self._sim.hosts if host.is_member and host.node)
        view = next(views, None)
        if view is None:
            return
        partition = view.partition_of(self._random.choice(self._keys))
        primaries = view.preference_list(partition).primaries
        fallbacks = islice(view.placement.fallbacks(partition), AIMED_FALLBACKS)
        names = {view.name_of(node) for node in (*primaries, *fallbacks)}
        self._hosts = [host for host in self._sim.hosts if host.name in names]
        self._until_s = self._sim.now + AIM_S


class PurgeCounter:
    """Counts purged keys across restarts. It misses a process's purges after the last `total`."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._by_process: dict[tuple[str, int], int] = {}

    def total(self) -> int:
        """Return the number of keys that have been purged so far."""
        for host in self._sim.hosts:
            if host.node is not None:
                collector = host.node.background.tombstone_collector
                # The collector's count starts at 0 in each process, so keep one count per boot.
                self._by_process[host.name, host.boots] = collector.dropped
        return sum(self._by_process.values())


async def lose_zone(testbed: Testbed) -> None:
    """Cut the power of all machines in one zone, and restore it later."""
    zone = testbed.random.choice(THREE_ZONES)
    lost = [host for host in testbed.hosts if host.config.zone == zone]
    testbed.note(f"zone loss: {zone}, with {len(lost)} nodes")
    for host in lost:
        host.crash(silently=True)
    await trio.sleep(ZONE_LOSS_S)
    for host in lost:
        host.start()
    await testbed.converge()


async def restart_all(testbed: Testbed) -> None:
    """Restart all nodes zone by zone, a few at a time, and wait for each group to be ready."""
    await testbed.converge()
    for zone in THREE_ZONES:
        hosts = [host for host in testbed.hosts if host.config.zone == zone]
        testbed.note(f"rolling restart: {zone}, with {len(hosts)} nodes")
        for first in range(0, len(hosts), RESTARTING_MAX):
            await _restart(testbed, hosts[first : first + RESTARTING_MAX])


async def _restart(testbed: Testbed, hosts: Sequence[Host]) -> None:
    """Restart ``hosts`` gracefully, and wait until they are back and the cluster has converged."""
    boots = {host: host.boots for host in hosts}
    for host in hosts:
        host.restart_gracefully()
    await testbed.wait_for(
        "nodes to restart", lambda: all(h.boots > boots[h] or h.is_retired for h in hosts)
    )
    await testbed.converge()


DRILLS: dict[str, Callable[[Testbed], Awaitable[None]]] = {
    "zone-loss": lose_zone,
    "rolling": restart_all,
}
"""The drills in the order in which they run, by their names on the command line."""
