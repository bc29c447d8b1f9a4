"""The simulated network: machines, the routes between them, connections, and faults.

Each boot of a machine gets a `SimulatedTransport`. What one end of a connection sends goes through
its `Pipe`, along the `NetworkPath` to the other machine:

    put --> in flight --(due, route open)--> delivered
              |  ^
    (due, route closed)  (retransmission, route open: everything is sent again)
              v  |
            stopped ----(after `UNACKED_S`)--> given up

The kernels work without the processes: they establish connections, and receive bytes up to the
window. A stopped pipe retransmits as Linux does: after 0.2 s, then after twice as long each time.
So it goes on some time after its route has opened. What is lost by chance is sent again at the same
times, and holds up what is behind it. Acknowledgements and window updates are not modelled. A side
that closes with unread bytes resets the connection, and bytes that arrived before a reset can still
be read.

Once a boot is cut off, its sockets are silent for ever: sends vanish, receives and connects wait
until they are cancelled, and nothing raises. So what a crashed node does in a ``finally`` reaches
nobody.

Invariants: a pipe delivers what was put, in order, and nothing twice. The bytes in flight and
unread in one direction are at most `WINDOW_BYTES`. A machine has at most one living boot. All
chance comes from one generator.
"""

from __future__ import annotations

import os
import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from errno import EADDRINUSE, EADDRNOTAVAIL, ECONNREFUSED
from functools import partial
from heapq import heappop, heappush
from math import ceil, inf
from typing import Any, Protocol, TypeVar
from zlib import crc32

import trio

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.tcp.sockets import CONNECT_S, UNACKED_S, Endpoint, numeric_address, split_address
from dynamo_py.runtime.environment import Certificate, Connection, Listening, Phases
from dynamo_py.runtime.loop.phases import Reader
from dynamo_py.runtime.loop.signal import Latch, Signal
from dynamo_py.runtime.loop.task_reader import read_in_phases
from dynamo_py.testing.machines.alarms import Alarm
from dynamo_py.testing.machines.process_loop import ProcessLoop
from dynamo_py.testing.machines.processor import Processor

T = TypeVar("T")
Pair = tuple[str, str]
"""A direction: from the first host to the second."""

GRID_PER_S = 10_000
"""Deliveries happen at multiples of 0.1 ms, so that it is common for several to coincide."""
RETRANSMISSION_FIRST_S = 0.2
RETRANSMISSION_MAX_S = 120.0
"""The pause between two retransmissions doubles up to this."""
LOSSES_MAX = 3
"""One segment is lost at most this often, which delays it by 1.4 s: less than `UNACKED_S`."""
WINDOW_BYTES = 1024 * 1024
EPHEMERAL_FIRST, EPHEMERAL_LAST = 32_768, 60_999
BACKLOG = 128
SYN_RETRY_S = 1.0
"""The pause before the second SYN. It doubles with each further one."""


class Trace(Protocol):
    """Gets all events of the network (`dynamo_py.testing.machines.trace_hash.TraceHash`)."""

    def note(self, kind: str, *facts: str | int | float | bytes) -> None:
        """An event happens now."""
        ...


@dataclass(frozen=True, slots=True)
class LinkDelay:
    """How long segments take, in seconds."""

    base_s: float = 0.000_2
    """The least time that a segment takes. Positive."""
    jitter_s: float = 0.000_3
    """The mean of an exponentially distributed addition. 0 for none."""
    spike_share: float = 0.002
    """The share of segments, 0 to 1, that take up to ``spike_s`` longer."""
    spike_s: float = 0.008


@dataclass(frozen=True, slots=True, eq=False)
class _Fault:
    """A fault that is in force, with its effect on each direction."""

    delays_s: Mapping[Pair, float]
    """By direction, the delay that the fault adds, which may be 0."""
    is_blocked: bool = False
    lost_share: float = 0.0


