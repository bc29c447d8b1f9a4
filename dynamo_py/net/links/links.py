"""Outgoing links in trio, used by nodes to reach their peers and by the trio client.

`Links.keep` sets the addresses that may have links, and `Links.request` sends a request to one of
them. If the address is known to be unreachable, the request fails immediately with
``outcome="not_applied"``, so that the caller can try another node.
`dynamo_py.net.links.outgoing_links` decides when to dial.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from dynamo_py.errors import DynamoError, NodeUnavailable, stated_cause
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.bulk_link import BulkLink
from dynamo_py.net.links.destination import Destination
from dynamo_py.net.links.dialing import DialFailure
from dynamo_py.net.links.handshake import Handshake, shake_hands
from dynamo_py.net.links.link import LinkOwner
from dynamo_py.net.links.on_demand import FAILURE_S, DemandLimits, Queued
from dynamo_py.net.links.outgoing_links import ANOTHER_NODE, Cancel, Event, OutgoingLinks
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.tcp.sockets import numeric_address, unresolved
from dynamo_py.runtime.environment import Connection, Environment
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.wire.messages import Hello, Message, Welcome
from dynamo_py.wire.reasons.kinds import Cause

REPLACED_S = 1.0
"""How long `Links.close_refused` waits for a closed link to reconnect before it closes the next."""
OTHER_NODE = "the member does not answer, but another node does"

log = get_logger("dynamo_py.net.links.links")


class Links(OutgoingLinks[Link]):
    """All outgoing links of one node or client. They are kept connected while `run` is running."""

    _event = trio.Event

    def __init__(
        self,
        environment: Environment,
        owner: LinkOwner,
        *,
        hello: Callable[[str], Hello],
        on_welcome: Callable[[str, Welcome], None],
        node_at: Callable[[str], bytes | None],
        has_node_certificate: Callable[[Connection], bool],
        on_made: Callable[[str], None],
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
    ) -> None:
        """Create the links, without dialing yet.

        - ``hello`` returns the handshake message for the node at an address.
        - ``on_welcome`` is called with that node's reply, and may raise an error to reject it.
        - ``node_at`` returns the id of the node that must answer at an address, or None if it is
          unknown. This check is needed because an address can be reassigned to another node.
        - ``has_node_certificate`` returns whether the other side of a connection has presented the
          certificate of a node of this cluster.

        See `OutgoingLinks` for the other arguments.
        """
        super().__init__(
            owner,
            # A generator of its own, so that drawing jitter does not affect other components.
            random.Random(environment.random.getrandbits(64)),
            lambda address: self._environment.look_up(address),
            on_made=on_made,
            on_lost=on_lost,
            on_refused=on_refused,
        )
        self._environment = environment
        self._hello = hello
        self._node_at = node_at
        self._on_welcome = on_welcome
        self.guessed: list[str] = []
        """The address of each running dial that uses last known endpoints instead of DNS."""
        self._has_node_certificate = has_node_certificate
        self._nursery: trio.Nursery | None = None
        """The nursery that `run` opens."""
        self._unstarted: list[Callable[[], Coroutine[Any, Any, None]]] = []
        """Tasks that were requested before `run` was called, and that it will start."""
        self._bulk: dict[Link, BulkLink] = {}
        """The bulk link of each main link that has one."""
        self._bulk_waiters: dict[str, list[Callable[[BulkLink | None], None]]] = {}

    async def ask(
        self, address: str, message: Message, *, wait_s: float, node: bytes | None = None
    ) -> Message:
        """Like `request`, but wait for the reply and return it, or raise the request's error."""
        reply = AwaitedReply()
        self.request(address, message, wait_s=wait_s, on_reply=reply, node=node)
        return await reply.wait()

    def keep(
        self,
        addresses: Iterable[str],
        limits: DemandLimits | None = None,
        *,
        spare: Iterable[str] = (),
    ) -> None:
        """Also close each link whose address now belongs to another member than its node."""
        super().keep(addresses, limits, spare=spare)
        for destination in list(self._active):
            self._close_if_misdirected(destination)

    def _on_dialed(self, destination: Destination[Link], link: Link) -> None:
        super()._on_dialed(destination, link)
        self._close_if_misdirected(destination)  # The view may have changed during the handshake.

    def _close_if_misdirected(self, destination: Destination[Link]) -> None:
        """Close a link that leads to another node than the expected member.

        Such a link is healthy, so nothing else would end it. The address is then resolved and
        dialed again, with backoff. A client expects no particular node, and keeps its links.
        """
        link = destination.link
        if link is not None and self._node_at(destination.address) not in (None, link.node):
            link.close(NodeUnavailable(f"{destination.address}: {ANOTHER_NODE}"))

    async def check_reachable(self, address: str) -> None:
        """Test the connection to a node that has yet to join. Raises `DynamoError`."""
        # Such a node rejects the members of a cluster, so this handshake names no cluster id.
        connect = partial(self._connect, hello=replace(self._hello(address), cluster_id=None))
        link, _ = await self._dial(Destination(address, self._monotonic, self._random), connect)
        self._discard(link)

    def called_from(self, address: str, remote: str) -> None:
        """Record that the member at ``address`` has connected from ``remote``, and dial it."""
        if address:
            self._destination(address).called_from(address, remote)
        self.dial_again(address)

    async def _dial(
        self, destination: Destination[Link], connect: Callable[[str, str], Awaitable[Link]]
    ) -> tuple[Link, str]:
        """Dial as usual, but use a member's last known endpoints if its name does not resolve."""
        if self._node_at(destination.address) is None:
            return await super()._dial(destination, connect)
        if found := await self._look_up_member(destination):
            return await self._dial_endpoints(destination, found, connect)
        problem = destination.why_unresolved
        if known := destination.last_known:
            self.guessed.append(destination.address)
            try:
                return await self._dial_endpoints(destination, known, connect)
            except DynamoError as error:
                # The member may have moved, so a rejection there says nothing about the member.
                reason = error.message if isinstance(error, NodeUnavailable) else OTHER_NODE
                problem += f", and at its last known address {numeric_address(known[0])}: {reason}"
            finally:
                self.guessed.remove(destination.address)
        raise unresolved(problem)

    async def _look_up_member(self, destination: Destination[Link]) -> Sequence[str]:
        """Return a member's endpoints. If its name does not resolve, record why and return none."""
        try:
            found = await self._look_up(destination.address)
        except NodeUnavailable as error:
            if stated_cause(error)[0] != Cause.NAME_UNRESOLVED:
                raise
            reason = error.message
            log.warning("host name does not resolve", address=destination.address, reason=reason)
            destination.why_unresolved = f"the name does not resolve ({reason})"
            return ()
        destination.why_unresolved = ""
        return found

    def why_unresolved(self, address: str) -> str:
        """Return why the latest lookup of a member's ``address`` has failed, or ""."""
        found = self._destinations.get(address)
        return "" if found is None else found.why_unresolved

    async def repeat_failed_lookup(self, address: str) -> None:
        """Update `why_unresolved`, which is outdated if a link has outlasted an outage of DNS."""
        if self.why_unresolved(address):
            with suppress(DynamoError):
                await self._look_up_member(self._destinations[address])

    def tell(self, address: str, message: Message) -> None:
        """Send a one-way message (see `Link.tell`). It is dropped if the node is unreachable."""
        destination = self._destination(address)
        if destination.link is None:
            self._enqueue(destination, Queued(message))
        else:
            destination.usage.is_used = True
            destination.link.tell(message)

    def with_bulk_link(self, address: str, use: Callable[[BulkLink | None], None]) -> None:
        """Call ``use`` with the bulk link to ``address``, or with None if it cannot be opened."""
        destination = self._destination(address)
        main = destination.link
        destination.usage.is_used = True  # Closing an idle main link would close the bulk link.
        if main and (bulk := self._bulk.get(main)) and not (bulk.link.lost or main.lost):
            use(bulk)
        elif not self.is_reachable(address) or self._monotonic() < destination.bulk_retry_s:
            use(None)
        elif address in self._bulk_waiters:
            self._bulk_waiters[address].append(use)
        else:
            self._bulk_waiters[address] = [use]
            self._start(partial(self._run_bulk, destination))

    def is_bulk(self, link: Link) -> bool:
        """Return whether ``link`` belongs to a `BulkLink`."""
        return any(bulk.link is link for bulk in self._bulk.values())

    async def _run_bulk(self, destination: Destination[Link]) -> None:
        """Open a bulk link, pass it to the waiting callers, and run it until it is closed."""
        bulk = None
        with suppress(DynamoError):
            await self.wait_connected(destination.address)
            link, _ = await self._dial(destination, self._connect)
            main = destination.link
            if main and not main.lost and (main.node, main.process) == (link.node, link.process):
                bulk = self._bulk[main] = BulkLink(link, main)
            else:
                self._discard(link)
        if bulk is None:  # More handshakes would only slow down a busy node.
            destination.bulk_retry_s = self._monotonic() + FAILURE_S
        for use in self._bulk_waiters.pop(destination.address):
            use(bulk)
        if bulk:
            await bulk.run(self._monotonic, destination.usage)
            if self._bulk.get(bulk.main) is bulk:
                del self._bulk[bulk.main]

    def watch_process(self, address: str) -> Callable[[], bool] | None:
        """Return a function that tells whether all replies from now on come from one process.

        The function returns False once the node has restarted, a link was lost or a dial has
        failed. This method returns None if ``address`` is unreachable.
        """
        if not self.is_reachable(address):
            return None
        destination = self._destination(address)
        # `changes` counts the links that were made or lost, and so gives each link a number.
        # `unbroken_since` is the number of the first link since the last failure or restart.
        first_link = destination.changes
        if destination.link is None:
            first_link += 1  # Establishing the link will count as one more change.
        return lambda: destination.unbroken_since <= first_link

    def has_failed(self, address: str) -> bool:
        """Return whether the last attempt to reach ``address`` has failed, however long ago."""
        found = self._destinations.get(address)
        return found is not None and found.unbroken_since > found.changes

    def last_failure(self, address: str) -> DialFailure | None:
        """Return why the last attempt to reach ``address`` has failed, or None if it has not."""
        found = self._destinations.get(address)
        return None if found is None else found.failure

    def last_dialed(self, address: str) -> list[str]:
        """Return the numeric addresses to which ``address`` has led in the latest attempt."""
        found = self._destinations.get(address)
        return [] if found is None else list(map(numeric_address, found.endpoints))

    def link_to(self, address: str) -> Link | None:
        """Return the open link to ``address``, or None. Each connection has its own object."""
        found = self._destinations.get(address)
        return None if found is None else found.link

    def is_unauthenticated(self, address: str) -> bool:
        """Return whether a link to ``address`` is open, but its peer showed no node certificate."""
        link = self.link_to(address)
        return link is not None and not self._has_node_certificate(link.connection)

    def close_refused(self, check: Callable[[Connection], None]) -> None:
        """Close and redial each link for whose connection ``check`` raises an error.

        A background task closes the links one at a time, so that requests can use the other links
        in the meantime.
        """
        self._start(partial(self._close_refused, check))

    async def _close_refused(self, check: Callable[[Connection], None]) -> None:
        for destination in list(self._destinations.values()):
            link = destination.link
            if link is not None:
                try:
                    check(link.connection)
                    if bulk := self._bulk.get(link):
                        check(bulk.link.connection)
                except DynamoError as error:
                    link.close(NodeUnavailable(error.message))
                    # Wait until a new link has replaced the closed one.
                    with trio.move_on_after(REPLACED_S):
                        while destination.link in (None, link):
                            await self._changed.wait()

    async def run(self) -> None:
        """Open the links and keep them connected, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while self._unstarted:  # A task in the list would keep its destination alive.
                self._nursery.start_soon(self._unstarted.pop(0))
            await self._sweep()

    # --- the trio implementation of the hooks in `OutgoingLinks` ----------------------------------

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> Cancel:
        scope = trio.CancelScope()

        async def run() -> None:
            with scope:
                await work()

        # `Links.run` has not opened its nursery yet, and will start the task when it does.
        if self._nursery is None:
            self._unstarted.append(run)
        else:
            with suppress(RuntimeError):  # `run` has ended.
                self._nursery.start_soon(run)
        return scope.cancel

    async def _wait(self, event: Event, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await event.wait()

    async def _connect(self, address: str, endpoint: str, hello: Hello | None = None) -> Link:
        """Connect to ``endpoint``, complete the handshake and return the link.

        ``hello`` replaces the usual handshake message for ``address``.
        """
        connection = await self._environment.transport.connect(endpoint)
        try:
            handshake = Handshake(
                hello or self._hello(address),
                remote=connection.remote,
                monotonic=self._monotonic,
                expected_node=self._node_at(address),
                on_welcome=partial(self._on_welcome, address),
            )
            incoming = await shake_hands(connection, handshake)
        except BaseException:
            # Close the connection even if this task has been cancelled.
            with trio.CancelScope(shield=True):
                await connection.aclose()
            raise
        return Link(connection, incoming, self._owner)

    async def _run(self, link: Link) -> None:
        try:
            await link.run()
        finally:
            if (bulk := self._bulk.get(link)) and link.lost:
                bulk.link.close(link.lost)

    def _on_silent(self, silent: Link) -> None:
        if not self.is_bulk(silent):
            super()._on_silent(silent)
