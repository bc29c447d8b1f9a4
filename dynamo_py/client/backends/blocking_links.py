"""The connection pool of the synchronous client.

Each call borrows links for its exclusive use. Small gets and puts are an exception:
concurrent threads send them on one borrowed link (`dynamo_py.client.backends.shared_links`).

In a large cluster, links that stay idle are closed. Calls do that as they end. A thread does it too
if the pool has many links, so a program that connects and then forks has no such thread yet.

A *link* is a connection that has completed its handshake, and to *dial* is to open one. A *large
cluster* has so many nodes that the client opens links only on demand. `Pool._limits` is set only in
such a cluster.
"""

from __future__ import annotations

import math
import os
import select
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar, Token, copy_context
from functools import partial
from random import Random

from dynamo_py.client.backends.blocking_sockets import (
    RECEIVE_S,
    BlockingLink,
    Connect,
    LookUp,
    Socket,
    shake_hands,
    shut_down,
)
from dynamo_py.client.backends.in_threads import InterruptibleEvent, first_result, in_background
from dynamo_py.client.backends.shared_links import SharedLink
from dynamo_py.client.backends.waits import Wait
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded
from dynamo_py.net.links.dialing import Dialer
from dynamo_py.net.links.handshake import Handshake, no_handshake
from dynamo_py.net.links.link import SILENCE_STEP_S, LinkOwner, OnNthReply, OnReply
from dynamo_py.net.links.on_demand import (
    CLIENT_MESH_NODES_MAX,
    IDLE_CHECK_S,
    IDLE_S_MAX,
    TEST_INTERVAL_S,
    DemandLimits,
)
from dynamo_py.net.links.outgoing_links import GRACE_HANDSHAKES, PROBE_GRACE_S, no_connection
from dynamo_py.net.tcp.sockets import CONNECT_S, LOOK_UP_S, Endpoint
from dynamo_py.runtime.environment import ClockAndRandom
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import Fetched, Get, Put
from dynamo_py.wire.handshake import HANDSHAKE_S
from dynamo_py.wire.messages import Message

IDLE_MAX = 64
"""Maximum number of idle connections that are kept to one node."""
UNCHECKED_S = 0.1
"""A connection that has been idle for longer than this is checked before reuse, because the node
may have closed it."""
SHARED_VALUE_BYTES_MAX = 16 * 1024
"""Maximum size of a value that is put on a shared link. Larger values delay other threads."""
CONGESTED_S = 10.0
"""How long no links are shared after a shared link was congested."""
UNSHARED_S = 1.0
"""Time for which sharing is suspended after a reply with a large value."""


