"""Lets a task wait for another node for as long as gossip considers that node up.

A short timeout cannot tell a slow node from a failed node, and a retry makes a slow node slower.
See docs/design/timeouts.md.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from dynamo_py.cluster.view import SUSPECT, ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.lifetimes import background

WATCH_S = 0.5
"""Interval at which `while_up` checks its node."""


def is_doubted(view: ClusterView, node: bytes) -> bool:
    """Return whether gossip reports ``node`` as suspect or down."""
    return not view.is_up(node) or (node != view.me and view.nodes[node].state == SUSPECT)


@asynccontextmanager
async def while_up(
    view: Callable[[], ClusterView],
    node: bytes,
    *,
    suspect_s: float = math.inf,
    slowdown: Callable[[], float] = lambda: 1.0,
) -> AsyncIterator[None]:
    """Cancel the block and raise `NodeUnavailable` if ``node`` is down, or goes down.

    Once the block has run for ``suspect_s``, a suspect node counts as down too. ``slowdown``
    returns the factor by which overload currently extends that time, and the interval of checks.
    """

    async def watch() -> None:
        waited_s = 0.0
        while view().is_up(node):
            factor = slowdown()
            if waited_s >= suspect_s * factor and is_doubted(view(), node):
                break
            await trio.sleep(WATCH_S * factor)
            waited_s += WATCH_S * factor
        scope.cancel()

    with trio.CancelScope() as scope:
        async with background() as nursery:
            nursery.start_soon(watch)
            yield
    if scope.cancelled_caught:
        raise NodeUnavailable(f"{view().name_of(node)} is down")
