"""Asks other nodes' replicas, and waits for their replies."""

from __future__ import annotations

from typing import TypeVar, cast

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.awaited_reply import AwaitedReply
from dynamo_py.wire.messages import DECLARED, Message, Request
from dynamo_py.wire.peer.replicas import OtherPlacement

ANSWER_S = 10.0
"""Timeout of a request that is answered at once, or after a commit."""

M = TypeVar("M", bound=Message)


async def ask(
    peers: PeerAsking,
    view: ClusterView,
    node: bytes,
    message: Request[M],
    *,
    wait_s: float = ANSWER_S,
) -> M:
    """Ask ``node``, and return its answer. Raises as `wait_reply` does."""
    kind = cast(type[M], DECLARED[type(message)].answer)
    return await wait_reply(send(peers, view, node, message, wait_s=wait_s), kind)


def send(
    peers: PeerAsking, view: ClusterView, node: bytes, message: Message, *, wait_s: float
) -> AwaitedReply:
    """Ask ``node``; returns what `wait_reply` waits for."""
    reply = AwaitedReply()
    peers.ask(view, node, message, wait_s=wait_s, on_reply=reply)
    return reply


async def wait_reply(reply: AwaitedReply, kind: type[M]) -> M:
    """Wait for an answer of type ``kind``; raise the error that comes instead.

    Raises `NodeUnavailable` if the answer is of another type.
    """
    answer = await reply.wait()
    if isinstance(answer, OtherPlacement):
        raise NodeUnavailable("the ring is changing")
    if not isinstance(answer, kind):
        raise NodeUnavailable(f"expected {kind.__name__}, received {type(answer).__name__}")
    return answer
