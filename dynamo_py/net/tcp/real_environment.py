"""The environment of a real process: the machine's clocks, TCP, threads and random generator.

The simulator has another one behind the same Protocols (`dynamo_py.runtime.environment`). Errors of
the operating system's network become `NodeUnavailable` and `WrongState` here.
"""

from __future__ import annotations

import errno
import random
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import outcome
import trio

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.tcp.sockets import (
    CONNECT_S,
    LOOK_UP_S,
    Endpoint,
    find_silence,
    not_found_in_time,
    places,
    reason_of,
    split_address,
    translated_errors,
    unacknowledged_bytes,
)
from dynamo_py.observability.log import get_logger
from dynamo_py.runtime.environment import Certificate, Connection, Environment, Listening
from dynamo_py.runtime.loop.event_loop import current_phases, event_loop
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.runtime.loop.uring import syncing_by_uring
from dynamo_py.runtime.process_limits import explanation, files_max

T = TypeVar("T")

CONNECT_S_MIN = 1.3
"""An attempt to connect ends after between this and `CONNECT_S`, at random. Else all who look for a
lost host would send their SYNs at the same moments: so one soon finds it, and the others hear of
it."""
BACKLOG = 1024
"""How many connections may wait to be accepted."""
FILES_RESERVED = 64
"""So many file descriptors are kept from connections that come in, but at most an eighth of all: a
node that cannot open its own files takes no writes."""
PEEKED_BYTES = 256
"""How much of what has arrived `TcpConnection.may_hold` looks at."""
ACCEPTED_AT_ONCE = 4
"""So many connections are accepted, each after what has arrived on others was answered, before the
tasks of those have a turn."""
UNSENT_BYTES = 16 * 1024
"""A connection takes more once less than this is to be sent."""
ACCEPT_AGAIN_S = 0.1
"""How long a node waits that could not accept a connection for lack of memory, for instance."""
_BOTH_FAMILIES = {"localhost": ("127.0.0.1", "::1"), "::": ("::", "0.0.0.0")}
"""Hosts that stand for an IPv4 and an IPv6 address: the one whose port is chosen, and the other."""

log = get_logger(__name__)


def real_environment() -> Environment:
    """The environment of this process. Its generator is seeded by the operating system."""
    own = clock_and_random()
    return Environment(
        own.clock,
        own.random,
        TcpTransport(),
        in_thread,
        current_phases,
        syncing_by_uring,
        look_up,
    )


async def in_thread(work: Callable[[], T]) -> T:
    """Run ``work()`` in a thread of trio's. A cancellation waits until it has ended.

    `trio.to_thread.run_sync` also has a limit, a name and a context for the thread. That takes half
    as long as a commit, and every write waits for a commit.
    """
    waiting, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()
    loop = event_loop()
    loop.waiting_in_trio += 1

    def deliver(outcome: Any) -> None:
        token.run_sync_soon(trio.lowlevel.reschedule, waiting, outcome)

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        return trio.lowlevel.Abort.FAILED

    try:
        trio.lowlevel.start_thread_soon(work, deliver)
    except (RuntimeError, MemoryError) as error:
        # A commit that waited for a thread might wait for ever. Here it delays other requests.
        log.warning(explanation(error) or str(error))
        deliver(outcome.capture(work))
    try:
        done: T = await trio.lowlevel.wait_task_rescheduled(abort)
        return done
    finally:
        loop.waiting_in_trio -= 1


_received: trio.lowlevel.RunVar[bytearray] = trio.lowlevel.RunVar("received", bytearray())


def _buffer_for(size_bytes: int) -> memoryview:
    """A buffer that all connections of this event loop share.

    Each piece is handled before the next one is read, on whichever connection. To allocate a buffer
    of this size for each piece would take longer than to receive a small one.
    """
    buffer = _received.get()
    if len(buffer) < size_bytes:
        buffer = bytearray(size_bytes)
        _received.set(buffer)
    return memoryview(buffer)[:size_bytes]


