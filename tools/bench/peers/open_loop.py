"""Measures the slowest requests of the store and of etcd at a steady rate.

The rate is half of etcd's capacity, which each run measures first. A latency counts from the time
for which the request was scheduled, so a stall delays every request that is due during it. Each
system runs alone, because the background work of one would cause slow requests in the other.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from bench.peers import loadgen
from bench.peers.loadgen import LoadResult
from bench.peers.results import OpenLoopResult
from bench.peers.servers import SYSTEMS, System
from dyn_cli.bench.servers import metric, metrics_page
from dyn_cli.framework.failures import Failed
from dynamo_py.storage.checkpoints import CHECKPOINT_LOG_BYTES

IN_FLIGHT = 64
"""Maximum number of open requests. Further requests wait in the generator."""
CAPACITY_S = 3.0
"""Duration of the closed loop that measures etcd's capacity."""
WARM_UP_S = 0.5
DURATION_SHARES = {"put": 1.0, "get": 1 / 3}
"""Each operation's duration, relative to the puts. Gets are more frequent and cause no background
work, so they need less time."""
PRELOADED_LOG_BYTES = CHECKPOINT_LOG_BYTES * 3 // 4
"""Size to which the store's log is filled first, so that a checkpoint starts in the open loop."""
PUT_OVERHEAD_BYTES = 200
"""Approximate number of bytes that a put adds to the log, in addition to its value."""
PRELOAD_S_MAX = 60.0
CHECKPOINTS = "dynamo_checkpoints_total"


async def measure_latencies(
    generator: Path, seconds: float, first_port: int | None, options: dict[str, int]
) -> list[OpenLoopResult]:
    """Run the open loops on etcd and then on the store. ``options`` go to the generator.

    In an *open loop*, requests start at a fixed rate, whether or not earlier ones have finished.
    etcd runs first, because half of its capacity is the rate for both systems.
    """
    rates: dict[str, float] = {}
    found = []
    for name in ("etcd", "store"):
        with TemporaryDirectory() as directory:
            async with SYSTEMS[name](generator, first_port) as system:
                contexts = Path(directory, "contexts")
                generate = partial(_generate, generator, system, contexts=contexts, **options)
                await generate("put", fill=1)
                # Fill most of the commit log, so that the measurement includes a checkpoint.
                if name == "store":
                    puts = PRELOADED_LOG_BYTES // (options["value_bytes"] + PUT_OVERHEAD_BYTES)
                    # Writing the records has already filled a part of the log.
                    remaining_puts = max(1, puts - options["records"])
                    await generate("put", operations=remaining_puts, seconds=PRELOAD_S_MAX)
                for operation, share in DURATION_SHARES.items():
                    if name == "etcd":
                        closed = await generate(operation, seconds=CAPACITY_S)
                        rates[operation] = closed.operations / closed.seconds / 2
                    rate = rates[operation]
                    before = await _checkpoints(system)
                    result = await generate(operation, rate=rate, seconds=seconds * share)
                    checkpoints = await _checkpoints(system) - before
                    found.append(_latencies(name, operation, rate, result, checkpoints))
                    click.echo(_line(found[-1]), err=True)
    return found


async def _generate(
    generator: Path, system: System, operation: str, /, **options: object
) -> LoadResult:
    options |= {"in_flight": IN_FLIGHT, "warm_up": WARM_UP_S}
    result = await loadgen.run(generator, system.name, operation, system.targets, **options)
    if not result.operations:
        raise Failed(f"{system.name}: all requests have failed: {result.failure}")
    return result


async def _checkpoints(system: System) -> int:
    """Return the number of checkpoints that the store's first node has completed. 0 for etcd."""
    return int(metric(await metrics_page(system.servers[0]), CHECKPOINTS) or 0)


def _latencies(
    system: str, operation: str, rate: float, result: LoadResult, checkpoints: int
) -> OpenLoopResult:
    return OpenLoopResult(
        system=system,
        operation=operation,
        per_second=rate,
        requests=result.operations,
        percentiles_ms=result.percentiles_ms,
        checkpoints=checkpoints,
        failed=result.failed,
        failure=result.failure,
    )


def _line(found: OpenLoopResult) -> str:
    """Format a result as a progress line."""
    failed = f", {found.failed} failed: {found.failure}" if found.failed else ""
    return (
        f"{found.system}, {found.per_second:,.0f} {found.operation}s/s in an open loop:"
        f" p99.9 {found.percentiles_ms['99.9']:.1f} ms{failed}"
    )
