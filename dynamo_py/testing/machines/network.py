"""The simulated network: machines, the routes between them, TCP-like connections, and faults.

Each process (a "boot") of a machine gets a `SimulatedTransport`. The data that one end of a
connection sends goes through its `Pipe`, along the `NetworkPath` to the other machine:

    put --> in flight --(due, route open)--> delivered
              |  ^
    (due, route closed)  (retransmission, route open: everything is sent again)
              v  |
            stopped ----(after `UNACKED_S`)--> given up

The simulated kernels work independently of the processes: they establish connections, and receive
bytes until the window is full. A stopped pipe retransmits as Linux does, after 0.2 s and then with
exponential backoff. So it resumes only some time after its route has reopened. A segment that is
lost at random is retransmitted on the same schedule, and delays the segments behind it.
Acknowledgements and window updates are not modelled. Closing a connection with unread bytes resets
it. Bytes that arrived before a reset can still be read. On a throttled route, bytes wait for their
turn at a `Bottleneck` before they are in flight.

Once a process is cut off, its sockets are permanently silent. Sent data vanishes, receives and
connects wait until they are cancelled, and no call raises. So nothing that a crashed node does in a
``finally`` block reaches another machine.

Invariants:

- A pipe delivers its segments in order, and never twice.
- At most `WINDOW_BYTES` are in flight or unread in each direction.
- A machine has at most one live process.
- All randomness comes from one generator.

In this module, a *route* is closed while a fault blocks it or its target has no power.
"""

from __future__ import annotations

import math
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
from typing import Any, Protocol
from zlib import crc32

import trio

from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.tcp.sockets import (
    CONNECT_S,
    UNACKED_S,
    Endpoint,
    connection_error,
    numeric_address,
    split_address,
    unresolved,
)
from dynamo_py.runtime.environment import (
    EAGER_ACCEPTS,
    Certificate,
    Connection,
    Listening,
    PathStats,
    Phases,
)
from dynamo_py.runtime.loop.phases import Reader
from dynamo_py.runtime.loop.signal import Latch, Signal
from dynamo_py.runtime.loop.task_reader import fail_trio_run, read_in_phases
from dynamo_py.testing.machines.alarms import Alarm
from dynamo_py.testing.machines.bottleneck import Bottleneck
from dynamo_py.testing.machines.process_loop import ProcessLoop
from dynamo_py.testing.machines.processor import Processor

Pair = tuple[str, str]
"""One direction of a link, as (source host, target host)."""

GRID_PER_S = 10_000
"""Delivery times are rounded up to multiples of 0.1 ms, so that deliveries often coincide."""
RETRANSMISSION_FIRST_S = 0.2
RETRANSMISSION_MAX_S = 120.0
"""Maximum interval between retransmissions, which doubles each time."""
LOSSES_MAX = 3
"""Maximum number of times that one segment is lost.

This delays it by 1.4 s, which is less than `UNACKED_S`.
"""
WINDOW_BYTES = 1024 * 1024
EPHEMERAL_FIRST, EPHEMERAL_LAST = 32_768, 60_999
BACKLOG = 128
EXIT_S = 1e-6
"""The time that a process takes to exit."""
SYN_RETRY_S = 1.0
"""Delay before the second SYN. The delay doubles with each further SYN."""


class Trace(Protocol):
    """A recorder of network events, such as `dynamo_py.testing.machines.trace_hash.TraceHash`."""

    def note(self, kind: str, *details: str | int | float | bytes) -> None:
        """Record an event at the current time."""
        ...


@dataclass(frozen=True, slots=True)
class LinkDelay:
    """The distribution of a segment's travel time, in seconds."""

    base_s: float = 0.000_2
    """The minimum travel time. It must be positive."""
    jitter_s: float = 0.000_3
    """The mean of an exponentially distributed extra delay, or 0 for no jitter."""
    spike_share: float = 0.002
    """The share of segments, from 0 to 1, that are delayed by up to ``spike_s`` more."""
    spike_s: float = 0.008


@dataclass(frozen=True, slots=True, eq=False)
class _Fault:
    """An active network fault, with its effect on each direction."""

    delays_s: Mapping[Pair, float]
    """The affected directions, each with the delay that the fault adds, which may be 0."""
    is_blocked: bool = False
    lost_share: float = 0.0
    bottleneck: Bottleneck | None = None


