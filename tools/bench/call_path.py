"""`python -m bench.call_path`: the phases and functions that one put and one get run through.

Three nodes and their client run in the simulator, which drives the same phases as the production
event loop. Only the selector and the sockets are missing from the list. A lone get has no
begin phase, because the client reads the replicas directly, without a coordinator.

A function counts only if it was called during each of several requests, which excludes background
work. It counts once, even if it runs on several nodes. Comprehensions and lambdas do not count,
because they are read as part of the function that contains them.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import click
import trio

import dynamo_py
from dynamo_py.runtime.loop.phases import PhaseQueues
from dynamo_py.testing import Simulation

ROOT = Path(dynamo_py.__file__).parents[1]
COUNTED = ("dynamo_py", "ring", "gossip")
"""The packages whose functions count."""
SIMULATED = "dynamo_py/testing/"
WARM_UP = 200
"""Number of untraced requests that first fill the caches of all partitions."""
REQUESTS = 10
PAUSE_S = 0.5
PHASES = {
    "read": PhaseQueues._read,
    "begin": PhaseQueues._begin,
    "commit": PhaseQueues._commit,
    "send": PhaseQueues.send_now,
}
"""The function that runs each phase of the event loop."""

Functions = dict[CodeType, None]
"""A set of functions, in the order of their first calls."""


def file_of(function: CodeType) -> str:
    """Return the path of a function's file, relative to the source tree."""
    return str(Path(function.co_filename).relative_to(ROOT))


def _counts(function: CodeType) -> bool:
    path = Path(function.co_filename)
    if function.co_name.startswith("<") or not path.is_relative_to(ROOT):
        return False
    file = file_of(function)
    return file.split("/")[0] in COUNTED and not file.startswith(SIMULATED)


@contextmanager
def called() -> Iterator[Functions]:
    """Collect the functions that the body calls. The result is final once the body has ended."""
    found: Functions = {}

    def record(frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            found.setdefault(frame.f_code)

    sys.setprofile(record)
    try:
        yield found
    finally:
        sys.setprofile(None)
        for function in [each for each in found if not _counts(each)]:
            del found[function]


async def path_of(request: Callable[[str], Awaitable[object]]) -> list[CodeType]:
    """Call ``request`` with several keys, and return the functions that ran every time."""
    runs = []
    for number in range(REQUESTS):
        await trio.sleep(PAUSE_S)  # Lets the previous request finish on all replicas.
        with called() as functions:
            await request(f"key {number}")
        runs.append(functions)
    return [each for each in runs[0] if all(each in run for run in runs)]


async def _paths(simulation: Simulation) -> dict[str, list[CodeType]]:
    bucket: Any = simulation.store.bucket("bench")
    for number in range(WARM_UP):
        await bucket.put(f"warm-up {number}", b"")
        await bucket.get(f"warm-up {number}")
    return {
        "put": await path_of(lambda key: bucket.put(key, b"value")),
        "get": await path_of(bucket.get),
    }


@click.command()
@click.option("--order", is_flag=True, help="List them in the order of their first calls.")
def main(order: bool) -> None:
    """Count the functions that one put and one get run through, and their files."""
    logging.getLogger("dynamo_py").setLevel(logging.ERROR)  # Simulated nodes warn of open ports.
    for operation, functions in Simulation(nodes=3).run(_paths).items():
        files = {file_of(each) for each in functions}
        click.echo(f"{operation}: {len(functions)} functions in {len(files)} files")
        phases = [name for name, phase in PHASES.items() if phase.__code__ in functions]
        click.echo(f"  phases: {', '.join(phases)}")
        for function in functions if order else ():
            click.echo(f"    {file_of(function)}: {function.co_qualname}")


if __name__ == "__main__":
    main()
