"""Keeps one outgoing link open to each address, and tests links that fall silent.

`OutgoingLinks` holds the logic that nodes and clients share, as coroutines that work in any event
loop. `dynamo_py.net.links.links` runs them in trio, and `dynamo_py.client.backends.asyncio_links`
runs them in asyncio. `dynamo_py.net.links.dialing` decides when to dial, and which endpoint (IP
address and port) of an address to try.

Each address has one task that runs `_keep_connected`. The task dials, runs the link until it is
lost, and then dials again. One more task fails the requests that have timed out.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any, Generic, Protocol, TypeVar

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.dialing import Dialer, HappyEyeballs
from dynamo_py.net.links.link import (
    SILENCE_STEP_S,
    SILENT_S,
    LinkCore,
    LinkOwner,
    OnNthReply,
    OnReply,
)
from dynamo_py.observability.unexpected_errors import refusal
from dynamo_py.runtime.environment import LookUp
from dynamo_py.wire.messages import Message

SWEEP_S = 0.02
"""Minimum pause between two checks for timeouts, so a timeout can fire this much too late. Checking
more often would cost CPU time."""
PROBE_GRACE_S = 0.2
"""How long a silent link still has to answer its probe, after a new connection to the same node has
completed its handshake."""
LINKS_MAX = 1024
"""Maximum number of addresses to keep links to."""

L = TypeVar("L", bound=LinkCore)


class Event(Protocol):
    """The interface that `trio.Event` and `asyncio.Event` share."""

    def set(self) -> None:
        """Set the event, and wake all waiting tasks."""
        ...

    def wait(self) -> Awaitable[object]:
        """Wait until the event is set."""
        ...


Cancel = Callable[[], object]
"""A function that cancels a task."""


class Destination(Dialer, Generic[L]):
    """One address, and the link to it if there is one."""

    link: L | None = None
    is_being_tested = False
    """Whether the link is being compared with a new connection, to see if it is dead."""
    changes = 0
    """A counter that rises whenever a link is established or lost, or an attempt to connect
    fails."""
    cancel: Cancel
    """Cancels the task that runs `_keep_connected` for this address."""

    def __init__(self, address: str, monotonic: Callable[[], float], random: Random) -> None:
        super().__init__(monotonic, random)
        self.address = address


class OutgoingLinks(Generic[L]):
    """All outgoing links of one node or client. A subclass provides the I/O and the tasks."""

    _event: Callable[[], Event]
    """The event class of the subclass's event loop."""

    def __init__(
        self,
        owner: LinkOwner,
        random: Random,
        look_up: LookUp,
        *,
        on_made: Callable[[str], None],
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
    ) -> None:
        """``look_up`` resolves an address to its endpoints.

        ``on_made`` is called with an address when a link to it is established. ``on_lost`` is
        called when the link is lost or an attempt to connect fails. If the attempt failed because
        the node rejected the handshake, ``on_refused`` is called as well.
        """
        self._owner = owner._replace(on_silent=self._test_all_links)
        self._monotonic = owner.monotonic
        self._random = random
        self._look_up = look_up
        self._on_made = on_made
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._destinations: dict[str, Destination[L]] = {}
        self._changed = self._event()
        """Set, and replaced by a new event, whenever the state of a destination changes."""
        self._sweep_sooner = self._event()
        """Set when a request may time out before the next scheduled sweep."""
        self._has_sent = False
        """Whether a request was sent since the last sweep."""
        self._next_sweep_s = math.inf
        """The delay that the last sweep chose for the next sweep. It ignores requests sent
        since."""

    # --- hooks for subclasses ---------------------------------------------------------------------

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> Cancel:
        """Start ``work`` as a task, and return a function that cancels the task."""
        raise NotImplementedError

    async def _wait(self, event: Event, seconds: float) -> None:
        """Wait for ``event``, for at most ``seconds``."""
        raise NotImplementedError

    async def _connect(self, address: str, endpoint: str) -> L:
        """Connect to ``endpoint``, complete the handshake and return the link.

        Raises a `DynamoError` if that fails.
        """
        raise NotImplementedError

    async def _run(self, link: L) -> None:
        """Send and receive until ``link`` is lost or closed, and then close its connection."""
        raise NotImplementedError

    # --- sending ---------------------------------------------------------------------------------

    def request(
        self,
        address: str,
        message: Message,
        *,
        wait_s: float,
        on_reply: OnReply,
        node: bytes | None = None,
    ) -> None:
        """Send a request on the link to ``address``. See `LinkCore.request`.

        If there is no open link, ``on_reply`` is called with an error before this method returns.

        If ``node`` is given, the request is sent only to the node with that id. This matters when a
        member has moved: until it announces its new address, another node may answer at the old
        address.
        """
        destination = self._destinations.get(address) or self._destination(address)
        link = destination.link
        if link is None or (node is not None and node != link.node):
            on_reply(no_connection(address, destination.reason or "another node answers there"))
            return
        self._has_sent = True
        if wait_s < self._next_sweep_s:
            self._sweep_sooner.set()
        link.request(message, wait_s=wait_s, on_reply=on_reply)

    def request_all(
        self, address: str, messages: Sequence[Message], *, wait_s: float, on_reply: OnNthReply
    ) -> None:
        """Send small requests to ``address`` together. See `request`."""
        link = self._destination(address).link
        if link is None:
            for index, message in enumerate(messages):
                self.request(address, message, wait_s=wait_s, on_reply=partial(on_reply, index))
            return
        self._has_sent = True
        if wait_s < self._next_sweep_s:
            self._sweep_sooner.set()
        link.request_all(messages, wait_s=wait_s, on_reply=on_reply)

    # --- addresses -------------------------------------------------------------------------------

    def keep(self, addresses: Iterable[str]) -> None:
        """Keep links to exactly these addresses: dial the new ones, and close all other links."""
        wanted = dict.fromkeys(addresses)
        for address in [each for each in self._destinations if each not in wanted]:
            self._drop(self._destinations.pop(address), "its address is no longer in use")
        for address in wanted:
            self._destination(address)

    def set_far(self, addresses: Collection[str]) -> None:
        """Mark exactly these of the kept addresses as being in other regions."""
        for address, destination in self._destinations.items():
            destination.is_far = address in addresses

    def probe(self, address: str) -> None:
        """Send a probe on the link to ``address``, so that the link is closed if it is dead."""
        if self._owner.probe is not None and self.is_connected(address):
            self.request(address, self._owner.probe, wait_s=SILENT_S, on_reply=lambda reply: None)

    def hurry(self, address: str) -> None:
        """Skip the backoff and dial ``address`` immediately, because its node appears to be up."""
        destination = self._destination(address)
        if destination.is_overdue or not (destination.is_dialing or destination.link):
            self._dial_now(destination)

    def dial_again(self, address: str) -> None:
        """Like `hurry`, but do nothing if another attempt has started recently.

        This limits the rate of attempts, so it is safe to call any number of times.
        """
        destination = self._destination(address)
        if destination.is_overdue:
            self._dial_now(destination)

    def is_connected(self, address: str) -> bool:
        """Return whether there is an open link to ``address``."""
        found = self._destinations.get(address)
        return found is not None and found.link is not None

    def is_new(self, address: str) -> bool:
        """Return whether the first attempt to connect to ``address`` is still in progress."""
        found = self._destinations.get(address)
        return found is not None and found.is_new

    def refusal(self, address: str) -> DynamoError | None:
        """Return the error with which the node at ``address`` rejected the last handshake, if
        any."""
        found = self._destinations.get(address)
        return None if found is None else found.refusal

    async def wait_connected(self, address: str) -> None:
        """Wait for an open link. Raises `NodeUnavailable` if the next attempt to connect fails."""
        destination = self._destination(address)
        before = destination.changes
        while not (destination.link or destination.changes > before or destination.is_given_up):
            await self._changed.wait()
        if (reason := destination.reason) is not None:
            raise NodeUnavailable(reason, reasons={address: reason}, outcome="not_applied")

    async def wait_first(self, addresses: Iterable[str]) -> dict[str, str]:
        """Wait until there is a link to any of ``addresses``, and return an empty dict.

        If all attempts fail, return the reason for each address instead.
        """
        found = [self._destination(address) for address in addresses]
        while not any(each.link for each in found):
            if not any(each.is_new for each in found):
                return {each.address: str(each.reason) for each in found}
            await self._changed.wait()
        return {}

    def _destination(self, address: str) -> Destination[L]:
        """Return the destination for ``address``, and start to dial it if it is new.

        If the address is empty or there are too many links, return a destination that is never
        dialed.
        """
        found = self._destinations.get(address)
        if found is None:
            found = Destination(address, self._monotonic, self._random)
            if not address:  # A member has moved, and has not announced its new address yet.
                found.give_up("its address is not known yet")
            elif len(self._destinations) >= LINKS_MAX:
                found.give_up(f"more than {LINKS_MAX} links")
            else:
                self._destinations[address] = found
                found.cancel = self._start(partial(self._keep_connected, found))
        return found

    def _dial_now(self, destination: Destination[L]) -> None:
        if not destination.is_given_up:
            destination.cancel()
            destination.start_attempt()
            destination.cancel = self._start(partial(self._keep_connected, destination))

    def _drop(self, destination: Destination[L], reason: str) -> None:
        destination.cancel()
        if destination.link is not None:
            # Close immediately: the node may have been removed, so its late replies must not count.
            destination.link.close(NodeUnavailable(reason))
            destination.link = None
        destination.give_up(reason)
        self._notify_change(destination)

    # --- connecting ------------------------------------------------------------------------------

    async def _keep_connected(self, destination: Destination[L]) -> None:
        address = destination.address
        while True:
            if not destination.is_dialing:
                await self._wait(self._event(), destination.pause_s)
                destination.start_attempt()
            try:
                link, endpoint = await self._dial(destination, self._connect)
            except DynamoError as error:
                destination.failed(error)
                if not destination.is_new:
                    self._notify_change(destination)
                self._on_lost(address)
                if destination.refusal is not None:
                    self._on_refused(address, error)
                continue
            destination.link = link
            destination.made(endpoint)
            self._notify_change(destination)
            self._on_made(address)
            for other in self._destinations.values():
                if other.is_overdue:  # The same outage may have affected it, and has now ended.
                    self._dial_now(other)
            try:
                await self._run(link)
            finally:
                if destination.link is link:
                    destination.link = None
                    destination.lost(link.lost.message if link.lost else "closed")
                    self._notify_change(destination)
            self._on_lost(address)

    def _notify_change(self, destination: Destination[L]) -> None:
        destination.changes += 1
        self._changed.set()
        self._changed = self._event()

    async def _dial(
        self, destination: Destination[L], connect: Callable[[str, str], Awaitable[L]]
    ) -> tuple[L, str]:
        """Dial the destination, and return the link and endpoint of the first successful handshake.

        Raises a `DynamoError` if all endpoints fail.
        """
        endpoints = destination.found(await self._look_up(destination.address))
        attempt = HappyEyeballs(endpoints, self._monotonic)
        changed, is_over = self._event(), False
        made: list[tuple[L, str]] = []

        async def dial(endpoint: str) -> None:
            nonlocal is_over
            try:
                link = await connect(destination.address, endpoint)
            except DynamoError as error:
                attempt.failed(error)
            except Exception as error:
                attempt.failed(refusal())
                self._owner.on_unexpected(error)
            else:
                if is_over:
                    self._discard(link)
                else:
                    is_over = True
                    made.append((link, endpoint))
            finally:
                changed.set()

        dialing: list[Cancel] = []
        try:
            while not made:
                while (endpoint := attempt.next()) is not None:
                    dialing.append(self._start(partial(dial, endpoint)))
                await self._wait(changed, attempt.wait_s)
                changed = self._event()
            return made.pop()
        finally:
            is_over = True
            for cancel in dialing:
                cancel()
            for link, _ in made:  # This task was cancelled just as the link was established.
                self._discard(link)

    def _discard(self, link: L) -> None:
        link.close(NodeUnavailable("another connection is used"))
        self._start(partial(self._run, link))

    # --- silence ---------------------------------------------------------------------------------

    def _test_all_links(self, silent: L) -> None:
        """Test every link when one falls silent, because the cause (such as a firewall) may affect
        all.

        Otherwise a client would try one dead link after another until its request timed out.
        A silent link to another region says nothing about the links within this region.
        """
        far = [each for each in self._destinations.values() if each.is_far]
        is_far = any(each.link is silent for each in far)
        for destination in far if is_far else self._destinations.values():
            if destination.link is not None and not destination.is_being_tested:
                destination.is_being_tested = True
                self._start(partial(self._test, destination, destination.link))

    async def _test(self, destination: Destination[L], link: L) -> None:
        """Close ``link`` if its node answers on a new connection, but not on ``link`` itself."""
        received = link.received
        link.probe()
        try:
            self._discard((await self._dial(destination, self._connect))[0])
            unacknowledged_bytes = link.connection.unacknowledged_bytes()
            await self._wait(self._event(), PROBE_GRACE_S)
            if link.is_silent_since(received, unacknowledged_bytes):
                link.close(NodeUnavailable(f"{destination.address} answers new connections only"))
        except DynamoError:
            pass  # The node is unreachable, so a new link would not help.
        finally:
            destination.is_being_tested = False

    async def _sweep(self) -> None:
        """Fail requests as they time out. Sleep while none can, so that an idle node uses no
        CPU."""
        while True:
            self._sweep_sooner = self._event()
            # A callback may send a request on a link that is already swept. That must set the
            # event.
            self._next_sweep_s = math.inf
            due_s, has_sent, self._has_sent = self._sweep_once(), self._has_sent, False
            # If requests were sent recently, schedule another sweep even if none is pending.
            # Otherwise requests that are sent one after another would each wake this task.
            self._next_sweep_s = min(due_s, SILENCE_STEP_S) if has_sent else due_s
            await self._wait(self._sweep_sooner, self._next_sweep_s)
            await self._wait(self._event(), SWEEP_S)

    def _sweep_once(self) -> float:
        """Fail the requests that have timed out, and return the seconds until the next sweep is
        due."""
        now = self._monotonic()
        links = [each.link for each in self._destinations.values() if each.link is not None]
        times = [at for link in links if (at := link.sweep(now)) is not None]
        return max(0.0, min(times) - now) if times else math.inf

    def _check(self) -> None:
        for address, destination in self._destinations.items():
            assert address == destination.address
            assert (destination.link is None) == (destination.reason is not None)
            if destination.link is not None:
                destination.link._check()


def no_connection(address: str, reason: str) -> NodeUnavailable:
    """Return the error for a request to an address that has no open link."""
    text = f"no connection to {address}: {reason}"
    return NodeUnavailable(text, reasons={address: reason}, outcome="not_applied")
