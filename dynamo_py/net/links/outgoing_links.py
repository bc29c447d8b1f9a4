"""Opens and closes the outgoing link to each address, and tests links that fall silent.

`OutgoingLinks` holds the logic that nodes and clients share, as coroutines that work in any event
loop. `dynamo_py.net.links.links` runs them in trio, and `dynamo_py.client.backends.asyncio_links`
runs them in asyncio. `dynamo_py.net.links.dialing` decides when to dial, and which endpoint (IP
address and port) of an address to try.

Each address has one task that runs `_keep_connected`. The task dials, runs the link until it is
lost, and then dials again. One more task fails the requests that have timed out. An address that
belongs to no member is not dialed again after a failure, until the next message for it.

In a large cluster, an address has a link and a task only while it is in use. See
`dynamo_py.net.links.on_demand`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from dynamo_py.errors import DynamoError, NodeUnavailable, Overloaded
from dynamo_py.net.links import on_demand
from dynamo_py.net.links.destination import Destination
from dynamo_py.net.links.dialing import HappyEyeballs
from dynamo_py.net.links.link import (
    SILENCE_STEP_S,
    SILENT_S,
    LinkCore,
    LinkOwner,
    OnNthReply,
    OnReply,
)
from dynamo_py.net.links.on_demand import DemandLimits, DialQueue, Queued
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import LookUp
from dynamo_py.runtime.loop.phases import LAG_S
from dynamo_py.runtime.observability.unexpected_errors import refusal
from dynamo_py.wire.messages import Message
from dynamo_py.wire.reasons.sentences import no_answer_within

SWEEP_S = 0.02
"""Minimum pause between two checks for timeouts, so a timeout can fire this much too late. Checking
more often would cost CPU time."""
PROBE_GRACE_S = 0.2
"""How long a silent link still has to answer its probe, after a new connection to the same node has
completed its handshake."""
GRACE_HANDSHAKES = 4
"""A slow node gets this multiple of that handshake's duration instead, to work off its queue."""
ANOTHER_NODE = "another node answers there"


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


