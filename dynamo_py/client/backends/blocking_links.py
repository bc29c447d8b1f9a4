"""Links on blocking sockets: a pool of them, out of which each call takes its own."""

from __future__ import annotations

import math
import select
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import partial
from random import Random

from dynamo_py.client.backends.blocking_sockets import (
    RECEIVE_S,
    Connect,
    LookUp,
    Socket,
    shake_hands,
    shut_down,
)
from dynamo_py.client.backends.in_threads import first_result, in_background
from dynamo_py.client.backends.waits import Wait
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.dialing import Dialer
from dynamo_py.net.links.handshake import Handshake, Incoming, no_handshake
from dynamo_py.net.links.link import SILENCE_STEP_S, LinkCore, LinkOwner, OnReply
from dynamo_py.net.links.outgoing_links import PROBED_S, no_connection
from dynamo_py.net.tcp.sockets import CONNECT_S, LOOK_UP_S, Endpoint
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.messages import Message

IDLE_MAX = 64
"""How many connections to one node are kept while no call uses them."""
UNCHECKED_S = 0.1
"""A connection that was unused for longer may have been closed by the node: that is checked."""


class _Link(LinkCore):
    """A link on a socket, used by one thread at a time."""

    connection: Socket

    def __init__(self, connection: Socket, incoming: Incoming, owner: LinkOwner) -> None:
        super().__init__(connection, incoming, owner)
        self.has_timed_out = False
        """Whether a request on it was not answered in time."""
        self.unused_since_s = 0.0

    @property
    def answers(self) -> bool:
        """Whether it is not lost, and each request on it was answered in time so far."""
        return self._lost is None and not self.has_timed_out

    @property
    def is_reusable(self) -> bool:
        """Whether another call may use it: it owes no answer."""
        return self._lost is None and not (self._pending or self.has_timed_out)

    def flush(self) -> bool:
        """Send what is queued, as far as the socket takes it; returns whether an answer is due."""
        if self._outbound and not self.is_blocked:
            self._flush()
        return bool(self._pending)

    def serve(self, events: int) -> None:
        """Go on sending and receiving after ``events`` of the socket."""
        if events & select.POLLOUT:
            self.write_more()
        if events & ~select.POLLOUT:
            self.read()

    def read(self) -> bool:
        """Handle what has arrived, or arrives within `RECEIVE_S`; returns as `flush` does."""
        try:
            data = self.connection.receive()
            if data is not None:
                self.receive(data)
        except DynamoError as error:
            self.close_after(error)
        return bool(self._pending)

    def sweep(self, now: float) -> float | None:
        """As `LinkCore.sweep`; notes whether a request has timed out."""
        before = len(self._pending)
        next_s = super().sweep(now)
        self.has_timed_out |= len(self._pending) < before
        return next_s


class Call:
    """One call of a thread: the links that it has to itself, and its waiting."""

    def __init__(self, pool: Pool, *, is_simple: bool) -> None:
        """Begin the call. `end` must follow."""
        self.pool = pool
        self.links: dict[str, _Link] = {}
        """Taken out of the pool, by address."""
        self.sweep_at = math.inf
        """When a request may have to be ended, or a link be judged silent. 0: find out when."""
        self.is_simple = is_simple
        """Whether it always waits for all that it has asked."""
        self._outer = current_call.set(self)

    def end(self) -> None:
        """Give back the links."""
        current_call.reset(self._outer)
        for address, link in self.links.items():
            self.pool.give_back(address, link)

    def release_links(self) -> None:
        """Give back the idle links early. A later request takes new ones."""
        for address in [address for address, link in self.links.items() if link.is_reusable]:
            self.pool.give_back(address, self.links.pop(address))

    def move_to(self, pool: Pool) -> None:
        """Go on in a process that was forked during the call, which has a pool of its own."""
        links, self.links, self.pool = self.links, {}, pool
        for link in links.values():
            link.close(NodeUnavailable("this process was forked"))

    def receive(self) -> None:
        """Receive the replies to all that was asked, if they come within `RECEIVE_S`."""
        if self.sweep_at == math.inf:
            for link in self.links.values():
                if link.flush() and (link.is_blocked or link.read()):
                    self.sweep_at = 0.0

    def wait(self, wait: Wait) -> None:
        """Block until ``wait`` is over."""
        while True:
            self._step(wait)
            if wait.is_over():
                return

    def _step(self, wait: Wait) -> None:
        """Send what is queued, and block until something has happened."""
        waiting = [link for link in self.links.values() if link.flush()]
        now = self.pool.monotonic()
        if now >= self.sweep_at:
            times = [at for link in waiting if (at := link.sweep(now)) is not None]
            self.sweep_at = min(times, default=math.inf)
            return
        wait_s = max(0.0, min(wait.until(), self.sweep_at) - now)
        if len(waiting) == 1 and not waiting[0].is_blocked:
            if wait_s >= RECEIVE_S or waiting[0].connection.wait(wait_s):
                waiting[0].read()
        elif waiting:
            _serve_any(waiting, wait_s)
        else:
            self.pool.closing.wait(wait_s)


