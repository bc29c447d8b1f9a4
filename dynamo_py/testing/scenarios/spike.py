"""A scenario that checks that a cluster recovers from a spike while its nodes stay slow."""

from __future__ import annotations

from dynamo_py.testing.scenarios.testbed import Testbed
from dynamo_py.testing.spikes.calls import KINDS
from dynamo_py.testing.spikes.measurement import Spike, measure

FACTORS = (3.0, 5.0, 10.0)
DURATION_S = 6.0
"""Longer than the calls' timeout, because an outage feeds on the remains of abandoned calls."""
CLIENTS = (1, 1, 4)
KILLS_SHARE = 0.3


async def spike(testbed: Testbed) -> None:
    """Send a spike of a random kind, and check that calls succeed again soon after it."""
    generator = testbed.random
    chosen = Spike(
        # The nodes of a standard run serve no HTTP.
        generator.choice([name for name in KINDS if name != "http"]),
        generator.choice(FACTORS),
        DURATION_S,
        generator.choice(CLIENTS),
        kills=generator.random() < KILLS_SHARE,
    )
    testbed.note(f"spike: {chosen}")
    result = await measure(testbed.sim, chosen)
    testbed.note(f"ended: spike: {result}")
    testbed.violations += [f"spike of {chosen.kind}: {each}" for each in result.lasting_harm()]
