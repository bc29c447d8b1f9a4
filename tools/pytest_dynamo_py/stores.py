"""The in-memory stores of the fixtures, and the node and the clock behind them."""

from __future__ import annotations

import time

from dynamo_py import aio, sync
from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends.on_asyncio import AsyncioRequests
from dynamo_py.client.backends.on_threads import ThreadedRequests
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.runtime.loop.real_clock import RealClock, clock_and_random


class _ClientClock:
    """The clock of a test's clients, which jumps together with the node's clock.

    A client times its own leases, and dates its writes to strong buckets.
    """

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def monotonic(self) -> float:
        return RealClock.monotonic() + self.ahead_s

    def wall_ms(self) -> int:
        return int((time.time() + self.ahead_s) * 1000)


class MemoryNode:
    """The in-memory node of one test. It listens on a loopback port that the system assigns."""

    def __init__(self) -> None:
        self._node = sync.open_node(None, listen="127.0.0.1:0")
        self._clock = _ClientClock()
        self.address = self._node.addresses["client"]

    def client_environment(self) -> ClockAndRandom:
        """Return the clock and a new random generator for a client of this node."""
        return ClockAndRandom(self._clock, clock_and_random().random)

    def advance_clock(self, seconds: float) -> None:
        """Move the clocks of the node and its clients forward."""
        self._node.advance_clock(seconds)
        self._clock.ahead_s += seconds

    def close(self) -> None:
        """Stop the node, which discards its data."""
        self._node.close()


class _OfMemoryNode:
    """The calls that the stores of the fixtures have in addition to those of a normal store."""

    _node: MemoryNode

    @property
    def address(self) -> str:
        """The node's ``host:port``, for code under test that calls `connect` itself."""
        return self._node.address

    def advance_clock(self, seconds: float) -> None:
        """Let ``seconds`` pass for the store without sleeping, so that values and leases expire.

        The program's own clocks, such as `time.time`, do not change. Raises `InvalidRequest` if
        ``seconds`` is negative.
        """
        self._node.advance_clock(seconds)


class MemoryStore(_OfMemoryNode, sync.Store):
    """The value of the fixture ``dynamo_store``."""

    def __init__(self, node: MemoryNode) -> None:
        addresses = (node.address,)
        requests = ThreadedRequests(node.client_environment, addresses, cluster=None, access=OPEN)
        super().__init__(AsyncStore(requests), sync.connected(requests))
        self._node = node


class AioMemoryStore(_OfMemoryNode, aio.Store):
    """The value of the fixture ``dynamo_aio_store``."""

    def __init__(self, node: MemoryNode, requests: AsyncioRequests) -> None:
        super().__init__(requests)
        self._node = node