def _serve_any(links: list[_Link], wait_s: float) -> None:
    """Wait until one of the links can go on, and serve all that can."""
    by_file = {link.connection.socket.fileno(): link for link in links}
    poller = select.poll()
    for file, link in by_file.items():
        poller.register(file, select.POLLIN | (select.POLLOUT if link.is_blocked else 0))
    for file, events in poller.poll(wait_s * 1000):
        by_file[file].serve(events)


current_call: ContextVar[Call] = ContextVar("current_call")
"""The call that this thread is in, or this greenlet: `threading.local` could not tell those apart
where gevent has patched it too late."""


class _Destination(Dialer):
    """One node's address, and the links to it that no call uses.

    While it has a `reason` no call connects by itself, which might take seconds: a thread does, and
    calls turn to other nodes.
    """

    def __init__(self, monotonic: Callable[[], float], random: Random) -> None:
        super().__init__(monotonic, random)
        self.idle: list[_Link] = []


class Pool:
    """The links of one client. Any thread may call it."""

    def __init__(
        self,
        environment: ClockAndRandom,
        connect: Connect,
        handshake: Callable[[str], Handshake],
        *,
        look_up: LookUp,
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
        on_stale_ring: Callable[[], None],
    ) -> None:
        """``look_up`` finds the places of an address, ``connect`` makes a socket to one of them.

        ``handshake`` makes the one with the node there. The others are as in
        `dynamo_py.net.links.outgoing_links.OutgoingLinks`.
        """
        self.monotonic = environment.clock.monotonic
        self.closing = threading.Event()
        self._random = environment.random
        self._look_up = look_up
        self._connect = connect
        self._handshake = handshake
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._owner = LinkOwner(
            self.monotonic, probe=GetRing(), on_silent=self._doubt, on_stale_ring=on_stale_ring
        )
        self._destinations: dict[str, _Destination] = {}
        self._sockets: set[socket.socket] = set()
        """Of all links, and of those that are being made."""

    def request(self, address: str, message: Message, *, wait_s: float, on_reply: OnReply) -> None:
        """As `Links.request`, on a link that this thread's call has to itself."""
        call = current_call.get()
        if call.pool is not self:
            call.move_to(self)
        link = call.links.get(address)
        if link is None or link.lost is not None:
            if link is not None:
                self.give_back(address, call.links.pop(address))
            try:
                link = call.links[address] = self._take(address, wait_s, call.links)
            except NodeUnavailable as error:
                on_reply(error)
                return
        if not call.is_simple or wait_s <= RECEIVE_S:
            call.sweep_at = min(call.sweep_at, self.monotonic() + min(wait_s, SILENCE_STEP_S))
        link.request(message, wait_s=wait_s, on_reply=on_reply)

    def keep(self, addresses: Iterable[str]) -> None:
        """Close the unused links to all other addresses."""
        wanted = set(addresses)
        for address in [each for each in list(self._destinations) if each not in wanted]:
            self._drop_idle(self._destinations.pop(address))

    def is_new(self, address: str) -> bool:
        """Whether a thread connects to ``address``, and nothing speaks against the node so far."""
        destination = self._destination(address)
        return destination.is_new or (destination.is_dialing and destination.reason is None)

    def close(self) -> None:
        """Close all links. What waits for an answer ends with `NodeUnavailable`."""
        self.closing.set()
        for destination in list(self._destinations.values()):
            self._drop_idle(destination)
        for connected in list(self._sockets):
            shut_down(connected)  # The thread that uses it closes it.

    def succeed(self, before: Pool) -> None:
        """Take the place of the pool that a forked process has found."""
        for connected in list(before._sockets):
            connected.close()  # Only this process's copy.
        for address, known in before._destinations.items():
            destination = self._destination(address)
            destination.is_new, destination.reason = known.is_new, known.reason

    # --- links in use and not in use ---------------------------------------------------------

    def _destination(self, address: str) -> _Destination:
        found = self._destinations.get(address)
        if found is None:
            new = _Destination(self.monotonic, self._random)
            found = self._destinations.setdefault(address, new)
        return found

    def _take(self, address: str, wait_s: float, others: Mapping[str, _Link]) -> _Link:
        """A link that nobody else uses; raises `NodeUnavailable`.

        A new one is made here only if no other node could answer meanwhile: neither on the
        ``others``, which the call has already, nor on links that no call uses.
        """
        destination = self._destinations.get(address) or self._destination(address)
        while destination.idle:
            try:
                link = destination.idle.pop()
            except IndexError:  # Another thread has taken the last one.
                break
            is_fresh = self.monotonic() - link.unused_since_s < UNCHECKED_S
            if is_fresh or not link.connection.wait(0):
                return link
            self._close(link)
        is_promising = destination.reason is None or (destination.is_new and not self._sockets)
        if is_promising and not (
            any(link.answers for link in others.values())
            or any(each.idle for each in list(self._destinations.values()))
        ):
            return self.dial(address, wait_s, ends_s=self.monotonic() + wait_s)
        if not (destination.is_dialing or destination.pause_s):
            destination.start_attempt()  # First: the thread may have ended when this goes on.
            if not in_background(partial(self._redial, address)):
                destination.is_dialing = False
        raise no_connection(address, destination.reason or "connecting")

    def give_back(self, address: str, link: _Link) -> None:
        """Keep ``link`` for another call, unless it is lost or owes an answer."""
        destination = self._destinations.get(address) or self._destination(address)
        if link.is_reusable and len(destination.idle) < IDLE_MAX and not self.closing.is_set():
            link.unused_since_s = self.monotonic()
            destination.idle.append(link)
            return
        if link.lost is not None and not self.closing.is_set():
            destination.lost(link.lost.message)
            self._drop_idle(destination)  # They have gone with it.
            self._on_lost(address)
        self._close(link)

    def _drop_idle(self, destination: _Destination) -> None:
        while destination.idle:
            with suppress(IndexError):
                self._close(destination.idle.pop())

    def _close(self, link: _Link) -> None:
        self._close_socket(link.connection.socket)
        link.close(NodeUnavailable(f"the link to {link.connection.remote} was closed"))

    def _close_socket(self, connected: socket.socket) -> None:
        self._sockets.discard(connected)
        connected.close()

    # --- connecting ----------------------------------------------------------------------------

    def connect(self, address: str) -> None:
        """Make a first link; raises `NodeUnavailable`."""
        while True:
            try:
                self.give_back(address, self.dial(address, CONNECT_S + HANDSHAKE_S))
                return
            except NodeUnavailable:
                destination = self._destination(address)
                if not destination.is_new or self.closing.is_set():
                    raise
            self.closing.wait(destination.pause_s)

    def dial(self, address: str, wait_s: float, *, ends_s: float = math.inf) -> _Link:
        """A new link; raises `NodeUnavailable`, and notes the reason for later calls.

        A name server that is slow takes no time from ``wait_s``, but all ends at ``ends_s``.
        """
        destination = self._destination(address)
        destination.start_attempt()
        try:
            look_up_s = min(LOOK_UP_S, ends_s - self.monotonic())
            found = self._look_up(address, look_up_s, self.monotonic)
            ends_s = min(self.monotonic() + wait_s, ends_s)
            place, link = self._reach(destination.found(found), ends_s)
        except DynamoError as error:
            destination.failed(error)
            if destination.refusal is not None:
                self._on_refused(address, error)
            self._on_lost(address)
            raise no_connection(address, error.message) from error
        finally:  # Also after Ctrl-C.
            destination.is_dialing = False
        destination.made(place)
        return link

    def _reach(self, places: Sequence[Endpoint], ends_s: float) -> tuple[Endpoint, _Link]:
        """A link to whichever place answers first; raises the `DynamoError` if none does."""

        def dial(place: Endpoint) -> tuple[Endpoint, _Link]:
            return place, self._dial_place(place, ends_s)

        if len(places) == 1:
            return dial(places[0])  # Without a thread.
        try:
            return first_result(
                [partial(dial, place) for place in places],
                ends_s - self.monotonic(),
                self.monotonic,
                drop=lambda late: self._close(late[1]),
            )
        except TimeoutError:
            raise no_handshake(places[0]) from None

    def _dial_place(self, place: Endpoint, ends_s: float) -> _Link:
        left_s = max(ends_s - self.monotonic(), 0.001)  # 0 would mean not to wait at all.
        connected = self._connect(place, min(left_s, CONNECT_S))
        with ExitStack() as on_failure:
            on_failure.callback(self._close_socket, connected)
            self._sockets.add(connected)
            if self.closing.is_set():
                raise NodeUnavailable("this store was closed")
            handshake = self._handshake(place)
            left_s = min(ends_s - self.monotonic(), HANDSHAKE_S)
            incoming = shake_hands(connected, handshake, left_s, self.monotonic)
            on_failure.pop_all()
        return _Link(Socket(connected, place, handshake.session), incoming, self._owner)

    def _redial(self, address: str) -> None:
        """Connect again in a thread of its own."""
        with suppress(NodeUnavailable):  # It is noted, and a later call tries again.
            self.give_back(address, self.dial(address, CONNECT_S))

    def _doubt(self, silent: _Link) -> None:
        """Close the unused links: what has silenced one, such as a firewall, may have all."""
        for destination in list(self._destinations.values()):
            self._drop_idle(destination)
        in_background(partial(self._test, silent.connection.remote, weakref.ref(silent)))

    def _test(self, address: str, silent: weakref.ref[_Link]) -> None:
        """End a link if its node answers on a new connection, but not on this one."""
        link = silent()
        if link is not None:
            received = link.received
            with suppress(NodeUnavailable):  # The node cannot be reached: no new link would help.
                self.give_back(address, self.dial(address, CONNECT_S))
                unacknowledged = link.connection.unacknowledged_bytes()
                self.closing.wait(PROBED_S)
                if link.is_silent_since(received, unacknowledged):
                    shut_down(link.connection.socket)
