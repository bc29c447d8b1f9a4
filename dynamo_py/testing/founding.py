"""Starts a new cluster's nodes with identical command lines, and crashes them while they elect the
founder.

The network is slow during this time, so that elections overlap.
"""

from __future__ import annotations

import random

import trio

from dynamo_py.testing.machines.hosts import Host
from dynamo_py.testing.simulation import Simulation

CRASHES_MAX = 3
"""Maximum number of times that a node crashes before it stays up."""
PAUSE_S = 2.0
"""Maximum delay before each start of a node."""
LIFE_S = 1.0
"""Mean time that a node runs before it crashes. This is about as long as an election takes."""
DELAY_S = 0.3
"""Maximum network delay between two nodes."""


async def start_with_crashes(sim: Simulation, generator: random.Random) -> None:
    """Start each host at a random time, and crash most of them a few times before they stay up."""
    names = [host.machine for host in sim.hosts]
    pairs = [(one, two) for one in names for two in names if one != two]
    end_delays = sim.network.slow({pair: generator.uniform(0, DELAY_S) for pair in pairs})

    async def start(host: Host) -> None:
        for _ in range(generator.randint(0, CRASHES_MAX)):
            await trio.sleep(generator.uniform(0, PAUSE_S))
            host.start()
            await trio.sleep(generator.expovariate(1 / LIFE_S))
            host.crash()
        await trio.sleep(generator.uniform(0, PAUSE_S))
        host.start()

    async with trio.open_nursery() as nursery:
        for host in sim.hosts:
            nursery.start_soon(start, host)
    end_delays()
