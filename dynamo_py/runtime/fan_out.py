"""Sends a request to many nodes, without a burst and without adding up their timeouts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import trio

WINDOW = 64
"""Number of calls that start together. Each may have to open a connection."""
SPREAD_S_MAX = 0.5
"""Time within which all calls start, even if none of them finishes."""


async def fan_out[T](call: Callable[[T], Awaitable[None]], targets: Sequence[T]) -> None:
    """Run ``call`` for each target, and wait until all calls have finished.

    A call keeps its place in the `WINDOW` until it finishes or has used its share of
    `SPREAD_S_MAX`. It then continues outside the window, so that silent nodes block no others.
    """
    remaining = iter(targets)

    async def run(target: T, finished: trio.Event) -> None:
        await call(target)
        finished.set()

    # `WINDOW` of these tasks share the iterator, so each starts about ``len(targets) / WINDOW``
    # calls. Its waits for them add up to at most `SPREAD_S_MAX`.
    async def start_in_turn() -> None:
        for target in remaining:
            nursery.start_soon(run, target, finished := trio.Event())
            with trio.move_on_after(SPREAD_S_MAX * WINDOW / len(targets)):
                await finished.wait()

    async with trio.open_nursery() as nursery:
        if len(targets) <= WINDOW:
            for target in targets:
                nursery.start_soon(call, target)
        else:
            for _ in range(WINDOW):
                nursery.start_soon(start_in_turn)
