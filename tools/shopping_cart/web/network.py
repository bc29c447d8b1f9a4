"""A network between the demo's nodes that can be cut in two.

Each node advertises the address of a TCP relay instead of its own, so all traffic between nodes
passes through the relays. A relay reads the handshake to find out which node is connecting. While
the network is cut, the relays close connections between the two sides and reject new ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import trio

from dynamo_py.errors import DynamoError
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX, FrameDecoder
from dynamo_py.wire.messages import Hello
from shopping_cart.web.sides import DemoNode

RECEIVE_BYTES = 64 * 1024


class CuttableNetwork:
    """The TCP relays in front of all nodes. They forward traffic while `run` is running."""

    def __init__(self, nodes: Iterable[DemoNode]) -> None:
        self._nodes = tuple(nodes)
        self._sides = {node.name: node.side for node in self._nodes}
        self._crossing: set[trio.CancelScope] = set()
        """A cancel scope for each open connection between the two sides."""
        self._is_cut = False

    @property
    def is_cut(self) -> bool:
        """Whether the two sides are currently separated."""
        return self._is_cut

    def cut(self) -> None:
        """Separate the two sides, and close all connections between them immediately."""
        self._is_cut = True
        for scope in self._crossing:
            scope.cancel()

    def join(self) -> None:
        """Let the two sides reach each other again."""
        self._is_cut = False

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Relay traffic until cancelled. Raises `OSError` if an address is in use."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                host, port = split_address(node.relay)
                listeners = await trio.open_tcp_listeners(port, host=host)
                relay = partial(self._relay, node)
                nursery.start_soon(trio.serve_listeners, relay, listeners)
            task_status.started()

    async def _relay(self, node: DemoNode, caller: trio.SocketStream) -> None:
        """Forward a connection to ``node`` until either end closes it or the network is cut."""
        try:
            hello, name = await _hello_of(caller)
            crosses = self._sides.get(name) != node.side
            if crosses and self._is_cut:
                return
            with trio.CancelScope() as scope:
                if crosses:
                    self._crossing.add(scope)
                try:
                    await _connect(caller, hello, node)
                finally:
                    self._crossing.discard(scope)
        except OSError, trio.BrokenResourceError, trio.ClosedResourceError, DynamoError:
            pass  # One end closed the connection, or the node is not running.


async def _hello_of(caller: trio.SocketStream) -> tuple[bytes, str]:
    """Read the start of the handshake, and return the bytes read and the calling node's name.

    Raises `DynamoError` if the handshake is invalid.
    """
    decoder, received = FrameDecoder(frame_bytes_max=HANDSHAKE_BYTES_MAX), b""
    while data := await caller.receive_some(RECEIVE_BYTES):
        received += data
        for frame in decoder.feed(data):
            hello = decode_body(frame.number, frame.body)
            # The first frame is the greeting, so there is no need to read any further.
            return received, hello.name if isinstance(hello, Hello) else ""
    raise trio.ClosedResourceError


async def _connect(caller: trio.SocketStream, hello: bytes, node: DemoNode) -> None:
    """Connect to ``node``, send it ``hello``, and copy bytes both ways until either end closes.

    ``hello`` is the start of the handshake, which the relay has already read from ``caller``.
    """
    host, port = split_address(node.peer)
    callee = await trio.open_tcp_stream(host, port)
    async with callee, trio.open_nursery() as nursery:

        async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
            try:
                while data := await source.receive_some(RECEIVE_BYTES):
                    await target.send_all(data)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                pass
            nursery.cancel_scope.cancel()

        await callee.send_all(hello)
        nursery.start_soon(copy, caller, callee)
        nursery.start_soon(copy, callee, caller)
