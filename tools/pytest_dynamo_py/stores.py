"""The in-memory stores of the fixtures, and the node behind them."""

from __future__ import annotations

import socket
import warnings
from datetime import timedelta

from dynamo_py import aio, sync
from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends import asyncio_links, blocking_sockets
from dynamo_py.client.backends.on_asyncio import AsyncioRequests
from dynamo_py.client.backends.on_threads import ThreadedRequests
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.embedded.inline.requests import InlineRequests
from dynamo_py.embedded.memory import advance_clock, client_environment
from dynamo_py.embedded.self_waits import GuardedRequests
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.sockets import Endpoint
from dynamo_py.runtime.environment import ClockAndRandom

HOST = "127.0.0.1"


class MemoryNode:
    """The in-memory node of one test.

    It listens on a loopback port, so that other processes can reach it. If the test may not use
    the network, its clients connect through socket pairs instead.
    """

    def __init__(self) -> None:
        self._thread = NodeThread(data_dir=None, listen=f"{HOST}:0" if _can_listen() else None)
        try:
            self._thread.wait_started()
        except BaseException:
            self._thread.close()
            raise
        self.address = self._thread.addresses.get("client")
        """The node's ``host:port``, or None if it has no port."""
        self.endpoint = Endpoint(self.address or "this process", HOST)
        self.source = self._thread.source
        """The source for its clients' inline reads."""
        self.needs_this_thread = self._thread.needs_this_thread

    def client_environment(self) -> ClockAndRandom:
        """Return the clock and a new random generator for a client of this node."""
        return client_environment(self._thread.node)

    def connect(self, endpoint: Endpoint, timeout_s: float) -> socket.socket:
        """Return a new connection for a sync client."""
        connect = blocking_sockets.connect_tcp if self.address else self._thread.connect
        return connect(endpoint, timeout_s)

    async def connect_async(self, address: str) -> socket.socket:
        """Return a new connection for an asyncio client."""
        if self.address:
            return await asyncio_links.connect_tcp(address)
        # The node has no port, so this returns one end of a socket pair.
        connected = self._thread.connect(address, 0)
        connected.setblocking(False)
        return connected

    def advance_clock(self, seconds: float | timedelta) -> None:
        """Move the clocks of the node and its clients forward."""
        advance_clock(self._thread.node, seconds)

    def close(self) -> None:
        """Stop the node, which discards its data."""
        self._thread.close()


def _can_listen() -> bool:
    # A sandbox raises OSError. pytest-socket raises RuntimeError, and may also warn.
    try:
        with warnings.catch_warnings(action="ignore"), socket.create_server((HOST, 0)):
            return True
    except (OSError, RuntimeError):
        return False


class _OfMemoryNode:
    """A mixin that adds `address` and `advance_clock` to the stores of the fixtures."""

    _node: MemoryNode

    @property
    def address(self) -> str:
        """The node's ``host:port``, for code under test that calls `connect` itself.

        Raises `WrongState` if the test may not use the network.
        """
        if self._node.address is None:
            raise WrongState("the store has no address, because this test may not open TCP sockets")
        return self._node.address

    def advance_clock(self, seconds: float | timedelta) -> None:
        """Let ``seconds`` pass for the store without sleeping, so that values and leases expire.

        The program's own clocks, such as `time.time`, do not change. Raises `InvalidRequest` if
        ``seconds`` is negative.
        """
        self._node.advance_clock(seconds)


class _MemoryRequests(InlineRequests, GuardedRequests):
    def __init__(self, node: MemoryNode) -> None:
        """Connect to ``node`` without a credential or TLS (`OPEN`), and without DNS lookups."""
        self._source = node.source
        self._node_needs_this_thread = node.needs_this_thread
        ThreadedRequests.__init__(
            self,
            node.client_environment,
            (node.endpoint,),
            cluster=None,
            access=OPEN,
            look_up=lambda *_: [node.endpoint],
            connect=node.connect,
        )


class MemoryStore(_OfMemoryNode, sync.Store):
    """The value of the fixture ``dynamo_store``."""

    def __init__(self, node: MemoryNode) -> None:
        requests = _MemoryRequests(node)
        super().__init__(AsyncStore(requests), sync.connected(requests))
        self._node = node


class AioMemoryStore(_OfMemoryNode, aio.Store):
    """The value of the fixture ``dynamo_aio_store``."""

    def __init__(self, node: MemoryNode, requests: AsyncioRequests) -> None:
        super().__init__(requests)
        self._node = node
