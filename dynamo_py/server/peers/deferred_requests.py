"""Holds back requests to this node's replicas until their rows are in memory.

A request is checked and executed only afterwards, so to its sender the wait looks like a slow
network. Unlike a link, this module reorders requests, within the limits of `RequestOrder`. Those
limits apply across all links, because a `Flush` also covers its sender's older links.

A *fence* is a request that waits for all earlier writes, and for which later reads and Paxos
requests wait in turn.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextvars import copy_context
from functools import partial

from dynamo_py.errors import DynamoError, Overloaded
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected, refusal
from dynamo_py.server.dispatch import NodeHandler
from dynamo_py.server.peers.read_needs import ReadNeeds, RequestOrder, needs_of
from dynamo_py.storage.engine import KeyAddress
from dynamo_py.storage.prefetch import ATTEMPTS_MAX, ColdRead, LoadWaiter, PageRead, Prefetcher
from dynamo_py.storage.replica.change_log.entries import EntryStore
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.index import GetEntries
from dynamo_py.wire.peer.replicas import GetArc
from dynamo_py.wire.peer.tombstones import Barrier, BatchRequest, Collect, Confirm

WAITING_BYTES_MAX = 64 * 1024 * 1024
"""Size of the waiting requests from which further requests are rejected."""
READ_BYTES = 4096
"""The size that is counted for each request and each of its reads, which limits their number."""

_PurgeRequest = BatchRequest | Barrier | Confirm | Collect
_WRITES = (RequestOrder.MERGE, RequestOrder.PAXOS, RequestOrder.FENCE)


class DeferredRequests:
    """Calls each request's handler once. Callers may bypass it unless `Prefetcher.is_active`."""

    def __init__(self, prefetch: Prefetcher, log: EntryStore, on_unexpected: OnUnexpected) -> None:
        self.prefetch = prefetch
        self._log = log
        self._on_unexpected = on_unexpected
        self._size_bytes = 0
        self._fence: list[LoadWaiter] = []
        """The latest fence, while it waits."""
        self._writes: dict[LoadWaiter, None] = {}
        """That fence and the writes that have arrived since, while they wait."""

    def answer(self, handler: NodeHandler, asked: Message, reply: OnReply, size_bytes: int) -> None:
        """Handle another node's request of ``size_bytes``, now or later."""
        self._answer(handler, asked, reply, needs_of(asked, self._log), size_bytes)

    def answer_own(self, handler: NodeHandler, asked: Message, reply: OnReply) -> None:
        """Handle a request that this node has sent to itself.

        Its own writes never wait. Their coordinator has already loaded the records, and a waiting
        write would not be registered as in flight, so a purge of tombstones could overtake it.
        """
        needs = needs_of(asked, self._log)
        # The steps of a purge are the exception, because they must follow the waiting writes.
        if needs.order in _WRITES and not isinstance(asked, _PurgeRequest):
            handler(asked, reply)
        else:
            self._answer(handler, asked, reply, needs, 0)

    def _answer(
        self, handler: NodeHandler, asked: Message, reply: OnReply, needs: ReadNeeds, size: int
    ) -> None:
        call = partial(handler, asked, reply)
        if isinstance(asked, GetEntries | GetArc):  # Their reads are not known in advance.
            call = partial(self._attempt, handler, asked, reply, set(), ATTEMPTS_MAX)
        self._run_when_ready(call, reply, needs, size)

    def _attempt(
        self,
        handler: NodeHandler,
        asked: GetEntries | GetArc,
        reply: OnReply,
        loaded: set[KeyAddress | PageRead],
        attempts_left: int,
    ) -> None:
        """Run a handler whose reads are not known in advance, without waiting for the disk.

        `ColdRead` interrupts the handler at a read that would wait. Those rows are then loaded and
        added to ``loaded``, and the handler starts again. When no attempts are left, it runs to its
        end even if it has to wait.
        """
        if not attempts_left:
            handler(asked, reply)
            return
        answers: list[Message | DynamoError] = []  # ``reply`` itself must not be interrupted.
        try:
            self.prefetch.attempt(partial(handler, asked, answers.append), loaded)
        except ColdRead as cold:
            needs = ReadNeeds(RequestOrder.GET, cold.records, cold.pages)
            again = partial(self._attempt, handler, asked, reply, loaded, attempts_left - 1)
            self._run_when_ready(again, reply, needs, 0)
        else:
            reply(*answers)

    def _run_when_ready(
        self, call: Callable[[], None], reply: OnReply, needs: ReadNeeds, size_bytes: int
    ) -> None:
        """Run ``call`` once its rows are loaded, and the requests that it must follow have run.

        That may be immediately. ``reply`` is used only for errors.
        """
        if self._size_bytes >= WAITING_BYTES_MAX:
            reply(Overloaded("too many requests are waiting for this node's disk: try again later"))
            return
        order, records, pages = needs
        size_bytes += READ_BYTES * (1 + len(records) + len(pages))
        context = copy_context()  # It has the request's trace.

        def resume() -> None:
            assert waiter is not None
            self._size_bytes -= size_bytes
            self._writes.pop(waiter, None)
            if waiter in self._fence:
                self._fence = []
            try:
                context.run(call)
            except Exception as error:
                reply(refusal())
                self._on_unexpected(error)

        # Choose the waiting requests that this one must follow. `RequestOrder` has the rules.
        is_paxos = order is RequestOrder.PAXOS
        after: Collection[LoadWaiter]
        if order in (RequestOrder.GET, RequestOrder.MERGE):
            after = ()
        elif is_paxos:
            after = self._fence
        else:
            after = self._writes
        waiter = self.prefetch.defer(resume, records, pages, after=after, keeps_order=is_paxos)
        if waiter is None:  # There is nothing to wait for.
            call()
            return
        self._size_bytes += size_bytes
        if order is RequestOrder.FENCE:
            # The fence waits for all earlier writes, so later requests need to wait only for it.
            self._fence = [waiter]
            self._writes = {}
        if order in _WRITES:
            self._writes[waiter] = None

    def _check(self) -> None:
        assert self._size_bytes >= READ_BYTES * len(self._writes)
        assert self.prefetch.is_active or not self._size_bytes
        assert all(fence in self._writes for fence in self._fence)
