"""An embedded node in its own thread, for programs that do not use trio."""

from __future__ import annotations

import math
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import trio

from dynamo_py.client.backends.in_threads import InterruptibleEvent, in_background
from dynamo_py.embedded.inline.sources import RecordSource
from dynamo_py.embedded.node import unshared_node
from dynamo_py.embedded.settings import embedded_config, has_ports
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.tcp.real_environment import TcpConnection
from dynamo_py.node.node import Node
from dynamo_py.runtime.application.exiting import after_exit_handlers, cancel_at_exit
from dynamo_py.runtime.application.green_threads import check_node_thread
from dynamo_py.runtime.application.node_threads import for_node, this_thread
from dynamo_py.runtime.environment import Connection
from dynamo_py.runtime.lifetimes import background
from dynamo_py.runtime.loop.event_loop import TRIO_DELAY_S, RealTrioClock, event_loop
from dynamo_py.runtime.observability.deferred_log import flush_log
from dynamo_py.runtime.process_id import process_id

_Tokens = SimpleQueue[trio.lowlevel.TrioToken | BaseException]
"""Passes on the token of a new `trio.run`, or the error that kept it from starting."""


class NodeThread:
    """An embedded node that runs in its own trio thread.

    Clients in the same process talk to it over socket pairs, which `connect` creates.
    """

    def __init__(
        self, *, data_dir: str | Path | None, seeds: Iterable[str] = (), **fields: Any
    ) -> None:
        """Start the thread without waiting for the node. The arguments are `open_node`'s."""
        check_node_thread()
        self.addresses: dict[str, str] = {}
        """See `EmbeddedNode.addresses`."""
        self._config = embedded_config(data_dir, seeds, fields)
        self.data_dir = self._config.data_dir
        self.has_ports = has_ports(self._config)
        self._process = process_id()
        self.node: Node | None = None
        """The node, once it has started."""
        self.source: RecordSource | None = None
        """The source for inline reads, once the node has started, if it allows them."""
        self._failure: BaseException | None = None
        """The exception that stopped the node, if any."""
        self._started: SimpleQueue[BaseException | None] = SimpleQueue()
        """Gives `wait_started` None once the node is serving, or the reason why it never will."""
        self._starting = trio.CancelScope()
        """Lets `close` interrupt a node that has not finished starting."""
        self._ending = trio.Event()
        """Tells a running node to shut down."""
        self._ended = InterruptibleEvent()
        # This channel carries the node's end of each new socket pair to its listener.
        self._arrived, self._arriving = trio.open_memory_channel[socket.socket](math.inf)
        # Other threads need the new event loop's token to call into it, so wait for that.
        tokens: _Tokens = SimpleQueue()
        self._thread = threading.Thread(
            target=for_node(self._run, self), args=(tokens,), name="dynamo_py node", daemon=True
        )
        self._thread.start()
        token = tokens.get()
        if isinstance(token, BaseException):
            raise token
        self._token = token
        after_exit_handlers(self.close)  # Otherwise the thread would keep running during exit.

    @property
    def is_closed(self) -> bool:
        """Whether the node has stopped, or runs in the process that this one was forked from."""
        return self._process != process_id() or not self._thread.is_alive()

    def needs_this_thread(self) -> bool:
        """Return whether the node may be unable to answer while the current thread waits."""
        return this_thread.node is self

    def wait_started(self) -> None:
        """Block until the node is serving. If it has failed to start, raise that exception."""
        failure = self._started.get()
        if failure is not None:
            raise failure

    def connect(self, address: str, timeout_s: float) -> socket.socket:
        """Return a new connection to the node. Raises `NodeUnavailable` if the node has stopped."""
        if self._process != process_id():
            raise NodeUnavailable("the node runs in the process that this one was forked from")
        ours, theirs = socket.socketpair()
        try:
            self._token.run_sync_soon(self._hand_over, theirs)
        except trio.RunFinishedError:
            ours.close()
            theirs.close()
            raise NodeUnavailable(f"the node has ended: {self._failure or 'closed'}") from None
        return ours

    async def connect_async(self, address: str) -> socket.socket:
        """Like `connect`, for an event loop. Creating a socket pair does not block."""
        connected = self.connect(address, 0)
        connected.setblocking(False)
        return connected

    def _hand_over(self, connected: socket.socket) -> None:
        try:
            self._arrived.send_nowait(connected)
        except trio.BrokenResourceError:  # The node is stopping, and accepts no more connections.
            connected.close()

    def close(self) -> None:
        """Shut the node down cleanly. If it has failed since it started, raise that exception."""
        # A forked child does not have the node's thread, so it has nothing to stop.
        if self._process != process_id():
            return
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._end)
        if self.needs_this_thread():  # The node stops once the calling finalizer has returned.
            in_background(self.close)
            return
        self._ended.wait(math.inf)
        self._thread.join()
        cancel_at_exit(self.close)
        flush_log()
        if self.node is not None and self._failure is not None:
            raise self._failure

    def _run(self, tokens: _Tokens) -> None:
        """Run the node's event loop, and pass a failure to the threads that await its start."""
        try:
            trio.run(self._main, tokens, clock=RealTrioClock())
        except BaseException as error:  # noqa: ASYNC103 - after the end of trio
            self._failure = error
            tokens.put(error)
        # If the node had started, `wait_started` gets the earlier None, and this is never read.
        self._started.put(self._failure or WrongState("the node was closed while it started"))
        self._ended.set()

    async def _main(self, tokens: _Tokens) -> None:
        """Open the node, and serve this process's connections until `close` is called."""
        # This saves CPU time, and is allowed because nothing but the node runs in this thread.
        event_loop().delay_idle_trio(TRIO_DELAY_S)
        tokens.put(trio.lowlevel.current_trio_token())
        with self._starting:
            running = unshared_node(self._config, has_own_thread=True)
            async with running as (node, source), background() as nursery:
                self.node, self.source = node, source
                self.addresses = node.addresses
                nursery.start_soon(node.serve, _InProcessListener(self._arriving))
                self._started.put(None)
                await self._ending.wait()

    def _end(self) -> None:
        self._ending.set()
        if self.node is None:
            self._starting.cancel()


class _InProcessListener:
    """A listener that accepts sockets from other threads of this process instead of from a port."""

    address = "this process"

    def __init__(self, arriving: trio.MemoryReceiveChannel[socket.socket]) -> None:
        self._arriving = arriving

    def waiting(self) -> int:
        """Return 0, because only the HTTP port watches its backlog."""
        return 0

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """Do nothing, because only the HTTP port changes its pace."""

    async def accept(self) -> Connection:
        """Wait for the next socket, and return it as a connection."""
        return TcpConnection(await self._arriving.receive(), self.address)

    async def aclose(self) -> None:
        """Close the sockets that have not been accepted yet, and reject any further sockets."""
        with suppress(trio.WouldBlock):
            while True:
                self._arriving.receive_nowait().close()
        self._arriving.close()
