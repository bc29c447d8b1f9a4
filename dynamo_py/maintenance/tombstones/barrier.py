"""A member's part in a barrier: earlier work is finished, and what it sent has arrived.

1. Wait until all work in flight on the partition has ended: clients' requests, forwarded ones too,
   anti-entropy, and records that were sent and that nobody waits for any more.
2. Send `Flush` to each member that left one of those records unanswered. It answers once it has
   handled all earlier messages, and reads nothing more from older connections of this node.

A new process has no earlier work, but the one before it may have sent something: its first barrier
flushes all other members.

Nothing here waits: the callback of whatever ends last answers the barrier.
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
    """Answers barriers on one node."""

    def __init__(self, peers: PeerAsking, view: Callable[[], ClusterView]) -> None:
        self._in_flight = peers.in_flight
        self._peers = peers
        self._view = view

    def when_finished(self, partition: int, on_finished: Callable[[], None]) -> None:
        """Call back once all current work on ``partition`` has ended. Raises `Overloaded`."""
        self._in_flight.when_finished(partition, on_finished)

    def when_passed(self, partition: int, reply: OnReply) -> None:
        """Reply `Done` once all current work has ended and what it sent was handled.

        Replies `NodeUnavailable` if a member does not answer its flush. Raises `Overloaded`.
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
                return  # Another flush has failed, and the barrier was answered.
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