class Network:
    """Machines by name, such as ``n1`` in the address ``n1:7700``, and the faults between them.

    Faults may overlap: each direction suffers from all that are in force. A call that begins one
    returns a function that ends it, which may be called more than once.
    """

    def __init__(
        self, random_: random.Random, trace: Trace, *, latency: LinkDelay | None = None
    ) -> None:
        self.trace = trace
        self.events = Events()
        self.random = random_
        self.latency = latency or LinkDelay()
        self.addresses_of: Callable[[str], Sequence[str]] = lambda address: (address,)
        """Where ``host:port`` leads now; nowhere if its host is a name that is not known."""
        self.distance_s: Callable[[str, str], float] = lambda source, target: 0.0
        """The permanent one-way latency between two machines, which no fault ends. Set it before
        the machines boot: each route asks once."""
        self._machines: dict[str, Machine] = {}
        self._routes: dict[Pair, NetworkPath] = {}
        self._faults: list[_Fault] = []

    def transport(self, host: str, processor: Processor | None = None) -> SimulatedTransport:
        """Start a new process on ``host`` and return its transport. Cut off any earlier process.

        The process's work is charged to ``processor``. Without a processor, work takes no time.
        """
        self.cut_off(host, silently=False)
        machine = self.machine(host)
        machine.boot = Boot(machine, ProcessLoop(processor or Processor()))
        machine.is_up = True
        self.trace.note("boot", host)
        return SimulatedTransport(self, machine.boot)

    async def look_up(self, address: str) -> Sequence[str]:
        """As `dynamo_py.runtime.environment.LookUp`."""
        found = self.addresses_of(address)
        if not found:
            await trio.lowlevel.checkpoint()
            raise NodeUnavailable("name or service not known")
        return [address if each == address else _Place(address, each) for each in found]

    def machine(self, name: str) -> Machine:
        """The machine of this name, which may never have booted."""
        return self._machines.setdefault(name, Machine(name))

    def route(self, source: str, target: str) -> NetworkPath:
        """The route from ``source`` to ``target``."""
        found = self._routes.get((source, target))
        if found is None:
            found = NetworkPath(self, self.machine(source), self.machine(target))
            self._routes[source, target] = found
        return found

    # --- faults --------------------------------------------------------------------------------

    def block(self, pairs: Iterable[Pair]) -> Callable[[], None]:
        """Blocks these directions. What waits arrives with the first retransmission after it."""
        return self._begin(_Fault(dict.fromkeys(pairs, 0.0), is_blocked=True))

    def slow(self, delays_s: Mapping[Pair, float]) -> Callable[[], None]:
        """Delays what is sent in each direction by its own time. Several delays add up."""
        return self._begin(_Fault(dict(delays_s)))

    def lose(self, pairs: Iterable[Pair], share: float) -> Callable[[], None]:
        """Loses a share of the segments, 0 to below 1. Of several shares the largest counts."""
        return self._begin(_Fault(dict.fromkeys(pairs, 0.0), lost_share=share))

    def end_all(self) -> None:
        """Ends all these faults."""
        for fault in list(self._faults):
            self._end(fault)

    def _begin(self, fault: _Fault) -> Callable[[], None]:
        self._faults.append(fault)
        self._update(fault.delays_s)
        return partial(self._end, fault)

    def _end(self, fault: _Fault) -> None:
        if fault in self._faults:
            self._faults.remove(fault)
            self._update(fault.delays_s)

    def _update(self, pairs: Iterable[Pair]) -> None:
        """Sets up the routes for the faults that are in force."""
        for pair in pairs:
            route = self.route(*pair)
            faults = [fault for fault in self._faults if pair in fault.delays_s]
            is_blocked = any(fault.is_blocked for fault in faults)
            lost_share = max((fault.lost_share for fault in faults), default=0.0)
            delay_s = sum(fault.delays_s[pair] for fault in faults)
            if route.is_blocked != is_blocked:
                self.trace.note("block" if is_blocked else "unblock", *pair)
            if route.lost_share != lost_share:
                self.trace.note("lose", *pair, lost_share)
            if route.delay_s != delay_s:
                self.trace.note("slow", *pair, delay_s)
            route.is_blocked, route.lost_share, route.delay_s = is_blocked, lost_share, delay_s

    def forget_connections(self, one: str, other: str) -> None:
        """Drops, from now on, what is sent on the connections that two hosts have.

        As a firewall does that has lost its table. New connections are not affected.
        """
        self.trace.note("forget connections", one, other)
        for host, remote in ((one, other), (other, one)):
            boot = self.machine(host).boot
            for connection in boot.connections if boot is not None else ():
                if connection.pipe.route.target.name == remote:
                    connection.pipe.is_forgotten = True

    def cut_off(self, host: str, *, silently: bool) -> None:
        """Ends the boot of ``host``: its connections are gone, and its `Transport` is dead.

        Of the segments that it had in flight only some first ones arrive, by chance. Its kernel
        resets the connections of its peers, and refuses new ones. With ``silently`` the machine
        loses power instead: it answers nobody until it boots again.
        """
        machine = self.machine(host)
        boot, connections = machine.boot, []
        if boot is not None and boot.is_alive:
            self.trace.note("cut off", host, int(silently))
            boot.is_alive = False
            boot.loop.stop()
            connections = list(boot.connections)
            boot.connections.clear()
            boot.listenings.clear()
        if silently and machine.is_up:
            machine.is_up = False
            for route in self._routes.values():
                if route.source is machine:  # Its kernel sends no more.
                    for pipe in list(route.stopped):
                        pipe.truncate(0)
        for connection in connections:
            survivors = self.random.randint(0, len(connection.pipe.in_flight))
            connection.cut_off(survivors=survivors, silently=silently)

    def _check(self) -> None:
        for route in self._routes.values():
            for pipe in route.stopped:
                pipe._check()
        for machine in self._machines.values():
            boot = machine.boot
            if boot is not None:
                assert machine.is_up or not boot.is_alive
                assert boot.is_alive or not (boot.connections or boot.listenings)
                for connection in boot.connections:
                    connection._check()