class TcpConnection:
    """A TCP connection.

    Works on the socket, not on trio's stream: that yields to the scheduler after each call and
    tries to receive before it waits, which costs more than a request's own work. Here
    `receive_some` always waits first, and `send_all` only if the socket is full.
    """

    is_encrypted = False
    certificate: Certificate | None = None

    def __init__(self, connected: socket.socket, remote: str) -> None:
        self._socket = connected
        connected.setblocking(False)
        _send_soon(connected)
        find_silence(connected)
        self._remote = remote
        self._event_loop = event_loop()
        self.send_later = self._event_loop.phases.send_later

    @property
    def remote(self) -> str:
        """The other side's ``host:port``."""
        return self._remote

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``. One call at a time."""
        try:
            sent = self._send_some(data)
            if sent == len(data):
                return
            rest = memoryview(data)[sent:]
            while rest:
                await self._wait_writable()
                rest = rest[self._send_some(rest) :]
        except (OSError, trio.ClosedResourceError) as error:
            raise self._lost() from error

    def send_now(self, data: bytes | memoryview) -> int:
        """Send what the kernel takes at once; returns how much. Errors are left to `send_all`."""
        try:
            sent = self._socket.send(data)
        except OSError:
            sent = 0
        if sent < len(data):
            self._event_loop.request_trio_turn()  # The caller has a task send the rest.
        return sent

    def unacknowledged_bytes(self) -> int:
        """As the function of this name."""
        return unacknowledged_bytes(self._socket)

    def gather(self, size_bytes: int) -> None:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        with suppress(OSError):  # The connection is lost, which reading notices.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)

    def may_hold(self, text: bytes) -> bool:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        try:
            unread = self._socket.recv(PEEKED_BYTES, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:  # The connection is lost, which reading notices.
            return True
        return text in unread or len(unread) == PEEKED_BYTES

    def receive_now(self, max_bytes: int) -> bytes:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        try:
            return self._socket.recv(max_bytes)
        except OSError:  # Nothing has arrived, or the connection is lost, which reading notices.
            return b""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Some bytes, or ``b""`` at the end. One call at a time."""
        try:
            while True:
                await self._event_loop.wait_readable(self._socket.fileno())
                with suppress(BlockingIOError):
                    return self._socket.recv(max_bytes)
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            # ValueError: the socket was closed here, and has no descriptor any more.
            raise self._lost() from error

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each piece that arrives, until the end of the stream."""
        buffer = _buffer_for(max_bytes)

        def read() -> bool:
            try:
                size_bytes = self._socket.recv_into(buffer)
            except BlockingIOError:
                return True
            except OSError as error:
                raise self._lost() from error
            if size_bytes:
                take(buffer[:size_bytes])
            return size_bytes > 0

        file = self._socket.fileno()
        if file == -1:
            raise self._lost()
        try:
            await self._event_loop.read_each(file, read)
        except (trio.ClosedResourceError, trio.BrokenResourceError) as error:
            raise self._lost() from error

    def end_sending(self) -> None:
        """As the method of `dynamo_py.runtime.environment.Connection`."""
        with suppress(OSError):  # The connection is lost, which reading notices.
            self._socket.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        """Close at once."""
        if self._socket.fileno() != -1:
            trio.lowlevel.notify_closing(self._socket)
            self._event_loop.notify_closing(self._socket.fileno())
            self._socket.close()

    async def _wait_writable(self) -> None:
        self._event_loop.waiting_in_trio += 1
        try:
            await trio.lowlevel.wait_writable(self._socket)
        finally:
            self._event_loop.waiting_in_trio -= 1

    def _send_some(self, data: bytes | bytearray | memoryview) -> int:
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def _lost(self) -> NodeUnavailable:
        return NodeUnavailable(f"the connection to {self._remote} was lost")


class TcpListening:
    """A port that is bound, at one address or at several."""

    def __init__(self, listeners: list[trio.SocketListener]) -> None:
        """Takes the sockets out of ``listeners``, which cannot be used afterwards."""
        self._sockets = [socket.socket(fileno=each.socket.detach()) for each in listeners]
        self._address = _text(self._sockets[0].getsockname())
        self._accepted = 0
        """How many times `accept` was called."""

    @property
    def address(self) -> str:
        """The address that is bound; the first one if there are several."""
        return self._address

    async def accept(self) -> Connection:
        """The next connection. Closes those for which too few file descriptors are left."""
        if self._accepted % ACCEPTED_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
        self._accepted += 1
        await event_loop().yield_to_requests()
        while True:
            try:
                for listening in self._sockets:
                    with suppress(BlockingIOError):
                        connected, remote = listening.accept()
                        if _is_file_left(connected.fileno()):
                            return TcpConnection(connected, _text(remote))
                        connected.close()  # The client can ask another node at once.
                        self._log_refusal(OSError(errno.EMFILE, ""))
                await self._wait()
                continue
            except (OSError, MemoryError) as error:
                if self._sockets[0].fileno() == -1:
                    raise trio.ClosedResourceError from None
                is_limit = self._log_refusal(error)
                is_gone = getattr(error, "errno", None) == errno.ECONNABORTED
                if not (is_limit or is_gone):
                    raise
            if is_limit:
                await trio.sleep(ACCEPT_AGAIN_S)

    def _log_refusal(self, error: Exception) -> bool:
        """Log that no connection was accepted if this is for a limit; returns whether it is."""
        reason = explanation(error)
        if reason is not None:
            log.error("new connections are refused", address=self._address, reason=reason)
        return reason is not None

    async def aclose(self) -> None:
        """Stop listening."""
        for listening in self._sockets:
            if listening.fileno() != -1:
                event_loop().notify_closing(listening.fileno())
                listening.close()

    async def _wait(self) -> None:
        """Wait until there may be a connection to accept."""
        first, *others = self._sockets
        if not others:
            await event_loop().wait_readable(first.fileno())
            return

        async def wait(listening: socket.socket) -> None:
            await event_loop().wait_readable(listening.fileno())
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for listening in self._sockets:
                nursery.start_soon(wait, listening)


def _send_soon(connected: socket.socket) -> None:
    """Have small pieces sent at once, and the kernel queue little of large ones, as trio does."""
    options = {"TCP_NODELAY": 1, "TCP_NOTSENT_LOWAT": UNSENT_BYTES}
    with suppress(OSError):  # It is lost already, or no TCP connection.
        for name, value in options.items():
            if hasattr(socket, name):  # Each is missing on some operating system.
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _is_file_left(newest: int) -> bool:
    """Whether enough descriptors are free above the newest one: the lowest is always taken."""
    most = files_max()
    return newest < most - min(FILES_RESERVED, most // 8)


async def look_up(address: str) -> Sequence[str]:
    """As `dynamo_py.runtime.environment.LookUp`."""
    host, port = split_address(address)
    try:
        with trio.fail_after(LOOK_UP_S), translated_errors(host):
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except trio.TooSlowError:
        raise not_found_in_time(host) from None
    return places(address, found)


class TcpTransport:
    """Connections over TCP."""

    async def connect(self, address: str) -> Connection:
        """A connection to ``host:port``."""
        host, port = split_address(address)
        if isinstance(address, Endpoint):
            host = address.numeric_host
        try:
            with trio.fail_after(random.uniform(CONNECT_S_MIN, CONNECT_S)), translated_errors(host):
                stream = await trio.open_tcp_stream(host, port)
        except trio.TooSlowError:
            raise NodeUnavailable(f"no answer within {CONNECT_S_MIN:g} s") from None
        return TcpConnection(socket.socket(fileno=stream.socket.detach()), str(address))

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``; port 0 stands for any free one.

        ``localhost`` is 127.0.0.1 and ::1, and ``[::]`` all addresses of both families, as far as
        the machine has them.
        """
        host, port = split_address(address)
        try:
            if host in _BOTH_FAMILIES:
                return TcpListening(await _listen_on_both(port, *_BOTH_FAMILIES[host]))
            listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
            for extra in listeners[1:]:
                await extra.aclose()
            return TcpListening(listeners[:1])
        except OSError as error:
            raise WrongState(f"cannot listen on {address}: {reason_of(error)}") from error
        except UnicodeError as error:
            raise WrongState(f"cannot listen on {address}: not a host name") from error


async def _listen_on_both(port: int, host: str, other: str) -> list[trio.SocketListener]:
    """Listen on ``host``, and at the same port on ``other`` if the machine has that family.

    With two sockets, since one for both would show IPv4 addresses as IPv6 ones. Raises `OSError`.
    """
    listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    bound = listeners[0].socket.getsockname()[1]
    try:
        listeners += await trio.open_tcp_listeners(bound, host=other, backlog=BACKLOG)
    except OSError as error:
        # Clients may try the other one first, and must not find another program.
        if port and error.errno == errno.EADDRINUSE:
            await listeners[0].aclose()
            raise
    return listeners


def _text(sockname: tuple[object, ...]) -> str:
    host, port = str(sockname[0]), sockname[1]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
