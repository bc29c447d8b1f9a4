"""Forwards a get or put that this node does not coordinate to the primaries of its key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import trio

from dynamo_py.causality.data_types import DATA_TYPES
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    ProtocolError,
    StorageError,
    with_final_outcome,
)
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.net.links.links import Links
from dynamo_py.requests.coordinator.replicas.in_flight import InFlight
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored, repeated
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.roster import StandIn
from dynamo_py.wire.peer.transactions import CommitStep

FORWARD_S = 1.0
"""How long to wait for one primary to handle a forwarded write before trying the next primary.

A primary never gets more than half of the remaining time. A coordinator of strong keys that is
known to be slow may get longer.
"""
STEP_S = 2.5
"""Replaces `FORWARD_S` for a step of a transaction, which may use all of its remaining time. A step
has only a part of its commit's time, and halving that again would abort commits over slow links."""
STAND_IN_SHARE = 0.75
"""Fraction of the remaining time that a fallback gets, which may wait for silent primaries too."""
SLOW_FACTOR = 2.0
"""The timeout for a slow coordinator of strong keys, as a multiple of its last reply's latency."""
WATCH_S = 0.1
"""Interval at which a request that waits for a slow coordinator checks that the node is still
up."""


class Asked(NamedTuple):
    """The result of forwarding a request to other primaries."""

    reply: Message | None
    """The reply, or None if no node has handled the request."""
    message: Get | Put
    """The request, with its attempt counter updated for the times that it was sent."""
    unreached: list[bytes]
    """The primaries that have failed, and certainly did not apply the request."""
    silent: list[bytes]
    """The primaries whose outcome is unknown, so they may have applied the request."""


def arbiter_of(view: ClusterView, partition: int) -> bytes | None:
    """Return the partition's first primary that is up, or None if all are down."""
    return next(filter(view.is_up, view.route(partition).primaries), None)


def has_missed_arbiter(view: ClusterView, partition: int, put: Put) -> bool:
    """Return whether ``put`` is a new change of a CRDT that should be passed to the arbiter.

    Only the arbiter can order a change against a delete. A client that knows the ring chooses
    another primary only if the arbiter is slow or has failed, so its choice stands.
    """
    if put.ring or put.attempt or put.data_type not in DATA_TYPES:
        return False
    return arbiter_of(view, partition) not in (view.me, None)