class _Place(Endpoint):
    """An address of a name. It may have another port than the name was given with."""

    @property
    def numeric_address(self) -> str:
        """The address, whole."""
        return self.numeric_host


class Events:
    """Calls at later moments. Equal ones are made in the order in which they were added.

    Trio's loop makes them: to wake a task for each would take a sixth of a simulated run's time. So
    they may wake tasks, and must neither await nor raise.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._number = 0
        self._alarm = Alarm(self._make_due_calls)
        self._alarm_at = inf
        """No call that is due later needs another alarm."""

    def add(self, due: float, action: Callable[[T], None], argument: T) -> None:
        """Calls ``action(argument)`` at ``due``, or as soon as possible if that is past."""
        self._number += 1
        heappush(self._entries, (due, self._number, action, argument))
        if due < self._alarm_at:
            self._set_alarm()

    def _set_alarm(self) -> None:
        self._alarm_at = self._entries[0][0] if self._entries else inf
        self._alarm.set(self._alarm_at)

    def _make_due_calls(self) -> None:
        now, entries = trio.current_time(), self._entries
        self._alarm_at = -inf  # What the calls add is seen below.
        while entries and entries[0][0] <= now:
            _, _, action, argument = heappop(entries)
            action(argument)
        self._set_alarm()


@dataclass(slots=True, eq=False)
class Machine:
    """A machine with its kernel."""

    name: str
    boot: Boot | None = None
    """The latest boot, if there was one."""
    is_up: bool = False
    """Whether the kernel answers: there was a boot, and the machine has not lost power since."""
    last_port: int = EPHEMERAL_LAST

    def new_address(self) -> str:
        """An address of this machine with a free port."""
        taken = self.boot.listenings if self.boot is not None else {}
        while True:
            self.last_port += 1
            if self.last_port > EPHEMERAL_LAST:
                self.last_port = EPHEMERAL_FIRST
            address = f"{self.name}:{self.last_port}"
            if address not in taken:
                return address


@dataclass(slots=True, eq=False)
class Boot:
    """One process of a machine, and the sockets that it has open."""

    machine: Machine
    loop: ProcessLoop
    is_alive: bool = True
    connections: dict[SimulatedConnection, None] = field(default_factory=dict)
    listenings: dict[str, SimulatedListening] = field(default_factory=dict)


# --- segments -----------------------------------------------------------------------------------


class NetworkPath:
    """The way from one machine to another."""

    def __init__(self, network: Network, source: Machine, target: Machine) -> None:
        self.source = source
        self.target = target
        self.is_blocked = False
        self.delay_s = 0.0
        self.lost_share = 0.0
        self.stopped: dict[Pipe, None] = {}
        """The pipes that found the route closed, and have not retransmitted since it opened."""
        self._latency = network.latency
        self._least_s = network.latency.base_s + network.distance_s(source.name, target.name)
        self._random = network.random

    @property
    def is_open(self) -> bool:
        """Whether segments arrive: the route is not blocked, and the target's kernel answers."""
        return self.target.is_up and not self.is_blocked

    def arrival(self, leaves_in_s: float = 0.0) -> float:
        """Draw the arrival time of a segment that leaves ``leaves_in_s`` from now.

        The time is on the grid, and later than now.
        """
        latency, draw = self._latency, self._random
        due = trio.current_time() + leaves_in_s + self._least_s + self.delay_s
        if latency.jitter_s:
            due += draw.expovariate(1.0) * latency.jitter_s
        if latency.spike_share and draw.random() < latency.spike_share:
            due += draw.random() * latency.spike_s
        losses = 0
        while self.lost_share and losses < LOSSES_MAX and draw.random() < self.lost_share:
            losses += 1
        due += RETRANSMISSION_FIRST_S * float(2**losses - 1)
        return ceil(due * GRID_PER_S) / GRID_PER_S


