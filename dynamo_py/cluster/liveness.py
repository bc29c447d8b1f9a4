"""Lets a task wait for another node for as long as gossip considers that node up.

A short timeout cannot tell a slow node from a failed node, and a retry makes a slow node slower.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.lifetimes import background

WATCH_S = 0.5
"""Interval at which `while_up` checks its node."""


@asynccontextmanager
async def while_up(view: Callable[[], ClusterView], node: bytes) -> AsyncIterator[None]:
    """Cancel the block and raise `NodeUnavailable` if ``node`` is down, or goes down."""

    async def watch() -> None:
        while view().is_up(node):  # noqa: ASYNC110
            await trio.sleep(WATCH_S)
        scope.cancel()

    with trio.CancelScope() as scope:
        async with background() as nursery:
            nursery.start_soon(watch)
            yield
    if scope.cancelled_caught:
        raise NodeUnavailable(f"{view().name_of(node)} is down")
