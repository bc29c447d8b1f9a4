"""A network in memory, on which tests see, hold up and cut what is sent."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from contextlib import asynccontextmanager

import pytest
import trio

from builders import idle_phases
from dynamo_py.errors import DynamoError, NodeUnavailable, WrongState
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.link import LinkOwner, NoTimestamps, Timestamps, one_by_one
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.tcp.sockets import CONNECT_S
from dynamo_py.runtime.environment import Certificate, Connection, Environment, Listening
from dynamo_py.wire.frames import FRAME_BYTES_MAX, Frame, FrameDecoder
from dynamo_py.wire.handshake import Identity
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import GetTable


class Pipe:
    """The bytes on their way in one direction."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.is_cut = False
        self.changed = trio.Event()

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class MemoryConnection:
    """One end of a connection."""

    is_encrypted = False
    handshake_began_s = -math.inf
    certificate: Certificate | None = None

    def __init__(self, incoming: Pipe, outgoing: Pipe, remote: str) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self.remote = remote
        self.sends: list[bytes] = []
        """The data of each call of `send_all`."""
        self.is_closed = False
        self._may_send = trio.Event()
        self._may_send.set()

    def hold(self) -> None:
        """Have sends wait, as for a full socket buffer, until `release`."""
        self._may_send = trio.Event()

    def release(self) -> None:
        self._may_send.set()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        while not (self._may_send.is_set() or self._outgoing.is_cut):
            with trio.move_on_after(0.01):
                await self._may_send.wait()
        if self._outgoing.is_cut:
            raise NodeUnavailable(f"the connection to {self.remote} was lost")
        self.sends.append(bytes(data))
        self._outgoing.data += data
        self._outgoing.notify()

    def send_now(self, data: bytes | memoryview) -> int:
        """Send nothing: all data goes through `send_all`."""
        return 0

    def send_later(self, call: Callable[[], None]) -> bool:
        """Make no call: the link wakes a task to send."""
        return False

    def tolerate_stalls(self):
        self.tolerates_stalls = True

    def unacknowledged_bytes(self) -> int:
        return 0

    def has_ended(self) -> bool:
        return self.is_closed or self._incoming.is_cut

    def receive_now(self, max_bytes: int) -> bytes:
        """Nothing, so that the caller waits."""
        return b""

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while not self._incoming.data:
            if self.is_closed:
                raise NodeUnavailable(f"the connection to {self.remote} was lost")
            if self._incoming.is_cut:
                return b""
            await self._incoming.changed.wait()
        data = bytes(self._incoming.data[:max_bytes])
        del self._incoming.data[:max_bytes]
        return data

    async def receive_each(self, take: Callable[[bytes], None], max_bytes: int) -> None:
        """Call ``take`` with each piece that arrives, until the end."""
        while data := await self.receive_some(max_bytes):
            take(data)

    async def aclose(self) -> None:
        self.cut()
        await trio.lowlevel.checkpoint()

    def cut(self) -> None:
        """Lose the connection, on both sides."""
        self.is_closed = True
        for pipe in (self._incoming, self._outgoing):
            pipe.is_cut = True
            pipe.notify()


def connection_pair() -> tuple[MemoryConnection, MemoryConnection]:
    """The two ends of one connection."""
    there, back = Pipe(), Pipe()
    return (
        MemoryConnection(back, there, "server:1"),
        MemoryConnection(there, back, "client:1"),
    )


