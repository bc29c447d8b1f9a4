"""Requests of other nodes: decoded, and passed to the part that answers them.

Requests to this node's copies and gossip are handled at once; joins and forwarded requests of
clients get a task.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import Damaged, DynamoError, InvalidRequest, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.dispatch import OF_NODES, TRACED, one_table, without_trace
from dynamo_py.server.peers.replica_requests import ReplicaRequests
from dynamo_py.wire.client.members import DrainNode
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.membership import (
    AskProgress,
    Audited,
    ElectFounder,
    GetTable,
    Gossip,
    Join,
    Progress,
    Table,
)
from dynamo_py.wire.peer.replicas import (
    ReplicaAck,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecords,
)
from dynamo_py.wire.peer.tombstones import Flush

Report = Callable[[Any], Message]


class PeerRequests:
    """Takes the frames that arrive from other nodes."""

    def __init__(
        self,
        replicas: ReplicaRequests,
        membership: Membership,
        *,
        reports: Mapping[type[Message], Report],
        config: Callable[[GetConfig | SetConfig, bool], Config],
        admit: Callable[[Link, Frame, Join], None],
        forwarded: Callable[[Link, Frame, Message], None],
        filling: Callable[[], list[int]],
        monotonic: Callable[[], float],
        on_latency: Callable[[float], object],
        incoming_links: IncomingLinks,
        on_time: Callable[[bytes, int], None],
        shows_node: Callable[[Connection], bool],
        on_audited: Callable[[list[bytes]], None],
    ) -> None:
        """``reports`` has what this node says of itself, by the request for it.

        ``admit`` and ``forwarded`` answer a request later. ``filling`` returns the partitions whose
        copies are not complete. ``on_latency`` gets the seconds that each get and put of a
        coordinator took here. ``incoming_links`` holds the links that other nodes have made.
        ``on_time`` gets the timestamp of each gossip message, and the id of the node that sent it.
        ``shows_node`` says whether the other side of a connection has shown a node's certificate.
        ``on_audited`` gets lines for the audit log.
        """
        self._replicas = replicas
        self._membership = membership
        self._config = config
        self._monotonic = monotonic
        self._filling = filling
        self._on_latency = on_latency
        self._incoming_links = incoming_links
        self._on_time = on_time
        self._shows_node = shows_node
        self._on_audited = on_audited
        self._reports: dict[type[Message], Report] = {
            **reports,
            GetTable: lambda asked: membership.state.message(),
            AskProgress: self._progress,
        }
        own: dict[type[Message], Callable[[Link, Frame, Any], None]] = {
            Gossip: self._gossip,
            Table: self._table,
            Audited: self._audited,
            Flush: self._flush,
            Join: admit,
            ElectFounder: self._refuse_election,
            GetConfig: self._answer_config,
            SetConfig: self._answer_config,
            **dict.fromkeys((Get, Put, DrainNode), forwarded),
        }
        self._handlers = one_table(
            own,
            dict.fromkeys(self._reports, self._report),
            dict.fromkeys(replicas.handlers, self._ask_replica),
            dict.fromkeys((ReplicaPut, ReplicaGet), self._ask_singly),
            of=OF_NODES,
        )

    def handle(self, link: Link, frame: Frame) -> None:
        """Take a request's frame from a peer; raises `ProtocolError` for a malformed one."""
        if frame.number == TRACED:
            frame = without_trace(frame)
        message = decode_body(frame.number, frame.body)
        handler = self._handlers.get(type(message))
        if handler is None:
            error = InvalidRequest(f"{type(message).__name__} is no request between nodes")
            link.reply(frame, to_message(error))
        else:
            handler(link, frame, message)

    def answer_here(self, message: Message, reply: OnReply) -> None:
        """Answer what this node asks itself, as it asks the others: for a report, or its copies."""
        report = self._reports.get(type(message))
        if report is None:
            self._replicas.answer(message, reply)
        else:
            reply(report(message))

    def _report(self, link: Link, frame: Frame, asked: Message) -> None:
        link.reply(frame, self._reports[type(asked)](asked))

    def _progress(self, asked: AskProgress) -> Progress:
        return Progress(self._membership.progress_of(asked.node), self._filling())

    def _gossip(self, link: Link, frame: Frame, gossip: Gossip) -> None:
        if (node := self._incoming_links.node_of(link)) is not None:
            self._on_time(node, frame.timestamp)
        self._membership.receive(gossip.payload)

    def _table(self, link: Link, frame: Frame, table: Table) -> None:
        is_authenticated = self._shows_node(link.connection)
        self._membership.receive_table(table, is_authenticated=is_authenticated)
        link.reply(frame, Done())

    def _audited(self, link: Link, frame: Frame, audited: Audited) -> None:
        if self._shows_node(link.connection):
            self._on_audited(audited.lines)
        link.reply(frame, Done())

    def _flush(self, link: Link, frame: Frame, flush: Flush) -> None:
        # All earlier frames of this link were handled; those of older links never will be.
        self._incoming_links.close_older(link)
        link.reply(frame, Done())

    def _refuse_election(self, link: Link, frame: Frame, asked: ElectFounder) -> None:
        link.reply(frame, to_message(WrongState("this node has a cluster: join it")))

    def _answer_config(self, link: Link, frame: Frame, asked: GetConfig | SetConfig) -> None:
        try:
            link.reply(frame, self._config(asked, not self._shows_node(link.connection)))
        except DynamoError as error:
            link.reply(frame, to_message(error))

    def _ask_replica(
        self, link: Link, frame: Frame, message: Message, *, is_single: bool = False
    ) -> None:
        """Have this node's copies answer, and measure how long a coordinator waits for it."""
        is_waited_for = isinstance(message, ReplicaGets) or (
            isinstance(message, ReplicaPuts) and not any(put.is_repair for put in message.puts[:1])
        )
        came_s = self._monotonic() - frame.delay_ms / 1000 if is_waited_for else None
        reply: OnReply = partial(self._reply, link, frame, came_s)
        if is_single:
            self._replicas.answer(message, lambda answer: reply(_as_single(answer)))
        else:
            self._replicas.answer(message, reply)

    def _ask_singly(self, link: Link, frame: Frame, message: Message) -> None:
        """Answer a get or put that came by itself, as a batch of one.

        Release 0.1 sends each so that is alone, release 0.2 those of read repair, anti-entropy,
        ownership transfer and ``dyn-cli explain``.
        """
        batch: Message
        if isinstance(message, ReplicaGet):
            batch = ReplicaGets([message])
        else:
            assert isinstance(message, ReplicaPut)
            batch = ReplicaPuts([message])
        self._ask_replica(link, frame, batch, is_single=True)

    def _reply(
        self, link: Link, frame: Frame, came_s: float | None, answer: Message | DynamoError
    ) -> None:
        """Answer a request that came at ``came_s``; None: nobody waits for the answer."""
        if came_s is not None:
            self._on_latency(self._monotonic() - came_s)
        if isinstance(answer, _ACKNOWLEDGED):
            link.reply_batched(frame, answer)  # One commit gives many equal answers.
        else:
            link.reply(frame, to_message(answer) if isinstance(answer, DynamoError) else answer)


_ACKNOWLEDGED = (ReplicaAck, ReplicaAcks)


def _as_single(answer: Message | DynamoError) -> Message | DynamoError:
    """The answer to a batch of one, as the sender of its only get or put expects it."""
    match answer:
        case ReplicaAcks():
            return ReplicaAck(answer.durable, not answer.non_voting)
        case ReplicaRecords(records=[record]):
            return Damaged("this node's copy is damaged") if record is None else record
    return answer
