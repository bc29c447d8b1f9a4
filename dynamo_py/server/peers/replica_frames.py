"""Connects the links of other nodes to this node's replicas.

`ReplicaRequests` knows nothing about links. This module does everything that depends on them: it
sends the replies, measures latencies, and closes the links whose late frames a purge must exclude.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dynamo_py.background.purging.neighbourhoods.fresh_links import if_fresh
from dynamo_py.errors import Damaged, DynamoError, Overloaded
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.requests.cuts.gate import ReplyGate
from dynamo_py.server.dispatch import (
    FrameHandlers,
    NodeHandler,
    one_table,
)
from dynamo_py.server.peers.deferred_requests import DeferredRequests
from dynamo_py.server.peers.replica_requests import ReplicaRequests
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import process_name
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.anti_entropy import GetLeaves, Leaves
from dynamo_py.wire.peer.regions import RegionPuts
from dynamo_py.wire.peer.replicas import (
    HandOff,
    ReplicaAck,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecords,
)
from dynamo_py.wire.peer.roster import LinkEcho
from dynamo_py.wire.peer.snapshots import SnapshotStatus
from dynamo_py.wire.peer.tombstones import ConfirmBatch, Flush


class ReplicaFrames:
    """Passes decoded requests to `ReplicaRequests`, and sends the replies."""

    def __init__(
        self,
        replicas: ReplicaRequests,
        deferred: DeferredRequests,
        incoming_links: IncomingLinks,
        *,
        gate: ReplyGate,
        partition_gate: PartitionGate,
        monotonic: Callable[[], float],
        on_latency: Callable[[float], object],
    ) -> None:
        """``replicas`` must already have all of its handlers.

        ``gate`` delays the replies while a cut is being taken. ``on_latency`` receives the seconds
        that each get or put of a coordinator took here.
        """
        self._replicas = replicas
        self._deferred = deferred
        self._prefetch = deferred.prefetch
        self._incoming_links = incoming_links
        self._gate = gate
        self._partition_gate = partition_gate
        self._monotonic = monotonic
        self._on_latency = on_latency
        own: FrameHandlers = {
            ReplicaPut: self._ask_unbatched,
            ReplicaGet: self._ask_unbatched,
            Flush: self._flush,
            ConfirmBatch: self._confirm,
            LinkEcho: self._echo,
        }
        passed_on = replicas.handlers.keys() - {ConfirmBatch}
        self.handlers = one_table(own, dict.fromkeys(passed_on, self._ask_replica))

    def answer_here(self, message: Message, reply: OnReply) -> None:
        """Handle a request that this node sends to its own replicas, without the network."""
        if isinstance(message, ConfirmBatch):
            self._close_other_processes(message)
        if self._prefetch.is_active:
            self._deferred.answer_own(self._replicas.answer, message, reply)
        else:
            self._replicas.answer(message, reply)

    def _flush(self, link: Link, frame: Frame, flush: Flush) -> None:
        """Reply once all writes that the peer has sent earlier have been handled."""
        # All earlier frames on this link have been handled or deferred. Closing the peer's older
        # links ensures that none of their frames is handled later.
        self._incoming_links.close_older(link)

        def send(answer: Message | DynamoError) -> None:
            link.reply(frame, to_message(answer) if isinstance(answer, DynamoError) else answer)

        # The handler does nothing, but it runs only after the writes that wait for the disk.
        self._deferred.answer(lambda asked, reply: reply(Done()), flush, send, 0)

    def _confirm(self, link: Link, frame: Frame, asked: ConfirmBatch) -> None:
        self._close_other_processes(asked)
        self._ask_replica(link, frame, asked)

    def _close_other_processes(self, asked: ConfirmBatch) -> None:
        """Close the links from earlier processes of the nodes that take part in a purge.

        Such a link may still carry a record that is older than the purged tombstone.
        """
        # This must happen when the request arrives. Its handler may run later, and waits only for
        # the records that have arrived before the request.
        # `processes` has each node's current process, in the order of the nodes in `sequences`. It
        # is empty in a cluster without neighbourhoods.
        named = zip(asked.sequences, asked.processes, strict=False)
        if processes := {node: process_name(number) for (node, _), number in named}:
            self._incoming_links.close_other_processes(processes)

    def _echo(self, link: Link, frame: Frame, echo: LinkEcho) -> None:
        self._incoming_links.set_echo(link, echo.number)
        link.reply(frame, Done())

    def _ask_replica(
        self, link: Link, frame: Frame, message: Message, *, is_single: bool = False
    ) -> None:
        """Pass a request to this node's replicas, and measure its latency if a coordinator
        waits.

        ``is_single`` means that the sender expects the reply to an unbatched get or put.
        """
        # No client waits for a repair. All puts of a batch are alike, so the first one decides.
        is_waited_for = isinstance(message, ReplicaGets) or (
            isinstance(message, ReplicaPuts) and not any(put.is_repair for put in message.puts[:1])
        )
        # Count the latency from when the frame should have arrived, to include any delay.
        arrived_s = self._monotonic() - frame.delay_ms / 1000 if is_waited_for else None
        reply: OnReply = partial(self._reply, link, frame, arrived_s)
        if is_single:
            reply = partial(_reply_single, reply)
        elif type(message) is GetLeaves and not message.urgent:
            reply = partial(self._reply_leaves, link, reply)
        answer: NodeHandler = self._replicas.answer
        if self._partition_gate.is_active and isinstance(message, _WITH_RECORDS):
            # Reject records that may have been sent before this node entered their partition,
            # because they may be older than a purged tombstone.
            answer = if_fresh(answer, self._partition_gate, self._incoming_links, link)
        if self._prefetch.is_active:
            self._deferred.answer(answer, message, reply, len(frame.body))
        else:
            answer(message, reply)

    def _reply_leaves(self, link: Link, reply: OnReply, answer: Message | DynamoError) -> None:
        """Keep the peer from pushing records that another node may already be sending."""
        lacks_records = isinstance(answer, Leaves) and answer.unknown
        if lacks_records and self._incoming_links.would_send_twice(link):
            answer = Overloaded("records from another node are still arriving")
        reply(answer)

    def _ask_unbatched(self, link: Link, frame: Frame, message: Message) -> None:
        """Handle an unbatched get or put as a batch of one.

        Release 0.1 sends a request in this form if it has nothing to batch it with. Release 0.2
        uses this form for read repair, anti-entropy, ownership transfer and ``dyn-cli explain``.
        """
        batch: Message
        if isinstance(message, ReplicaGet):
            batch = ReplicaGets([message])
        else:
            assert isinstance(message, ReplicaPut)
            batch = ReplicaPuts([message])
        self._ask_replica(link, frame, batch, is_single=True)

    def _reply(
        self, link: Link, frame: Frame, arrived_s: float | None, answer: Message | DynamoError
    ) -> None:
        """Send the reply to a request, and record its latency since ``arrived_s``.

        ``arrived_s`` is None for background requests, whose latency is not recorded.
        """
        if arrived_s is not None:
            self._on_latency(self._monotonic() - arrived_s)
        # While a consistent snapshot is being taken, only the replies about it may leave.
        if self._gate.is_closed and not isinstance(answer, SnapshotStatus):
            self._gate.delay(partial(self._reply, link, frame, None, answer))
        elif isinstance(answer, _ACKNOWLEDGED):
            # One commit produces many identical replies.
            link.reply_batched(frame.request_id, answer)
        else:
            link.reply(frame, to_message(answer) if isinstance(answer, DynamoError) else answer)


_WITH_RECORDS = (ReplicaPuts, HandOff, RegionPuts)
_ACKNOWLEDGED = (ReplicaAck, ReplicaAcks)


def _reply_single(reply: OnReply, answer: Message | DynamoError) -> None:
    reply(_as_single(answer))


def _as_single(answer: Message | DynamoError) -> Message | DynamoError:
    """Convert the reply to a batch of one into the reply to an unbatched get or put."""
    match answer:
        case ReplicaAcks():
            # `non_voting` lists the puts whose replicas are not in sync.
            return ReplicaAck(answer.durable, not answer.non_voting)
        case ReplicaRecords(records=[record]):
            return Damaged("this node's copy is damaged") if record is None else record
    return answer
