"""A spike and a burst of one kind of request, and the targets that they must meet."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import trio

from bench.programs import Program
from dynamo_py.runtime.lifetimes import background, for_each
from studies.objectives import Objective
from studies.overload.kinds import TIMEOUT_S, WITH_TWO_CALLS
from studies.overload.loads import Burst, OpenLoop, Tally
from studies.overload.stores import StoreSetup, capacity_of, memory_mb, offer, running

GOODPUT_PERCENT_MIN = 70
UNKNOWN_PERCENT_MAX = 5
LATER_FAILURES_PERCENT_MAX = 1
LIGHT_FAILURES_PERCENT_MAX = 0.1
UNSENT_PERCENT_MAX = 5
"""If more of the load is missing, the generator has not kept up."""
GROWTH_PERCENT_MAX = 10
LONG_SPIKE_S = 120
"""Minimum duration of a spike in which the memory must level off."""
OVERRUN_MAX = 1.5
"""Maximum duration of a call in a burst, divided by its timeout."""
RECOVERY_S = 6.0
CALM_FACTOR = 0.5
"""The load after a spike, divided by the capacity."""
LIGHT_PER_SECOND, STATUS_PER_SECOND = 20, 0.5
MEMORY_SAMPLES = 60

SPIKE_HEADINGS = (
    "kind", "capacity/s", "offered", "client CPU", "goodput", "unknown", "failed later",
    "light failed", "light p99.9", "status", "node MB", "client MB",
)  # fmt: skip
BURST_HEADINGS = ("kind", "keys", "succeeded", "not applied", "unknown", "slowest")


class SpikeTrial(NamedTuple):
    """The shape of a spike."""

    factor: float
    seconds: float
    calm_s: float
    """Duration of the measurements before the spike, and after the recovery."""
    kills: bool


class SpikeFigures(NamedTuple):
    """The measurements of a spike."""

    capacity: float
    halves: list[Tally]
    """Goodput counts only in the second half, when the queues have filled."""
    later: Tally
    light: Tally
    status: Tally
    node_mb: list[float]
    client_mb: list[float]


class TrialVerdict(NamedTuple):
    """A trial's row in the table, its targets, and its errors by type."""

    row: tuple[str, ...]
    objectives: list[Objective]
    errors: Counter[str]


async def run_spike(setup: StoreSetup, kind: str, spike: SpikeTrial) -> TrialVerdict:
    """Measure the capacity of new nodes, offer a multiple of it, and then return to half of it."""
    node_mb, client_mb, tallies = list[float](), list[float](), dict[Program, list[Tally]]()
    async with running(setup, kind, "light", "status") as (nodes, (busy, light, operator)):
        capacity = await capacity_of(busy, spike.calm_s)
        half, calm = OpenLoop(spike.factor * capacity, spike.seconds / 2), CALM_FACTOR * capacity
        loads = {
            busy: [half, half, OpenLoop(calm, RECOVERY_S), OpenLoop(calm, spike.calm_s)],
            light: [OpenLoop(LIGHT_PER_SECOND, spike.seconds)],
            operator: [OpenLoop(STATUS_PER_SECOND, spike.seconds)],
        }

        async def load(generator: Program) -> None:
            tallies[generator] = await offer(generator, loads[generator])

        async def watch() -> None:
            for sample in range(MEMORY_SAMPLES):
                if spike.kills and sample == MEMORY_SAMPLES // 3:
                    os.kill(nodes.pids.pop(), signal.SIGKILL)
                await trio.sleep(spike.seconds / MEMORY_SAMPLES)
                node_mb.append(memory_mb(nodes.pids))
                client_mb.append(memory_mb([busy.pid]))

        async with background() as nursery:
            nursery.start_soon(watch)
            await for_each(loads, load, at_once=len(loads))
    *halves, _, later = tallies[busy]
    beside = tallies[light][0], tallies[operator][0]
    return judge_spike(
        kind, spike, SpikeFigures(capacity, halves, later, *beside, node_mb, client_mb)
    )


def judge_spike(kind: str, spike: SpikeTrial, result: SpikeFigures) -> TrialVerdict:
    """Compare the measurements of a spike with the targets."""
    halves, later, light = result.halves, result.later, result.light
    second = halves[1]
    offered = min(half.started / half.seconds for half in halves) / result.capacity
    unsent = 100 * (1 - offered / spike.factor)
    goodput = 100 * second.goodput / result.capacity
    unknown = 100 * sum(half.unknown for half in halves) / sum(half.started for half in halves)
    targets = [
        ("the generator could not keep up, and fell short by", unsent, UNSENT_PERCENT_MAX),
        ("goodput lost", 100 - goodput, 100 - GOODPUT_PERCENT_MIN),
        ("unknown outcomes", unknown, UNKNOWN_PERCENT_MAX),
        ("failures after the recovery", _failed_percent(later), LATER_FAILURES_PERCENT_MAX),
        ("failures of the light client", _failed_percent(light), LIGHT_FAILURES_PERCENT_MAX),
        ("failures of the operator's status", _failed_percent(result.status), 0),
    ]
    memory = {"nodes": _peaks(result.node_mb), "client": _peaks(result.client_mb)}
    if spike.seconds >= LONG_SPIKE_S:
        for name, (*earlier, last) in memory.items():
            growth = 100 * (last / max(earlier) - 1)
            targets.append((f"late growth of the memory of the {name}", growth, GROWTH_PERCENT_MAX))
    row = (
        kind,
        f"{result.capacity:,.0f}",
        f"{offered:.1f} x{' (BEHIND)' if unsent > UNSENT_PERCENT_MAX else ''}",
        f"{100 * second.cpu_s / second.seconds:.0f} %",
        f"{goodput:.0f} %",
        f"{unknown:.1f} %",
        f"{later.failed:,} of {later.started:,}",
        f"{light.failed:,} of {light.started:,}",
        f"{light.duration_ms(0.999):,} ms",
        f"{result.status.duration_ms(1):,} ms",
        *("/".join(f"{peak:.0f}" for peak in peaks) for peaks in memory.values()),
    )
    objectives = [Objective(f"{kind}: {name}", value, limit, "%") for name, value, limit in targets]
    errors = Counter(halves[0].errors) + Counter(second.errors)
    for name, tally in {"later": later, "light": light, "status": result.status}.items():
        errors.update({f"{name} {error}": calls for error, calls in tally.errors.items()})
    return TrialVerdict(row, objectives, errors)


def _failed_percent(tally: Tally) -> float:
    return 100 * tally.failed / tally.started


def _peaks(samples: Sequence[float]) -> list[float]:
    """Return the maximum in each third of the samples."""
    count = len(samples)
    return [max(samples[third * count // 3 : (third + 1) * count // 3]) for third in range(3)]


async def run_burst(setup: StoreSetup, kind: str, burst: Burst) -> TrialVerdict:
    """Start many calls at the same time in one client, which must all end near their timeout."""
    async with running(setup, kind) as (_, (generator,)):
        (tally,) = await offer(generator, [burst])
    slowest_s = tally.duration_ms(1) / 1000
    limit_s = OVERRUN_MAX * TIMEOUT_S * (2 if kind in WITH_TWO_CALLS else 1)
    keys = "one key" if burst.keys == 1 else "many keys"
    counts = (f"{calls:,}" for calls in (tally.succeeded, tally.not_applied, tally.unknown))
    objective = Objective(f"{kind}: slowest call on {keys}", slowest_s, limit_s, "s")
    return TrialVerdict(
        (kind, keys, *counts, f"{slowest_s:.1f} s"), [objective], Counter(tally.errors)
    )
