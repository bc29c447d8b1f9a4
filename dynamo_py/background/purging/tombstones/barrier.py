"""Answers the tombstone collector's barrier requests on one member.

A member passes the barrier when its earlier work has finished and the records that this work sent
have arrived. That takes two steps:

1. Wait until all work in flight on the partitions has finished. This includes client requests (also
   forwarded requests), anti-entropy, and sent records whose acknowledgement is no longer awaited.
2. Send `Flush` to each participant that has not acknowledged one of those records. It replies when
   it has handled all earlier messages, and it stops reading from this node's older connections.

A new process has no earlier work, but the previous process may have sent records. The first barrier
after a start therefore flushes all other participants. With neighbourhoods, that would open a link
between each pair of them, so the collector makes them close the previous process's links instead.

No function here blocks. The callback of the last operation to finish sends the reply.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from dynamo_py.background.peer_calls import ANSWER_S
from dynamo_py.background.purging.participants import participants
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.link import OnReply
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.tombstones import BarrierPassed, BatchBarrier, Flush


class Barriers:
    """Answers the tombstone collector's barrier requests on one node."""

    def __init__(self, peers: PeerAsking, view: Callable[[], ClusterView]) -> None:
        self._in_flight = peers.in_flight
        self._peers = peers
        self._view = view

    def when_finished(self, partitions: Iterable[int], on_finished: Callable[[], None]) -> None:
        """Call ``on_finished`` when all current work on ``partitions`` has finished.

        Raises `Overloaded`.
        """
        self._in_flight.when_finished(set(partitions), on_finished)

    def when_passed(self, partition: int, reply: OnReply) -> None:
        """Reply `Done` when all current work has finished and its messages have been handled.

        The reply is `NodeUnavailable` if a member does not answer this node's `Flush`. Raises
        `Overloaded`.
        """

        def on_flushed(silent: set[bytes]) -> None:
            names = sorted(map(self._view().name_of, silent))
            reply(NodeUnavailable(f"does not reach {names[0]}") if names else Done())

        self.when_finished([partition], lambda: self._flush(self._view().nodes, on_flushed))

    def when_batch_passed(self, asked: BatchBarrier, reply: OnReply) -> None:
        """Like `when_passed`, but a node that does not answer fails only its own partitions."""

        def flush() -> None:
            view = self._view()
            needed = {partition: participants(view, partition) for partition in asked.partitions}

            def on_flushed(silent: set[bytes]) -> None:
                # Report each blocked partition with one of its participants that did not answer.
                failed = [
                    (partition, min(its_nodes & silent))
                    for partition, its_nodes in needed.items()
                    if its_nodes & silent
                ]
                reply(BarrierPassed(failed))

            nodes: list[bytes] = sorted(set().union(*needed.values()))
            # The collector will have the links of earlier processes closed, so only the records of
            # this process need a flush.
            if asked.names_processes:
                nodes = list(filter(self._in_flight.has_left_unanswered, nodes))
            self._flush(nodes, on_flushed)

        self.when_finished(asked.partitions, flush)

    def _flush(self, nodes: Iterable[bytes], on_flushed: Callable[[set[bytes]], None]) -> None:
        """Flush the ``nodes`` that need it. ``on_flushed`` gets the nodes that did not answer."""
        view = self._view()
        # Each of these nodes may have unread messages. It comes with a number for `flushed`.
        unanswered = self._in_flight.may_have_unread(node for node in nodes if node != view.me)
        left = len(unanswered)
        silent = set(unanswered)
        if not left:
            on_flushed(silent)

        def on_reply(node: bytes, answer: Message | DynamoError) -> None:
            nonlocal left
            if isinstance(answer, Done):
                self._in_flight.flushed(node, unanswered[node])
                silent.remove(node)
            left -= 1
            if not left:
                on_flushed(silent)

        for node in unanswered:
            self._peers.ask(view, node, Flush(), wait_s=ANSWER_S, on_reply=partial(on_reply, node))