class Network:
    """A simulated network of named machines, with methods that inject faults between them.

    A machine's name is the host part of its addresses, such as ``n1`` in ``n1:7700``. Faults may
    overlap, and each direction is affected by all of its active faults. `block`, `slow`, `lose` and
    `throttle` each return a function that ends the fault, which is safe to call more than once.
    """

    def __init__(
        self, random_: random.Random, trace: Trace, *, latency: LinkDelay | None = None
    ) -> None:
        self.trace = trace
        self.events = Events()
        self.random = random_
        self.latency = latency or LinkDelay()
        self.addresses_of: Callable[[str], Sequence[str]] = lambda address: (address,)
        """Resolves ``host:port`` to its current addresses.

        The result is empty for an unknown name.
        """
        self.distance_s: Callable[[str, str], float] = lambda source, target: 0.0
        """Returns the permanent one-way latency between two machines, which healing does not
        remove. Set it before the machines boot, because each route calls it only once."""
        self.on_loop_error: Callable[[Exception], None] = fail_trio_run
        """Gets the unexpected exceptions of each process's event loop, and must not raise. Set it
        before the machines boot."""
        self.on_send: Callable[[str, str, bytes], None] | None = None
        """If set, gets the source address, target address and data of each segment that is sent."""
        self._machines: dict[str, Machine] = {}
        self._routes: dict[Pair, NetworkPath] = {}
        self._faults: list[_Fault] = []
        self._last_exit_s = 0.0

    def transport(self, host: str, processor: Processor | None = None) -> SimulatedTransport:
        """Start a new process on ``host`` and return its transport. Cut off any earlier process.

        The process's work is charged to ``processor``. Without a processor, work takes no time.
        """
        self.cut_off(host, silently=False)
        machine = self.machine(host)
        machine.boot = Boot(machine, ProcessLoop(processor or Processor(), self.on_loop_error))
        machine.is_up = True
        self.trace.note("boot", host)
        return SimulatedTransport(self, machine.boot)

    def stop_soon(self, loop: ProcessLoop) -> None:
        """Stop ``loop`` after `EXIT_S`, at a time when no other loop is stopped."""
        # If the loop's task ended together with other tasks, the scheduler would draw random
        # numbers for their order, which would change the rest of the run.
        self._last_exit_s = max(trio.current_time(), self._last_exit_s) + EXIT_S
        self.events.add(self._last_exit_s, ProcessLoop.stop, loop)

    async def look_up(self, address: str) -> Sequence[str]:
        """See `dynamo_py.runtime.environment.LookUp`."""
        found = self.addresses_of(address)
        if not found:
            await trio.lowlevel.checkpoint()
            raise unresolved("name or service not known")
        return [address if each == address else _ResolvedAddress(address, each) for each in found]

    def machine(self, name: str) -> Machine:
        """Return the machine with this name, even if it has never booted."""
        return self._machines.setdefault(name, Machine(name))

    def route(self, source: str, target: str) -> NetworkPath:
        """Return the route from ``source`` to ``target``."""
        found = self._routes.get((source, target))
        if found is None:
            found = NetworkPath(self, self.machine(source), self.machine(target))
            self._routes[source, target] = found
        return found

    # --- faults --------------------------------------------------------------------------------

    def block(self, pairs: Iterable[Pair]) -> Callable[[], None]:
        """Block traffic in each (source, target) direction. Return a function that unblocks it.

        Pending segments arrive with the first retransmission after the block ends.
        """
        return self._start_fault(_Fault(dict.fromkeys(pairs, 0.0), is_blocked=True))

    def is_blocked(self, source: str, target: str) -> bool:
        """Return whether a fault blocks the traffic from ``source`` to ``target``."""
        route = self._routes.get((source, target))
        return route is not None and route.is_blocked

    def slow(self, delays_s: Mapping[Pair, float]) -> Callable[[], None]:
        """Add a delay to each (source, target) direction. Return a function that removes the
        delays.

        The delays of overlapping faults add up.
        """
        return self._start_fault(_Fault(dict(delays_s)))

    def lose(self, pairs: Iterable[Pair], share: float) -> Callable[[], None]:
        """Lose a ``share`` of the segments in each (source, target) direction. Return a function
        that ends the loss.

        ``share`` must be at least 0 and less than 1. If faults overlap, the largest share applies.
        """
        return self._start_fault(_Fault(dict.fromkeys(pairs, 0.0), lost_share=share))

    def throttle(self, pairs: Iterable[Pair], bytes_per_s: float) -> Callable[[], None]:
        """Make the (source, target) directions share one line that carries ``bytes_per_s``. Return
        a function that removes the limit.

        If faults overlap, a direction uses only the slowest of its lines.
        """
        bottleneck = Bottleneck(bytes_per_s, self.events.add)
        return self._start_fault(_Fault(dict.fromkeys(pairs, 0.0), bottleneck=bottleneck))

    def end_all(self) -> None:
        """End all faults that were started with `block`, `slow`, `lose` or `throttle`."""
        for fault in list(self._faults):
            self._end(fault)

    def _start_fault(self, fault: _Fault) -> Callable[[], None]:
        self._faults.append(fault)
        self._update(fault.delays_s)
        return partial(self._end, fault)

    def _end(self, fault: _Fault) -> None:
        if fault in self._faults:
            self._faults.remove(fault)
            self._update(fault.delays_s)

    def _update(self, pairs: Iterable[Pair]) -> None:
        """Update the routes of ``pairs`` to reflect the active faults."""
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
            lines = (fault.bottleneck for fault in faults if fault.bottleneck)
            route.bottleneck = min(lines, key=lambda line: line.bytes_per_s, default=None)

    def forget_connections(self, one: str, other: str) -> None:
        """Silently drop all further traffic on the existing connections between two hosts.

        This simulates a firewall that has lost its connection table. New connections are not
        affected.
        """
        self.trace.note("forget connections", one, other)
        for host, remote in ((one, other), (other, one)):
            boot = self.machine(host).boot
            for connection in boot.connections if boot is not None else ():
                if connection.pipe.route.target.name == remote:
                    connection.pipe.is_forgotten = True

    def cut_off(self, host: str, *, silently: bool) -> None:
        """Disconnect the current process of ``host``: its connections are gone, and its `Transport`
        stops working.

        Only a random prefix of the segments in flight still arrives. The host's kernel resets its
        peers' connections, and refuses new connections. With ``silently``, the machine loses power
        instead, and does not respond at all until it boots again.
        """
        machine = self.machine(host)
        boot = machine.boot
        connections = []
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
                if route.source is machine:  # Its kernel stops retransmitting.
                    for pipe in list(route.stopped):
                        pipe.truncate(0)
        for connection in connections:
            survivors = self.random.randint(0, len(connection.pipe.in_flight))
            connection.cut_off(survivors=survivors, silently=silently)

    def _check(self) -> None:
        """Assert the invariants of all pipes and connections, and that a dead process has no
        sockets."""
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