class Control(Enum):
    """Segments without data."""

    ESTABLISHED = "established"
    """The first segment of a connection: the server may accept it."""
    END = "end"
    RESET = "reset"


@dataclass(slots=True, eq=False)
class Segment:
    """A segment in flight. Compared by identity: a retransmission is another segment."""

    due: float
    what: bytes | Control


class Pipe:
    """One direction of one connection, which keeps its segments in order."""

    def __init__(
        self,
        route: NetworkPath,
        events: Events,
        *,
        deliver: Callable[[bytes | Control], None],
        give_up: Callable[[], None],
    ) -> None:
        """``deliver`` gets each segment that arrives; ``give_up`` is called after `UNACKED_S`."""
        self.route = route
        self.in_flight: deque[Segment] = deque()
        """Those that were put first are due first."""
        self.is_forgotten = False
        """Whether a firewall on the way has forgotten the connection, and drops its segments."""
        self.is_stopped = False
        self._events = events
        self._deliver = deliver
        self._give_up = give_up
        self._arrive = self._arrived  # Bound once instead of for each segment.
        self._last_due = 0.0
        self._stops = 0
        self._stopped_s = 0.0
        self._pause_s = 0.0
        """The pause before the next retransmission."""

    def put(self, what: bytes | Control, leaves_in_s: float = 0.0) -> None:
        """Send ``what`` in ``leaves_in_s`` seconds, after everything that was put before."""
        if self.is_stopped or not self._is_passable:
            self.in_flight.append(Segment(inf, what))
            self._stop()
            return
        self._last_due = due = max(self.route.arrival(leaves_in_s), self._last_due)
        self._send(Segment(due, what))

    def truncate(self, count: int) -> None:
        """Drops all but the first ``count`` segments in flight."""
        while len(self.in_flight) > count:
            self.in_flight.pop()
        if self.is_stopped and not self.in_flight:
            del self.route.stopped[self]
            self.is_stopped = False

    @property
    def _is_passable(self) -> bool:
        return self.route.is_open and not self.is_forgotten

    def _send(self, segment: Segment) -> None:
        self.in_flight.append(segment)
        self._events.add(segment.due, self._arrive, segment)

    def _arrived(self, segment: Segment) -> None:
        in_flight = self.in_flight
        if not in_flight or in_flight[0] is not segment:
            return  # It was dropped, or replaced by a retransmission.
        if not self._is_passable:
            self._stop()
            return
        in_flight.popleft()
        self._deliver(segment.what)

    def _stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            self._stops += 1
            self._stopped_s = trio.current_time()
            self._pause_s = RETRANSMISSION_FIRST_S
            self.route.stopped[self] = None
            self._wait_to_retransmit()

    def _wait_to_retransmit(self) -> None:
        # The kernel's last pause ends when it gives up.
        due = min(trio.current_time() + self._pause_s, self._stopped_s + UNACKED_S)
        self._events.add(due, self._retransmit, self._stops)

    def _retransmit(self, stop: int) -> None:
        if not self.is_stopped or stop != self._stops:
            return
        if trio.current_time() >= self._stopped_s + UNACKED_S:
            self.truncate(0)
            self._give_up()
        elif self._is_passable:
            self._resume()
        else:
            self._pause_s = min(2 * self._pause_s, RETRANSMISSION_MAX_S)
            self._wait_to_retransmit()

    def _resume(self) -> None:
        """Sends everything in flight again."""
        del self.route.stopped[self]
        self.is_stopped = False
        due = self.route.arrival()
        again, self.in_flight = self.in_flight, deque()
        for segment in again:
            # A segment that was put while the route was closed has no due time yet. One that was
            # put before may be due even later, if the route is slow.
            due = due if segment.due == inf else max(due, segment.due)
            self._send(Segment(due, segment.what))
        self._last_due = due

    def _check(self) -> None:
        assert self.is_stopped == (self in self.route.stopped)
        dues = [segment.due for segment in self.in_flight]
        assert dues == sorted(dues), "a segment would overtake another"