class OutgoingLinks[L: LinkCore]:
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
        self._owner = owner._replace(on_silent=self._on_silent)
        self._monotonic = owner.monotonic
        self._random = random
        self._look_up = look_up
        self._on_made = on_made
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._destinations: dict[str, Destination[L]] = {}
        self._active: dict[Destination[L], Cancel] = {}
        """The destinations that are linked or being dialed, and how to cancel the task of each."""
        self._limits: DemandLimits | None = None
        """None unless links are opened on demand."""
        self._members: Collection[str] | None = None
        """The addresses of the members, or None until `keep` has named them."""
        self._spare: Collection[str] = ()
        self._far: Collection[str] = ()
        self._idle_check_at = 0.0
        self._next_test_at = -math.inf
        self._retest_at: WeakKeyDictionary[L, float] = WeakKeyDictionary()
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
        until_s: float = 0.0,
    ) -> None:
        """Send a request on the link to ``address``. See `LinkCore.request`.

        If the address is not reachable (see `is_reachable`), ``on_reply`` is called with an error
        before this method returns. Any wait for a dial counts towards ``wait_s``.

        If ``node`` is given, the request is sent only to the node with that id. This matters when a
        member has moved: until it announces its new address, another node may answer at the old
        address.
        """
        destination = self._destinations.get(address) or self._destination(address)
        link = destination.link
        if link is None:
            deadline = self._monotonic() + wait_s
            self._enqueue(destination, Queued(message, on_reply, deadline, node, until_s))
            return
        if node is not None and node != link.node:
            on_reply(no_connection(address, ANOTHER_NODE))
            return
        # Tell the sweep that a request may time out, and keep the link from being closed as idle.
        self._has_sent = destination.usage.is_used = True
        if wait_s < self._next_sweep_s:
            self._sweep_sooner.set()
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
        """Send small requests to ``address`` together. See `request`."""
        destination = self._destination(address)
        link = destination.link
        if link is None:
            for index, message in enumerate(messages):
                self.request(
                    address,
                    message,
                    wait_s=wait_s,
                    on_reply=partial(on_reply, index),
                    until_s=until_s,
                )
            return
        # Tell the sweep that a request may time out, and keep the link from being closed as idle.
        self._has_sent = destination.usage.is_used = True
        if wait_s < self._next_sweep_s:
            self._sweep_sooner.set()
        link.request_all(messages, wait_s=wait_s, on_reply=on_reply, until_s=until_s)

    def offer(self, message: Message, *, if_suspect: bool) -> bool:
        """Offer a one-way ``message`` to the open links, and return whether one has taken it."""
        links = (each.link for each in self._active if each.link is not None)
        return any(link.offer(message, if_suspect=if_suspect) for link in links)

    def _enqueue(self, destination: Destination[L], queued: Queued) -> None:
        """Make a message wait for a dial, or fail it if waiting is pointless."""
        self._open(destination)
        error: DynamoError
        # Messages wait only for a first attempt (`is_new`). After a failure, the node is likely
        # down.
        if not destination.is_new or self._monotonic() >= self._waits_until(destination):
            error = no_connection(destination.address, str(destination.reason))
        elif destination.queue and destination.queue.is_full:
            error = Overloaded(f"too many requests are waiting for {destination.address}")
        else:
            destination.queue = destination.queue or DialQueue()
            destination.queue.append(queued)
            # The sweep fails the message if the dial takes too long.
            self._sweep_sooner.set()
            return
        if queued.on_reply is not None:
            queued.on_reply(error)

    def _waits_until(self, destination: Destination[L]) -> float:
        """Return the time at which messages stop waiting for the current dial."""
        if self._limits is None:
            return -math.inf
        return destination.usage.opened_s + self._limits.dial_s

    def _send_queued(self, destination: Destination[L], link: L) -> None:
        """Send the messages that have waited for ``link``, and fail those that cannot be sent."""
        queue, destination.queue = destination.queue or (), None
        failed, now = [], self._monotonic()
        for message, on_reply, deadline, node, until_s in queue:
            if on_reply is None:  # A one-way message.
                link.tell(message)
            elif node not in (None, link.node):
                failed.append((on_reply, ANOTHER_NODE))
            elif deadline <= now:
                failed.append((on_reply, "connected too late"))
            else:
                self.request(
                    destination.address,
                    message,
                    wait_s=deadline - now,
                    on_reply=on_reply,
                    until_s=until_s,
                )
        # Callbacks run last, so that a request which they send cannot overtake a waiting message.
        for on_reply, reason in failed:
            on_reply(no_connection(destination.address, reason))

    def _fail_queued(self, destination: Destination[L], due_s: float = math.inf) -> None:
        """Fail the waiting messages whose deadline is not after ``due_s``."""
        if destination.queue:
            for on_reply in destination.queue.take_expired(due_s):
                on_reply(no_connection(destination.address, str(destination.reason)))

    # --- addresses -------------------------------------------------------------------------------

    def keep(
        self,
        addresses: Iterable[str],
        limits: DemandLimits | None = None,
        *,
        spare: Iterable[str] = (),
    ) -> None:
        """Close the links to all addresses except the members' ``addresses`` and ``spare``.

        With ``limits``, links are opened on demand from now on. Otherwise, all of them are dialed
        now, and the members stay connected. A ``spare`` address, such as a seed, may belong to a
        node that has left for good. It is retried in the background only while no member is linked.
        """
        self._members, self._spare = dict.fromkeys(addresses), dict.fromkeys(spare)
        wanted = {**self._members, **self._spare}
        if limits != self._limits:
            self._limits = limits
            # The limits decide when the sweep closes idle links and fails waiting messages.
            self._sweep_sooner.set()
        for address in [each for each in self._destinations if each not in wanted]:
            self._drop(self._destinations.pop(address), "its address is no longer in use")
        if limits is None:
            for address in wanted:
                self.open(address)

    def open(self, address: str) -> None:
        """Start to dial ``address``, unless it is linked or being dialed."""
        self._open(self._destination(address))

    def set_far(self, addresses: Collection[str]) -> None:
        """Mark exactly these addresses as being in other regions."""
        self._far = addresses
        for address, destination in self._destinations.items():
            destination.is_far = address in addresses

    def probe(self, address: str) -> None:
        """Send a probe on the link to ``address``, so that the link is closed if it is dead."""
        if self._owner.probe is not None and self.is_connected(address):
            self.request(address, self._owner.probe, wait_s=SILENT_S, on_reply=ignore)

    def hurry(self, address: str) -> None:
        """Skip the backoff and dial ``address`` immediately, because its node appears to be up.

        If links open on demand, a dial that is already running continues instead.
        """
        if self.is_reachable(address):
            return
        destination = self._destination(address)
        if destination.is_busy:  # The backoff protects that node, and is not due to an outage.
            self._open(destination)
        # Replace an attempt that seems stuck, or end the backoff between two attempts.
        elif destination.is_overdue or not (destination.is_dialing or destination.link):
            self._dial_now(destination)

    def dial_again(self, address: str) -> None:
        """Like `hurry`, but do nothing if another attempt has started recently.

        This limits the rate of attempts, so it is safe to call any number of times.
        """
        if self.is_reachable(address):
            return
        destination = self._destination(address)
        if destination.is_overdue:
            self._dial_now(destination)
        else:
            self._open(destination)

    def is_reachable(self, address: str) -> bool:
        """Return whether ``address`` has a link, or lacks one only because none was needed."""
        # Without limits, all links are kept open, so a missing link means a failure. An empty
        # address belongs to a member that has moved, and never has a link.
        if self._limits is None or not address:
            return self.is_connected(address)
        found = self._destinations.get(address)
        return found is None or not found.is_failing

    def connected(self) -> list[str]:
        """Return the addresses that have an open link."""
        return [each.address for each in self._active if each.link is not None]

    def remote_lag_s(self) -> float:
        """Return the median lag of the nodes that owe a reply, because quorums avoid a few."""
        links = (each.link for each in self._active if each.link is not None)
        lags_ms = sorted(link.remote_lag_ms for link in links if not link.is_idle)
        return lags_ms[(len(lags_ms) - 1) // 2] / 1000 if lags_ms else 0.0

    def is_busy(self, address: str) -> bool:
        """Return whether the node at ``address`` is short of CPU time, but keeps answering."""
        found = self._destinations.get(address)
        link = None if found is None else found.link
        return link is not None and link.remote_lag_ms > 1000 * LAG_S and not link.is_suspect

    def is_full(self) -> bool:
        """Return whether a new link would exceed `DemandLimits.links_max`."""
        return self._limits is not None and len(self._active) >= self._limits.links_max

    def is_connected(self, address: str) -> bool:
        """Return whether there is an open link to ``address``."""
        found = self._destinations.get(address)
        return found is not None and found.link is not None

    def is_new(self, address: str) -> bool:
        """Return whether the first attempt to connect to ``address`` is still in progress."""
        found = self._destinations.get(address)
        return found is not None and found.is_new and found in self._active

    def refusal(self, address: str) -> DynamoError | None:
        """Return the error with which the node at ``address`` rejected the last handshake, if
        any."""
        found = self._destinations.get(address)
        return None if found is None else found.refusal

    async def wait_connected(self, address: str) -> None:
        """Wait for an open link. Raises `NodeUnavailable` if the next attempt to connect fails."""
        destination = self._destination(address)
        self._open(destination)
        before = destination.changes
        # `changes` rises when a link is established or an attempt fails.
        while not (destination.link or destination.changes > before or destination.is_given_up):
            await self._changed.wait()
        if (reason := destination.reason) is not None:
            raise NodeUnavailable(reason, reasons={address: reason}, outcome="not_applied")

    async def wait_first(self, addresses: Iterable[str], wait_s: float) -> dict[str, str]:
        """Wait until there is a link to any of ``addresses``, and return an empty dict.

        If all attempts fail or ``wait_s`` passes, return the reason for each address instead.
        """
        ends_s = self._monotonic() + wait_s
        found = [self._destination(address) for address in addresses]
        for destination in found:
            self._open(destination)
        while not any(each.link for each in found):
            # `is_new` is True until the first attempt to connect has ended.
            if not any(each.is_new for each in found):
                return {each.address: str(each.reason) for each in found}
            if (left_s := ends_s - self._monotonic()) <= 0:
                return {each.address: no_answer_within(wait_s) for each in found}
            await self._wait(self._changed, left_s)
        return {}

    def _destination(self, address: str) -> Destination[L]:
        """Return the destination for ``address``. Dial a new one, unless links open on demand.

        If the address is empty, return a destination that is never dialed.
        """
        found = self._destinations.get(address)
        if found is None:
            found = Destination(address, self._monotonic, self._random)
            found.is_far = address in self._far
            if not address:  # A member has moved, and has not announced its new address yet.
                found.give_up("its address is not known yet")
            else:
                self._destinations[address] = found
                if self._limits is None:
                    self._open(found)
        return found

    def _open(self, destination: Destination[L]) -> None:
        """Start the task that dials ``destination``, unless it has one or has been given up."""
        if destination in self._active or destination.is_given_up:
            return
        if self.is_full():
            self._close_least_used()
        # Without a recent failure, this counts as a first attempt, for which messages may wait.
        if not destination.is_failing:
            destination.renew()
        destination.usage.opened(self._monotonic(), is_far=destination.is_far)
        self._active[destination] = self._start(
            partial(self._keep_connected, destination, destination.stops)
        )

    def _stop(self, destination: Destination[L]) -> None:
        if cancel := self._active.pop(destination, None):
            destination.stops += 1
            cancel()

    def _dial_now(self, destination: Destination[L]) -> None:
        """Cancel any backoff or running attempt, and start a new attempt immediately."""
        if self._limits is not None and destination.is_dialing and destination in self._active:
            return  # Overloaded nodes would keep abandoning each other's slow handshakes.
        if not destination.is_given_up:
            self._stop(destination)
            # The new task then finds an attempt in progress, and skips the backoff.
            destination.start_attempt()
            self._open(destination)

    def _drop(self, destination: Destination[L], reason: str) -> None:
        """Close the link to ``destination`` for good, and fail its waiting messages."""
        self._stop(destination)
        link = destination.link
        destination.give_up(reason)
        destination.record_failure()
        if link is not None:
            # Close immediately: the node may have been removed, so its late replies must not count.
            link.close(NodeUnavailable(reason))
        self._fail_queued(destination)
        self._notify_change()

    # --- idle links ------------------------------------------------------------------------------

    def _close_expired(self, now: float) -> None:
        for each in list(self._active):
            if each.link is not None and each.usage.is_expired(now, is_busy=not each.link.is_idle):
                self._close_idle(each)

    def _close_least_used(self) -> None:
        if idle := [each for each in self._active if each.link is not None and each.link.is_idle]:
            self._close_idle(min(idle, key=lambda each: (each.usage.is_used, each.usage.used_s)))

    def _close_idle(self, destination: Destination[L]) -> None:
        """Close a link without calling ``on_lost``, because its node has not failed."""
        link, destination.link = destination.link, None
        assert link is not None
        assert link.is_idle
        self._stop(destination)
        destination.renew()
        link.close(NodeUnavailable("the link was idle"))

    # --- connecting ------------------------------------------------------------------------------

    async def _keep_connected(self, destination: Destination[L], stops: int) -> None:
        """Dial, run the link and dial again, until `_stop` is called for ``destination``.

        ``stops`` is the value of `Destination.stops` when this task was started. It is compared
        after each wait, because a task may notice its cancellation late.
        """
        while destination.stops == stops:
            # If `_dial_now` has already started the attempt, there is no backoff.
            if not destination.is_dialing:
                # Sleep for the backoff. The new event is never set, so only the timeout ends the
                # wait.
                await self._wait(self._event(), destination.pause_s)
                destination.start_attempt()
            try:
                link, endpoint = await self._dial(destination, self._connect)
            except DynamoError as error:
                if destination.stops == stops:
                    self._on_dial_failed(destination, error)
                continue
            if destination.stops != stops:
                self._discard(link)
                return
            destination.made(endpoint)
            self._on_dialed(destination, link)
            try:
                await self._run(link)
            finally:
                # `_drop` and `_close_idle` have already unregistered a link that they closed.
                if destination.link is link:
                    destination.lost(link.lost.message if link.lost else "closed")
                    destination.note_silence(link.lost)
                    destination.record_failure()
                    self._notify_change()
            if destination.stops == stops:
                self._on_lost(destination.address)

    def _on_dial_failed(self, destination: Destination[L], error: DynamoError) -> None:
        """Record a failed attempt to connect, and report it to the owner."""
        destination.failed(error)
        # A destination stays new if its node was only too busy. Its messages then keep waiting.
        if not destination.is_new:
            if not self._is_retried(destination.address):
                self._stop(destination)  # The next message starts another attempt.
            destination.record_failure()
            self._notify_change()
            self._fail_queued(destination)
        if self._limits is not None and destination.is_busy:
            # The node is up, but busy. Reporting the link as lost would make gossip suspect it. The
            # suspicion and its refutation would reach all members, and add to the load.
            return
        self._on_lost(destination.address)
        if destination.refusal is not None:
            self._on_refused(destination.address, error)

    def _is_retried(self, address: str) -> bool:
        """Return whether a failed dial is repeated in the background, without a message for it."""
        if self._limits is not None:  # Links open on demand.
            return False
        if self._members is None or address in self._members:
            return True
        return address in self._spare and not any(map(self.is_connected, self._members))

    def _on_dialed(self, destination: Destination[L], link: L) -> None:
        """Start to use a new link: send the waiting messages, and notify the owner."""
        destination.record_link(link)
        self._notify_change()
        self._send_queued(destination, link)
        self._on_made(destination.address)
        # With limits, links open on demand, so no other address is dialed without a need.
        if self._limits is not None:
            destination.usage.is_used = True
            self._sweep_sooner.set()  # The sweep also checks for idle links.
            return
        for other in self._destinations.values():
            if other.is_overdue:  # The same outage may have affected it, and has now ended.
                self._dial_now(other)

    def _notify_change(self) -> None:
        self._changed.set()
        self._changed = self._event()

    async def _dial(
        self, destination: Destination[L], connect: Callable[[str, str], Awaitable[L]]
    ) -> tuple[L, str]:
        """Dial the destination, and return the link and endpoint of the first successful handshake.

        Raises a `DynamoError` if all endpoints fail.
        """
        found = await self._look_up(destination.address)
        return await self._dial_endpoints(destination, found, connect)

    async def _dial_endpoints(
        self,
        destination: Destination[L],
        found: Iterable[str],
        connect: Callable[[str, str], Awaitable[L]],
    ) -> tuple[L, str]:
        """Do the part of `_dial` that follows the lookup."""
        endpoints = destination.found(found)
        attempt = HappyEyeballs(endpoints, self._monotonic)
        changed, is_over = self._event(), False
        made: list[tuple[L, str]] = []

        # Each endpoint is dialed in its own task. The first link to be ready goes into `made`.
        async def dial(endpoint: str) -> None:
            nonlocal is_over
            try:
                link = await connect(destination.address, endpoint)
            except DynamoError as error:
                attempt.failed(error)
            except Exception as error:
                # This is a bug. Count the endpoint as failed, so that the attempt still ends.
                attempt.failed(refusal())
                self._owner.on_unexpected(error)
            else:
                if is_over:
                    # Another endpoint has already won, or the attempt was cancelled.
                    self._discard(link)
                else:
                    is_over = True
                    made.append((link, endpoint))
            finally:
                changed.set()

        dialing: list[Cancel] = []
        try:
            while not made:
                # `next` raises once all endpoints have failed.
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
        """Close a link that is not needed. `_run` then closes its connection."""
        link.close(NodeUnavailable("another connection is used"))
        self._start(partial(self._run, link))

    # --- silence ---------------------------------------------------------------------------------

    def _on_silent(self, silent: L) -> None:
        """Test a link that has fallen silent. In a small cluster, test all other links too."""
        # Only a small cluster has no limits, and keeps all of its links open.
        if self._limits is None:
            # A link that falls silent again has answered in between, so its node is only slow.
            if self._monotonic() >= self._retest_at.get(silent, -math.inf):
                self._retest_at[silent] = self._monotonic() + on_demand.TEST_INTERVAL_S
                self._test_all_links(silent)
        elif self._monotonic() >= self._next_test_at:
            # In a large cluster, the usual cause is a failure of that node, so test only its link.
            self._next_test_at = self._monotonic() + on_demand.TEST_INTERVAL_S
            self._start_tests([each for each in self._active if each.link is silent], is_first=True)

    def _test_all_links(self, silent: L) -> None:
        """Test every link when one falls silent, because the cause (such as a firewall) may affect
        all.

        Otherwise a client would try one dead link after another until its request timed out.
        A silent link to another region says nothing about the links within this region.
        """
        far = [each for each in self._destinations.values() if each.is_far]
        is_far = any(each.link is silent for each in far)
        self._start_tests(far if is_far else self._destinations.values(), is_first=False)

    def _start_tests(self, destinations: Iterable[Destination[L]], *, is_first: bool) -> None:
        for destination in destinations:
            if destination.link is not None and not destination.is_being_tested:
                destination.is_being_tested = True
                self._start(partial(self._test, destination, destination.link, is_first))

    async def _test(self, destination: Destination[L], link: L, is_first: bool) -> None:
        """Close ``link`` if its node answers on a new connection, but not on ``link`` itself.

        If the link is dead and ``is_first`` is set, test the other links too.
        """
        # This counts the link's reads. If it has not risen at the end, the probe got no reply.
        received, began = link.received, self._monotonic()
        link.probe()
        try:
            second_link, _ = await self._dial(destination, self._connect)
            self._discard(second_link)
            unacknowledged_bytes = link.connection.unacknowledged_bytes()
            # Give the probe time to return. The new event is never set, so this only sleeps.
            grace_s = max(PROBE_GRACE_S, GRACE_HANDSHAKES * (self._monotonic() - began))
            await self._wait(self._event(), grace_s)
            if link.is_silent_since(received, unacknowledged_bytes):
                if is_first and link.lost is None:
                    self._test_all_links(link)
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
            due_s = self._sweep_once()
            has_sent, self._has_sent = self._has_sent, False
            # If requests were sent recently, schedule another sweep even if none is pending.
            # Otherwise requests that are sent one after another would each wake this task.
            self._next_sweep_s = min(due_s, SILENCE_STEP_S) if has_sent else due_s
            await self._wait(self._sweep_sooner, self._next_sweep_s)
            # Sleep for at least `SWEEP_S`, however early the event was set.
            await self._wait(self._event(), SWEEP_S)

    def _sweep_once(self) -> float:
        """Fail the requests that have timed out, and return the seconds until the next sweep is
        due."""
        now = self._monotonic()
        due_times = []
        for destination in list(self._active):
            link_due_s = None if destination.link is None else destination.link.sweep(now)
            if link_due_s is not None:
                due_times.append(link_due_s)
            # Messages are waiting for a dial, and can time out there too.
            elif destination.queue:
                until_s = self._waits_until(destination)
                # Once the dial has taken too long, all messages fail, whatever their deadlines are.
                self._fail_queued(destination, now if now < until_s else math.inf)
                due_times += (min(queued.deadline, until_s) for queued in destination.queue)
        # Links that open on demand are also closed when they have been idle for too long.
        if self._limits is not None and self._active:
            if now >= self._idle_check_at:
                self._idle_check_at = now + on_demand.IDLE_CHECK_S
                self._close_expired(now)
            due_times.append(self._idle_check_at)
        return max(0.0, min(due_times) - now) if due_times else math.inf

    def _check(self) -> None:
        for address, destination in self._destinations.items():
            assert address == destination.address
            assert (destination.link is None) == (destination.reason is not None)
            assert destination in self._active or not (destination.link or destination.queue)
            if destination.link is not None:
                destination.link._check()


def no_connection(address: str, reason: str) -> NodeUnavailable:
    """Return the error for a request to an address that has no open link."""
    text = f"no connection to {address}: {reason}"
    return NodeUnavailable(text, reasons={address: reason}, outcome="not_applied")
