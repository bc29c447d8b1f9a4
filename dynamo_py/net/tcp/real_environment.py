"""The environment of a real process: the machine's clocks, TCP, threads and random generator.

The simulator implements the same protocols (see `dynamo_py.runtime.environment`). This module
translates the operating system's network errors into `NodeUnavailable` and `WrongState`.
"""

from __future__ import annotations

import errno
import math
import random
import select
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import outcome
import trio

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.tcp.sockets import (
    CONNECT_S,
    LOOK_UP_S,
    NO_SIGPIPE,
    STALLED_S,
    Endpoint,
    not_found_in_time,
    path_stats,
    places,
    reason_of,
    set_tcp_options,
    split_address,
    translated_errors,
    unacknowledged_bytes,
    waiting_connections,
)
from dynamo_py.runtime.application.node_threads import for_node, this_thread
from dynamo_py.runtime.environment import (
    BACKLOG_MAX,
    EAGER_ACCEPTS,
    Certificate,
    Connection,
    Environment,
    Listening,
    PathStats,
)
from dynamo_py.runtime.loop.event_loop import current_phases, event_loop
from dynamo_py.runtime.loop.read_threads import ReadThreads
from dynamo_py.runtime.loop.real_clock import clock_and_random
from dynamo_py.runtime.loop.uring import syncing_by_uring
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.process_limits import explanation, has_spare_descriptors
from dynamo_py.wire.reasons.sentences import no_answer_within

CONNECT_S_MIN = 1.3
"""The connect timeout is chosen at random between this value and `CONNECT_S`.

Otherwise all nodes that dial an unreachable host would send their SYN packets at the same moments.
With the jitter, one node reaches the host soon after it returns, and the others then hear that it
is back.
"""
PEEKED_BYTES = 256
"""Maximum number of unread bytes that `TcpConnection.may_contain` inspects."""
ACCEPTS_PER_TURN = 4
"""The number of connections to accept in a row before their tasks get a turn. Requests that are
waiting on other connections are answered before each accept."""
UNSENT_BYTES = 16 * 1024
"""A socket accepts more data once the kernel holds fewer unsent bytes than this."""
ACCEPT_RETRY_S = 0.1
"""How long to wait before retrying if ``accept`` fails for lack of a resource, such as memory."""
_BOTH_FAMILIES = {"localhost": ("127.0.0.1", "::1"), "::": ("::", "0.0.0.0")}
"""Hosts that mean both an IPv4 and an IPv6 address. The first address is bound first and determines
the port, and the second address then uses the same port."""

log = get_logger("dynamo_py.net.tcp.real_environment")


def real_environment() -> Environment:
    """Return the environment of this process."""
    own, transport = clock_and_random(), TcpTransport()
    return Environment(
        own.clock,
        own.random,
        transport,
        in_thread,
        current_phases,
        syncing_by_uring,
        look_up,
        disk_reads=ReadThreads,
        take_refusals=transport.take_refusals,
    )


async def in_thread[T](work: Callable[[], T]) -> T:
    """Run ``work()`` in one of trio's worker threads. Cancellation waits until the work is done.

    `trio.to_thread.run_sync` would also set up a limiter, a thread name and a context. That
    overhead is half the time of a commit, and every write waits for a commit.
    """
    waiting, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()
    loop = event_loop()
    # Only trio notices the end of a thread, so the event loop must not delay trio meanwhile.
    loop.waiting_in_trio += 1

    def deliver(outcome: Any) -> None:
        token.run_sync_soon(trio.lowlevel.reschedule, waiting, outcome)

    def abort(raise_cancel: object) -> trio.lowlevel.Abort:
        # A thread cannot be interrupted, so refuse the cancellation.
        return trio.lowlevel.Abort.FAILED

    try:
        if this_thread.serves_node:
            trio.lowlevel.start_thread_soon(for_node(work), for_node(deliver))
        else:
            trio.lowlevel.start_thread_soon(work, deliver)
    except (RuntimeError, MemoryError) as error:
        # No thread can be started, and a commit might wait for one forever. So run the work in the
        # event loop, even though that delays requests.
        if threading.main_thread().is_alive():
            log.warning(explanation(error) or str(error))
        deliver(outcome.capture(work))
    try:
        done: T = await trio.lowlevel.wait_task_rescheduled(abort)
        return done
    finally:
        loop.waiting_in_trio -= 1


