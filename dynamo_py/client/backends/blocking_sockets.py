"""Blocking sockets for the synchronous client, with and without TLS, and the links on them."""

from __future__ import annotations

import _socket
import math
import select
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from dynamo_py.client.backends.in_threads import first_result
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.handshake import Handshake, Incoming
from dynamo_py.net.links.link import IDLE_S, PROBE_AFTER_S, LinkCore, LinkOwner
from dynamo_py.net.tcp.sockets import (
    CLIENT_READ_BYTES,
    NO_SIGPIPE,
    Endpoint,
    not_found_in_time,
    places,
    set_tcp_options,
    split_address,
    translated_errors,
    unacknowledged_bytes,
)
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX
from dynamo_py.wire.reasons.sentences import no_answer_within

if TYPE_CHECKING:
    from dynamo_py.net.tls.core import TlsSession

RECEIVE_S = 0.05
"""Maximum time that a thread blocks in one receive, before it checks timeouts and other links."""
_RECEIVE_TIME = struct.pack("@ll", 0, int(RECEIVE_S * 1e6))
_SEND_FLAGS = int(socket.MSG_DONTWAIT) | NO_SIGPIPE

LookUp = Callable[[str, float, Callable[[], float]], Sequence[Endpoint]]
"""Resolves an address to at least one endpoint, given a timeout in seconds and a clock. Raises
`NodeUnavailable` on failure."""
Connect = Callable[[Endpoint, float], socket.socket]
"""Connects a blocking socket to an endpoint within a timeout, or raises `NodeUnavailable`."""


def look_up(address: str, timeout_s: float, monotonic: Callable[[], float]) -> Sequence[Endpoint]:
    """Resolve ``host:port`` to endpoints. A host name is resolved in a thread, as it may block."""
    host, port = split_address(address)

    def find(flags: int = 0) -> Sequence[Endpoint]:
        with translated_errors(host):
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
        return places(address, found)

    # A numeric address resolves without blocking. This attempt fails for a host name.
    with suppress(NodeUnavailable):
        return find(socket.AI_NUMERICHOST)
    try:
        return first_result([find], timeout_s, monotonic)
    except TimeoutError:
        raise not_found_in_time(host, timeout_s) from None


def connect_tcp(endpoint: Endpoint, timeout_s: float) -> socket.socket:
    """Open a blocking TCP connection, or raise `NodeUnavailable`."""
    port = split_address(endpoint)[1]
    with translated_errors(endpoint.numeric_host):
        try:
            connected = socket.create_connection((endpoint.numeric_host, port), timeout_s)
        except TimeoutError:
            raise NodeUnavailable(no_answer_within(timeout_s)) from None
    set_tcp_options(connected)
    return connected


def shake_hands(
    connected: socket.socket, handshake: Handshake, wait_s: float, monotonic: Callable[[], float]
) -> Incoming:
    """Perform the handshake within ``wait_s``. See `Handshake.incoming` for the result and
    errors."""
    ends_s = monotonic() + wait_s

    def limited() -> socket.socket:
        # Use at least 1 ms, because a timeout of 0 would make the socket non-blocking.
        connected.settimeout(max(ends_s - monotonic(), 0.001))
        return connected

    try:
        limited().sendall(handshake.first_bytes(), NO_SIGPIPE)
        while not handshake.is_over:
            if answer := handshake.receive(limited().recv(HANDSHAKE_BYTES_MAX)):
                limited().sendall(answer, NO_SIGPIPE)
    except OSError as error:
        handshake.lost(error)
    return handshake.incoming


def shut_down(connected: socket.socket) -> None:
    """Shut down a connection, and wake any thread that is blocked on it. Thread-safe."""
    with suppress(OSError):
        connected.shutdown(socket.SHUT_RDWR)