class _ResolvedAddress(Endpoint):
    """An address that a name resolved to. Its port may differ from the port in the lookup."""

    @property
    def numeric_address(self) -> str:
        """The complete address, including the port."""
        return self.numeric_host


class Events:
    """A queue of scheduled calls. Calls that are due at the same time run in the order in which
    they were added.

    Trio's run loop makes the calls directly, because waking a task for each call would take a sixth
    of a simulated run's time. So a call may wake tasks, but must neither await nor raise.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._number = 0
        self._alarm = Alarm(self._make_due_calls)
        self._alarm_at = inf
        """The time for which the alarm is set. Adding a later call does not need to change it."""

    @property
    def next_due(self) -> float:
        """The time of the next call, or `inf` if there is none."""
        return self._entries[0][0] if self._entries else inf

    def add[T](self, due: float, action: Callable[[T], None], argument: T) -> None:
        """Call ``action(argument)`` at ``due``, or as soon as possible if that has passed."""
        self._number += 1
        heappush(self._entries, (due, self._number, action, argument))
        if due < self._alarm_at:
            self._set_alarm()

    def _set_alarm(self) -> None:
        self._alarm_at = self.next_due
        self._alarm.set(self._alarm_at)

    def _make_due_calls(self) -> None:
        now, entries = trio.current_time(), self._entries
        self._alarm_at = -inf  # The calls may add entries. The alarm is set for them below.
        while entries and entries[0][0] <= now:
            _, _, action, argument = heappop(entries)
            action(argument)
        self._set_alarm()


@dataclass(slots=True, eq=False)
class Machine:
    """The network state of a machine's kernel."""

    name: str
    boot: Boot | None = None
    """The machine's latest process, or None if it has never booted."""
    is_up: bool = False
    """Whether the kernel responds, meaning that the machine has booted and still has power."""
    last_port: int = EPHEMERAL_LAST

    def new_address(self) -> str:
        """Return an address of this machine with an unused ephemeral port."""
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
    """The one-way route from one machine to another."""

    def __init__(self, network: Network, source: Machine, target: Machine) -> None:
        self.source = source
        self.target = target
        self.is_blocked = False
        self.delay_s = 0.0
        self.lost_share = 0.0
        self.bottleneck: Bottleneck | None = None
        self.losses = 0
        """The number of times that the latest segment was lost before its `arrival`."""
        self.stopped: dict[Pipe, None] = {}
        """The pipes that found the route closed, and have not yet retransmitted successfully."""
        self._latency = network.latency
        self._least_s = network.latency.base_s + network.distance_s(source.name, target.name)
        self._random = network.random

    @property
    def is_open(self) -> bool:
        """Whether segments arrive: the route is not blocked, and the target's kernel responds."""
        return self.target.is_up and not self.is_blocked

    @property
    def latency_s(self) -> float:
        """The time that a segment takes without jitter and loss."""
        return self._least_s + self.delay_s

    def arrival(self, leaves_in_s: float = 0.0) -> float:
        """Draw the arrival time of a segment that leaves ``leaves_in_s`` from now.

        The time is later than now, and is rounded up to a multiple of 0.1 ms.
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
        self.losses = losses
        # The delay doubles with each retransmission, so the delays add up to 1 + 2 + 4 + ...
        due += RETRANSMISSION_FIRST_S * float(2**losses - 1)
        return ceil(due * GRID_PER_S) / GRID_PER_S


class Control(Enum):
    """The kinds of segments that carry no data."""

    ESTABLISHED = "established"
    """The first segment of a connection. Once it arrives, the server can accept the connection."""
    END = "end"
    RESET = "reset"


@dataclass(slots=True, eq=False)
class Segment:
    """A segment in flight. Segments compare by identity, so a retransmission is a new segment."""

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
        """``deliver`` is called with each segment that arrives. ``give_up`` is called if the pipe
        has been stopped for `UNACKED_S`."""
        self.route = route
        self.in_flight: deque[Segment] = deque()
        """The segments in sending order, which is also their order of arrival."""
        self.unsent: deque[Segment] = deque()
        """The segments that wait at a bottleneck, each due when its process has produced it."""
        self._awaits_turn = False
        self.is_forgotten = False
        """Whether a firewall has lost track of the connection, and drops its segments."""
        self.is_stopped = False
        self.sent = self.lost = 0
        self._events = events
        self._deliver = deliver
        self._give_up = give_up
        self._arrive = self._arrived  # Bind the method once, not for each segment.
        self._last_due = 0.0
        self._stops = 0
        self._stopped_s = 0.0
        self._pause_s = 0.0
        """The delay before the next retransmission."""

    def put(self, what: bytes | Control, leaves_in_s: float = 0.0) -> None:
        """Send ``what`` in ``leaves_in_s`` seconds, after everything that was put before."""
        if self.route.bottleneck is None and not self.unsent:
            self._transmit(what, leaves_in_s)
        else:
            self.unsent.append(Segment(trio.current_time() + leaves_in_s, what))
            self._request_turn()

    def _request_turn(self) -> None:
        """Queue up at the route's bottleneck, or send everything if it has been removed."""
        if self.route.bottleneck is None:
            while self.unsent:
                segment = self.unsent.popleft()
                self._transmit(segment.what, max(0.0, segment.due - trio.current_time()))
        elif self.unsent and not (self._awaits_turn or self.is_stopped):
            self._awaits_turn = True
            self.route.bottleneck.request_turn(self._send_slice)

    def _send_slice(self, bottleneck: Bottleneck) -> None:
        self._awaits_turn = False
        left_bytes = bottleneck.slice_bytes
        while self.unsent and left_bytes:
            segment = self.unsent.popleft()
            what = segment.what
            if isinstance(what, bytes) and len(what) > left_bytes:
                self.unsent.appendleft(Segment(segment.due, what[left_bytes:]))
                what = what[:left_bytes]
            size_bytes = len(what) if isinstance(what, bytes) else 0
            left_bytes -= size_bytes
            leaves_s = max(segment.due, bottleneck.occupy(size_bytes))
            self._transmit(what, leaves_s - trio.current_time())
        self._request_turn()

    def _transmit(self, what: bytes | Control, leaves_in_s: float) -> None:
        if self.is_stopped or not self._is_passable:
            # The segment gets its arrival time only when the pipe resumes.
            self.in_flight.append(Segment(inf, what))
            self._stop()
            return
        # A segment must not arrive before the previous one.
        self._last_due = due = max(self.route.arrival(leaves_in_s), self._last_due)
        self.sent += 1
        # `arrival` has just drawn how often this segment is lost before it gets through.
        self.lost += self.route.losses
        self._send(Segment(due, what))

    def truncate(self, count: int) -> None:
        """Drop all segments except the first ``count`` that are in flight."""
        self.unsent.clear()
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
        """Deliver a segment whose time has come, or stop the pipe if it can no longer pass."""
        in_flight = self.in_flight
        if not in_flight or in_flight[0] is not segment:
            return  # The segment was dropped, or replaced by a retransmission.
        if not self._is_passable:
            self._stop()
            return
        in_flight.popleft()
        self._deliver(segment.what)

    def _stop(self) -> None:
        """Stop delivering because segments cannot pass, and schedule the first retransmission."""
        if not self.is_stopped:
            self.is_stopped = True
            # Number the stops, so that `_retransmit` can ignore the timer of an earlier stop.
            self._stops += 1
            self._stopped_s = trio.current_time()
            self._pause_s = RETRANSMISSION_FIRST_S
            self.route.stopped[self] = None
            self._wait_to_retransmit()

    def _wait_to_retransmit(self) -> None:
        # Shorten the last delay, so that it ends when the kernel gives up.
        due = min(trio.current_time() + self._pause_s, self._stopped_s + UNACKED_S)
        self._events.add(due, self._retransmit, self._stops)

    def _retransmit(self, stop: int) -> None:
        """Give up, resume, or wait twice as long. ``stop`` numbers the stop that set this timer."""
        if not self.is_stopped or stop != self._stops:
            return  # The stop for which this call was scheduled has ended.
        if trio.current_time() >= self._stopped_s + UNACKED_S:
            self.truncate(0)
            self._give_up()
        elif self._is_passable:
            self._resume()
        else:
            self._pause_s = min(2 * self._pause_s, RETRANSMISSION_MAX_S)
            self._wait_to_retransmit()

    def _resume(self) -> None:
        """Retransmit all segments in flight."""
        del self.route.stopped[self]
        self.is_stopped = False
        due = self.route.arrival()
        again, self.in_flight = self.in_flight, deque()
        for segment in again:
            # A segment that was put while the route was closed has no arrival time yet (`inf`). On
            # a slow route, an earlier segment's original time may lie after ``due``. It keeps that
            # time, and the segments behind it must not overtake it.
            due = due if segment.due == inf else max(due, segment.due)
            self._send(Segment(due, segment.what))
        self._last_due = due
        self._request_turn()

    def _check(self) -> None:
        assert self.is_stopped == (self in self.route.stopped)
        dues = [segment.due for segment in self.in_flight]
        assert dues == sorted(dues), "a segment would overtake another"


