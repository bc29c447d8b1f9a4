"""Keeps a downgraded node from choosing a proposal that a seal has made void.

Release 0.5 ignores seals, but it needs the promises of a majority. A replica with a seal takes
these steps before it gives such a node its promise:

1. Copy that node's void proposals.
2. Coordinate a get of each key that has a void proposal. The get replaces the proposal with a newer
   record, which every release respects.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.causality.codec import number_of
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.consensus import StrongRequest
from dynamo_py.requests.strong.ballots import ballot_of
from dynamo_py.requests.strong.coordinator import StrongCoordinator
from dynamo_py.requests.strong.requests import AcceptorRequests
from dynamo_py.requests.strong.terms import ASK_S
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.lifetimes import for_each
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.wire.peer.ballots import AskPromise

GETS_MAX = 64
"""Maximum number of concurrent gets in one partition."""
PAUSE_S = 0.05
"""Pause after the gets, which another replica with the seal may have outbid."""


class OlderCoordinators:
    """The background loop that answers older nodes' requests for a sealed partition's promise."""

    def __init__(
        self,
        context: BackgroundContext,
        acceptors: AcceptorRequests,
        coordinator: StrongCoordinator,
        monotonic: Callable[[], float],
    ) -> None:
        self._peers = context.peers
        self._view = context.view
        self._acceptors = acceptors
        self._proposals = acceptors.proposals
        self._coordinator = coordinator
        self._monotonic = monotonic
        self._waiting: list[tuple[AskPromise, OnReply]] = []
        self._arrived = Signal()
        acceptors.on_older_coordinator.subscribe(self._on_asked)

    def _on_asked(self, asked: AskPromise, reply: OnReply) -> None:
        self._waiting.append((asked, reply))
        self._arrived.set()

    async def run(self) -> None:
        """Answer requests until cancelled. A coordinator sends one per ballot at a time."""
        async with trio.open_nursery() as nursery:
            while True:
                while self._waiting:
                    nursery.start_soon(self._answer, *self._waiting.pop())
                await self._arrived.wait()

    async def _answer(self, asked: AskPromise, reply: OnReply) -> None:
        try:
            await self._copy_void(asked)
            await self._replace_void(asked.partition)
            self._check_placement(asked)
            self._acceptors.promise(asked, reply)
        except DynamoError as error:
            reply(NodeUnavailable(f"cannot replace void proposals yet: {error.message}"))

    def _check_placement(self, asked: AskPromise) -> None:
        digest = self._view().placement.digest(asked.partition)
        if digest != asked.placement_digest or self._proposals.is_fenced:
            raise NodeUnavailable("the partition has moved")

    async def _copy_void(self, asked: AskPromise) -> None:
        view, partition = self._view(), asked.partition
        start: bytes | None = b""
        while start is not None:
            # Ballot 0 promises nothing.
            request = AskPromise(partition, asked.placement_digest, 0, view.me, start)
            page = await ask(self._peers, view, asked.node, request, wait_s=ASK_S)
            self._check_placement(asked)
            seal = self._proposals.seal_of(partition)
            void = [(k, each) for k, each in page.proposals if ballot_of(number_of(each)) < seal]
            if void:
                # If this commit fails, so does the commit of the get.
                self._proposals.adopt(partition, 0, void, ignore)
            start = page.next_start

    async def _replace_void(self, partition: int) -> None:
        deadline, primaries = self._monotonic() + ASK_S, self._view().route(partition).primaries

        async def get(key: bytes) -> None:
            # Only the proposal matters, even if its round fails: it is sent with the promise.
            with suppress(DynamoError):
                request = StrongRequest(partition, key, None, ignore)
                await self._coordinator.run_once(request, deadline, unable=primaries)

        while keys := self._proposals.void_keys(partition):
            if self._monotonic() >= deadline:
                raise NodeUnavailable("no majority has answered")
            await for_each(keys, get, at_once=GETS_MAX)
            await trio.sleep(PAUSE_S)
