"""The asyncio I/O for a client's links: connecting, reading, writing and waiting.

The decisions, such as when to reconnect, are made in `dynamo_py.net.links.outgoing_links`.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import Handshake, Incoming
from dynamo_py.net.links.link import LinkCore, LinkOwner
from dynamo_py.net.links.outgoing_links import Cancel, Event, OutgoingLinks
from dynamo_py.net.tcp.sockets import (
    CLIENT_READ_BYTES,
    CONNECT_S,
    LOOK_UP_S,
    Endpoint,
    not_found_in_time,
    places,
    set_tcp_options,
    split_address,
    translated_errors,
    unacknowledged_bytes,
)
from dynamo_py.runtime.environment import ClockAndRandom, LookUp
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.reasons.sentences import no_answer_within

Connect = Callable[[str], Awaitable[socket.socket]]
"""Connects a non-blocking socket to an address. Raises `NodeUnavailable` on failure."""


async def connect_tcp(address: str) -> socket.socket:
    """Open a TCP connection to ``address``, which must be a resolved `Endpoint`."""
    assert isinstance(address, Endpoint)
    host = address.numeric_host
    _, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    connecting = socket.socket(family, socket.SOCK_STREAM)
    with ExitStack() as on_failure:
        on_failure.callback(connecting.close)
        connecting.setblocking(False)
        try:
            async with asyncio.timeout(CONNECT_S):
                with translated_errors(host):
                    await asyncio.get_running_loop().sock_connect(connecting, (host, port))
        except TimeoutError:
            raise NodeUnavailable(no_answer_within(CONNECT_S)) from None
        on_failure.pop_all()
    set_tcp_options(connecting)
    return connecting


async def look_up(address: str) -> Sequence[str]:
    """Resolve an address to its endpoints. See `dynamo_py.runtime.environment.LookUp`."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(LOOK_UP_S):
            with translated_errors(host):
                try:
                    found = await asyncio.get_running_loop().getaddrinfo(
                        host, port, type=socket.SOCK_STREAM
                    )
                except RuntimeError:  # The loop's executor ends with the main thread.
                    return places(address, socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    except TimeoutError:
        raise not_found_in_time(host) from None
    return places(address, found)


async def shake_hands(connected: socket.socket, handshake: Handshake) -> Incoming:
    """Perform the handshake. See `Handshake.incoming` for the result and errors."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await loop.sock_sendall(connected, handshake.first_bytes())
            while not handshake.is_over:
                data = await loop.sock_recv(connected, HANDSHAKE_BYTES_MAX)
                if answer := handshake.receive(data):
                    await loop.sock_sendall(connected, answer)
    except OSError as error:
        handshake.lost(error)
    return handshake.incoming


class _Connection(asyncio.BufferedProtocol):
    """The asyncio protocol for one connection. It passes data between the transport and `link`."""

    def __init__(
        self,
        connected: socket.socket,
        remote: str,
        handshake: Handshake,
        owner: LinkOwner,
    ) -> None:
        """``handshake`` must have completed successfully."""
        self.remote = remote
        self._loop = asyncio.get_running_loop()
        self._socket = connected
        self._session = handshake.session
        self._transport: asyncio.Transport
        self._is_full = False
        # Reuse one buffer, because asyncio would otherwise allocate 256 KiB for each small message.
        self._view = memoryview(bytearray(CLIENT_READ_BYTES))
        self.link = _Link(self, handshake.incoming, owner)

    def send_later(self, call: Callable[[], None]) -> bool:
        """Schedule ``call`` for the next iteration of the event loop."""
        self._loop.call_soon(call)
        return True

    def send_now(self, data: bytes | memoryview) -> int:
        """Send ``data`` and return the number of bytes taken, which is 0 if the buffer is full."""
        if self._is_full:
            return 0
        if self._session is not None:
            return self._session.send_now(data, self._write)
        return self._write(data)

    def _write(self, data: bytes | memoryview) -> int:
        # After a failed send, asyncio reports the loss only in its next iteration. Until then, it
        # would log a warning for every write.
        if not self._transport.is_closing():
            self._transport.write(data)
        return len(data)

    def unacknowledged_bytes(self) -> int:
        """Return the number of sent bytes that the peer has not acknowledged yet."""
        waiting = self._transport.get_write_buffer_size()
        return waiting + unacknowledged_bytes(self._socket)

    def abort(self) -> None:
        """Close the connection immediately."""
        self._transport.abort()

    # --- called by asyncio ---------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._view

    def buffer_updated(self, nbytes: int) -> None:
        """Pass the ``nbytes`` that asyncio has just read to the link, decrypting them if needed."""
        arrived = self._view[:nbytes]
        try:
            data = bytes(arrived) if self._session is None else self._session.decrypt(arrived)
            if data:
                self.link.receive(data)
        except DynamoError as error:
            self.link.close_after(error)

    def connection_lost(self, exc: Exception | None) -> None:
        self.link.close(NodeUnavailable(f"{self.remote} closed the connection"))

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self.link.write_more()


class _Link(LinkCore):
    """A link on an asyncio connection."""

    connection: _Connection

    def __init__(self, connection: _Connection, incoming: Incoming, owner: LinkOwner) -> None:
        super().__init__(connection, incoming, owner)
        self.ended = asyncio.Event()

    def _end(self) -> None:
        self.connection.abort()
        self.ended.set()


class AsyncioLinks(OutgoingLinks[_Link]):
    """The links of one asyncio client to the nodes of a cluster."""

    _event = asyncio.Event

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        environment: ClockAndRandom,
        connect: Connect,
        handshake: Callable[[str], Handshake],
        *,
        look_up: LookUp,
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
        on_stale_ring: Callable[[], None],
    ) -> None:
        """``look_up`` resolves an address to endpoints, and ``connect`` opens a socket to one.

        ``handshake`` creates the handshake for a node's address. See `OutgoingLinks` for the other
        arguments.
        """
        super().__init__(
            LinkOwner(
                environment.clock.monotonic,
                probe=GetRing(),
                may_drain=True,
                on_stale_ring=on_stale_ring,
            ),
            environment.random,
            look_up,
            on_made=lambda address: None,
            on_lost=on_lost,
            on_refused=on_refused,
        )
        self._loop = loop
        self._open_socket = connect
        self._handshake = handshake
        self._tasks: set[asyncio.Task[None]] = set()
        # This background task fails overdue requests, and checks links that have gone silent.
        self._start(self._sweep)

    def close(self) -> list[asyncio.Task[None]]:
        """Close all links, and return their cancelled tasks so that the caller can wait for
        them."""
        tasks = list(self._tasks)
        for destination in self._destinations.values():
            self._drop(destination, "this store was closed")
        for task in tasks:
            task.cancel()
        return tasks

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> Cancel:
        task = self._loop.create_task(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task.cancel

    async def _wait(self, event: Event, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds if seconds < math.inf else None):
                await event.wait()

    async def _connect(self, address: str, endpoint: str) -> _Link:
        """Open a socket to ``endpoint``, perform the handshake, and hand the socket to asyncio."""
        connected = await self._open_socket(endpoint)
        with ExitStack() as on_failure:
            on_failure.callback(connected.close)
            handshake = self._handshake(address)
            await shake_hands(connected, handshake)
            connection = _Connection(connected, address, handshake, self._owner)
            await self._loop.create_connection(lambda: connection, sock=connected)
            on_failure.pop_all()
        return connection.link

    async def _run(self, link: _Link) -> None:
        try:
            await link.ended.wait()
        finally:  # Also runs if the event loop ends while the store is still open.
            link.close(NodeUnavailable("this store was closed"))


async def cancel[T](tasks: Iterable[asyncio.Task[T]]) -> None:
    """Cancel the unfinished tasks, and wait until they have ended."""
    unfinished = [task for task in tasks if not task.done()]
    for task in unfinished:
        task.cancel()
    if unfinished:
        await asyncio.wait(unfinished)
