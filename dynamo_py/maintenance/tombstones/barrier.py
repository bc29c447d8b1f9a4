"""Answers the tombstone collector's `Barrier` request on one member.

A member passes the barrier when its earlier work has finished and the records that this work sent
have arrived. That takes two steps:

1. Wait until all work in flight on the partition has finished. This includes client requests (also
   forwarded requests), anti-entropy, and sent records whose acknowledgement is no longer awaited.
2. Send `Flush` to each member that has not acknowledged one of those records. The member replies
   when it has handled all earlier messages, and it stops reading from this node's older
   connections.

A new process has no earlier work, but the previous process may have sent records. The first barrier
after a start therefore flushes all other members.

No function here blocks. The callback of the last operation to finish sends the reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dynamo_py.cluster.view import ClusterView
from dynamo_py.coordinator.replicas.peers import PeerAsking
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.maintenance.peer_calls import ANSWER_S
from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.tombstones import Flush


class Barriers:
    """Answers the tombstone collector's barrier requests on one node."""

    def __init__(self, peers: PeerAsking, view: Callable[[], ClusterView]) -> None:
        self._in_flight = peers.in_flight
        self._peers = peers
        self._view = view

    def when_finished(self, partition: int, on_finished: Callable[[], None]) -> None:
        """Call ``on_finished`` when all current work on ``partition`` has finished.

        Raises `Overloaded`.
        """
        self._in_flight.when_finished(partition, on_finished)

    def when_passed(self, partition: int, reply: OnReply) -> None:
        """Reply `Done` when all current work has finished and its messages have been handled.

        The reply is `NodeUnavailable` if a member does not answer this node's `Flush`. Raises
        `Overloaded`.
        """
        self._in_flight.when_finished(partition, partial(self._flush, reply))

    def _flush(self, reply: OnReply) -> None:
        view = self._view()
        others = [node for node in view.nodes if node != view.me]
        unanswered = self._in_flight.may_have_unread(others)
        left = len(unanswered)
        if not left:
            reply(Done())
            return

        def on_reply(node: bytes, answer: Message | DynamoError) -> None:
            nonlocal left
            if left <= 0:
                return  # Another flush has failed, so the barrier has already been answered.
            if not isinstance(answer, Done):
                left = 0
                reply(NodeUnavailable(f"does not reach {view.name_of(node)}"))
                return
            self._in_flight.flushed(node, unanswered[node])
            left -= 1
            if not left:
                reply(Done())

        for node in unanswered:
            self._peers.ask(view, node, Flush(), wait_s=ANSWER_S, on_reply=partial(on_reply, node))
