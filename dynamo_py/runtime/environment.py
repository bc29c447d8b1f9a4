"""What a node needs of the outside world: clock, randomness, network, threads, syncs of files.

Each part of a node that needs one of these takes it as a Protocol defined here, so that the
simulator can run the same code on a clock, a network and a disk of its own. Those of a real process
are in `dynamo_py.net.tcp.real_environment`.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from dynamo_py.runtime.process_id import host_and_pid

T = TypeVar("T")


class Clock(Protocol):
    """Two clocks: one to measure time spans, one that shows the time of day."""

    def monotonic(self) -> float:
        """Seconds since some fixed moment. Never goes back."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since 1970 by this machine's clock, which may be wrong and may jump."""
        ...


class Certificate(NamedTuple):
    """Who the other side of a connection is, by its certificate from a trusted authority."""

    name: str
    """The common name: the user's, or the node's."""
    is_node: bool
    """Whether it is a node's certificate. A node must not connect with a user's."""
    numbers: tuple[str, ...] = ()
    """The serial number and the signer, of it and of the authorities between it and a trusted one:
    no other certificate has both."""
    expires_s: float = math.inf
    """When the first of these expires, in seconds since 1970."""
    names: frozenset[str] = frozenset()
    """All that a node's certificate names, in lower case: hosts, addresses and URIs; and its own
    fingerprint, such as ``sha256:9f…``."""


class Connection(Protocol):
    """A reliable, ordered stream of bytes, such as a TCP connection."""

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``; raises `NodeUnavailable` when the connection is lost."""
        ...

    def send_now(self, data: bytes | memoryview) -> int:
        """Send what can be sent without waiting; returns how many bytes, 0 on a lost connection.

        Must not be called while `send_all` runs.
        """
        ...

    def send_later(self, call: Callable[[], None]) -> bool:
        """Have ``call`` called when the event loop is next about to wait for I/O.

        It must not raise, and must not wake a task. Returns False, and does nothing, where the
        environment has no such moment.
        """
        ...

    def unacknowledged_bytes(self) -> int:
        """How many sent bytes have not arrived at the other host yet; 0 if that is not known."""
        ...

    def receive_now(self, max_bytes: int) -> bytes:
        """What has arrived with a connection that was just accepted; ``b""`` if that is not known.

        Raises `HandshakeRefused` if it begins a TLS handshake too many. Environments may always
        return ``b""``.
        """
        ...

    async def receive_some(self, max_bytes: int) -> bytes:
        """Some bytes, at least one; ``b""`` at the end of the stream."""
        ...

    async def receive_each(
        self, take: Callable[[bytes | memoryview], None], max_bytes: int
    ) -> None:
        """Call ``take`` with each piece that arrives, until the end of the stream.

        ``take`` must not block. It must copy what it keeps: the next piece may overwrite this one.
        What it raises is raised here. Must not be called while `receive_some` runs.
        """
        ...

    def gather(self, size_bytes: int) -> None:
        """Have `receive_each` wait for so many bytes, 1 at first, or for the end of the stream.

        Each piece wakes the event loop, even if it is a single byte. Environments may ignore it.
        """
        ...

    def may_hold(self, text: bytes) -> bool:
        """Whether ``text`` may be in what has arrived and was not received yet.

        True where that cannot be told.
        """
        ...

    def end_sending(self) -> None:
        """Tell the other side that nothing more will be sent, and still receive.

        Environments may ignore it: `aclose` tells it as well.
        """
        ...

    async def aclose(self) -> None:
        """Close at once, without waiting for the other side."""
        ...

    @property
    def remote(self) -> str:
        """The other side's ``host:port``, to be shown."""
        ...

    @property
    def is_encrypted(self) -> bool:
        """Whether it is a TLS connection."""
        ...

    @property
    def certificate(self) -> Certificate | None:
        """The other side's certificate; None if it has shown none, as on a plain connection."""
        ...


class Listening(Protocol):
    """A bound address that accepts connections."""

    @property
    def address(self) -> str:
        """The ``host:port`` that is bound."""
        ...

    async def accept(self) -> Connection:
        """The next connection."""
        ...

    async def aclose(self) -> None:
        """Stop listening."""
        ...


class Transport(Protocol):
    """Opens and accepts connections."""

    async def connect(self, address: str) -> Connection:
        """A connection to ``host:port``; raises `NodeUnavailable`."""
        ...

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``; raises `WrongState` when the port is in use."""
        ...


class Offload(Protocol):
    """Runs blocking work away from the event loop."""

    def __call__(self, work: Callable[[], T], /) -> Awaitable[T]:
        """Run ``work()`` and return its result, or raise its exception. Never cancelled halfway."""
        ...


class SyncFile(Protocol):
    """Syncs files to disk without a thread, while the event loop goes on. One at a time."""

    def __call__(self, file: int, on_end: Callable[[OSError | None], None], /) -> None:
        """Sync ``file``, then call ``on_end`` with None, or with the error.

        ``on_end`` is called in the event loop, and before this returns if the sync cannot be
        started. It must not raise.
        """
        ...


class Phases(Protocol):
    """The queues in which work waits for a later phase of the event loop, to be done in batches.

    `dynamo_py.runtime.loop.phases` implements and explains them. Queued calls must not block.
    """

    iteration: int
    """The number of the current iteration. Requests that arrived together see the same number."""

    def begin_later(self, call: Callable[[], None], /) -> bool:
        """Queue ``call`` for the begin phase. Outside an iteration, do nothing and return False."""
        ...

    @property
    def begin_wait_s(self) -> float:
        """An estimate of how long a call would wait if `begin_later` queued it now."""
        ...

    def commit_later(self, call: Callable[[], None], /) -> bool:
        """Queue ``call`` for the commit phase. Outside an iteration, only return False."""
        ...

    def send_now(self) -> None:
        """Send the queued frames of all connections immediately."""
        ...


def by_thread() -> AbstractContextManager[SyncFile | None]:
    """No `SyncFile`: files are synced in a thread, by `Offload`."""
    return nullcontext()


LookUp = Callable[[str], Awaitable[Sequence[str]]]
"""Returns the places for which ``host:port`` stands, at least one. Each may be connected to in its
stead. Raises `NodeUnavailable`."""


async def as_given(address: str) -> Sequence[str]:
    """The only place of ``address``, where no host has several."""
    return (address,)


class ClockAndRandom(msgspec.Struct, frozen=True):
    """The clock and the random generator of a node or a client."""

    clock: Clock
    random: random.Random
    """Each part of a node seeds its own generator from this one. So the numbers that one part draws
    do not change those of another."""


class Environment(ClockAndRandom, frozen=True):
    """The outside world of one node."""

    transport: Transport
    offload: Offload
    phases: Callable[[], Phases]
    """Returns the phases of the event loop that reads the connections of ``transport``."""
    syncing: Callable[[], AbstractContextManager[SyncFile | None]] = by_thread
    """Opens a `SyncFile` for as long as the context lasts, None where there is none."""
    look_up: LookUp = as_given
    process_name: Callable[[], str] = host_and_pid
    """Returns the name under which this process holds locks."""