# --- connections --------------------------------------------------------------------------------


class SimulatedConnection:
    """One end of a connection."""

    is_encrypted = False
    certificate: Certificate | None = None

    def __init__(self, network: Network, boot: Boot, *, local: str, remote: str) -> None:
        route = network.route(boot.machine.name, split_address(remote)[0])
        self.remote = remote
        self.pipe = Pipe(route, network.events, deliver=self._deliver, give_up=self.lose)
        self._trace = network.trace
        self._boot = boot
        self._loop = boot.loop
        self.send_later = boot.loop.send_later
        self._reader: Reader | None = None
        """Set while `receive_each` runs."""
        self._local = local
        self._peer = self  # Until `connect_to`.
        self._listening: SimulatedListening | None = None
        self._inbox = bytearray()
        self._unread_bytes = 0
        self._is_open = True
        self._is_closed = False
        self._has_ended = False
        self._arrived = Signal()
        self._has_room = Signal()

    def connect_to(self, peer: SimulatedConnection, listening: SimulatedListening) -> None:
        """Connects this end, the client's, with ``peer``, which ``listening`` is to accept."""
        self._peer, peer._peer = peer, self
        peer._listening = listening
        self._boot.connections[self] = None
        self.pipe.put(Control.ESTABLISHED)

    # --- for the process -----------------------------------------------------------------------

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Sends ``data`` as one segment. If the window is full, waits and sends it in pieces."""
        size = len(data)
        if not (self._is_open and self._unread_bytes + size <= WINDOW_BYTES):
            await self._send_in_pieces(memoryview(data))
        elif size:
            self._put(bytes(data))

    async def _send_in_pieces(self, rest: memoryview) -> None:
        while rest:
            if not self._boot.is_alive:
                await trio.lowlevel.checkpoint()
                return
            if not self._is_open:
                raise self._loss()
            room = WINDOW_BYTES - self._unread_bytes
            if room:
                piece, rest = bytes(rest[:room]), rest[room:]
                self._put(piece)
            else:
                await self._has_room.wait()

    def _put(self, data: bytes) -> None:
        processor = self._loop.processor
        processor.charge_io(len(data))
        self._unread_bytes += len(data)
        self.pipe.put(data, processor.backlog_s)

    async def receive_some(self, max_bytes: int) -> bytes:
        """Returns some bytes, or ``b""`` at the end. Always a checkpoint."""
        if self._is_readable:
            await trio.lowlevel.checkpoint()
        while not self._is_readable:
            await self._arrived.wait()
        if not self._boot.is_alive:
            await trio.sleep_forever()
        return self._receive(max_bytes)

    async def receive_each(self, take: Callable[[bytes], None], max_bytes: int) -> None:
        """Have the read phase call ``take`` with the bytes that have arrived, until the end."""

        def read() -> bool:
            if not self._boot.is_alive or not self._is_readable:
                return True
            data = self._receive(max_bytes)
            if data:
                if self._is_readable:  # Like epoll, report input until all of it has been read.
                    self._report_input()
                take(data)
            return bool(data)

        def attach(reader: Reader) -> None:
            self._reader = reader
            if self._is_readable:
                self._report_input()

        def detach() -> None:
            self._reader = None

        await read_in_phases(self._loop.phases, read, attach=attach, detach=detach)

    @property
    def _is_readable(self) -> bool:
        """Whether there are bytes, the end of the stream, or an error to receive."""
        return bool(self._inbox) or self._has_ended or not self._is_open

    def _receive(self, max_bytes: int) -> bytes:
        if self._is_closed or not (self._inbox or self._has_ended):
            raise self._loss()
        data = bytes(self._inbox[:max_bytes])
        del self._inbox[:max_bytes]
        self._peer._was_read(len(data))
        self._loop.processor.charge_io(len(data))
        return data

    def send_now(self, data: bytes | memoryview) -> int:
        """Send as many bytes as fit into the window, and return their number."""
        size = min(len(data), WINDOW_BYTES - self._unread_bytes) if self._is_open else 0
        if size:
            self._put(bytes(data[:size]))
        return size

    def receive_now(self, max_bytes: int) -> bytes:
        """Nothing, so that the caller waits."""
        return b""

    def unacknowledged_bytes(self) -> int:
        """The bytes in flight."""
        return sum(len(s.what) for s in self.pipe.in_flight if isinstance(s.what, bytes))

    def gather(self, size_bytes: int) -> None:
        """Changes nothing: each piece is received by itself."""

    def may_hold(self, text: bytes) -> bool:
        """Return True, which is always allowed."""
        return True

    def end_sending(self) -> None:
        """Changes nothing: the other side learns of the end when this one closes."""

    async def aclose(self) -> None:
        """Closes at once. What was sent still arrives, and after it the end."""
        if self._boot.is_alive and not self._is_closed:
            self._is_closed = True
            if self._is_open:
                self.pipe.put(Control.RESET if self._inbox else Control.END)
            self._shut()

    # --- the kernel ------------------------------------------------------------------------------

    def reset(self) -> None:
        """Resets the connection: this end is lost at once, the other when the reset arrives."""
        self.lose()
        self._refuse()

    def lose(self) -> None:
        """The connection is lost at this end. What has arrived can still be read."""
        self.pipe.truncate(0)
        if self._is_open:
            self._trace.note("connection lost", self._local, self.remote)
            self._shut()

    def cut_off(self, *, survivors: int, silently: bool) -> None:
        """The boot has ended. Its first ``survivors`` segments in flight still arrive.

        After them comes a reset, unless ``silently``.
        """
        self._is_open = False
        self.pipe.truncate(survivors)
        if silently:
            self._peer._probe()
        else:
            self._refuse()

    def _probe(self) -> None:
        """Sends a window probe if the window is full and the peer has gone silent."""
        is_full = self._is_open and self._unread_bytes == WINDOW_BYTES
        if is_full and not (self._peer._is_open or self.pipe.in_flight):
            self.pipe.put(b"")

    def _shut(self) -> None:
        self._is_open = False
        if self._is_closed:
            self._inbox.clear()
        self._boot.connections.pop(self, None)
        self._report_input()
        self._has_room.set()

    def _report_input(self) -> None:
        if self._reader is None:
            self._arrived.set()
        else:
            self._loop.report_input(self._reader)

    def _deliver(self, what: bytes | Control) -> None:
        """Hands a segment that has arrived to the other end."""
        self._peer._take_in(what)

    def _take_in(self, what: bytes | Control) -> None:
        if isinstance(what, bytes):
            self._trace.note("segment", self.remote, self._local, crc32(what), len(what))
            if self._is_open:
                self._inbox += what
                self._report_input()
            else:
                self._refuse()
            return
        self._trace.note(what.value, self.remote, self._local)
        if what is Control.RESET:
            self.lose()
        elif what is Control.END:
            self._has_ended = True
            self._report_input()
        elif not self._boot.is_alive:
            self._is_open = False
            self._refuse()
        elif self._listening is not None and self._listening.take(self):
            self._boot.connections[self] = None
        else:
            self.reset()

    def _refuse(self) -> None:
        """Sends a reset, unless one is in flight."""
        in_flight = self.pipe.in_flight
        if not (in_flight and in_flight[-1].what is Control.RESET):
            self.pipe.put(Control.RESET)

    def _was_read(self, size: int) -> None:
        if self._unread_bytes == WINDOW_BYTES:
            self._has_room.set()
        self._unread_bytes -= size

    def _loss(self) -> NodeUnavailable:
        return NodeUnavailable(f"the connection to {self.remote} was lost")

    def _check(self) -> None:
        self.pipe._check()
        assert not (self._is_open and self._is_closed)
        assert 0 <= self._unread_bytes <= WINDOW_BYTES
        if self._is_open and self._peer._is_open:
            assert self._unread_bytes == self.unacknowledged_bytes() + len(self._peer._inbox)


class SimulatedListening:
    """A bound listener. Its backlog fills without the help of the task that accepts."""

    def __init__(self, boot: Boot, address: str) -> None:
        self.address = address
        self._boot = boot
        self._backlog: deque[SimulatedConnection] = deque()
        self._arrived = Signal()
        self._is_closed = False

    async def accept(self) -> Connection:
        """Waits for the next connection. Raises `trio.ClosedResourceError` once this is closed."""
        if self._backlog or self._is_closed:
            await trio.lowlevel.checkpoint()
        while self._boot.is_alive and not (self._backlog or self._is_closed):
            await self._arrived.wait()
        if not self._boot.is_alive:
            await trio.sleep_forever()
        if self._is_closed:
            raise trio.ClosedResourceError("this listener was closed")
        return self._backlog.popleft()

    async def aclose(self) -> None:
        """Stops listening, and resets the connections that were not accepted."""
        if self._boot.is_alive and not self._is_closed:
            self._is_closed = True
            del self._boot.listenings[self.address]
            self._arrived.set()
            while self._backlog:
                self._backlog.popleft().reset()

    @property
    def is_full(self) -> bool:
        """Whether the backlog is full."""
        return len(self._backlog) >= BACKLOG

    def take(self, connection: SimulatedConnection) -> bool:
        """Adds ``connection`` to the backlog. Returns False if this is closed or full."""
        if self._is_closed or self.is_full:
            return False
        self._backlog.append(connection)
        self._arrived.set()
        return True


class SimulatedTransport:
    """Opens and accepts connections for one boot of a machine.

    Errors are those of `dynamo_py.net.tcp.real_environment`.
    """

    def __init__(self, network: Network, boot: Boot) -> None:
        self._network = network
        self._boot = boot

    def phases(self) -> Phases:
        """Return the phases in which this process reads its connections."""
        return self._boot.loop.phases

    async def connect(self, address: str) -> Connection:
        """Connects to ``host:port``. Raises `NodeUnavailable`."""
        if not self._boot.is_alive:
            await trio.sleep_forever()
        return await _Attempt(self._network, self._boot, numeric_address(address)).wait()

    async def listen(self, address: str) -> Listening:
        """Listens on ``host:port``; port 0 takes any free one. Raises `WrongState`."""
        if not self._boot.is_alive:
            await trio.sleep_forever()
        name, port = split_address(address)
        machine = self._boot.machine
        await trio.lowlevel.checkpoint()
        bound = f"{name}:{port}" if port else machine.new_address()
        if name != machine.name:
            raise WrongState(f"cannot listen on {address}: {_text(EADDRNOTAVAIL)}")
        if bound in self._boot.listenings:
            raise WrongState(f"cannot listen on {address}: {_text(EADDRINUSE)}")
        listening = self._boot.listenings[bound] = SimulatedListening(self._boot, bound)
        return listening


class _Attempt:
    """An attempt to connect: a SYN to the server, and its answer.

    If either finds its route closed, or the server its backlog full, the next SYN tries again:
    after 1 s, then after twice as long each time, until `CONNECT_S` has passed.
    """

    def __init__(self, network: Network, boot: Boot, address: str) -> None:
        name, port = split_address(address)
        self._network = network
        self._boot = boot
        self._address = address
        self._target_address = f"{name}:{port}"
        self._target = network.machine(name)
        self._there = network.route(boot.machine.name, name)
        self._back = network.route(name, boot.machine.name)
        self._local = boot.machine.new_address()
        self._settled = Latch()
        self._result: Connection | NodeUnavailable | None = None

    async def wait(self) -> Connection:
        """Waits for the connection. Raises `NodeUnavailable`."""
        too_late = f"no answer within {CONNECT_S:g} s"
        self._network.events.add(trio.current_time() + CONNECT_S, self._fail, too_late)
        self._send_syn(SYN_RETRY_S)
        try:
            await self._settled.wait()
        finally:
            self._settled.set()  # After a cancellation this makes later answers void.
        if not self._boot.is_alive or self._result is None:
            await trio.sleep_forever()
        if isinstance(self._result, NodeUnavailable):
            raise self._result
        return self._result

    @property
    def _is_pending(self) -> bool:
        return self._boot.is_alive and not self._settled.is_set

    def _send_syn(self, pause_s: float) -> None:
        """Sends a SYN, and the next one after ``pause_s``."""
        if self._is_pending:
            self._send(self._there, self._reach_target)
            self._network.events.add(trio.current_time() + pause_s, self._send_syn, 2 * pause_s)

    def _send(self, route: NetworkPath, on_arrival: Callable[[], None]) -> None:
        """Calls ``on_arrival`` after the time that a segment takes, if the route is open then."""

        def arrive(_: None) -> None:
            if route.is_open and self._is_pending:
                on_arrival()

        self._network.events.add(route.arrival(), arrive, None)

    def _reach_target(self) -> None:
        boot = self._target.boot
        listening = None if boot is None else boot.listenings.get(self._target_address)
        if boot is None or listening is None:
            self._send(self._back, partial(self._fail, _text(ECONNREFUSED)))
        elif not listening.is_full:
            # Another boot may run when the answer arrives.
            self._send(self._back, partial(self._establish, boot, listening))

    def _establish(self, boot: Boot, listening: SimulatedListening) -> None:
        network, local, target = self._network, self._local, self._target_address
        ours = SimulatedConnection(network, self._boot, local=local, remote=self._address)
        theirs = SimulatedConnection(network, boot, local=target, remote=local)
        ours.connect_to(theirs, listening)
        network.trace.note("connected", local, target)
        self._result = ours
        self._settled.set()

    def _fail(self, reason: str) -> None:
        if self._is_pending:
            self._network.trace.note("not connected", self._local, self._target_address, reason)
            self._result = NodeUnavailable(reason)
            self._settled.set()


def _text(number: int) -> str:
    """The text of an errno, as `dynamo_py.net.tcp.real_environment` writes it."""
    return os.strerror(number).lower()