_received: trio.lowlevel.RunVar[bytearray] = trio.lowlevel.RunVar("received", bytearray())


def _buffer_for(size_bytes: int) -> memoryview:
    """Return a receive buffer that all connections of this event loop share.

    Sharing is safe because the result of each read is handled before the next read on any
    connection. Allocating such a buffer for each read would take longer than a small read itself.
    """
    buffer = _received.get()
    if len(buffer) < size_bytes:
        buffer = bytearray(size_bytes)
        _received.set(buffer)
    return memoryview(buffer)[:size_bytes]


class TcpConnection:
    """A TCP connection.

    It uses the socket directly, because trio's stream yields to the scheduler after each call and
    tries to receive before it waits. That overhead costs more than executing a request. In this
    class, `receive_some` always waits first, and `send_all` waits only if the socket is full.
    """

    is_encrypted = False
    handshake_began_s = -math.inf
    certificate: Certificate | None = None

    def __init__(self, connected: socket.socket, remote: str) -> None:
        self._socket = connected
        connected.setblocking(False)
        set_tcp_options(connected)
        _limit_unsent_bytes(connected)
        self._remote = remote
        self._event_loop = event_loop()
        self.send_later = self._event_loop.phases.send_later

    @property
    def remote(self) -> str:
        """The other side's ``host:port``."""
        return self._remote

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``. Do not call this concurrently."""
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
        """Send as much as possible without waiting, and return the number of bytes sent.

        Errors are ignored here. The next `send_all` reports them.
        """
        try:
            sent = self._socket.send(data, NO_SIGPIPE)
        except OSError:
            sent = 0
        if sent < len(data):
            self._event_loop.request_trio_turn()  # The caller will wake a task to send the rest.
        return sent

    def path_stats(self) -> PathStats:
        """See `dynamo_py.net.tcp.sockets.path_stats`."""
        return path_stats(self._socket)

    def unacknowledged_bytes(self) -> int:
        """See `dynamo_py.net.tcp.sockets.unacknowledged_bytes`."""
        return unacknowledged_bytes(self._socket)

    def tolerate_stalls(self) -> None:
        """See `dynamo_py.net.tcp.sockets.STALLED_S`."""
        set_tcp_options(self._socket, STALLED_S)

    def gather(self, size_bytes: int) -> None:
        """See `dynamo_py.runtime.environment.Connection.gather`."""
        # On BSD systems, this option would also keep `recv` from returning fewer bytes.
        if sys.platform == "linux":
            # `SO_RCVLOWAT` is the number of bytes from which a socket counts as readable.
            with suppress(OSError):  # The connection is lost, and the next read will report that.
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)

    def may_contain(self, text: bytes) -> bool:
        """See `dynamo_py.runtime.environment.Connection.may_contain`."""
        try:
            unread = self._socket.recv(PEEKED_BYTES, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:  # The connection is lost, and the next read will report that.
            return True
        # If the peek is full, more bytes may follow, and ``text`` may be among those.
        return text in unread or len(unread) == PEEKED_BYTES

    def has_ended(self) -> bool:
        """See `dynamo_py.runtime.environment.Connection.has_ended`."""
        if self._socket.fileno() == -1:
            return True
        poll = select.poll()
        # Only Linux has a separate event for a half-closed connection.
        poll.register(self._socket, getattr(select, "POLLRDHUP", select.POLLHUP))
        return bool(poll.poll(0))

    def receive_now(self, max_bytes: int) -> bytes:
        """See `dynamo_py.runtime.environment.Connection.receive_now`."""
        try:
            return self._socket.recv(max_bytes)
        except OSError:  # Either nothing has arrived, or the next read will report the error.
            return b""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return the next bytes, or ``b""`` at the end of the stream. Do not call this
        concurrently."""
        try:
            while True:
                await self._event_loop.wait_readable(self._socket.fileno())
                with suppress(BlockingIOError):
                    return self._socket.recv(max_bytes)
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            # ValueError means that this process has closed the socket, which has no descriptor now.
            raise self._lost() from error

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each chunk of received bytes, until the end of the stream."""
        buffer = _buffer_for(max_bytes)

        def read() -> bool:
            """Read once, and return False at the end of the stream."""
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
        # A closed socket has the descriptor -1.
        if file == -1:
            raise self._lost()
        try:
            await self._event_loop.read_each(file, read)
        except (trio.ClosedResourceError, trio.BrokenResourceError) as error:
            raise self._lost() from error

    def end_sending(self) -> None:
        """See `dynamo_py.runtime.environment.Connection.end_sending`."""
        with suppress(OSError):  # The connection is lost, and the next read will report that.
            self._socket.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        """Close the connection immediately."""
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
            return self._socket.send(data, NO_SIGPIPE)
        except BlockingIOError:
            return 0

    def _lost(self) -> NodeUnavailable:
        return NodeUnavailable(f"the connection to {self._remote} was lost")


class TcpListening:
    """A listening TCP port, bound to one or more addresses."""

    def __init__(self, listeners: list[trio.SocketListener], refusals: Counter[str]) -> None:
        """Take over the sockets of ``listeners``, which cannot be used afterwards.

        ``refusals`` counts the connections that are closed for lack of descriptors, by reason.
        """
        self._refusals = refusals
        self._sockets = [socket.socket(fileno=each.socket.detach()) for each in listeners]
        self._address = _text(self._sockets[0].getsockname())
        self._is_eager = False
        self._accepted = 0
        """The number of calls of `accept` so far."""

    @property
    def address(self) -> str:
        """The bound address, or the first of them if there are several."""
        return self._address

    def waiting(self) -> int:
        """See `Listening.waiting`."""
        return max(map(waiting_connections, self._sockets))

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """See `Listening.set_pace`."""
        self._is_eager = is_eager
        for listening in self._sockets:
            with suppress(OSError):  # The port may be closed.
                listening.listen(backlog)

    async def accept(self) -> Connection:
        """Return the next connection. While file descriptors are scarce, close new ones instead."""
        # A flood of connections must not starve their own tasks, or the requests on other links.
        if self._accepted % (EAGER_ACCEPTS if self._is_eager else ACCEPTS_PER_TURN) == 0:
            await trio.lowlevel.checkpoint()
        self._accepted += 1
        if not self._is_eager:
            await event_loop().yield_to_requests()
        while True:
            try:
                if (connection := self._accept_now()) is not None:
                    return connection
                await self._wait()
                continue
            except (OSError, MemoryError) as error:
                if self._sockets[0].fileno() == -1:
                    # `aclose` has closed the socket, which now has the descriptor -1.
                    raise trio.ClosedResourceError from None
                is_limit = self._log_refusal(error)
                has_client_left = getattr(error, "errno", None) == errno.ECONNABORTED
                # A resource limit may pass, and a client that left is harmless. Both lead to a
                # retry.
                if not (is_limit or has_client_left):
                    raise
            if is_limit:
                await trio.sleep(ACCEPT_RETRY_S)

    def _accept_now(self) -> TcpConnection | None:
        """Try each socket once without waiting. Return the first usable connection, or None."""
        for listening in self._sockets:
            with suppress(BlockingIOError):
                connected, remote = listening.accept()
                if remote is None:  # On macOS, the client has already disconnected.
                    connected.close()
                    continue
                # The last descriptors are reserved, because the node must be able to open its
                # files.
                if has_spare_descriptors(connected.fileno()):
                    return TcpConnection(connected, _text(remote))
                connected.close()  # The client can try another node immediately.
                # Log it like the system's own error for too many open files.
                error = OSError(errno.EMFILE, "")
                self._log_refusal(error)
                self._refusals[explanation(error) or ""] += 1
        return None

    def _log_refusal(self, error: Exception) -> bool:
        """Return whether ``accept`` failed because of a resource limit, and log the error if so."""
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

        # Watch each socket in its own task. The first to be readable ends all of them.
        async def wait(listening: socket.socket) -> None:
            await event_loop().wait_readable(listening.fileno())
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for listening in self._sockets:
                nursery.start_soon(wait, listening)


def _limit_unsent_bytes(connected: socket.socket) -> None:
    """Limit the kernel's queue of unsent bytes, as trio does, if the system has that option."""
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        with suppress(OSError):  # The connection is already lost, or does not use TCP.
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES)


