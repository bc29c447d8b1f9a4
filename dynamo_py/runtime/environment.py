"""The interfaces between a node and the outside world: clock, randomness, network, threads, fsync.

A node's components use these services only through the protocols defined here. That lets the
simulator run the same code with its own clock, network and disk. The production implementations are
in `dynamo_py.net.tcp.real_environment`.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, Protocol

import msgspec

from dynamo_py.runtime import process_limits
from dynamo_py.runtime.machine_usage import MachineUsage, machine_usage
from dynamo_py.runtime.process_id import host_and_pid


class Clock(Protocol):
    """A monotonic clock for measuring durations, and a wall clock for the time of day."""

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary fixed moment. The value never decreases."""
        ...

    def wall_ms(self) -> int:
        """Return the milliseconds since 1970 on this machine's clock, which may be wrong or
        jump."""
        ...


class MachineClock(Clock, Protocol):
    """A machine's own clocks."""

    def uptime_s(self) -> float:
        """Like `monotonic`, but from another moment, and including any time spent suspended."""
        ...


class Certificate(NamedTuple):
    """The identity of a connection's other side, taken from a certificate that a trusted CA
    signed."""

    name: str
    """The certificate's common name, which is the name of the user or the node."""
    is_node: bool
    """Whether this is a node certificate. A node must not connect with a user certificate."""
    numbers: tuple[str, ...] = ()
    """The serial number and issuer of this certificate, and of each CA certificate in its chain.
    Together, a serial number and an issuer identify a certificate uniquely."""
    expires_s: float = math.inf
    """The earliest expiry time in the certificate chain, in seconds since 1970."""
    names: frozenset[str] = frozenset()
    """For a node certificate: all its host names, addresses and URIs in lower case, plus its own
    fingerprint, such as ``sha256:9f…``."""


class PathStats(NamedTuple):
    """The kernel's measurements of one connection since it was opened. They are 0 if unknown."""

    packets: int = 0
    """The number of packets with data that this side has sent."""
    lost: int = 0
    """The number of these packets that did not arrive."""
    round_trip_s: float = 0.0


class Connection(Protocol):
    """A reliable, ordered stream of bytes, such as a TCP connection."""

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``. Raises `NodeUnavailable` if the connection is lost."""
        ...

    def send_now(self, data: bytes | memoryview) -> int:
        """Send as much of ``data`` as possible without waiting, and return the number of bytes
        sent.

        Return 0 if the connection is lost. Do not call this while `send_all` is running.
        """
        ...

    def send_later(self, call: Callable[[], None]) -> bool:
        """Schedule ``call`` to run just before the event loop next waits for I/O.

        ``call`` must not raise or wake a task. If the environment cannot schedule such calls, do
        nothing and return False.
        """
        ...

    def unacknowledged_bytes(self) -> int:
        """Return how many sent bytes the other host has not acknowledged yet, or 0 if unknown."""
        ...

    def path_stats(self) -> PathStats:
        """Return the packet loss and the latency on the way to the other host."""
        ...

    def receive_now(self, max_bytes: int) -> bytes:
        """Return the bytes that have already arrived on a newly accepted connection, without
        waiting.

        Raises `HandshakeRefused` if they start a TLS handshake that the node will not process. An
        implementation may always return ``b""``.
        """
        ...

    async def receive_some(self, max_bytes: int) -> bytes:
        """Wait for at least one byte and return the data, or ``b""`` at the end of the stream."""
        ...

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each chunk of received bytes, until the end of the stream.

        ``take`` must not block. It must copy any data that it keeps, because the next chunk may
        overwrite the buffer. Exceptions from ``take`` propagate. Do not call this while
        `receive_some` is running.
        """
        ...

    def tolerate_stalls(self) -> None:
        """Keep the connection open for longer than usual while the other side accepts no data."""
        ...

    def gather(self, size_bytes: int) -> None:
        """Make `receive_each` wait until ``size_bytes`` have arrived, or until the stream ends.

        The initial value is 1, so even a single byte wakes the event loop. An implementation may
        ignore this setting.
        """
        ...

    def may_contain(self, text: bytes) -> bool:
        """Return whether ``text`` may be among the bytes that have arrived but are still unread.

        Return True if that cannot be determined.
        """
        ...

    def has_ended(self) -> bool:
        """Return whether the other side has closed or lost the connection, even if some of its
        bytes are still unread."""
        ...

    def end_sending(self) -> None:
        """Half-close the connection: signal the end of the outgoing stream, but keep receiving.

        An implementation may ignore this call, because `aclose` also ends the stream.
        """
        ...

    async def aclose(self) -> None:
        """Close the connection immediately, without waiting for the other side."""
        ...

    @property
    def remote(self) -> str:
        """The other side's ``host:port``, for use in messages."""
        ...

    @property
    def handshake_began_s(self) -> float:
        """The monotonic time at which the TLS handshake left the HTTP port's waiting room.

        It is infinite during the wait, and minus infinity for any other connection.
        """
        ...

    @property
    def is_encrypted(self) -> bool:
        """Whether the connection uses TLS."""
        ...

    @property
    def certificate(self) -> Certificate | None:
        """The other side's certificate, or None if it presented none or TLS is not used."""
        ...


BACKLOG_MAX = 1024
"""Maximum number of connections that wait to be accepted."""
EAGER_ACCEPTS = 16
"""Number of connections that an eager port accepts in a row, even if requests are waiting."""


