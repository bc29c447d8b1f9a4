"""Blocking sockets for the client for threads, with and without TLS."""

from __future__ import annotations

import _socket
import select
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from dynamo_py.client.backends.in_threads import first_result
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.handshake import Handshake, Incoming
from dynamo_py.net.tcp.sockets import (
    CLIENT_READ_BYTES,
    Endpoint,
    find_silence,
    not_found_in_time,
    places,
    split_address,
    translated_errors,
    unacknowledged_bytes,
)
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX

if TYPE_CHECKING:
    from dynamo_py.net.tls.core import TlsSession

RECEIVE_S = 0.05
"""How long a thread waits for a reply at a time, before it looks at what else is due."""
_RECEIVE_TIME = struct.pack("@ll", 0, int(RECEIVE_S * 1e6))

LookUp = Callable[[str, float, Callable[[], float]], Sequence[Endpoint]]
"""Returns the places for which an address stands, at least one, within some seconds by a clock.
Raises `NodeUnavailable`."""
Connect = Callable[[Endpoint, float], socket.socket]
"""Makes a blocking socket to a place within some seconds; raises `NodeUnavailable`."""


def look_up(address: str, timeout_s: float, monotonic: Callable[[], float]) -> Sequence[Endpoint]:
    """The places of ``host:port``. Only a name may take time, and a thread."""
    host, port = split_address(address)

    def find(flags: int = 0) -> Sequence[Endpoint]:
        with translated_errors(host):
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
        return places(address, found)

    with suppress(NodeUnavailable):
        return find(socket.AI_NUMERICHOST)
    try:
        return first_result([find], timeout_s, monotonic)
    except TimeoutError:
        raise not_found_in_time(host, timeout_s) from None


def connect_tcp(place: Endpoint, timeout_s: float) -> socket.socket:
    """A blocking TCP connection."""
    port = split_address(place)[1]
    with translated_errors(place.numeric_host):
        try:
            connected = socket.create_connection((place.numeric_host, port), timeout_s)
        except TimeoutError:
            raise NodeUnavailable(f"no answer within {timeout_s:g} s") from None
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    find_silence(connected)
    return connected


def shake_hands(
    connected: socket.socket, handshake: Handshake, wait_s: float, monotonic: Callable[[], float]
) -> Incoming:
    """Do the handshake within ``wait_s``; returns and raises as `Handshake.incoming`."""
    ends_s = monotonic() + wait_s

    def limited() -> socket.socket:
        # At least 1 ms: 0 would mean not to wait at all.
        connected.settimeout(max(ends_s - monotonic(), 0.001))
        return connected

    try:
        limited().sendall(handshake.first_bytes())
        while not handshake.is_over:
            if answer := handshake.receive(limited().recv(HANDSHAKE_BYTES_MAX)):
                limited().sendall(answer)
    except OSError as error:
        handshake.lost(error)
    return handshake.incoming


def shut_down(connected: socket.socket) -> None:
    """End the connection; whoever waits for it is woken. For any thread."""
    with suppress(OSError):
        connected.shutdown(socket.SHUT_RDWR)


class Socket:
    """A socket, as `LinkCore` uses one. Does not block but in `receive`."""

    def __init__(self, connected: socket.socket, remote: str, session: TlsSession | None) -> None:
        """``session`` is for TLS, after its handshake."""
        self._is_green = not isinstance(connected, _socket.socket)
        """Whether gevent has made it: such a socket never waits in the kernel."""
        connected.settimeout(0 if self._is_green else None)
        # The kernel ends a `recv` after `RECEIVE_S`. Python's own timeouts take one more call.
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _RECEIVE_TIME)
        self.socket = connected
        self.remote = remote
        self._session = session
        self._poller = select.poll()
        self._poller.register(connected, select.POLLIN)

    def send_later(self, call: Callable[[], None]) -> bool:
        """`Call.wait` makes the call."""
        return True

    def send_now(self, data: bytes | memoryview) -> int:
        """Send what the kernel takes at once; returns how much, 0 if the connection is lost."""
        if self._session is not None:
            return self._session.send_now(data, self._send)
        return self._send(data)

    def _send(self, data: bytes | memoryview) -> int:
        try:
            return self.socket.send(data, socket.MSG_DONTWAIT)
        except OSError:
            return 0

    def unacknowledged_bytes(self) -> int:
        """As `dynamo_py.net.tcp.sockets.unacknowledged_bytes`, and what is still here."""
        unsent_bytes = 0 if self._session is None else self._session.unsent_bytes
        return unacknowledged_bytes(self.socket) + unsent_bytes

    def wait(self, wait_s: float) -> bool:
        """Wait until something has arrived; returns whether it has."""
        return bool(self._poller.poll(wait_s * 1000))

    def receive(self) -> bytes | None:
        """What has arrived, or arrives within `RECEIVE_S`; None if that is nothing.

        Raises `NodeUnavailable` if the connection is lost.
        """
        if self._is_green and not self.wait(RECEIVE_S):
            return None
        try:
            data = self.socket.recv(CLIENT_READ_BYTES)
        except BlockingIOError:
            return None
        except OSError as error:
            raise NodeUnavailable(f"the connection to {self.remote} was lost") from error
        if data and self._session is not None:
            data = self._session.decrypt(data)
            if not data and not self._session.has_ended:
                return None  # No whole record yet.
        if not data:
            raise NodeUnavailable(f"{self.remote} closed the connection")
        return data