# --- connections --------------------------------------------------------------------------------


class SimulatedConnection:
    """One end of a simulated TCP connection."""

    is_encrypted = False
    handshake_began_s = -math.inf
    certificate: Certificate | None = None

    def __init__(self, network: Network, boot: Boot, *, local: str, remote: str) -> None:
        route = network.route(boot.machine.name, split_address(remote)[0])
        self.remote = remote
        self.pipe = Pipe(route, network.events, deliver=self._deliver, give_up=self.lose)
        self.reads = 0
        """The number of times that the process has read from this end."""
        self._network = network
        self._trace = network.trace
        self._boot = boot
        self._loop = boot.loop
        self.send_later = boot.loop.send_later
        self._reader: Reader | None = None
        """The read phase's callbacks while `receive_each` runs, and otherwise None."""
        self._local = local
        self._peer = self  # A placeholder until `connect_to` is called.
        self._listening: SimulatedListening | None = None
        self._inbox = bytearray()
        self._unread_bytes = 0
        """The bytes that this end has sent, and that the other end's process has not read yet. They
        fill the window."""
        self._is_open = True
        """False once this end was closed or lost, or its process has ended."""
        self._is_closed = False
        """Whether the process has closed this end."""
        self._has_ended = False
        """Whether the end of the stream has arrived from the other end."""
        self._arrived = Signal()
        self._window_opened = Signal()

    def connect_to(self, peer: SimulatedConnection, listening: SimulatedListening) -> None:
        """Connect this client end to the server end ``peer``, which ``listening`` will accept."""
        self._peer, peer._peer = peer, self
        peer._listening = listening
        self._boot.connections[self] = None
        self.pipe.put(Control.ESTABLISHED)

    # --- for the process -----------------------------------------------------------------------

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send ``data`` as one segment, or wait and send it in pieces if the window is full."""
        size = len(data)
        if not (self._is_open and self._unread_bytes + size <= WINDOW_BYTES):
            await self._send_in_pieces(memoryview(data))
        elif size:
            self._put(bytes(data))

    async def _send_in_pieces(self, rest: memoryview) -> None:
        """Send ``rest`` as the window allows. After a crash, it vanishes without an error.

        The *window* limits the bytes that were sent but not yet read by the other end's process.
        """
        while rest:
            if not self._boot.is_alive:
                await trio.lowlevel.checkpoint()
                return
            if not self._is_open:
                raise self._loss()
            free_bytes = WINDOW_BYTES - self._unread_bytes
            if free_bytes:
                piece, rest = bytes(rest[:free_bytes]), rest[free_bytes:]
                self._put(piece)
            else:
                await self._window_opened.wait()

    def _put(self, data: bytes) -> None:
        """Send ``data`` as one segment. The caller has checked that it fits into the window."""
        processor = self._loop.processor
        processor.charge_io(len(data))
        self._unread_bytes += len(data)
        # The segment leaves only when the processor has finished its earlier work.
        self.pipe.put(data, processor.backlog_s)
        if self._network.on_send is not None:
            self._network.on_send(self._local, self._peer._local, data)

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return some bytes, or ``b""`` at the end of the stream. This is always a checkpoint."""
        if self._is_readable:
            await trio.lowlevel.checkpoint()
        while not self._is_readable:
            await self._arrived.wait()
        # The call of a crashed process never returns.
        if not self._boot.is_alive:
            await trio.sleep_forever()
        return self._receive(max_bytes)

    async def receive_each(self, take: Callable[[bytes], None], max_bytes: int) -> None:
        """Make the read phase pass incoming bytes to ``take``, until the stream ends."""

        def read() -> bool:
            """Pass on the input, if there is any. Return False at the end of the stream."""
            # A crashed process sees neither input nor the end of the stream.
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
    def awaits_read_phase(self) -> bool:
        """Whether bytes have arrived that the read phase has yet to read."""
        return bool(self._inbox) and self._reader is not None

    @property
    def _is_readable(self) -> bool:
        """Whether there are bytes, the end of the stream, or an error to receive."""
        return bool(self._inbox) or self._has_ended or not self._is_open

    def _receive(self, max_bytes: int) -> bytes:
        """Take up to ``max_bytes`` from the inbox, and free that much of the sender's window.

        Returns no bytes at the end of the stream. Raises `NodeUnavailable` if this end is closed,
        or if the connection was lost and the inbox is empty.
        """
        if self._is_closed or not (self._inbox or self._has_ended):
            raise self._loss()
        data = bytes(self._inbox[:max_bytes])
        del self._inbox[:max_bytes]
        self.reads += 1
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
        """Return no bytes, so that the caller waits for input in the usual way."""
        return b""

    def path_stats(self) -> PathStats:
        """Return the number of segments that were sent and lost, and the round trip."""
        round_trip_s = self.pipe.route.latency_s + self._peer.pipe.route.latency_s
        return PathStats(self.pipe.sent + self.pipe.lost, self.pipe.lost, round_trip_s)

    def unacknowledged_bytes(self) -> int:
        """Return the number of bytes that are in flight, or wait at a bottleneck."""
        segments = (*self.pipe.in_flight, *self.pipe.unsent)
        return sum(len(s.what) for s in segments if isinstance(s.what, bytes))

    def tolerate_stalls(self) -> None:
        """Do nothing, because simulated networks have no buffering proxies."""

    def gather(self, size_bytes: int) -> None:
        """Ignore the request to wait for more bytes. Input is reported as soon as it arrives."""

    def may_contain(self, text: bytes) -> bool:
        """Return True, which means that the unread input may or may not contain ``text``."""
        return True

    def has_ended(self) -> bool:
        """Return whether the end of the stream has arrived, or the connection is lost."""
        return self._has_ended or not self._is_open

    def end_sending(self) -> None:
        """Do nothing. The other side sees the end of the stream only when this side closes."""

    async def aclose(self) -> None:
        """Close immediately. Data that was already sent still arrives, followed by the end of the
        stream, or by a reset if there was unread input."""
        if self._boot.is_alive and not self._is_closed:
            self._is_closed = True
            if self._is_open:
                self.pipe.put(Control.RESET if self._inbox else Control.END)
            self._shut()

    # --- the kernel ------------------------------------------------------------------------------

    def reset(self) -> None:
        """Reset the connection.

        This end fails immediately, and the other when the reset arrives.
        """
        self.lose()
        self._send_reset()

    def lose(self) -> None:
        """Mark this end of the connection as lost. Bytes that have arrived can still be read."""
        self.pipe.truncate(0)
        if self._is_open:
            self._trace.note("connection lost", self._local, self.remote)
            self._shut()

    def cut_off(self, *, survivors: int, silently: bool) -> None:
        """Shut this end down because its process has ended.

        The first ``survivors`` segments in flight still arrive. A reset follows them, unless
        ``silently`` is true.
        """
        self._is_open = False
        self.pipe.truncate(survivors)
        if silently:
            self._peer._probe()
        else:
            self._send_reset()

    def _probe(self) -> None:
        """Send an empty segment if the window is full and the other end's machine has lost power.

        A sender with a full window has nothing in flight, so it would otherwise never notice the
        loss.
        """
        is_full = self._is_open and self._unread_bytes == WINDOW_BYTES
        if is_full and not (self._peer._is_open or self.pipe.in_flight):
            self.pipe.put(b"")

    def _shut(self) -> None:
        """Mark this end as no longer open, and wake the tasks that wait to receive or to send."""
        self._is_open = False
        if self._is_closed:
            self._inbox.clear()
        self._boot.connections.pop(self, None)
        self._report_input()
        self._window_opened.set()

    def _report_input(self) -> None:
        if self._reader is None:
            self._arrived.set()
        else:
            self._loop.report_input(self._reader)

    def _deliver(self, what: bytes | Control) -> None:
        """Pass a segment that has arrived to the other end."""
        self._peer._handle_segment(what)

    def _handle_segment(self, what: bytes | Control) -> None:
        """Handle a segment from the other end. Data for an end that is not open causes a reset."""
        if isinstance(what, bytes):
            self._trace.note("segment", self.remote, self._local, crc32(what), len(what))
            if self._is_open:
                self._inbox += what
                self._report_input()
            else:
                self._send_reset()
            return
        self._trace.note(what.value, self.remote, self._local)
        if what is Control.RESET:
            self.lose()
        elif what is Control.END:
            self._has_ended = True
            self._report_input()
        else:
            self._handle_established()

    def _handle_established(self) -> None:
        """Add this server end to its listener's backlog, or reset the connection."""
        if not self._boot.is_alive:
            self._is_open = False
            self._send_reset()
        elif self._listening is not None and self._listening.take(self):
            self._boot.connections[self] = None
        else:
            self.reset()

    def _send_reset(self) -> None:
        """Send a reset, unless a reset is already in flight."""
        latest = self.pipe.unsent or self.pipe.in_flight
        if not (latest and latest[-1].what is Control.RESET):
            self.pipe.put(Control.RESET)

    def _was_read(self, size: int) -> None:
        if self._unread_bytes == WINDOW_BYTES:
            self._window_opened.set()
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
    """A listening socket. The simulated kernel fills its backlog, even if no task is accepting."""

    def __init__(self, boot: Boot, address: str) -> None:
        self.address = address
        self._boot = boot
        self._backlog_max, self._is_eager = BACKLOG, False
        self._accepted = 0
        self._backlog: deque[SimulatedConnection] = deque()
        self._arrived = Signal()
        self._is_closed = False

    def waiting(self) -> int:
        """See `Listening.waiting`."""
        return len(self._backlog)

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """See `Listening.set_pace`."""
        self._backlog_max, self._is_eager = min(BACKLOG, backlog), is_eager

    async def accept(self) -> Connection:
        """Wait for the next connection.

        Raise `trio.ClosedResourceError` if the listener is closed.

        In a crashed process, this call never returns.
        """
        self._accepted += 1
        is_in_a_row = self._is_eager and self._accepted % EAGER_ACCEPTS
        if (self._backlog and not is_in_a_row) or self._is_closed:
            await trio.lowlevel.checkpoint()
        while self._boot.is_alive and not (self._backlog or self._is_closed):
            await self._arrived.wait()
        if not self._boot.is_alive:
            await trio.sleep_forever()
        if self._is_closed:
            raise trio.ClosedResourceError("this listener was closed")
        return self._backlog.popleft()

    async def aclose(self) -> None:
        """Stop listening, and reset the connections that were not accepted."""
        if self._boot.is_alive and not self._is_closed:
            self._is_closed = True
            del self._boot.listenings[self.address]
            self._arrived.set()
            while self._backlog:
                self._backlog.popleft().reset()

    @property
    def is_full(self) -> bool:
        """Whether the backlog is full."""
        return len(self._backlog) >= self._backlog_max

    def take(self, connection: SimulatedConnection) -> bool:
        """Add ``connection`` to the backlog. Return False if the listener is closed or full."""
        if self._is_closed or self.is_full:
            return False
        self._backlog.append(connection)
        self._arrived.set()
        return True


