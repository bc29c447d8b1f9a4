"""Outgoing links in trio: those of a node to its peers, and those of the client for trio.

`Links.keep` names the addresses to hold links to; `Links.request` sends a request over the link to
an address. Without a live link it fails at once, with ``outcome="not_applied"``, so that the caller
can turn to another node. When to dial is decided in `dynamo_py.net.links.outgoing_links`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.handshake import Handshake, shake_hands
from dynamo_py.net.links.link import LinkOwner, Timestamps
from dynamo_py.net.links.outgoing_links import Cancel, Event, OutgoingLinks
from dynamo_py.net.links.trio_link import Link
from dynamo_py.observability.unexpected_errors import OnUnexpected, raise_again
from dynamo_py.runtime.environment import Connection, Environment
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import Hello, Message, Welcome

REPLACED_S = 1.0
"""How long the next refused link waits at most until there is another one in place of the last."""


class Links(OutgoingLinks[Link]):
    """All outgoing links of one node or client, kept while `run` runs."""

    _event = trio.Event

    def __init__(
        self,
        environment: Environment,
        *,
        hello: Callable[[str], Hello],
        timestamps: Timestamps,
        handle: Callable[[Link, Frame], None],
        on_made: Callable[[str], None],
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, DynamoError], None],
        on_stale_ring: Callable[[], None],
        node_at: Callable[[str], bytes | None],
        on_welcome: Callable[[str, Welcome], None],
        shows_node: Callable[[Connection], bool],
        probe: Message | None,
        on_unexpected: OnUnexpected = raise_again,
    ) -> None:
        """``hello`` returns the first message for the node at an address.

        ``on_welcome`` is called with the answer to it, and may raise the reason to refuse that.
        ``node_at`` returns the id of the node that must answer at an address, if it is known:
        the address may have been given to another node since. ``shows_node`` says whether the other
        side of a connection has shown the certificate of a node of this cluster. The others are as
        in `OutgoingLinks` and `LinkOwner`.
        """
        owner = LinkOwner(
            environment.clock.monotonic,
            timestamps,
            handle,
            probe=probe,
            on_stale_ring=on_stale_ring,
            on_unexpected=on_unexpected,
        )
        super().__init__(
            owner,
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
        self._shows_node = shows_node
        self._nursery: trio.Nursery | None = None
        """Of `run`."""
        self._unstarted: list[Callable[[], Coroutine[Any, Any, None]]] = []
        """The tasks for `run` to start."""

    async def ask(
        self, address: str, message: Message, *, wait_s: float, node: bytes | None = None
    ) -> Message:
        """As `request`, but return the answer, or raise the error that comes instead."""
        reply = AwaitedReply()
        self.request(address, message, wait_s=wait_s, on_reply=reply, node=node)
        return await reply.wait()

    def tell(self, address: str, message: Message) -> None:
        """As `Link.tell`. Without a live link the message is dropped."""
        link = self._destination(address).link
        if link is not None:
            link.tell(message)

    def is_unauthenticated(self, address: str) -> bool:
        """Whether the node at the other end of a live link has not shown a node's certificate."""
        found = self._destinations.get(address)
        link = None if found is None else found.link
        return link is not None and not self._shows_node(link.connection)

    def close_refused(self, check: Callable[[Connection], None]) -> None:
        """Close the links for whose connections ``check`` raises the reason, and dial again.

        One after the other, in a task, so that requests have the other links meanwhile.
        """
        self._start(partial(self._close_refused, check))

    async def _close_refused(self, check: Callable[[Connection], None]) -> None:
        for destination in list(self._destinations.values()):
            link = destination.link
            if link is not None:
                try:
                    check(link.connection)
                except DynamoError as error:
                    link.close(NodeUnavailable(error.message))
                    with trio.move_on_after(REPLACED_S):
                        while destination.link in (None, link):
                            await self._changed.wait()

    async def run(self) -> None:
        """Dial and keep the links until cancelled."""
        async with trio.open_nursery() as self._nursery:
            for work in self._unstarted:
                self._nursery.start_soon(work)
            await self._sweep()

    # --- as `OutgoingLinks` ----------------------------------------------------------------------

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> Cancel:
        scope = trio.CancelScope()

        async def run() -> None:
            with scope:
                await work()

        if self._nursery is None:
            self._unstarted.append(run)
        else:
            with suppress(RuntimeError):  # `run` has ended.
                self._nursery.start_soon(run)
        return scope.cancel

    async def _wait(self, event: Event, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await event.wait()

    async def _connect(self, address: str, place: str) -> Link:
        connection = await self._environment.transport.connect(place)
        try:
            handshake = Handshake(
                self._hello(address),
                remote=connection.remote,
                monotonic=self._monotonic,
                expected_node=self._node_at(address),
                on_welcome=partial(self._on_welcome, address),
            )
            incoming = await shake_hands(connection, handshake)
        except BaseException:
            with trio.CancelScope(shield=True):
                await connection.aclose()
            raise
        return Link(connection, incoming, self._owner)

    async def _run(self, link: Link) -> None:
        await link.run()
