"""Timeouts, address parsing and socket options that trio, asyncio and sync connections share."""

from __future__ import annotations

import errno
import math
import os
import socket
import struct
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from fcntl import ioctl
from termios import TIOCOUTQ
from typing import Any

from dynamo_py.errors import InvalidRequest, NodeUnavailable, with_cause
from dynamo_py.runtime.environment import PathStats
from dynamo_py.runtime.process_limits import explanation
from dynamo_py.wire.reasons.kinds import Cause

NO_SIGPIPE = int(getattr(socket, "MSG_NOSIGNAL", 0))
"""A flag for ``send``. Without it, a lost connection kills a program that has enabled SIGPIPE."""
CONNECT_S = 2.0
"""Timeout for opening a TCP connection.

The kernel retransmits a lost SYN after 1 s, and then only after another 2 s. So a new attempt
reaches a host that has just recovered sooner than the old attempt would.
"""
LOOK_UP_S = 10.0
"""Timeout for resolving a host name. It is long because the system resolver asks a second name
server only after the first has been silent for 5 s."""
UNACKED_S = 2.5
"""A connection counts as lost if sent bytes or a keepalive probe go unacknowledged for this long.

By default, the kernel keeps such a connection for 15 minutes, and waits up to 2 minutes between
retransmissions. Nothing would then arrive for up to 2 minutes after a network partition has healed.
This timeout allows four transmissions on a local network.
"""
STALLED_S = 60.0
"""Replaces `UNACKED_S` on connections from clients and from other regions.

Linux also applies that timeout while the receiver's buffer is full. A proxy in front of a slow link
can stay full for many seconds, so a large value would never get through. A client whose event loop
is busy would lose its connection, and then repeat all of its requests.
"""
KEEPALIVE_S = 10
"""The kernel sends a keepalive probe after a connection has received nothing for this long."""
CLIENT_READ_BYTES = 64 * 1024
"""Maximum size of one socket read in the sync and asyncio clients."""
_SO_NWRITE = 0x1024
"""The macOS socket option for the size of the send queue, for which `socket` has no constant."""
_TCP_INFO = struct.Struct("=68xI28xI52xI56xI")
"""The fields rtt, total_retrans, data_segs_out and dsack_dups of `tcp_info`, since Linux 4.19."""


class HandshakeRefused(NodeUnavailable):
    """A node rejected a TLS handshake without starting it, because it has too many to process.

    A client that is connecting for the first time keeps retrying for up to `HANDSHAKE_S`.
    """


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port`` into host and port, or raise `InvalidRequest`."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_port = port.isascii() and port.isdigit() and int(port) <= 65535
    if not host or not is_port or any(character in host for character in " ,/"):
        raise InvalidRequest(f"{address!r} is not an address: write HOST:PORT")
    return host, int(port)


