"""The network between the nodes, which can be cut.

Each node advertises the address of its relay to the other nodes, so all traffic between nodes goes
through the relays. A relay learns from the handshake which node has connected. While the network is
cut, the relays close connections between the two sides and accept no new ones.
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
from shopping_cart.web.sides import Place

RECEIVE_BYTES = 64 * 1024


class CuttableNetwork:
    """The relays of all nodes. They work while `run` runs."""

    def __init__(self, nodes: Iterable[Place]) -> None:
        self._nodes = tuple(nodes)
        self._sides = {node.name: node.side for node in self._nodes}
        self._crossing: set[trio.CancelScope] = set()
        """One for each connection between the sides."""
        self._is_cut = False

    @property
    def is_cut(self) -> bool:
        """Whether the two sides cannot reach each other."""
        return self._is_cut

    def cut(self) -> None:
        """Separate the two sides. Connections between them end at once."""
        self._is_cut = True
        for scope in self._crossing:
            scope.cancel()

    def join(self) -> None:
        """Let the two sides reach each other again."""
        self._is_cut = False

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Relay until cancelled. Raises `OSError` if an address is in use."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                host, port = split_address(node.relay)
                listeners = await trio.open_tcp_listeners(port, host=host)
                relay = partial(self._relay, node)
                nursery.start_soon(trio.serve_listeners, relay, listeners)
            task_status.started()

    async def _relay(self, node: Place, caller: trio.SocketStream) -> None:
        """Connect a caller to ``node``, until one of them ends, or the network between them."""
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
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, DynamoError):
            pass  # One end closed the connection, or the node does not run.


async def _hello_of(caller: trio.SocketStream) -> tuple[bytes, str]:
    """The first bytes of the handshake, and the name of the calling node; raises `DynamoError`."""
    decoder, received = FrameDecoder(frame_bytes_max=HANDSHAKE_BYTES_MAX), b""
    while data := await caller.receive_some(RECEIVE_BYTES):
        received += data
        for frame in decoder.feed(data):
            hello = decode_body(frame.number, frame.body)
            return received, hello.name if isinstance(hello, Hello) else ""
    raise trio.ClosedResourceError


async def _connect(caller: trio.SocketStream, hello: bytes, node: Place) -> None:
    host, port = split_address(node.peer)
    callee = await trio.open_tcp_stream(host, port)
    async with callee, trio.open_nursery() as nursery:

        async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
            try:
                while data := await source.receive_some(RECEIVE_BYTES):
                    await target.send_all(data)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass
            nursery.cancel_scope.cancel()

        await callee.send_all(hello)
        nursery.start_soon(copy, caller, callee)
        nursery.start_soon(copy, callee, caller)
