"""The in-memory stores of the fixtures, and the node behind them."""

from __future__ import annotations

import socket
import warnings
from datetime import timedelta
from functools import partial

from dynamo_py import aio, sync
from dynamo_py.client.arguments import OPEN
from dynamo_py.client.backends import asyncio_links, blocking_sockets
from dynamo_py.client.backends.on_asyncio import AsyncioClient
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.transport.client import StoreClient
from dynamo_py.client.transport.connector import Connector
from dynamo_py.embedded.inline.requests import InlineReader
from dynamo_py.embedded.memory import advance_clock
from dynamo_py.embedded.self_waits import GuardedRuntime
from dynamo_py.embedded.thread import NodeThread
from dynamo_py.errors import WrongState
from dynamo_py.net.tcp.sockets import Endpoint

HOST = "127.0.0.1"


class MemoryNode:
    """The in-memory node of one test.

    It listens on a loopback port, so that other processes can reach it. If the test may not use
    the network, its clients connect through socket pairs instead.
    """

    def __init__(self) -> None:
        self.thread = NodeThread(data_dir=None, listen=f"{HOST}:0" if _can_listen() else None)
        try:
            self.thread.wait_started()
        except BaseException:
            self.thread.close()
            raise
        self.address = self.thread.addresses.get("client")
        """The node's ``host:port``, or None if it has no port."""
        self.endpoint = Endpoint(self.address or "this process", HOST)
        self.connector = Connector((self.endpoint,), OPEN)
        self.connector.is_embedded = True

    def connect(self, endpoint: Endpoint, timeout_s: float) -> socket.socket:
        """Return a new connection for a sync client."""
        connect = blocking_sockets.connect_tcp if self.address else self.thread.connect
        return connect(self.endpoint, timeout_s)

    async def connect_async(self, address: str) -> socket.socket:
        """Return a new connection for an asyncio client."""
        connect = asyncio_links.connect_tcp if self.address else self.thread.connect_async
        return await connect(address)

    def advance_clock(self, seconds: float | timedelta) -> None:
        """Move the clocks of the node and its clients forward."""
        advance_clock(self.thread.node, seconds)

    def close(self) -> None:
        """Stop the node, which discards its data."""
        self.thread.close()


def _can_listen() -> bool:
    # A sandbox raises OSError. pytest-socket raises RuntimeError, and may also warn.
    try:
        with warnings.catch_warnings(action="ignore"), socket.create_server((HOST, 0)):
            return True
    except OSError, RuntimeError:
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


class MemoryStore(_OfMemoryNode, sync.Store):
    """The value of the fixture ``dynamo_store``."""

    def __init__(self, node: MemoryNode) -> None:
        runtime = GuardedRuntime(node.thread.node, node.connect, node.thread.needs_this_thread)
        requests = StoreClient(runtime, node.connector, partial(InlineReader, node.thread.source))
        super().__init__(AsyncStore(requests), sync.connected(runtime))
        self._node = node


class AioMemoryStore(_OfMemoryNode, aio.Store):
    """The value of the fixture ``dynamo_aio_store``."""

    def __init__(self, node: MemoryNode, requests: AsyncioClient) -> None:
        super().__init__(requests)
        self._node = node
