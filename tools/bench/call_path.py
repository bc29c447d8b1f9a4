"""`python -m bench call-path`: the phases and functions that one put and one get run through.

Three nodes and their client run in the simulator, which drives the same phases as the production
event loop. Only the selector and the sockets are missing from the list. A lone get has no
begin phase, because the client reads the replicas directly, without a coordinator.

A function counts only if it was called during each of several requests, which excludes background
work. It counts once, even if it runs on several nodes. Comprehensions and lambdas do not count,
because they are read as part of the function that contains them.

The number of *calls* includes every call of a function on the client and on all nodes, until the
last replica has stored the write. It is the same on every machine, so a test holds it to `BUDGET`.
"""

from __future__ import annotations

import logging
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

import click
import trio

import dynamo_py
from bench import cli
from dynamo_py.background.repair.anti_entropy.tree_builder import SAVE_S
from dynamo_py.runtime.loop.phases import PhaseQueues
from dynamo_py.testing import Simulation
from dynamo_py.testing.small_bounds import small_bounds

ROOT = Path(dynamo_py.__file__).parents[1]
COUNTED = ("dynamo_py", "ring", "gossip")
"""The packages whose functions count."""
SIMULATED = "dynamo_py/testing/"
WARM_UP = 200
"""Number of untraced requests that first fill the caches of all partitions."""
REQUESTS = 10
PAUSE_S = 0.5
"""Pause before each traced request, so that the previous request's work is not counted."""
TAIL_S = 0.02
"""Time after a reply in which the remaining replicas finish the request."""
TOGETHER = 32
"""Number of concurrent requests in the rows that measure batches."""
BUDGET = {
    "put": 720,
    "get": 262,
    "overwrite": 727,
    "put with a ttl": 735,
    "concurrent puts": 4149,
    "concurrent gets": 2763,
}
"""The most calls that each operation may take. The last two are for `TOGETHER` requests."""
PHASES = {
    "read": PhaseQueues._read,
    "begin": PhaseQueues._begin,
    "commit": PhaseQueues._commit,
    "send": PhaseQueues.send_now,
}
"""The function that runs each phase of the event loop."""


class CallPath(NamedTuple):
    """The code that one operation runs through."""

    functions: list[CodeType]
    """The functions that ran for every request, in the order of their first calls."""
    calls: int
    """The sum of each function's lowest number of calls for one request. Background work and the
    timing of messages add calls to some requests."""


def file_of(function: CodeType) -> str:
    """Return the path of a function's file, relative to the source tree."""
    return str(Path(function.co_filename).relative_to(ROOT))


@cache
def _counts(function: CodeType) -> bool:
    """Return whether calls of ``function`` count: it is production code, and has a name."""
    path = Path(function.co_filename)
    if function.co_name.startswith("<") or not path.is_relative_to(ROOT):
        return False
    file = file_of(function)
    return file.split("/")[0] in COUNTED and not file.startswith(SIMULATED)


@contextmanager
def called() -> Iterator[Counter[CodeType]]:
    """Count the calls of each function in the body. The result is final once the body has ended."""
    found: Counter[CodeType] = Counter()

    def record(frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            found[frame.f_code] += 1

    sys.setprofile(record)
    try:
        yield found
    finally:
        sys.setprofile(None)
        for function in [each for each in found if not _counts(each)]:
            del found[function]


async def path_of(request: Callable[[str], Awaitable[object]]) -> CallPath:
    """Call ``request`` with several keys, and return the code that ran every time."""
    # For each request, the number of calls of each function.
    runs = []
    for number in range(REQUESTS):
        await trio.sleep(PAUSE_S)
        with called() as functions:
            await request(f"key {number}")
            await trio.sleep(TAIL_S)
        runs.append(functions)
    always = [each for each in runs[0] if all(each in run for run in runs)]
    return CallPath(always, sum(min(run[each] for run in runs) for each in always))


async def _together(request: Callable[[str], Awaitable[object]], key: str) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(TOGETHER):
            nursery.start_soon(request, f"{key}-{number}")


async def _paths(simulation: Simulation) -> dict[str, CallPath]:
    """Warm up the simulated cluster, and then trace each operation."""
    bucket: Any = simulation.store.bucket("bench")
    for number in range(WARM_UP):
        await bucket.put(f"warm-up {number}", b"")
        await bucket.get(f"warm-up {number}")
    await trio.sleep(2 * SAVE_S)  # Let the nodes save their new Merkle trees.
    contexts = {}

    async def put(key: str) -> None:
        contexts[key] = (await bucket.put(key, b"value")).context

    return {
        "put": await path_of(put),
        "get": await path_of(bucket.get),
        "overwrite": await path_of(lambda key: bucket.put(key, b"new", context=contexts[key])),
        "put with a ttl": await path_of(lambda key: bucket.put(f"{key}s", b"value", ttl=3600)),
        "concurrent puts": await path_of(partial(_together, put)),
        "concurrent gets": await path_of(partial(_together, bucket.get)),
    }


def paths() -> dict[str, CallPath]:
    """Run each operation in the simulator, and return its path."""
    # Save even the smallest Merkle trees, so that writes take the same path as in a large store.
    with small_bounds({"storage.replica.trees.saved_trees": {"SAVED_KEYS_MIN": 0}}):
        return Simulation(nodes=3).run(_paths)


@cli.workload()
@click.option("--order", is_flag=True, help="List them in the order of their first calls.")
def main(order: bool) -> None:
    """Count the functions that puts and gets run through, their files, and their calls."""
    logging.getLogger("dynamo_py").setLevel(logging.ERROR)  # Simulated nodes warn of open ports.
    for operation, (functions, calls) in paths().items():
        files = {file_of(each) for each in functions}
        click.echo(f"{operation}: {len(functions)} functions in {len(files)} files")
        click.echo(f"  calls: {calls} (budget {BUDGET[operation]})")
        phases = [name for name, phase in PHASES.items() if phase.__code__ in functions]
        click.echo(f"  phases: {', '.join(phases)}")
        for function in functions if order else ():
            click.echo(f"    {file_of(function)}: {function.co_qualname}")


if __name__ == "__main__":
    main()