class Listening(Protocol):
    """A bound address that accepts connections."""

    @property
    def address(self) -> str:
        """The ``host:port`` that is bound."""
        ...

    async def accept(self) -> Connection:
        """Wait for the next incoming connection, and return it."""
        ...

    def waiting(self) -> int:
        """Return the number of connections in the backlog, or 0 if that is unknown."""
        ...

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """Set the length of the backlog, which keeps its connections. See also `EAGER_ACCEPTS`."""
        ...

    async def aclose(self) -> None:
        """Stop listening."""
        ...


class Transport(Protocol):
    """Opens and accepts connections."""

    async def connect(self, address: str) -> Connection:
        """Open a connection to ``host:port``, or raise `NodeUnavailable`."""
        ...

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``. Raises `WrongState` if the port is in use."""
        ...


class Offload(Protocol):
    """Runs blocking work outside the event loop."""

    def __call__[T](self, work: Callable[[], T], /) -> Awaitable[T]:
        """Run ``work()``, and return its result or raise its exception.

        Cancellation never interrupts work that has started.
        """
        ...


class SyncFile(Protocol):
    """Syncs a file to disk without blocking the event loop or using a thread, one sync at a
    time."""

    def __call__(self, file: int, on_end: Callable[[OSError | None], None], /) -> None:
        """Start to sync the descriptor ``file``. When done, call ``on_end`` with None or the error.

        ``on_end`` is called in the event loop, and must not raise. If the sync cannot be started,
        ``on_end`` is called before this call returns.
        """
        ...


READS_MAX = 32
"""Maximum number of reads that a node's `DiskReads` runs concurrently."""


class DiskReads(Protocol):
    """Runs reads that may wait for the disk concurrently, outside the event loop."""

    def blocks_read(self) -> int:
        """Return a count that rises whenever a read by the calling thread reaches the disk."""
        ...

    def start(self, read: Callable[[], None], on_end: Callable[[], None], /) -> bool:
        """Run ``read`` in a thread, and later ``on_end`` in the event loop. Neither may raise.

        If no thread is available, do nothing and return False.
        """
        ...

    def close(self) -> None:
        """Wait for the running reads, and drop the others. No ``on_end`` is called afterwards."""
        ...


class Phases(Protocol):
    """The queues in which work waits for a later phase of the event loop, to be done in batches.

    `dynamo_py.runtime.loop.phases` implements and explains them. Queued calls must not block.
    """

    iteration: int
    """The number of the current iteration. Requests that arrived together see the same number."""
    lag_ms: float
    """The average time for which input has recently waited to be read."""

    def begin_later(self, call: Callable[[], None], /) -> bool:
        """Queue ``call`` for the begin phase. Outside an iteration, do nothing and return False."""
        ...

    @property
    def lag_s(self) -> float:
        """An estimate of how long a new request would wait to be read and started."""
        ...

    def make_deferrable(self) -> None:
        """Let the connection that is being read wait behind the others while the loop is busy."""
        ...

    def commit_later(self, call: Callable[[], None], /) -> bool:
        """Queue ``call`` for the commit phase. Outside an iteration, only return False."""
        ...

    def send_now(self) -> None:
        """Send the queued frames of all connections now, because another node is waiting."""
        ...


def by_thread() -> AbstractContextManager[SyncFile | None]:
    """Provide no `SyncFile`, so that files are synced in a thread through `Offload`."""
    return nullcontext()


LookUp = Callable[[str], Awaitable[Sequence[str]]]
"""Resolves a ``host:port`` address to one or more endpoints, each of which can be dialed to reach
that address. Raises `NodeUnavailable` if the address cannot be resolved."""


async def as_given(address: str) -> Sequence[str]:
    """Return ``address`` as its own only endpoint, for environments without name resolution."""
    return (address,)


class ClockAndRandom(msgspec.Struct, frozen=True):
    """The clock and the random generator of a node or a client."""

    clock: MachineClock
    random: random.Random
    """The root random generator. Each component of a node seeds its own generator from it, so that
    the numbers that one component draws do not affect any other component."""


class Sisters(msgspec.Struct, frozen=True):
    """The nodes that one command starts together on a server."""

    read_ids: Callable[[], tuple[bytes, ...]] = tuple
    """Returns the ids that are in their data directories now."""
    have_default_machine: bool = False
    """Whether their machine is named after the first node, because ``machine`` is not set."""
    names: tuple[str, ...] = ()


NO_SISTERS = Sisters()


class Environment(ClockAndRandom, frozen=True):
    """All of a node's connections to the outside world: clock, randomness, network and threads."""

    transport: Transport
    offload: Offload
    phases: Callable[[], Phases]
    """Returns the phases of the event loop that reads the connections of ``transport``."""
    syncing: Callable[[], AbstractContextManager[SyncFile | None]] = by_thread
    """Returns a context manager that provides a `SyncFile`, or None if none is available."""
    look_up: LookUp = as_given
    process_name: Callable[[], str] = host_and_pid
    """Returns the name under which this process holds locks."""
    disk_reads: Callable[[], DiskReads] | None = None
    """Creates the `DiskReads` of a node. If it is None, the event loop makes all reads."""
    file_usage: Callable[[], tuple[int, int]] = process_limits.file_usage
    """Returns the number of the process's open file descriptors, and their limit or 0."""
    machine_usage: Callable[[], MachineUsage] = machine_usage
    """Returns the counters of the machine's CPU time and memory."""
    take_refusals: Callable[[], Mapping[str, int]] = dict
    """Returns, by reason, how many incoming connections were refused for lack of file descriptors
    since the last call."""
    sisters: Sisters = NO_SISTERS
    """The nodes that are started together with this node."""