class SimulatedTransport:
    """Opens and accepts connections for one process of a simulated machine.

    It raises the same errors as `dynamo_py.net.tcp.real_environment`.
    """

    def __init__(self, network: Network, boot: Boot) -> None:
        self._network = network
        self._boot = boot

    def phases(self) -> Phases:
        """Return the phases in which this process reads its connections."""
        return self._boot.loop.phases

    def stop_loop(self) -> None:
        """End the task of this process's event loop, after it has closed all its connections."""
        self._network.stop_soon(self._boot.loop)

    async def connect(self, address: str) -> Connection:
        """Connect to ``host:port``. Raise `NodeUnavailable` if that fails."""
        if not self._boot.is_alive:
            await trio.sleep_forever()
        return await _Attempt(self._network, self._boot, numeric_address(address)).wait()

    async def listen(self, address: str) -> Listening:
        """Listen on ``host:port``, or on any free port if the port is 0.

        Raises `WrongState` if the address is in use or belongs to another machine.

        In a crashed process, this call never returns.
        """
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
    """An attempt to connect, which consists of a SYN to the server and its reply.

    If the route is closed in either direction, or the server's backlog is full, the SYN is retried
    after 1 s and then with exponential backoff, until `CONNECT_S` has passed.
    """

    def __init__(self, network: Network, boot: Boot, address: str) -> None:
        name, port = split_address(address)
        self._network = network
        self._boot = boot
        self._address = address
        self._target_address = f"{name}:{port}"
        self._target = network.machine(name)
        self._route_out = network.route(boot.machine.name, name)
        self._route_back = network.route(name, boot.machine.name)
        self._local = boot.machine.new_address()
        self._settled = Latch()
        self._result: Connection | NodeUnavailable | None = None

    async def wait(self) -> Connection:
        """Wait for the connection. Raise `NodeUnavailable` if it is refused or times out."""
        too_late = f"no answer within {CONNECT_S:g} s"
        self._network.events.add(trio.current_time() + CONNECT_S, self._fail, too_late)
        self._send_syn(SYN_RETRY_S)
        try:
            await self._settled.wait()
        finally:
            self._settled.set()  # After a cancellation, this makes later replies have no effect.
        # The call of a crashed process never returns.
        if not self._boot.is_alive or self._result is None:
            await trio.sleep_forever()
        if isinstance(self._result, NodeUnavailable):
            raise self._result
        return self._result

    @property
    def _is_pending(self) -> bool:
        return self._boot.is_alive and not self._settled.is_set

    def _send_syn(self, pause_s: float) -> None:
        """Send a SYN, and schedule the next one for ``pause_s`` later."""
        if self._is_pending:
            self._send(self._route_out, self._reach_target)
            self._network.events.add(trio.current_time() + pause_s, self._send_syn, 2 * pause_s)

    def _send(self, route: NetworkPath, on_arrival: Callable[[], None]) -> None:
        """Call ``on_arrival`` after a segment's travel time, if the route is open at that time."""

        def arrive(_: None) -> None:
            if route.is_open and self._is_pending:
                on_arrival()

        self._network.events.add(route.arrival(), arrive, None)

    def _reach_target(self) -> None:
        """Answer a SYN that has reached the server: refuse it, or establish the connection.

        If the backlog is full, the SYN gets no answer, and the client retries.
        """
        boot = self._target.boot
        listening = None if boot is None else boot.listenings.get(self._target_address)
        if boot is None or listening is None:
            self._send(self._route_back, partial(self._fail, _text(ECONNREFUSED)))
        elif not listening.is_full:
            # The server may have restarted by the time the reply arrives, so pass its current
            # process.
            self._send(self._route_back, partial(self._establish, boot, listening))

    def _establish(self, boot: Boot, listening: SimulatedListening) -> None:
        """Create both ends of the connection, once the server's reply has arrived."""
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
            self._result = connection_error(reason)
            self._settled.set()


def _text(number: int) -> str:
    """Return the message for an errno, as `dynamo_py.net.tcp.real_environment` words it."""
    return os.strerror(number).lower()