async def look_up(address: str) -> Sequence[str]:
    """Resolve ``address`` to its endpoints. See `dynamo_py.runtime.environment.LookUp`."""
    host, port = split_address(address)
    try:
        with trio.fail_after(LOOK_UP_S), translated_errors(host):
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except trio.TooSlowError:
        raise not_found_in_time(host) from None
    return places(address, found)


class TcpTransport:
    """Opens and accepts TCP connections."""

    def __init__(self) -> None:
        self._refusals: Counter[str] = Counter()

    def take_refusals(self) -> Mapping[str, int]:
        """See `Environment.take_refusals`."""
        taken = dict(self._refusals)
        self._refusals.clear()
        return taken

    async def connect(self, address: str) -> Connection:
        """Open a connection to ``host:port``."""
        host, port = split_address(address)
        # `look_up` has already resolved the name, and chosen one of its IP addresses.
        if isinstance(address, Endpoint):
            host = address.numeric_host
        try:
            # The timeout has jitter, so that nodes do not all dial a dead host at the same moments.
            with trio.fail_after(random.uniform(CONNECT_S_MIN, CONNECT_S)), translated_errors(host):
                stream = await trio.open_tcp_stream(host, port)
        except trio.TooSlowError:
            raise NodeUnavailable(no_answer_within(CONNECT_S_MIN)) from None
        return TcpConnection(socket.socket(fileno=stream.socket.detach()), str(address))

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``. Port 0 selects any free port.

        ``localhost`` binds 127.0.0.1 and ::1, and ``[::]`` binds all IPv4 and IPv6 addresses, if
        the machine supports both families.
        """
        host, port = split_address(address)
        try:
            if host in _BOTH_FAMILIES:
                both = await _listen_on_both(port, *_BOTH_FAMILIES[host])
                return TcpListening(both, self._refusals)
            # A host name may resolve to several addresses. Only the first is kept.
            listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG_MAX)
            for extra in listeners[1:]:
                await extra.aclose()
            return TcpListening(listeners[:1], self._refusals)
        except OSError as error:
            raise WrongState(f"cannot listen on {address}: {reason_of(error)}") from error
        except UnicodeError as error:
            raise WrongState(f"cannot listen on {address}: not a host name") from error


async def _listen_on_both(port: int, host: str, other: str) -> list[trio.SocketListener]:
    """Listen on ``host``, and on ``other`` at the same port if the machine supports its family.

    This uses two sockets, because a dual-stack socket would report IPv4 addresses in IPv6 form.
    Raises `OSError`.
    """
    listeners = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG_MAX)
    # If ``port`` is 0, the system has chosen one, and the second socket needs the same.
    bound = listeners[0].socket.getsockname()[1]
    try:
        listeners += await trio.open_tcp_listeners(bound, host=other, backlog=BACKLOG_MAX)
    except OSError as error:
        # Clients may try the other address first, and must not reach a different program there.
        # Other errors are ignored, because the machine may lack that address family.
        if port and error.errno == errno.EADDRINUSE:
            await listeners[0].aclose()
            raise
    return listeners


def _text(sockname: tuple[object, ...]) -> str:
    host, port = str(sockname[0]), sockname[1]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