class MemoryListening:
    """A listening address of a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, address: str) -> None:
        self._network = network
        self.address = address
        self.accepted: list[MemoryConnection] = []
        self._waiting: deque[MemoryConnection] = deque()
        self._arrived = trio.Event()

    def arrive(self, connection: MemoryConnection) -> None:
        self._waiting.append(connection)
        self._arrived.set()

    async def accept(self) -> Connection:
        await trio.lowlevel.checkpoint()
        while not self._waiting:
            self._arrived = trio.Event()
            await self._arrived.wait()
        self.accepted.append(self._waiting.popleft())
        return self.accepted[-1]

    async def aclose(self) -> None:
        self._network.listening.pop(self.address, None)
        await trio.lowlevel.checkpoint()


class MemoryNetwork:
    """A transport inside this process."""

    def __init__(self) -> None:
        self.listening: dict[str, MemoryListening] = {}
        self.dialled: list[tuple[float, str]] = []
        """Each attempt to connect: the time by trio's clock, and the address."""
        self.connections: list[MemoryConnection] = []
        self.cut_off: set[str] = set()
        """Addresses whose hosts do not get what is sent to them."""

    async def connect(self, address: str) -> Connection:
        await trio.lowlevel.checkpoint()
        self.dialled.append((trio.current_time(), address))
        if address in self.cut_off:
            await trio.sleep(CONNECT_S)
            raise NodeUnavailable("no answer")
        listening = self.listening.get(address)
        if listening is None:
            raise NodeUnavailable("connection refused")
        ours, theirs = connection_pair()
        ours.remote = address
        self.connections.append(ours)
        listening.arrive(theirs)
        return ours

    async def listen(self, address: str) -> Listening:
        await trio.lowlevel.checkpoint()
        if address in self.listening:
            raise WrongState(f"cannot listen on {address}: address already in use")
        self.listening[address] = MemoryListening(self, address)
        return self.listening[address]


class TrioClock:
    """trio's clock, which tests may replace by a mock."""

    def monotonic(self) -> float:
        return trio.current_time()

    uptime_s = monotonic

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + int(trio.current_time() * 1000)


async def inline(work):
    return work()


class Side:
    """One end of a link, with its connection and the requests that came in."""

    def __init__(self, connection, timestamps, **owner) -> None:
        self.connection = connection
        self.requests: list[Frame] = []
        self.arrived = trio.Event()
        self.link = Link(
            connection,
            Incoming(FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL),
            LinkOwner(trio.current_time, timestamps, one_by_one(self._handle), **owner),
        )

    def _handle(self, link: Link, frame: Frame) -> None:
        assert link is self.link
        self.requests.append(frame)
        self.arrived.set()

    def ask(self, answers: Answers, name: object, message: Message | None = None, wait_s=10.0):
        """Send a request, whose answer ``answers`` keeps under ``name``."""
        self.link.request(message or GetTable(), wait_s=wait_s, on_reply=answers.of(name))

    async def wait_requests(self, count: int) -> None:
        while len(self.requests) < count:
            self.arrived = trio.Event()
            await self.arrived.wait()


class Answers:
    """The answers to requests, by the name of each request."""

    def __init__(self) -> None:
        self.given: dict[object, Message | DynamoError] = {}
        self._changed = trio.Event()

    def of(self, name: object):
        """A callback for the request ``name``, which fails if it is called twice."""

        def on_reply(reply: Message | DynamoError) -> None:
            assert name not in self.given, "a callback was called twice"
            self.given[name] = reply
            self._changed.set()

        return on_reply

    async def wait(self, count: int) -> None:
        while len(self.given) < count:
            self._changed = trio.Event()
            await self._changed.wait()


@asynccontextmanager
async def two_sides(*, timestamps: Timestamps | None = None, **owner):
    """Both ends of one link, running while the body runs, and checked at its end.

    ``owner`` is for the `LinkOwner` of each.
    """
    clock = timestamps or NoTimestamps()
    ours, theirs = (Side(connection, clock, **owner) for connection in connection_pair())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ours.link.run)
        nursery.start_soon(theirs.link.run)
        yield ours, theirs
        nursery.cancel_scope.cancel()
    for side in (ours, theirs):
        side.link._check()
        assert side.connection.is_closed
        assert side.link.lost is not None


@pytest.fixture
def network() -> MemoryNetwork:
    return MemoryNetwork()


@pytest.fixture
def environment(network) -> Environment:
    return Environment(TrioClock(), random.Random(1), network, inline, idle_phases)


@pytest.fixture
def new_pair():
    """``ours, theirs = new_pair()``: the two ends of a connection."""
    return connection_pair


@pytest.fixture
def linked():
    """``async with linked() as (ours, theirs)``: the two ends of a link."""
    return two_sides


@pytest.fixture
def new_answers() -> type[Answers]:
    return Answers


@pytest.fixture
def identity() -> Identity:
    return Identity(b"n" * 16, "n1", "dynamo", b"c" * 16)
