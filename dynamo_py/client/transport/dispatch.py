"""Takes each request through pacing, settling, a direct get and its first attempt."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from dynamo_py.client.routing.attempts import timed_out
from dynamo_py.client.routing.many_gets import GetWindow, ManyGets, SentGets, WantedKey
from dynamo_py.client.routing.requests import no_timeout
from dynamo_py.client.timeouts import Patience
from dynamo_py.client.transport.direct_gets import DirectGets
from dynamo_py.client.transport.first_link import FirstLink
from dynamo_py.client.transport.ordering import NodeOrder
from dynamo_py.client.transport.retries import Retrier, attempt_s
from dynamo_py.client.transport.session import DIAL_POLL_S, ClientSession
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable, WrongState, with_cause
from dynamo_py.net.links.outgoing_links import no_connection
from dynamo_py.wire.client.values import Get
from dynamo_py.wire.key_requests import PACED
from dynamo_py.wire.messages import Message
from dynamo_py.wire.reasons.kinds import Cause
from dynamo_py.wire.reasons.sentences import no_answer_within


class Dispatcher:
    """The `RequestPath` that leads to the nodes."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._router = session.router
        self._runtime = session.runtime
        self._monotonic = session.monotonic
        self._pacing = session.writes.pacing
        self._writes = session.writes
        self._nodes = NodeOrder(session)
        self._first_link = FirstLink(session, self._nodes)
        self._direct = DirectGets(session)
        self._retrier = Retrier(session, self._nodes)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """Try the nodes in order until one replies or the timeout expires.

        On failure, raises the most informative error of all attempts. Its outcome is ``"unknown"``
        if any attempt may have changed something.
        """
        started = now = self._monotonic()
        try:
            deadline = started + timeout_s
        except TypeError, OverflowError:
            raise no_timeout(timeout_s) from None
        session, retrier, pacing = self._session, self._retrier, self._pacing
        is_crowded = pacing.in_flight >= pacing.unpaced_max
        if is_crowded and type(message) in PACED and pacing.needs_slot(timeout_s):
            return await pacing.send(message, partial(self.ask, message), timeout_s)
        if now >= session.reports.due_s:
            session.reports.send()
        # An earlier put of this strong key may still be in transit. Settle it first, so that it
        # cannot take effect after this request.
        if self._writes.unsettled and self._writes.must_settle_before(message):
            await self._writes.settle(self.ask, self._runtime.in_parallel, message, timeout_s)
            started = now = self._monotonic()
        fixed = self._router.sole_order
        if session.defers_links:
            fixed = await self._first_link.order(message, timeout_s)
            now = self._monotonic()
        if fixed:
            partition = measured = None
        else:
            partition = self._nodes.partition(message)
            measured = self._router.measured(message)
        if type(message) is Get and (
            copies := self._direct.comparable(message, partition, now, timeout_s)
        ):
            # Read the replicas directly. If they disagree, continue with a coordinator.
            if fetched := await self._direct.compare_copies(message, copies, timeout_s, now):
                return fetched
            now = self._monotonic()
        if not now < deadline:
            raise retrier.concluded(timed_out(timeout_s), message, attempts=0)
        order = fixed or self._nodes.order(message, partition, measured, now)
        # In a large cluster, a node with an open link may be a better start than a new dial.
        if self._router.link_limits is not None:
            order = session.detours.order(session.links, order, now)
        pacing.in_flight += 1
        try:
            try:
                reply = await retrier.attempt(order[0], message, measured, now, timeout_s, deadline)
            except DynamoError as error:
                failure = error
            else:
                self._router.answered(order[0])
                if (took_s := self._monotonic() - now) >= session.delays.noted_from_s:
                    session.note_duration(order[0], message, now, took_s)
                return reply
            with self._noting_failed_attempt(order[0], message, now, failure):
                return await retrier.retry(message, order, failure, started, timeout_s, deadline)
        finally:
            pacing.in_flight -= 1

    @contextmanager
    def _noting_failed_attempt(
        self, address: str, message: Message, began: float, failure: DynamoError
    ) -> Iterator[None]:
        """Record the duration of a failed first attempt, whose retries run in the block."""
        took_s = self._monotonic() - began
        if isinstance(failure, WrongState) and took_s >= self._session.delays.noted_from_s:
            self._session.note_duration(address, message, began, took_s)  # A failed condition.
        yield
        # A node that replies with an error may have waited for another node, and counts it itself.
        if isinstance(failure, DeadlineExceeded | NodeUnavailable):
            self._session.note_duration(address, message, began, took_s)

    async def ask_at(self, address: str, message: Message, *, timeout_s: float) -> Message:
        """See `Requests.ask_at`."""
        if address not in self._router.addresses:
            error = NodeUnavailable(f"{address} is no node of this region", outcome="not_applied")
            raise with_cause(error, Cause.UNKNOWN_ADDRESS)
        deadline = self._monotonic() + timeout_s
        self._session.links.open(address)
        # Wait for the first dial, because a request without a link would fail immediately.
        while self._session.links.is_new(address) and self._monotonic() < deadline:
            await self._runtime.sleep(DIAL_POLL_S)
        if self._session.links.is_new(address):
            raise no_connection(address, no_answer_within(timeout_s))
        answer = self._runtime.answer()
        self._session.links.request(address, message, wait_s=timeout_s, on_reply=answer)
        return await answer.wait()

    async def get_each(self, gets: ManyGets) -> None:
        """See `Requests.get_each`."""
        if self._session.defers_links:
            await self._first_link.open_others(gets.left())
        await GetWindow(gets, self._send_gets, self._runtime.answer).run(self._runtime.in_parallel)

    def _send_gets(self, window: GetWindow, keys: Sequence[WantedKey]) -> None:
        """Make the first attempt of each key's get. `retry` continues the gets that fail."""
        session, retrier = self._session, self._retrier
        quorum = window.gets.quorum
        ring = self._router.digest
        writes = self._writes
        timeout_s = window.gets.left()
        now = self._monotonic()
        deadline = now + timeout_s
        until_s = math.inf if type(timeout_s) is Patience else deadline
        gets = []
        for key, routing_key in keys:
            get = Get(routing_key, quorum, ring)
            if writes.unsettled and writes.must_settle_before(get):
                # This get has to wait until earlier puts are settled, which `ask` does.
                window.split_off(key, partial(self.ask, get, timeout_s=timeout_s))
            else:
                gets.append((key, get))

        async def retry(address: str, get: Get, failure: DynamoError) -> Message:
            order = self._nodes.order(
                get, self._nodes.partition(get), self._router.gets, self._monotonic()
            )
            order = [address, *(other for other in order if other != address)]
            return await retrier.retry(get, order, failure, now, timeout_s, deadline)

        for best, group in self._nodes.by_first_address(gets, now).items():
            address = best
            if session.links.is_full():
                # Another thread may have borrowed the link since the gets were grouped.
                address = session.detours.order(session.links, [best], now)[0]
            # The sync client may have blocked to connect to the previous address.
            wait_s = attempt_s(timeout_s, deadline - self._monotonic())
            if wait_s > 0:
                sent = SentGets(window, group, address, self._router, self._monotonic, retry)
                if self._router.link_limits is not None and session.needs_dial(address):
                    sent.skip_measuring()
                messages = [get for _, get in group]
                session.links.request_all(
                    address, messages, wait_s=wait_s, on_reply=sent.on_reply, until_s=until_s
                )
            else:
                for key, get in group:
                    window.on_reply(key, retrier.concluded(timed_out(timeout_s), get, attempts=0))
