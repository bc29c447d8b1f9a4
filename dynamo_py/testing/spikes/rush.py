"""A spike in the middle of a standard run, which overlaps with its random faults.

The spike has its own keys, but shares the slow nodes and one client with the run's workloads. So
their checks show whether rejected and late requests break a guarantee.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from dynamo_py.client.bucket import Store
from dynamo_py.testing.simulation import Simulation
from dynamo_py.testing.spikes.calls import KINDS, SpikeCaller
from dynamo_py.testing.spikes.http_client import HttpClient
from dynamo_py.testing.spikes.load import SimulatedLoad
from dynamo_py.testing.spikes.measurement import slowed

RUSHED_KINDS = ("update", "counters", "hot-counter", "sets", "strong", "transactions", "locks")
"""The kinds that need no stored values, and that are costly enough for `RATE` to be a spike."""
RATE = 300.0
DURATION_S_MAX = 3.0


async def rush(sim: Simulation, store: Store, within_s: float, note: Callable[[str], None]) -> None:
    """At a random time, slow down all nodes and flood them, until the flood's calls have ended."""
    generator = sim.streams.named("rush")
    name = generator.choice(RUSHED_KINDS)
    kind, duration_s = KINDS[name], min(DURATION_S_MAX, within_s)
    caller = SpikeCaller(store, HttpClient(sim.network.transport("proxy"), ()))
    load = SimulatedLoad(kind.call, [caller], generator)
    await trio.sleep(generator.uniform(0, within_s - duration_s))
    note(f"rush: {name}, {RATE:g} calls/s, all CPUs {kind.slowdown:g} times slower")
    with slowed(sim.hosts, kind.slowdown):
        async with trio.open_nursery() as calls:
            await load.open_loop(calls, RATE, duration_s)
    failures = sum(bool(each.error) for each in load.ended)
    note(f"ended: rush: {failures} of {len(load.ended)} calls failed")