class Call:
    """The state of one blocking call: the links that it has borrowed, and its loop for waiting."""

    def __init__(self, pool: Pool, *, is_simple: bool) -> None:
        """Start the call. The caller must call `end` afterwards."""
        self.pool = pool
        self.links: dict[str, BlockingLink] = {}
        """The links borrowed from the pool, by address."""
        self.sweep_at = math.inf
        """The next time to check for timed-out requests and unresponsive links. 0 means that this
        time has to be computed again."""
        self.is_simple = is_simple
        """Whether the call always waits for all of its outstanding replies together."""
        self._outer = current_call.set(self)

    def may_share(self, message: Message) -> bool:
        """Return whether ``message`` may be sent on a shared link, and its reply awaited there.

        A thread on a shared link blocks until its one reply arrives. That suits only a *simple*
        call, which has nothing else to wait for meanwhile.
        """
        is_small_put = type(message) is Put and len(message.value or b"") <= SHARED_VALUE_BYTES_MAX
        if type(message) is not Get and not is_small_put:
            return False
        return (
            self.is_simple
            # This call must not run inside another call. A finalizer can start one while its thread
            # holds the lock of a shared link.
            and self._outer.old_value is Token.MISSING
            # Signal handlers run in the main thread, and would disturb the other threads' calls.
            and threading.get_ident() != threading.main_thread().ident
        )

    def end(self) -> None:
        """Return all borrowed links to the pool."""
        _variables = copy_context()  # See `__init__`.
        current_call.reset(self._outer)
        for address, link in self.links.items():
            self.pool.give_back(address, link)

    def release_links(self) -> None:
        """Return the idle links to the pool before the call ends. Later requests borrow new
        links."""
        for address in [address for address, link in self.links.items() if link.is_reusable]:
            self.pool.give_back(address, self.links.pop(address))

    def move_to(self, pool: Pool) -> None:
        """Switch to the child's ``pool``, after the process has forked during this call."""
        links, self.links, self.pool = self.links, {}, pool
        for link in links.values():
            link.close(NodeUnavailable("this process was forked"))

    def sweep_within(self, wait_s: float) -> None:
        """Check the links in time for a request that is sent now with the timeout ``wait_s``."""
        self.sweep_at = min(self.sweep_at, self.pool.monotonic() + min(wait_s, SILENCE_STEP_S))

    def receive(self) -> None:
        """Receive the replies to all outstanding requests, if they arrive within `RECEIVE_S`."""
        if self.sweep_at != math.inf:
            return  # A timeout has to be watched, which only `wait` does.
        for link in self.links.values():
            # `flush` and `read` both return whether the link still waits for a reply.
            if not link.flush():
                continue
            # A blocked link has not sent its whole request yet, so no reply can be read.
            is_unanswered = link.is_blocked or link.read()
            if is_unanswered:
                self.sweep_at = 0.0  # Make `wait` check the timeouts, starting now.

    def wait(self, wait: Wait) -> None:
        """Block until ``wait`` is over."""
        while True:
            self._step(wait)
            if wait.is_over():
                return

    def _step(self, wait: Wait) -> None:
        """Send queued data, and block until a socket is ready or a timer is due."""
        # `flush` returns whether the link still waits for a reply.
        waiting = [link for link in self.links.values() if link.flush()]
        now = self.pool.monotonic()
        if now >= self.sweep_at:
            # A sweep fails the link's overdue requests, and returns when to sweep again.
            times = [at for link in waiting if (at := link.sweep(now)) is not None]
            self.sweep_at = min(times, default=math.inf)
            return
        wait_s = max(0.0, min(wait.until(), self.sweep_at) - now)
        # A single link with nothing left to send can simply be read, which saves a system call.
        if len(waiting) == 1 and not waiting[0].is_blocked:
            # `read` itself blocks for up to `RECEIVE_S`, so only a shorter wait needs a poll.
            if wait_s >= RECEIVE_S or waiting[0].connection.wait(wait_s):
                waiting[0].read()
        elif waiting:
            _serve_any(waiting, wait_s)
        else:
            self.pool.closing.wait(wait_s)  # Sleep, unless the store is closed meanwhile.


def _serve_any(links: list[BlockingLink], wait_s: float) -> None:
    """Wait until at least one link can read or write, and serve all links that are ready."""
    by_file = {link.connection.socket.fileno(): link for link in links}
    poller = select.poll()
    for file, link in by_file.items():
        poller.register(file, select.POLLIN | (select.POLLOUT if link.is_blocked else 0))
    for file, events in poller.poll(wait_s * 1000):
        by_file[file].serve(events)


current_call: ContextVar[Call] = ContextVar("current_call")
"""The call that the current thread or greenlet is running. `threading.local` would not distinguish
greenlets if gevent patched it after this module was imported."""


class _Destination(Dialer):
    """The connection state of one node's address, and the idle links to it.

    While `reason` records a failure, calls do not connect themselves, because that might take
    seconds. A background thread reconnects, and calls use other nodes in the meantime.
    """

    def __init__(self, monotonic: Callable[[], float], random: Random) -> None:
        super().__init__(monotonic, random)
        self.idle: list[BlockingLink] = []
        self.shared: SharedLink | None = None
        """The link that was most recently shared. It may take no more requests."""
        self.dialing_since_s = -math.inf
        self.unclaimed_dial: threading.Thread | None = None
        """The thread that `Pool.open` has started, until a call waits for its link."""


