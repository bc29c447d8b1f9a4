"""Has other primaries of a key carry out a get or put that this node does not coordinate."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.in_flight import InFlight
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
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored, repeated
from dynamo_py.wire.messages import Message

FORWARD_S = 1.0
"""How long one primary may take with a forwarded write before the next one is asked. It never gets
more than half of the time that is left. A slow coordinator of strong keys may take longer."""
SLOW_FACTOR = 2.0
"""A slow coordinator of strong keys gets this multiple of the time that its last answer took."""
WATCH_S = 0.1
"""Interval at which a request that waits for a slow coordinator checks that it is still up."""


class Asked(NamedTuple):
    """What came of asking other primaries to carry out a request."""

    reply: Message | None
    message: Get | Put
    """The request, which counts how often it was sent."""
    unreached: list[bytes]
    silent: list[bytes]
    """Those that may have carried it out."""


class Forwarding:
    """Sends requests on over the node's links."""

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
        """By node: how long its last strong answer took, if that was close to `FORWARD_S`."""

    async def ask_coordinator(self, node: bytes, message: Message, deadline: float) -> Message:
        """Have ``node`` carry out a strong ``message``. Wait until the deadline, while it is up."""
        if not self._view().is_up(node):
            raise NodeUnavailable("the key's coordinator is down", outcome="not_applied")
        try:
            return await self._ask_while_up(node, message, max(0.0, deadline - self._monotonic()))
        except DynamoError as error:
            self._in_flight.note_answer(node, error)
            raise

    async def _ask_while_up(self, node: bytes, message: Message, wait_s: float) -> Message:
        reply, began_s = AwaitedReply(), self._monotonic()
        self._links.request(self._view().address_of(node), message, wait_s=wait_s, on_reply=reply)
        while self._view().is_up(node):
            with trio.move_on_after(WATCH_S):
                try:
                    answer = await reply.wait()
                except DynamoError as error:
                    if not error.retryable:  # Such as a failed condition: the node has decided.
                        self._measure(node, began_s)
                    raise
                self._measure(node, began_s)
                return answer
        raise NodeUnavailable("the key's coordinator has stopped answering", outcome="unknown")

    def _measure(self, node: bytes, began_s: float) -> None:
        took_s = self._monotonic() - began_s
        if took_s * SLOW_FACTOR > FORWARD_S:
            self._slow_s[node] = took_s
        else:
            self._slow_s.pop(node, None)

    async def _ask_primary(
        self, view: ClusterView, node: bytes, message: Get | Put, left_s: float
    ) -> Message:
        if message.is_decided and node in self._slow_s:
            # No other primary can take over from a coordinator that is merely slow.
            wait_s = min(SLOW_FACTOR * self._slow_s[node], left_s)
            return await self._ask_while_up(node, message, wait_s)
        wait_s = min(FORWARD_S, left_s / 2)
        return await self._links.ask(view.address_of(node), message, wait_s=wait_s)

    async def ask_primaries(
        self, view: ClusterView, partition: int, message: Get | Put, deadline: float
    ) -> Asked:
        """Ask the key's primaries that come before this node to carry out ``message``, in turn.

        One that cannot use its disk is passed over, like one that does not answer.
        """
        began_s, first = self._monotonic(), message
        unreached: list[bytes] = []
        silent: list[bytes] = []
        for node in view.route(partition).primaries:
            if node == view.me:
                break  # Those before this one have not answered.
            left_s = deadline - self._monotonic()
            if not view.is_up(node) or left_s <= 0:
                continue
            if isinstance(first, Put) and (first.attempt or silent):
                message = repeated(first, len(silent), self._monotonic() - began_s)
            try:
                reply = await self._ask_primary(view, node, message, left_s)
            except (NodeUnavailable, DeadlineExceeded, StorageError) as error:
                self._in_flight.note_answer(node, error)
                (silent if error.outcome == "unknown" else unreached).append(node)
                continue
            except DynamoError as error:
                is_write, was_sent = isinstance(first, Put), bool(silent)
                raise with_final_outcome(
                    error, is_write=is_write, has_earlier_attempt=was_sent
                ) from None
            if not isinstance(reply, Stored if isinstance(first, Put) else Fetched):
                kind, asked = type(reply).__name__, type(first).__name__.lower()
                raise ProtocolError(f"a {asked} was answered by a {kind}", outcome="unknown")
            return Asked(reply, message, unreached, silent)
        if isinstance(first, Put) and (first.attempt or silent):
            message = repeated(first, len(silent), self._monotonic() - began_s)
        return Asked(None, message, unreached, silent)
