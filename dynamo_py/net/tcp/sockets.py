"""What every TCP connection has in common, whoever waits for it: trio, asyncio or a thread."""

from __future__ import annotations

import math
import os
import socket
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from fcntl import ioctl
from termios import TIOCOUTQ
from typing import Any

from dynamo_py.errors import InvalidRequest, NodeUnavailable
from dynamo_py.runtime.process_limits import explanation

CONNECT_S = 2.0
"""How long opening a TCP connection may take. A lost SYN is repeated after 1 s, and then only after
2 s more: a new attempt reaches a host sooner that has just come back."""
LOOK_UP_S = 10.0
"""How long finding the addresses of a name may take. The system asks a second name server only when
the first one was silent for 5 s."""
UNACKED_S = 2.5
"""A connection is lost once sent bytes, or a keepalive probe, were not acknowledged for this long.

Without this the kernel keeps it for 15 minutes, and pauses for up to 2 minutes between two
retransmissions: nothing would arrive for as long after a cut has healed. It is time enough for four
transmissions on a local network."""
KEEPALIVE_S = 10
"""A connection on which nothing arrived for this long is probed."""
CLIENT_READ_BYTES = 64 * 1024
"""How much the clients for threads and for asyncio read from a connection at a time."""


class HandshakeRefused(NodeUnavailable):
    """A node has more TLS handshakes to do than it can, and has not begun with this one.

    While a client connects for the first time, it tries again until `HANDSHAKE_S` are over.
    """


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port`` into its parts; raises `InvalidRequest`."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_port = port.isascii() and port.isdigit() and int(port) <= 65535
    if not host or not is_port or any(character in host for character in " ,/"):
        raise InvalidRequest(f"{address!r} is not an address: write HOST:PORT")
    return host, int(port)


class Endpoint(str):
    """``host:port`` as it was given, and the one of the host's addresses to connect to."""

    numeric_host: str

    def __new__(cls, address: str, numeric_host: str) -> Endpoint:
        """``numeric_host`` is an address of IPv4 or IPv6."""
        made = super().__new__(cls, address)
        made.numeric_host = numeric_host
        return made

    @property
    def numeric_address(self) -> str:
        """``host:port`` with the host's address."""
        host, port = self.numeric_host, self.rpartition(":")[2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def numeric_address(place: str) -> str:
    """That of a `Endpoint`; any other address as it is."""
    return place.numeric_address if isinstance(place, Endpoint) else place


def places(address: str, found: Iterable[tuple[Any, ...]]) -> list[Endpoint]:
    """Where to connect for ``address``, from what ``getaddrinfo`` has found; at least one.

    Addresses of IPv4 and IPv6 take turns, since one of them may lead nowhere (RFC 8305, 4). Raises
    `NodeUnavailable` if nothing was found.
    """
    seen: Counter[int] = Counter()
    turns: dict[str, int] = {}
    for family, _, _, _, sockaddr in found:
        host, scope = sockaddr[0], sockaddr[3] if len(sockaddr) > 3 else 0
        numeric_host = f"{host}%{scope}" if scope else host
        if numeric_host not in turns:
            turns[numeric_host] = seen[family]
            seen[family] += 1
    if not turns:
        raise NodeUnavailable("the host has no address")
    return [Endpoint(address, host) for host in sorted(turns, key=turns.__getitem__)]


@contextmanager
def translated_errors(host: str) -> Iterator[None]:
    """Raise `NodeUnavailable` for what the system raises as it looks for ``host`` or connects."""
    try:
        yield
    except OSError as error:
        raise NodeUnavailable(reason_of(error)) from error
    except UnicodeError as error:
        raise NodeUnavailable(f"{host!r} is not a host name") from error
    except (RuntimeError, MemoryError) as error:  # Looking up a name takes a thread.
        if (reason := explanation(error)) is None:
            raise
        raise NodeUnavailable(reason) from error


def not_found_in_time(host: str, wait_s: float = LOOK_UP_S) -> NodeUnavailable:
    """The error for a name whose addresses were not found within ``wait_s``."""
    return NodeUnavailable(f"no name server has told the address of {host} within {wait_s:g} s")


def unacknowledged_bytes(connected: socket.socket) -> int:
    """What the kernel still keeps of the sent bytes, since they may have to be sent again."""
    try:
        return int.from_bytes(ioctl(connected, TIOCOUTQ, bytes(4)), sys.byteorder)
    except (OSError, ValueError):  # ValueError: the socket was closed here.
        return 0


def find_silence(connected: socket.socket) -> None:
    """Have the kernel end the connection if the other host has gone without a word."""
    options = {
        "TCP_KEEPIDLE": KEEPALIVE_S,
        "TCP_KEEPINTVL": math.ceil(UNACKED_S),
        "TCP_USER_TIMEOUT": int(UNACKED_S * 1000),
    }
    with suppress(OSError):  # Some kernels refuse options of a connection that is lost already.
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):  # Each is missing on some operating system.
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def reason_of(error: OSError) -> str:
    """The operating system's reason in words. Trio sometimes has the errno in a cause only."""
    cause: BaseException | None = error
    while isinstance(cause, OSError | ExceptionGroup):
        if isinstance(cause, socket.gaierror):
            return str(cause.strerror).lower()  # Its errno is not one of the operating system's.
        if (limit := explanation(cause)) is not None:
            return limit
        if isinstance(cause, OSError) and cause.errno is not None:
            return os.strerror(cause.errno).lower()
        cause = cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause.__cause__
    return str(error).lower()