class Pool:
    """The connection pool of one synchronous client. Thread-safe."""

    def __init__(
        self,
        environment: ClockAndRandom,
        connect: Connect,
        handshake: Callable[[str], Handshake],
        *,
        look_up: LookUp,
        on_lost: Callable[[str], None],
        on_idle_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
        on_stale_ring: Callable[[], None],
    ) -> None:
        """``look_up`` resolves an address to endpoints, and ``connect`` opens a socket to one.

        ``handshake`` creates the handshake for a node's address. For the other arguments, see
        `dynamo_py.net.links.outgoing_links.OutgoingLinks`.
        """
        self.monotonic = environment.clock.monotonic
        self.closing = InterruptibleEvent()
        self._random = environment.random
        self._look_up = look_up
        self._connect = connect
        self._handshake = handshake
        self._on_lost = on_lost
        self._on_idle_lost = on_idle_lost
        """Called if an idle link turns out to be closed, which is no failure of its node."""
        self._on_refused = on_refused
        self._owner = LinkOwner(
            self.monotonic, probe=GetRing(), on_silent=self._on_silent, on_stale_ring=on_stale_ring
        )
        self._destinations: dict[str, _Destination] = {}
        self._limits: DemandLimits | None = None
        """None unless the cluster is large."""
        self._idle_check_at = math.inf
        self._idle_closer: threading.Thread | None = None
        self._dials: set[object] = set()
        """One element for each thread that is connecting in the background."""
        self._unshared_until_s = -math.inf
        self._sockets: dict[socket.socket, os.stat_result] = {}
        """The sockets of all links, including links that are still in their handshake, each with
        the identity of its open file."""

    def request(
        self,
        address: str,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
        until_s: float = 0.0,
    ) -> None:
        """Send a request like `Links.request`, on a link that the current call has borrowed."""
        call = current_call.get()
        is_first_use = call.pool is self and address not in call.links
        link = None if is_first_use else self._borrowed(call, address)
        if link is None:
            # Prefer a link that other threads already share. Otherwise, borrow one from the pool.
            is_shared = call.may_share(message) and self.monotonic() >= self._unshared_until_s
            shared = self._destination(address).shared if is_shared else None
            if shared is not None and self._ask_shared(shared, message, wait_s, until_s, on_reply):
                return
            try:
                link = self._take(address, wait_s, call.links)
            except NodeUnavailable as error:
                on_reply(error)
                return
            # A gevent ("green") socket is never shared: gevent often interrupts calls, and each
            # interruption would close the shared link.
            if is_shared and not link.connection.is_green:
                self._share(address, link, message, wait_s, until_s, on_reply)
                return
            call.links[address] = link
        # A simple call first blocks for up to `RECEIVE_S` without checking any timeout. Other
        # calls, and shorter timeouts, need the check from the start.
        if not call.is_simple or wait_s <= RECEIVE_S:
            call.sweep_within(wait_s)
        link.request(message, wait_s=wait_s, on_reply=on_reply, until_s=until_s)

    def request_all(
        self,
        address: str,
        messages: Sequence[Message],
        *,
        wait_s: float,
        on_reply: OnNthReply,
        until_s: float = 0.0,
    ) -> None:
        """Send small requests together, on a link that the current call has borrowed."""
        call = current_call.get()
        try:
            link = self._borrowed(call, address) or self._take(address, wait_s, call.links)
        except NodeUnavailable as error:
            for index in range(len(messages)):
                on_reply(index, error)
            return
        call.links[address] = link
        call.sweep_within(wait_s)
        link.request_all(messages, wait_s=wait_s, on_reply=on_reply, until_s=until_s)

    def offer(self, message: Message, *, if_suspect: bool) -> bool:
        """Send a one-way ``message`` on an open link that no other call uses, if there is one."""
        for address, destination in list(self._destinations.items()):
            try:
                link = destination.idle.pop()
            except IndexError:
                continue
            if not link.catch_up():
                self._on_idle_lost(address)
                self._close(link)
                continue
            try:
                if link.offer(message, if_suspect=if_suspect):
                    return True
            finally:
                self.give_back(address, link)
        call = current_call.get(None)
        own = list(call.links.values()) if call is not None and call.pool is self else []
        own.sort(key=lambda each: not each.answers)
        return any(link.offer(message, if_suspect=if_suspect) for link in own)

    def _borrowed(self, call: Call, address: str) -> BlockingLink | None:
        """Return the link to ``address`` that ``call`` has borrowed, unless it is lost."""
        if call.pool is not self:
            # The process has forked during this call, so its links belong to the parent.
            call.move_to(self)
        link = call.links.get(address)
        if link is None or link.lost is None:
            return link
        self.give_back(address, call.links.pop(address))
        return None

    def _share(
        self,
        address: str,
        link: BlockingLink,
        message: Message,
        wait_s: float,
        until_s: float,
        on_reply: OnReply,
    ) -> None:
        """Send a request on a borrowed link, and let other threads use that link too."""
        shared = SharedLink(link, self.monotonic, partial(self.give_back, address, link))
        self._destination(address).shared = shared
        if not self._ask_shared(shared, message, wait_s, until_s, on_reply):
            # Another thread has been faster, and has already given the link back.
            self.request(address, message, wait_s=wait_s, on_reply=on_reply, until_s=until_s)

    def _ask_shared(
        self, shared: SharedLink, message: Message, wait_s: float, until_s: float, on_reply: OnReply
    ) -> bool:
        """Complete a request on a shared link. Return False if it takes no more requests."""
        reply = shared.ask(message, wait_s, until_s)
        if reply is None:
            return False
        # A node sends this error instead of a reply if too many large replies are queued on a link.
        is_dropped = type(reply) is Overloaded and reply.outcome == "unknown"
        is_large = type(reply) is Fetched and len(reply.record or b"") >= LARGE_VALUE_BYTES
        # Large replies would delay the other threads, so give each thread its own link for a while.
        if is_dropped or is_large:
            self._stop_sharing(UNSHARED_S)
        if shared.is_congested:
            self._stop_sharing(CONGESTED_S)
        on_reply(reply)
        return True

    def _stop_sharing(self, seconds: float) -> None:
        self._unshared_until_s = max(self._unshared_until_s, self.monotonic() + seconds)

    def keep(
        self,
        addresses: Iterable[str],
        limits: DemandLimits | None = None,
        *,
        spare: Iterable[str] = (),
    ) -> None:
        """Close the idle links to all but ``addresses`` and ``spare``, and apply ``limits``."""
        self._limits = limits
        self._idle_check_at = math.inf if limits is None else 0.0
        wanted = {*addresses, *spare}
        for address in [each for each in list(self._destinations) if each not in wanted]:
            self._drop_idle(self._destinations.pop(address))

    def open(self, address: str) -> None:
        """Connect to ``address`` in the background, unless it is linked or being dialed."""
        destination = self._destination(address)
        if not (self.is_connected(address) or destination.is_dialing or destination.pause_s):
            destination.unclaimed_dial = self._start_redial(address, destination)

    def is_connected(self, address: str) -> bool:
        """Return whether there is a link to ``address``.

        A link that another call has borrowed counts only while there is room for a second link.
        """
        destination = self._destinations.get(address)
        if destination is None:
            return False
        if destination.idle:
            return True
        call = current_call.get(None)
        is_own = call is not None and address in call.links
        # Without a ``reason`` for a failure, the node is connected, but its links are borrowed.
        return destination.reason is None and (is_own or not self.is_full())

    def connected(self) -> list[str]:
        """Return the addresses that have a link."""
        return list(filter(self.is_connected, list(self._destinations)))

    def is_full(self) -> bool:
        """Return whether a new link would exceed `DemandLimits.links_max`."""
        if (limits := self._limits) is None:
            return False
        return len(self._sockets) + len(self._dials) >= limits.links_max

    def is_new(self, address: str) -> bool:
        """Return whether a connection to ``address`` is still pending, with no failure so far."""
        destination = self._destination(address)
        # In a large cluster, most nodes are never dialed, so only a running dial counts.
        if self._limits is not None and not destination.is_dialing:
            return False
        # Pending means the very first dial, or another dial to a node that has not failed.
        return destination.is_new or (destination.is_dialing and destination.reason is None)

    def close(self) -> None:
        """Close all links. Requests that are waiting for a reply fail with `NodeUnavailable`."""
        self.closing.set()
        for destination in list(self._destinations.values()):
            self._drop_idle(destination)
        for connected in list(self._sockets):
            shut_down(connected)  # The thread that is using the socket will close it.
            # If Ctrl-C has made a call lose its link, the socket closes with its last reference.
            self._sockets.pop(connected, None)

    def take_over_from(self, before: Pool) -> None:
        """Replace the pool inherited in a fork: close its sockets, and copy its nodes' states."""
        for connected, identity in list(before._sockets.items()):
            # A child that turns into a daemon closes all file descriptors, and may since have
            # reused their numbers. Close a descriptor only if it is still this socket.
            descriptor = connected.detach()
            with suppress(OSError):
                if os.path.samestat(os.fstat(descriptor), identity):
                    os.close(descriptor)  # The parent's connection stays open.
        for address, known in before._destinations.items():
            # In a large cluster, copy only failures. `is_connected` would take any other copied
            # node for connected, although the child has no link to it.
            if before._limits is None or known.reason is not None:
                destination = self._destination(address)
                destination.is_new, destination.reason = known.is_new, known.reason

    # --- borrowing and returning links ------------------------------------------------------------

    def _destination(self, address: str) -> _Destination:
        found = self._destinations.get(address)
        if found is None:
            new = _Destination(self.monotonic, self._random)
            found = self._destinations.setdefault(address, new)
        return found

    def _take(
        self, address: str, wait_s: float, others: Mapping[str, BlockingLink]
    ) -> BlockingLink:
        """Borrow a link to ``address`` for exclusive use, or raise `NodeUnavailable`.

        If no link is idle, this method blocks to connect only if no other node could reply in the
        meantime: neither on the ``others``, which the call has already borrowed, nor on an idle
        link. Otherwise, a background thread connects. In a large cluster, the call briefly waits
        for that thread, because the other nodes of its key probably have no links either.
        """
        destination = self._destinations.get(address) or self._destination(address)
        while destination.idle:
            try:
                link = destination.idle.pop()
            except IndexError:  # Another thread has taken the last one.
                break
            is_fresh = self.monotonic() - link.unused_since_s < UNCHECKED_S
            if is_fresh or link.catch_up():
                return link
            self._on_idle_lost(address)
            self._close(link)
        return self._take_new(address, destination, wait_s, others)

    def _take_new(
        self,
        address: str,
        destination: _Destination,
        wait_s: float,
        others: Mapping[str, BlockingLink],
    ) -> BlockingLink:
        """Continue `_take` for an address that has no idle link."""
        # `reason` says why the node has no link. It is None if the last dial succeeded.
        if self._limits is not None and (destination.is_new or destination.reason is None):
            for other in others.values():
                other.flush()  # Send the call's other requests before blocking.
            return self._await_dial(address, destination, min(wait_s, self._limits.dial_s))
        # Block only for a node that is known to be up, or for the client's very first link.
        is_first_link = destination.is_new and not self._sockets
        is_worth_blocking = destination.reason is None or is_first_link
        if is_worth_blocking and not self._has_working_link(others):
            return self.dial(address, wait_s, ends_s=self.monotonic() + wait_s)
        # Dial in the background, unless a dial is running or backing off after a failure.
        if not (destination.is_dialing or destination.pause_s):
            thread = self._start_redial(address, destination)
            # No thread can be started if the process has reached a limit.
            if thread is None and not self._has_working_link(others):
                return self.dial(address, wait_s, ends_s=self.monotonic() + wait_s)
        raise no_connection(address, destination.reason or "connecting")

    def _has_working_link(self, borrowed: Mapping[str, BlockingLink]) -> bool:
        """Return whether any node could reply on a ``borrowed`` link or on an idle link."""
        if any(link.answers for link in borrowed.values()):
            return True
        return any(link.answers for _, link in self._idle_links())

    def _await_dial(self, address: str, destination: _Destination, wait_s: float) -> BlockingLink:
        """Borrow a new link if it opens within ``wait_s``. If it opens later, the pool gets it."""
        now = self.monotonic()
        # A running dial gets ``wait_s`` in total, so later calls do not each wait for a dead node.
        if destination.is_dialing:
            wait_s -= now - destination.dialing_since_s
        if wait_s > 0 and not destination.pause_s:
            # Use the dial that `open` has started, unless it has ended and left no link.
            thread, destination.unclaimed_dial = destination.unclaimed_dial, None
            if thread is None or not (thread.is_alive() or destination.idle):
                thread = self._start_redial(address, destination)
            if thread is None:  # No thread can be started.
                return self.dial(address, wait_s, ends_s=now + wait_s)
            thread.join(wait_s)
            # A successful dial has added its link to the idle links.
            with suppress(IndexError):
                return destination.idle.pop()
        raise no_connection(address, destination.reason or "connecting")

    def give_back(self, address: str, link: BlockingLink) -> None:
        """Return ``link`` to the pool. Close it unless it is reusable."""
        destination = self._destinations.get(address) or self._destination(address)
        if link.is_reusable and len(destination.idle) < IDLE_MAX and not self.closing.is_set():
            if link.is_probing:
                link.forget_probe()
            link.unused_since_s = now = self.monotonic()
            destination.idle.append(link)
            # In a large cluster, also close the links that have been idle for too long.
            if now >= self._idle_check_at:
                self._idle_check_at = now + IDLE_CHECK_S
                self._close_unused_since(now - IDLE_S_MAX)
            return
        if link.lost is not None and not self.closing.is_set():
            destination.lost(link.lost.message)
            self._drop_idle(destination)  # The idle links to this node are lost too.
            self._on_lost(address)
        self._close(link)

    def _idle_links(self) -> list[tuple[_Destination, BlockingLink]]:
        return [(at, link) for at in list(self._destinations.values()) for link in list(at.idle)]

    def _close_unused_since(self, since_s: float) -> None:
        """Close the idle links that were last used at or before the time ``since_s``."""
        for destination, link in self._idle_links():
            if link.unused_since_s <= since_s:
                with suppress(ValueError):  # Another thread has just borrowed the link.
                    destination.idle.remove(link)
                    self._close(link)
                    # The node has not failed, so treat it like a node that was never dialed.
                    if not destination.idle:
                        destination.renew()

    def _limit_links(self) -> None:
        """Make room for another link in a large cluster, and have it closed when it is idle."""
        if self.is_full() and (idle := self._idle_links()):
            # Close the least recently used idle link.
            self._close_unused_since(min(link.unused_since_s for _, link in idle))
        # Start the closing thread only with many links, because a thread makes forking risky.
        has_closer = self._idle_closer is not None and self._idle_closer.is_alive()
        if len(self._sockets) >= CLIENT_MESH_NODES_MAX and not has_closer:
            self._idle_closer = in_background(self._close_idle_links)

    def _close_idle_links(self) -> None:
        while self._sockets and self._limits is not None and not self.closing.wait(IDLE_CHECK_S):
            self._close_unused_since(self.monotonic() - IDLE_S_MAX)

    def _drop_idle(self, destination: _Destination) -> None:
        while destination.idle:
            with suppress(IndexError):
                self._close(destination.idle.pop())

    def _close(self, link: BlockingLink) -> None:
        self._close_socket(link.connection.socket)
        link.close(NodeUnavailable(f"the link to {link.connection.remote} was closed"))

    def _close_socket(self, connected: socket.socket) -> None:
        self._sockets.pop(connected, None)
        connected.close()

    # --- connecting ----------------------------------------------------------------------------

    def connect(self, address: str) -> None:
        """Open the first link to ``address``, or raise `NodeUnavailable`."""
        while True:
            try:
                self.give_back(address, self.dial(address, CONNECT_S + HANDSHAKE_S))
                return
            except NodeUnavailable:
                destination = self._destination(address)
                # An address stays new for as long as its first dial should be retried.
                if not destination.is_new or self.closing.is_set():
                    raise
            self.closing.wait(destination.pause_s)

    def dial(self, address: str, wait_s: float, *, ends_s: float = math.inf) -> BlockingLink:
        """Open a new link, or record the failure for later calls and raise `NodeUnavailable`.

        ``wait_s`` limits the time for connecting, and does not include a slow DNS lookup.
        ``ends_s`` is the deadline for both together.
        """
        destination = self._destination(address)
        try:
            destination.start_attempt()
            look_up_s = min(LOOK_UP_S, ends_s - self.monotonic())
            found = self._look_up(address, look_up_s, self.monotonic)
            ends_s = min(self.monotonic() + wait_s, ends_s)
            endpoint, link = self._reach(destination.found(found), ends_s)
        except DynamoError as error:
            destination.failed(error)
            if destination.refusal is not None:
                # The node was reached, but has rejected the handshake, for example its credential.
                self._on_refused(address, error)
            self._on_lost(address)
            raise no_connection(address, error.message) from error
        finally:  # Also after Ctrl-C.
            destination.is_dialing = False
        destination.made(endpoint)
        return link

    def _reach(self, endpoints: Sequence[Endpoint], ends_s: float) -> tuple[Endpoint, BlockingLink]:
        """Return a link to the first endpoint that replies. Raises a `DynamoError` if none does."""

        def dial(endpoint: Endpoint) -> tuple[Endpoint, BlockingLink]:
            return endpoint, self._dial_endpoint(endpoint, ends_s)

        if len(endpoints) == 1:
            return dial(endpoints[0])  # A single endpoint needs no thread.
        try:
            return first_result(
                [partial(dial, endpoint) for endpoint in endpoints],
                ends_s - self.monotonic(),
                self.monotonic,
                drop=lambda late: self._close(late[1]),
            )
        except TimeoutError:
            raise no_handshake(endpoints[0]) from None

    def _dial_endpoint(self, endpoint: Endpoint, ends_s: float) -> BlockingLink:
        """Connect to one endpoint and perform the handshake, both before the time ``ends_s``."""
        left_s = max(ends_s - self.monotonic(), 0.001)  # A timeout of 0 would mean non-blocking.
        connected = self._connect(endpoint, min(left_s, CONNECT_S))
        with ExitStack() as on_failure:
            on_failure.callback(self._close_socket, connected)
            self._sockets[connected] = os.fstat(connected.fileno())
            if self.closing.is_set():
                raise NodeUnavailable("this store was closed")
            handshake = self._handshake(endpoint)
            left_s = min(ends_s - self.monotonic(), HANDSHAKE_S)
            incoming = shake_hands(connected, handshake, left_s, self.monotonic)
            on_failure.pop_all()
        return BlockingLink(Socket(connected, endpoint, handshake.session), incoming, self._owner)

    def _start_redial(self, address: str, destination: _Destination) -> threading.Thread | None:
        """Connect in a background thread. Return it, or None if no thread can be started."""
        if self._limits is not None:
            self._limit_links()
        if not destination.is_dialing:
            destination.dialing_since_s = self.monotonic()
        thread = None
        dial = object()  # Stands for this dial in `_dials`, where it counts towards `is_full`.
        try:
            self._dials.add(dial)
            destination.start_attempt()  # Do this first, because the thread may finish immediately.
            thread = in_background(partial(self._redial, address, dial))
        finally:  # Also after Ctrl-C. Otherwise, no call would ever reconnect to this address.
            if thread is None:
                destination.is_dialing = False
                self._dials.discard(dial)
        return thread

    def _redial(self, address: str, dial: object) -> None:
        """Reconnect to ``address``. This runs in a background thread."""
        try:
            with suppress(NodeUnavailable):  # The failure is recorded, and a later call retries.
                self.give_back(address, self.dial(address, CONNECT_S))
        finally:
            self._dials.discard(dial)

    def _on_silent(self, silent: BlockingLink) -> None:
        """Test an unresponsive link in the background."""
        # A link that falls silent again has answered in between, so its node is only slow.
        if self.monotonic() < silent.tested_s + TEST_INTERVAL_S:
            return
        silent.tested_s = self.monotonic()
        in_background(partial(self._check_silent, silent.connection.remote, weakref.ref(silent)))

    def _check_silent(self, address: str, silent: weakref.ref[BlockingLink]) -> None:
        """Shut down an unresponsive link if its node replies on a new connection, but not on it."""
        # The reference is weak, so None means that the link has already been discarded.
        link = silent()
        if link is None:
            return
        received = link.received
        started_s = self.monotonic()
        # If the node is unreachable, a new link would not help.
        with suppress(NodeUnavailable):
            self.give_back(address, self.dial(address, CONNECT_S))
            # The node answers a new connection. Give the old link a last chance to show progress.
            unacknowledged = link.connection.unacknowledged_bytes()
            self.closing.wait(max(PROBE_GRACE_S, GRACE_HANDSHAKES * (self.monotonic() - started_s)))
            # If the call has ended meanwhile, no thread has read its late reply.
            if not link.connection.has_unread and link.is_silent_since(received, unacknowledged):
                # The cause, such as a firewall, has probably affected the idle links too.
                self._close_unused_since(started_s)
                shut_down(link.connection.socket)
