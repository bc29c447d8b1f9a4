"""Helpers with which background work sends requests to other nodes and awaits the replies."""

from __future__ import annotations

from typing import TypeVar, cast

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.wire.messages import DECLARED, Message, Request
from dynamo_py.wire.peer.replicas import OtherPlacement

ANSWER_S = 10.0
"""Timeout for a request that the other node answers immediately, or after a single commit."""

M = TypeVar("M", bound=Message)


async def ask[M: Message](
    peers: PeerAsking,
    view: ClusterView,
    node: bytes,
    message: Request[M],
    *,
    wait_s: float = ANSWER_S,
) -> M:
    """Send ``message`` to ``node`` and return the reply. Raises the same errors as `wait_reply`."""
    kind = cast(type[M], DECLARED[type(message)].answer)
    return await wait_reply(send(peers, view, node, message, wait_s=wait_s), kind)


def send(
    peers: PeerAsking, view: ClusterView, node: bytes, message: Message, *, wait_s: float
) -> AwaitedReply:
    """Send ``message`` to ``node`` without waiting. Pass the result to `wait_reply`."""
    reply = AwaitedReply()
    peers.ask(view, node, message, wait_s=wait_s, on_reply=reply)
    return reply


async def wait_reply[M: Message](reply: AwaitedReply, kind: type[M]) -> M:
    """Wait for a reply of type ``kind`` and return it. If the request fails, raise its error.

    Raises `NodeUnavailable` if the reply has a different type.
    """
    answer = await reply.wait()
    if not isinstance(answer, kind):
        raise _unexpected(answer, kind)
    return answer


def checked_reply[M: Message](reply: Message | DynamoError, kind: type[M]) -> M | DynamoError:
    """Return ``reply`` if it has the type ``kind``, and otherwise the error of `wait_reply`."""
    return reply if isinstance(reply, (kind, DynamoError)) else _unexpected(reply, kind)


def _unexpected(answer: Message, kind: type[Message]) -> NodeUnavailable:
    """Return the error for a reply that does not have the expected type ``kind``."""
    if isinstance(answer, OtherPlacement):
        return NodeUnavailable("the ring is changing")
    return NodeUnavailable(f"expected {kind.__name__}, received {type(answer).__name__}")