class Forwarding:
    """Forwards requests to other nodes over this node's connections."""

    def __init__(
        self,
        links: Links,
        in_flight: InFlight,
        view: Callable[[], ClusterView],
        monotonic: Callable[[], float],
    ) -> None:
        self._links = links
        self._in_flight = in_flight
        self._view = view
        self._monotonic = monotonic
        self._slow_s: dict[bytes, float] = {}
        """Each node's latency for its last strong request, if that came close to `FORWARD_S`."""

    async def ask_coordinator(self, node: bytes, message: Message, deadline: float) -> Message:
        """Forward a strong request to ``node``, and wait until the deadline or until it is down."""
        if not self._view().is_up(node):
            raise NodeUnavailable("the key's coordinator is down", outcome="not_applied")
        try:
            return await self._ask_while_up(node, message, max(0.0, deadline - self._monotonic()))
        except DynamoError as error:
            self._in_flight.record_reply(node, error)
            raise

    async def _ask_while_up(self, node: bytes, message: Message, wait_s: float) -> Message:
        """Send ``message`` to ``node``, and wait for the reply unless the node goes down first.

        The node's state is checked every `WATCH_S`. The latency of its reply is recorded.
        """
        reply, began_s = AwaitedReply(), self._monotonic()
        self._links.request(self._view().address_of(node), message, wait_s=wait_s, on_reply=reply)
        while self._view().is_up(node):
            with trio.move_on_after(WATCH_S):
                try:
                    answer = await reply.wait()
                except DynamoError as error:
                    # An error that is not retryable, such as a failed condition, is the node's
                    # decision. It shows the node's latency just as a reply does.
                    if not error.retryable:
                        self._measure(node, began_s)
                    raise
                self._measure(node, began_s)
                return answer
        raise NodeUnavailable("the key's coordinator has stopped answering", outcome="unknown")

    def expect_slow(self, node: bytes) -> None:
        """Wait longer for a coordinator that has missed `FORWARD_S`, but cannot be replaced."""
        self._slow_s.setdefault(node, FORWARD_S)

    def forget_removed(self, members: MemberMap) -> None:
        """Discard the latencies of removed nodes."""
        self._slow_s = members.without_removed(self._slow_s)

    def _measure(self, node: bytes, began_s: float) -> None:
        """Remember the node's latency if it is too high for the usual timeout, `FORWARD_S`."""
        took_s = self._monotonic() - began_s
        if took_s * SLOW_FACTOR > FORWARD_S:
            self._slow_s[node] = took_s
        else:
            self._slow_s.pop(node, None)

    async def _ask_primary(
        self, view: ClusterView, node: bytes, message: Get | Put, left_s: float
    ) -> Message:
        """Forward ``message`` to one primary, with a timeout that depends on the request.

        A step of a transaction gets `STEP_S`. A strong request (``is_decided``) gets extra time if
        the node is known to be slow. Any other request leaves half of its time for the next node.
        """
        if message.needs_arbiter and self._links.is_busy(view.address_of(node)):
            # The node rejects the request itself if it cannot serve it. A takeover would add work.
            return await self._ask_while_up(node, message, left_s)
        if type(message) is CommitStep:
            return await self._ask_while_up(node, message, min(STEP_S, left_s))
        if message.is_decided and node in self._slow_s:
            # No other primary can take over from a coordinator that is merely slow.
            wait_s = min(SLOW_FACTOR * self._slow_s[node], left_s)
            return await self._ask_while_up(node, message, wait_s)
        wait_s = min(FORWARD_S, left_s / 2)
        return await self._links.ask(view.address_of(node), message, wait_s=wait_s)

    async def ask_primaries(
        self,
        view: ClusterView,
        partition: int,
        message: Get | Put,
        deadline: float,
        *,
        skips_self: bool = False,
    ) -> Asked:
        """Forward ``message`` to each primary in turn, until one of them handles it.

        If this node is a primary, only the primaries before it in the preference list are asked,
        unless it ``skips_self``. A primary that does not answer or cannot use its disk is skipped.
        """
        nodes = [n for n in view.route(partition).primaries if not (skips_self and n == view.me)]
        return await self._ask_in_turn(view, nodes, message, deadline, self._ask_primary)

    async def ask_fallbacks(
        self, view: ClusterView, partition: int, asked: Asked, deadline: float
    ) -> Asked:
        """Ask each fallback in turn to coordinate a put that no primary has answered."""
        route = view.route(partition)
        # The fallback stores a hint for the first of these, unless it knows that a primary is down.
        unanswered = [*asked.unreached, *asked.silent, *route.primaries]

        async def ask(view: ClusterView, node: bytes, put: Get | Put, left_s: float) -> Message:
            assert isinstance(put, Put)
            return await self._ask_while_up(node, StandIn(put, unanswered), left_s * STAND_IN_SHARE)

        nodes = [node for node in route.fallbacks_up if node != view.me]
        return await self._ask_in_turn(view, nodes, asked.message, deadline, ask)

    async def _ask_in_turn(
        self,
        view: ClusterView,
        nodes: Sequence[bytes],
        message: Get | Put,
        deadline: float,
        ask: Callable[[ClusterView, bytes, Get | Put, float], Awaitable[Message]],
    ) -> Asked:
        """Send ``message`` to one node after another, until one replies or this node is next.

        The put's attempt counter grows by one for each *silent* node, which is a node that failed
        in such a way that it may still have applied the put.
        """
        began_s = self._monotonic()
        first = message  # Each retry is derived from the request as it first arrived.
        unreached: list[bytes] = []
        silent: list[bytes] = []
        for node in nodes:
            if node == view.me:
                break  # No earlier primary has answered, so it is this node's turn.
            left_s = deadline - self._monotonic()
            if not view.is_up(node) or left_s <= 0:
                continue
            if isinstance(first, Put) and (first.attempt or silent):
                message = repeated(first, len(silent), self._monotonic() - began_s)
            try:
                reply = await ask(view, node, message, left_s)
            except (NodeUnavailable, DeadlineExceeded, StorageError) as error:
                self._in_flight.record_reply(node, error)
                if error.outcome == "unknown":
                    silent.append(node)
                else:
                    unreached.append(node)
                continue
            except DynamoError as error:
                # Any other error is the node's answer, so the next node is not asked.
                raise with_final_outcome(
                    error, is_write=isinstance(first, Put), has_earlier_attempt=bool(silent)
                ) from None
            expected_type = Stored if isinstance(first, Put) else Fetched
            if not isinstance(reply, expected_type):
                kind, asked = type(reply).__name__, type(first).__name__.lower()
                raise ProtocolError(f"a {asked} was answered by a {kind}", outcome="unknown")
            return Asked(reply, message, unreached, silent)
        if isinstance(first, Put) and (first.attempt or silent):
            message = repeated(first, len(silent), self._monotonic() - began_s)
        return Asked(None, message, unreached, silent)