class Socket:
    """Adapts a blocking socket for `LinkCore`. Only `receive_raw` and `wait` block."""

    def __init__(self, connected: socket.socket, remote: str, session: TlsSession | None) -> None:
        """``session`` is the TLS session after its handshake, or None without TLS."""
        self.is_green = not isinstance(connected, _socket.socket)
        """Whether the socket belongs to gevent."""
        self._is_polled = self.is_green or sys.platform != "linux"
        """Whether the socket is non-blocking, and `receive_raw` polls it first. A gevent socket
        never blocks in the kernel. On macOS, ``MSG_DONTWAIT`` does not keep a blocking socket
        from waiting in ``send``."""
        connected.settimeout(0 if self._is_polled else None)
        if not self._is_polled:
            # Let the kernel time out a `recv` after `RECEIVE_S`. Python's own timeouts would cost
            # an extra system call.
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _RECEIVE_TIME)
        self.socket = connected
        self.remote = remote
        self._session = session
        self._poller = select.poll()
        self._poller.register(connected, select.POLLIN)

    @property
    def blocks_greenlets(self) -> bool:
        """Whether gevent has patched the program since this socket was opened."""
        return not self.is_green and not issubclass(socket.socket, _socket.socket)

    def send_later(self, call: Callable[[], None]) -> bool:
        """Do nothing, because `Call.wait` flushes the link."""
        return True

    def send_now(self, data: bytes | memoryview) -> int:
        """Send without blocking. Return the number of bytes sent, or 0 if the connection is
        lost."""
        if self._session is not None:
            return self._session.send_now(data, self._send)
        return self._send(data)

    def _send(self, data: bytes | memoryview) -> int:
        try:
            return self.socket.send(data, _SEND_FLAGS)
        except OSError:
            return 0

    def unacknowledged_bytes(self) -> int:
        """Return the bytes that the peer has not acknowledged, including any buffered for TLS."""
        unsent_bytes = 0 if self._session is None else self._session.unsent_bytes
        return unacknowledged_bytes(self.socket) + unsent_bytes

    def wait(self, wait_s: float) -> bool:
        """Wait up to ``wait_s`` for the socket to become readable, and return whether it is."""
        return bool(self._poller.poll(wait_s * 1000))

    @property
    def has_unread(self) -> bool:
        """Whether the socket is readable. Unlike `wait`, this is safe in any thread."""
        poller = select.poll()
        with suppress(ValueError):  # The socket is closed.
            poller.register(self.socket, select.POLLIN)
        return bool(poller.poll(0))

    def receive_raw(self) -> bytes | None:
        """Return the bytes that arrive within `RECEIVE_S`, still encrypted, or None if none do.

        Raises `NodeUnavailable` if the connection is lost.
        """
        if self._is_polled and not self.wait(RECEIVE_S):
            return None
        try:
            return self.socket.recv(CLIENT_READ_BYTES)
        except BlockingIOError:
            return None
        except OSError as error:
            raise NodeUnavailable(f"the connection to {self.remote} was lost") from error

    def decrypted(self, data: bytes) -> bytes | None:
        """Return the content of bytes from `receive_raw`, or None if it is not complete yet.

        Raises `NodeUnavailable` if the node has closed the connection.
        """
        if data and self._session is not None:
            data = self._session.decrypt(data)
            if not data and not self._session.has_ended:
                return None  # The TLS record is not complete yet.
        if not data:
            raise NodeUnavailable(f"{self.remote} closed the connection")
        return data


class BlockingLink(LinkCore):
    """A link on a blocking socket, used by one thread at a time."""

    connection: Socket

    def __init__(self, connection: Socket, incoming: Incoming, owner: LinkOwner) -> None:
        super().__init__(connection, incoming, owner)
        self.has_timed_out = False
        """Whether a request has timed out, and nothing has arrived since."""
        self.tested_s = -math.inf
        self.unused_since_s = 0.0

    @property
    def answers(self) -> bool:
        """Whether the link is still connected, and has not been silent since a timeout."""
        return self._lost is None and not self.has_timed_out

    @property
    def is_reusable(self) -> bool:
        """Whether another call may use the link. A late reply does no harm, as its id is unknown.

        An interrupted call may have lost bytes, and an abandoned transfer would delay other calls.
        """
        if self._lost is not None or self._outbound or self._decoder.partial:
            return False
        if self.has_timed_out and self.connection.blocks_greenlets:
            return False  # Each call in turn would stop the whole program for its timeout.
        return not self._pending or (self.is_probing and len(self._pending) == 1)

    def forget_probe(self) -> None:
        """Stop waiting for the probe of a reusable link, so that the next call does not wait."""
        self._pending.clear()
        self.is_probing = False

    def catch_up(self) -> bool:
        """Discard the late replies on an unused link, and return whether it is still reusable."""
        while self._lost is None and self.connection.wait(0):
            self.read()
        # If not even a late reply has come, a NAT has probably dropped the connection.
        dropped_s = max(self._answered_s + IDLE_S, self.unused_since_s + PROBE_AFTER_S)
        return self.is_reusable and not (self.has_timed_out and self._monotonic() > dropped_s)

    def flush(self) -> bool:
        """Send as much queued data as the socket accepts. Return whether a reply is outstanding."""
        if self._outbound and not self.is_blocked:
            self._flush()
        return bool(self._pending)

    def serve(self, events: int) -> None:
        """Continue sending and receiving, according to the socket's poll ``events``."""
        if events & select.POLLOUT:
            self.write_more()
        if events & ~select.POLLOUT:
            self.read()

    def read(self) -> bool:
        """Handle data that arrives within `RECEIVE_S`. Return whether a reply is outstanding."""
        try:
            self.receive_raw(self.connection.receive_raw())
        except DynamoError as error:
            self.close_after(error)
        return bool(self._pending)

    def receive_raw(self, raw: bytes | None) -> None:
        """Handle the result of `Socket.receive_raw`. Close the link if this raises an error."""
        if raw is not None and (data := self.connection.decrypted(raw)) is not None:
            self.has_timed_out = False
            self.receive(data)

    def sweep(self, now: float) -> float | None:
        """Run `LinkCore.sweep`, and record whether it has timed out a request."""
        before = len(self._pending)
        next_s = super().sweep(now)
        self.has_timed_out |= len(self._pending) < before
        return next_s
