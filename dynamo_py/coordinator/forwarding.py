"""Has other primaries of a key carry out a get or put that this node does not coordinate."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.in_flight import InFlight
from dynamo_py.errors import (
    DeadlineExceeded,
    DynamoError,
    NodeUnavailable,
    ProtocolError,
    StorageError,
    with_final_outcome,
)
from dynamo_py.net.links import Links
from dynamo_py.wire.client.values import Fetched, Get, Put, Stored, repeated
from dynamo_py.wire.messages import Message

FORWARD_S = 1.0
"""How long one primary may take with a forwarded write before the next one is asked. It never gets
more than half of the time that is left."""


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

    def __init__(self, links: Links, in_flight: InFlight, monotonic: Callable[[], float]) -> None:
        self._links = links
        self._in_flight = in_flight
        self._monotonic = monotonic

    async def ask_coordinator(
        self, view: ClusterView, node: bytes, message: Message, deadline: float
    ) -> Message:
        """Have ``node`` carry out ``message``, with all the time that is left."""
        wait_s = max(0.0, deadline - self._monotonic())
        try:
            return await self._links.ask(view.address_of(node), message, wait_s=wait_s)
        except DynamoError as error:
            self._in_flight.note_answer(node, error)
            raise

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
            wait_s = min(FORWARD_S, (deadline - self._monotonic()) / 2)
            if not view.is_up(node) or wait_s <= 0:
                continue
            if isinstance(first, Put) and (first.attempt or silent):
                message = repeated(first, len(silent), self._monotonic() - began_s)
            try:
                reply = await self._links.ask(view.address_of(node), message, wait_s=wait_s)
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
