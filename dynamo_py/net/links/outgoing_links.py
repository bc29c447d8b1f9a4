"""Outgoing links without an event loop: one to each address, kept, and tested when it falls silent.

`OutgoingLinks` has all that nodes and clients do alike, as coroutines. `dynamo_py.net.links.links`
lets them wait in trio, `dynamo_py.client.backends.asyncio_links` in asyncio;
`dynamo_py.net.links.dialing` says when to dial, and where.

For each address one task runs `_keep_connected`: it dials, runs the link until that is lost, and
starts again. One further task ends the requests whose time is up.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from random import Random
from typing import Any, Generic, Protocol, TypeVar

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.dialing import Dialer, HappyEyeballs
from dynamo_py.net.links.link import SILENCE_STEP_S, LinkCore, LinkOwner, OnReply
from dynamo_py.observability.unexpected_errors import refusal
from dynamo_py.runtime.environment import LookUp
from dynamo_py.wire.messages import Message

SWEEP_S = 0.02
"""How late a request may be ended whose time is up: looking more often would cost CPU."""
PROBED_S = 0.2
"""How much longer than a new connection and its handshake the answer to a probe may take."""
LINKS_MAX = 1024
"""How many addresses may have a link."""

L = TypeVar("L", bound=LinkCore)


class Event(Protocol):
    """`trio.Event` and `asyncio.Event`."""

    def set(self) -> None:
        """Wake all who wait."""
        ...

    def wait(self) -> Awaitable[object]:
        """Wait until it is set."""
        ...


Cancel = Callable[[], object]
"""Ends a task."""


class Destination(Dialer, Generic[L]):
    """One address, and the link to it if there is one."""

    link: L | None = None
    is_doubted = False
    """Whether the link is being tested."""
    changes = 0
    """How many links were made or lost, and how many attempts have failed."""
    cancel: Cancel
    """Ends the task that runs `_keep_connected`."""

    def __init__(self, address: str, monotonic: Callable[[], float], random: Random) -> None:
        super().__init__(monotonic, random)
        self.address = address


class OutgoingLinks(Generic[L]):
    """All outgoing links of one node or client. A subclass dials, reads, writes and waits."""

    _event: Callable[[], Event]
    """Makes an event."""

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
        """``look_up`` finds the places of an address.

        ``on_made`` is called with an address when there is a link to it, ``on_lost`` when that is
        lost or cannot be made, and ``on_refused`` as well if a node has refused the handshake.
        """
        self._owner = owner._replace(on_silent=self._doubt_all)
        self._monotonic = owner.monotonic
        self._random = random
        self._look_up = look_up
        self._on_made = on_made
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._destinations: dict[str, Destination[L]] = {}
        self._changed = self._event()
        """Set, and replaced, with each change of a destination."""
        self._earlier = self._event()
        """Set when a request may be due before the next sweep."""
        self._has_asked = False
        """Whether a request was sent since the last sweep."""
        self._next_sweep_s = math.inf
        """In how many seconds the last sweep expected the next due request, without later ones."""

    # --- what a subclass does --------------------------------------------------------------------

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> Cancel:
        """Run ``work`` as a task."""
        raise NotImplementedError

    async def _wait(self, event: Event, seconds: float) -> None:
        """Wait for ``event``, but no longer than this."""
        raise NotImplementedError

    async def _connect(self, address: str, place: str) -> L:
        """A link to ``place``, after its handshake; raises the `DynamoError` that it fails with."""
        raise NotImplementedError

    async def _run(self, link: L) -> None:
        """Send and receive until the link is lost or closed. Then its connection is closed, too."""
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
        """As `LinkCore.request`. Without a live link ``on_reply`` is called before this returns.

        ``node`` is the id of the only node that may get the request: until a member has said that
        it has moved, another one may answer at its address.
        """
        destination = self._destinations.get(address) or self._destination(address)
        link = destination.link
        if link is None or (node is not None and node != link.node):
            on_reply(no_connection(address, destination.reason or "another node answers there"))
            return
        self._has_asked = True
        if wait_s < self._next_sweep_s:
            self._earlier.set()
        link.request(message, wait_s=wait_s, on_reply=on_reply)

    # --- addresses -------------------------------------------------------------------------------

    def keep(self, addresses: Iterable[str]) -> None:
        """Hold links to these addresses alone: dial new ones, close the links to all others."""
        wanted = dict.fromkeys(addresses)
        for address in [each for each in self._destinations if each not in wanted]:
            self._drop(self._destinations.pop(address), "its address is no longer in use")
        for address in wanted:
            self._destination(address)

    def hurry(self, address: str) -> None:
        """Dial now, without waiting for the end of the pause, since the node seems to be up."""
        destination = self._destination(address)
        if destination.is_overdue or not (destination.is_dialing or destination.link):
            self._dial_now(destination)

    def dial_again(self, address: str) -> None:
        """As `hurry`, but not soon after another attempt. For what may be repeated without end."""
        destination = self._destination(address)
        if destination.is_overdue:
            self._dial_now(destination)

    def is_connected(self, address: str) -> bool:
        """Whether there is a live link."""
        found = self._destinations.get(address)
        return found is not None and found.link is not None

    def is_new(self, address: str) -> bool:
        """Whether the first attempt to connect to ``address`` is still going on."""
        found = self._destinations.get(address)
        return found is not None and found.is_new

    def refusal(self, address: str) -> DynamoError | None:
        """The error with which the node at ``address`` refused the last handshake, if it did."""
        found = self._destinations.get(address)
        return None if found is None else found.refusal

    async def wait_connected(self, address: str) -> None:
        """Wait for a live link. Raises `NodeUnavailable` if the next attempt to connect fails."""
        destination = self._destination(address)
        before = destination.changes
        while not (destination.link or destination.changes > before or destination.is_given_up):
            await self._changed.wait()
        if (reason := destination.reason) is not None:
            raise NodeUnavailable(reason, reasons={address: reason}, outcome="not_applied")

    async def wait_first(self, addresses: Iterable[str]) -> dict[str, str]:
        """Wait for a link to one of ``addresses``; returns why not if all have failed."""
        found = [self._destination(address) for address in addresses]
        while not any(each.link for each in found):
            if not any(each.is_new for each in found):
                return {each.address: str(each.reason) for each in found}
            await self._changed.wait()
        return {}

    def _destination(self, address: str) -> Destination[L]:
        """The destination at ``address``; one that is never dialed if that is not possible."""
        found = self._destinations.get(address)
        if found is None:
            found = Destination(address, self._monotonic, self._random)
            if not address:  # Of a member that has moved, and has not said where it is.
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
            # At once: the node may have been removed, and no late reply of it may count.
            destination.link.close(NodeUnavailable(reason))
            destination.link = None
        destination.give_up(reason)
        self._note_change(destination)

    # --- connecting ------------------------------------------------------------------------------

    async def _keep_connected(self, destination: Destination[L]) -> None:
        address = destination.address
        while True:
            if not destination.is_dialing:
                await self._wait(self._event(), destination.pause_s)
                destination.start_attempt()
            try:
                link, place = await self._dial(destination)
            except DynamoError as error:
                destination.failed(error)
                if not destination.is_new:
                    self._note_change(destination)
                self._on_lost(address)
                if destination.refusal is not None:
                    self._on_refused(address, error)
                continue
            destination.link = link
            destination.made(place)
            self._note_change(destination)
            self._on_made(address)
            for other in self._destinations.values():
                if other.is_overdue:  # What has kept this one away may have kept it, and has ended.
                    self._dial_now(other)
            try:
                await self._run(link)
            finally:
                if destination.link is link:
                    destination.link = None
                    destination.lost(link.lost.message if link.lost else "closed")
                    self._note_change(destination)
            self._on_lost(address)

    def _note_change(self, destination: Destination[L]) -> None:
        destination.changes += 1
        self._changed.set()
        self._changed = self._event()

    async def _dial(self, destination: Destination[L]) -> tuple[L, str]:
        """A link to the place that has answered first; raises the `DynamoError` if none does."""
        places = destination.found(await self._look_up(destination.address))
        attempt = HappyEyeballs(places, self._monotonic)
        changed, is_over = self._event(), False
        made: list[tuple[L, str]] = []

        async def dial(place: str) -> None:
            nonlocal is_over
            try:
                link = await self._connect(destination.address, place)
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
                    made.append((link, place))
            finally:
                changed.set()

        dialing: list[Cancel] = []
        try:
            while not made:
                while (place := attempt.next()) is not None:
                    dialing.append(self._start(partial(dial, place)))
                await self._wait(changed, attempt.wait_s)
                changed = self._event()
            return made.pop()
        finally:
            is_over = True
            for cancel in dialing:
                cancel()
            for link, _ in made:  # This task was cancelled at the same moment.
                self._discard(link)

    def _discard(self, link: L) -> None:
        link.close(NodeUnavailable("another connection is used"))
        self._start(partial(self._run, link))

    # --- silence ---------------------------------------------------------------------------------

    def _doubt_all(self, silent: L) -> None:
        """Test every link: what has silenced one, such as a firewall, may have silenced all.

        Else a client would try one dead link after the other, until its time is up.
        """
        for destination in self._destinations.values():
            if destination.link is not None and not destination.is_doubted:
                destination.is_doubted = True
                self._start(partial(self._test, destination, destination.link))

    async def _test(self, destination: Destination[L], link: L) -> None:
        """Close ``link`` if its node answers on a new connection, but not on this one."""
        received = link.received
        link.probe()
        try:
            self._discard((await self._dial(destination))[0])
            unacknowledged_bytes = link.connection.unacknowledged_bytes()
            await self._wait(self._event(), PROBED_S)
            if link.is_silent_since(received, unacknowledged_bytes):
                link.close(NodeUnavailable(f"{destination.address} answers new connections only"))
        except DynamoError:
            pass  # The node cannot be reached: no new link would help.
        finally:
            destination.is_doubted = False

    async def _sweep(self) -> None:
        """End the requests whose time is up. Sleeps while none can be, so an idle node is idle."""
        while True:
            self._earlier = self._event()
            # A callback may send a request on a link that was swept already: it must set the event.
            self._next_sweep_s = math.inf
            due_s, has_asked, self._has_asked = self._sweep_once(), self._has_asked, False
            # Where requests come one after the other, each would else wake this task.
            self._next_sweep_s = min(due_s, SILENCE_STEP_S) if has_asked else due_s
            await self._wait(self._earlier, self._next_sweep_s)
            await self._wait(self._event(), SWEEP_S)

    def _sweep_once(self) -> float:
        """End them now; returns in how many seconds the next one will be due."""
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
    """The error for a request to an address to which there is no link."""
    text = f"no connection to {address}: {reason}"
    return NodeUnavailable(text, reasons={address: reason}, outcome="not_applied")
