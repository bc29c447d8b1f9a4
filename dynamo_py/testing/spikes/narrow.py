"""A shortage of bandwidth in the middle of a standard run, beside its random faults."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack

import trio

from dynamo_py.testing.simulation import Simulation

BYTES_PER_S = (10_000, 50_000, 625_000)
"""The possible bandwidths. The workloads have small values, so only a very slow line fills up."""
DURATION_S_MAX = 6.0


async def narrow(
    sim: Simulation, clients: Sequence[str], within_s: float, note: Callable[[str], None]
) -> None:
    """At a random time, limit the bytes that each node and each client can send, to any region."""
    generator = sim.streams.named("narrow")
    bytes_per_s, duration_s = generator.choice(BYTES_PER_S), min(DURATION_S_MAX, within_s / 2)
    await trio.sleep(generator.uniform(0, within_s - duration_s))
    machines = [*(host.machine for host in sim.hosts), *clients]
    note(f"narrow: each machine sends at most {bytes_per_s} bytes/s")
    with ExitStack() as limits:
        for source in machines:
            pairs = [(source, target) for target in machines if target != source]
            limits.callback(sim.network.throttle(pairs, bytes_per_s))
        await trio.sleep(duration_s)
    note("ended: narrow")