class Endpoint(str):
    """A ``host:port`` string as it was given, together with one IP address of the host to dial."""

    numeric_host: str

    def __new__(cls, address: str, numeric_host: str) -> Endpoint:
        """``numeric_host`` is an IPv4 or IPv6 address."""
        made = super().__new__(cls, address)
        made.numeric_host = numeric_host
        return made

    @property
    def numeric_address(self) -> str:
        """The ``host:port`` with the IP address as its host."""
        host, port = self.numeric_host, self.rpartition(":")[2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def numeric_address(endpoint: str) -> str:
    """Return the numeric ``host:port`` of an `Endpoint`. Return any other string unchanged."""
    return endpoint.numeric_address if isinstance(endpoint, Endpoint) else endpoint


def places(address: str, found: Iterable[tuple[Any, ...]]) -> list[Endpoint]:
    """Return the endpoints to dial for ``address``, given the results of ``getaddrinfo``.

    IPv4 and IPv6 addresses alternate, because one family may be unreachable (RFC 8305, section 4).
    Raises `NodeUnavailable` if ``found`` is empty.
    """
    count_by_family: Counter[int] = Counter()
    rank_in_family: dict[str, int] = {}
    for family, _, _, _, sockaddr in found:
        host = sockaddr[0]
        scope = sockaddr[3] if len(sockaddr) > 3 else 0  # Only IPv6 addresses have a scope id.
        numeric_host = f"{host}%{scope}" if scope else host
        if numeric_host not in rank_in_family:
            rank_in_family[numeric_host] = count_by_family[family]
            count_by_family[family] += 1
    if not rank_in_family:
        raise unresolved("the host has no address")
    # The order is the first address of each family, then the second of each, and so on.
    alternating = sorted(rank_in_family, key=rank_in_family.__getitem__)
    return [Endpoint(address, host) for host in alternating]


@contextmanager
def translated_errors(host: str) -> Iterator[None]:
    """Translate errors from resolving or connecting to ``host`` into `NodeUnavailable`."""
    try:
        yield
    except socket.gaierror as error:
        raise unresolved(reason_of(error)) from error
    except OSError as error:
        raise connection_error(reason_of(error)) from error
    except UnicodeError as error:
        raise NodeUnavailable(f"{host!r} is not a host name") from error
    except (RuntimeError, MemoryError) as error:  # Resolving a name needs a thread.
        if (reason := explanation(error)) is None:
            raise
        raise NodeUnavailable(reason) from error


def connection_error(reason: str) -> NodeUnavailable:
    """Return the error for a connection that could not be opened. ``reason`` is a `reason_of`."""
    is_refused = reason == os.strerror(errno.ECONNREFUSED).lower()
    error = NodeUnavailable(reason)
    return with_cause(error, Cause.CONNECTION_REFUSED) if is_refused else error


def unresolved(reason: str) -> NodeUnavailable:
    """Return the error for a host name that does not resolve."""
    return with_cause(NodeUnavailable(reason), Cause.NAME_UNRESOLVED)


def not_found_in_time(host: str, wait_s: float = LOOK_UP_S) -> NodeUnavailable:
    """Return the error for a host name that could not be resolved within ``wait_s``."""
    return unresolved(f"no name server has told the address of {host} within {wait_s:g} s")


def unacknowledged_bytes(connected: socket.socket) -> int:
    """Return the number of sent bytes that the kernel still holds for possible retransmission."""
    try:
        if sys.platform == "darwin":
            return connected.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
        return int.from_bytes(ioctl(connected, TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError, ValueError:  # ValueError means that this process has closed the socket.
        return 0


def path_stats(connected: socket.socket) -> PathStats:
    """Return the kernel's measurements of a TCP connection. Only Linux provides them."""
    if sys.platform != "linux":
        return PathStats()
    try:
        info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        round_trip_us, retransmitted, packets, duplicates = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return PathStats()
    # A late acknowledgement causes a retransmission too, which the peer reports as a duplicate.
    return PathStats(packets, max(0, retransmitted - duplicates), round_trip_us / 1e6)


def waiting_connections(listening: socket.socket) -> int:
    """Return the number of connections in a port's backlog. Only Linux provides it."""
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            # For a listening socket, the field `tcpi_unacked` holds this number.
            info = listening.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)
            return int(struct.unpack("24xI", info)[0])
    return 0


def set_tcp_options(connected: socket.socket, unacked_s: float = UNACKED_S) -> None:
    """Disable Nagle's algorithm, and let the kernel detect if the other host vanishes."""
    options = {
        "TCP_NODELAY": 1,
        "TCP_KEEPIDLE": KEEPALIVE_S,
        "TCP_KEEPALIVE": KEEPALIVE_S,  # The macOS name of TCP_KEEPIDLE.
        "TCP_KEEPINTVL": math.ceil(UNACKED_S),
        # The kernel ends the connection if sent data stays unacknowledged for this many ms.
        "TCP_USER_TIMEOUT": int(unacked_s * 1000),
    }
    with suppress(OSError):  # The socket does not use TCP, or (on macOS) is already disconnected.
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):  # Not every operating system has these options.
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def reason_of(error: OSError) -> str:
    """Return a readable description of an operating system error.

    The error's causes are searched too, because trio sometimes reports the errno only there.
    """
    cause: BaseException | None = error
    while isinstance(cause, OSError | ExceptionGroup):
        if isinstance(cause, socket.gaierror):
            return str(cause.strerror).lower()  # Its errno is a resolver code, not a system errno.
        # A resource limit, such as that of open files, has a text that says how to raise it.
        if (limit := explanation(cause)) is not None:
            return limit
        if isinstance(cause, OSError) and cause.errno is not None:
            return os.strerror(cause.errno).lower()
        cause = cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause.__cause__
    return str(error).lower()
