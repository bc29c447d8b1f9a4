"""Frames from peers find their way: to the replica, to membership, or onward."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from builders import build_gate, idle_prefetcher
from dynamo_py.errors import NodeUnavailable, ProtocolError, WrongState
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.server.dispatch import OF_NODES
from dynamo_py.server.peers.deferred_requests import DeferredRequests
from dynamo_py.server.peers.membership_requests import MembershipRequests
from dynamo_py.server.peers.peer_requests import FORWARDED, PeerRequests
from dynamo_py.server.peers.replica_frames import ReplicaFrames
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.wire.client.activity import Activity, GetActivity
from dynamo_py.wire.client.cluster import GetHints, GetSync, HintFigures, PairSync, Sync
from dynamo_py.wire.client.scrub import Scrub, ScrubReport
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.client.vitals import GetVitals, RecordBackup, Vitals
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.handshake import process_name
from dynamo_py.wire.messages import Done, Failure
from dynamo_py.wire.peer.membership import (
    AskProgress,
    AskReplicaStates,
    Audited,
    ElectFounder,
    GetNodeFacts,
    GetTable,
    GetTableDigests,
    Gossip,
    Join,
    NodeFacts,
    Progress,
    ReplicaStates,
    Table,
)
from dynamo_py.wire.peer.replicas import (
    GetPage,
    OtherPlacement,
    ReplicaAck,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecord,
    ReplicaRecords,
)
from dynamo_py.wire.peer.roster import LinkEcho
from dynamo_py.wire.peer.tombstones import ConfirmBatch, Flush

NODE = b"n" * 16
TABLE = Table("c", b"c" * 16, 1, 1, [], [])
FACTS = NodeFacts("n1", 1, "t", "m", 1, 2, 3, 4, 5)
HINTS = HintFigures([], 0, [], [])
CONFIG = Config("n1", [])
ACTIVITY = Activity([], ["n2"])
SYNC = Sync([PairSync(1, "n1", "n2", 0, 0, "")], [])

REPORTS = {
    AskReplicaStates: lambda asked: ReplicaStates([], [], []),
    GetNodeFacts: lambda asked: FACTS,
    GetHints: lambda asked: HINTS,
    GetSync: lambda asked: SYNC if asked.compare else Sync([], []),
    GetActivity: lambda asked: ACTIVITY,
    GetVitals: lambda asked: Vitals([]),
    RecordBackup: lambda asked: Done(),
    Scrub: lambda asked: ScrubReport([], [], []),
}


def frame_of(kind: int, body: bytes) -> Frame:
    """A frame as it comes from a peer."""
    return Frame(kind, 0, request_id=1, wait_ms=1000, timestamp=0, body=body)


class Room:
    """`PeerRequests`, with all around it."""

    def __init__(self) -> None:
        self.replies: list[object] = []
        self.replica: list[object] = []
        self.answer: object = Done()
        self.gossip: list[bytes] = []
        self.tables: list[Table] = []
        self.joins: list[Join] = []
        self.forwarded: list[object] = []
        self.latencies_s: list[float] = []
        membership = SimpleNamespace(
            receive=self.gossip.append,
            receive_table=lambda table, **_: self.tables.append(table),
            state=SimpleNamespace(message=lambda: TABLE),
        )
        elsewhere = {
            *REPORTS,
            GetTable,
            GetTableDigests,
            AskProgress,
            Gossip,
            Table,
            Audited,
            Flush,
            Join,
        }
        elsewhere |= {ElectFounder, GetConfig, SetConfig, *FORWARDED}
        elsewhere |= {ReplicaGet, ReplicaPut, LinkEcho}
        replicas = SimpleNamespace(
            answer=self._answer, handlers=dict.fromkeys(OF_NODES - elsewhere, self._answer)
        )
        self.incoming_links = IncomingLinks()
        replica_frames = ReplicaFrames(
            cast(Any, replicas),
            DeferredRequests(idle_prefetcher(), cast(Any, None), raise_again),
            self.incoming_links,
            gate=build_gate(),
            partition_gate=PartitionGate(),
            monotonic=iter(range(1000)).__next__,
            on_latency=self.latencies_s.append,
        )
        membership_requests = MembershipRequests(
            cast(Any, membership),
            self.incoming_links,
            admit=lambda link, frame, join: self.joins.append(join),
            on_time=lambda node, timestamp: None,
            has_node_certificate=lambda connection: True,
        )
        self.requests = PeerRequests(
            replica_frames,
            membership_requests,
            reports={**REPORTS, AskProgress: lambda asked: Progress({NODE: 7}[asked.node], [3])},
            changes={},
            config=self._config,
            forwarded=lambda link, frame, message: self.forwarded.append(message),
            has_node_certificate=lambda connection: True,
            on_audited=lambda lines: None,
        )

    connection = None

    def _config(self, message, is_unauthenticated) -> Config:
        if isinstance(message, SetConfig):
            raise WrongState("weight stays")
        return CONFIG

    def _answer(self, message, reply) -> None:
        self.replica.append(message)
        reply(self.answer)

    def reply(self, frame, message) -> None:
        self.replies.append(message)

    reply_batched = reply

    def send(self, message) -> None:
        kind, body = encode_body(message)
        self.requests.handle(cast(Any, self), frame_of(kind, body))


@pytest.fixture
def room() -> Room:
    return Room()


@pytest.mark.parametrize(
    "message",
    [
        ReplicaPuts([ReplicaPut(0, b"b\0k", 0, b"")]),
        ReplicaGets([ReplicaGet(0, b"b\0k", 0)]),
        GetPage(0, 0, b"", b"", 1, True),
    ],
)
def test_the_replicas_answer_is_the_reply(room, message):
    room.send(message)
    assert room.replica == [message]
    assert room.replies == [Done()]


PUT = ReplicaPut(0, b"b\0k", 0, b"")
GET = ReplicaGet(0, b"b\0k", 0)


@pytest.mark.parametrize("message", [PUT, GET, ReplicaPuts([PUT, PUT]), ReplicaGets([GET, GET])])
def test_the_latency_of_gets_and_puts_of_peers_is_reported(room, message):
    room.send(message)
    assert room.latencies_s == [1]


@pytest.mark.parametrize(
    "message",
    [msgspec.structs.replace(PUT, is_repair=True), GetPage(0, 0, b"", b"", 1, True)],
)
def test_the_latency_of_repairs_is_not_reported(room, message):
    room.send(message)
    assert room.replies == [Done()]
    assert not room.latencies_s


RECORD = ReplicaRecord(b"record", True, [])


@pytest.mark.parametrize(
    ("message", "batch", "answer", "reply"),
    [
        (PUT, ReplicaPuts([PUT]), ReplicaAcks(True, []), ReplicaAck(True)),
        (PUT, ReplicaPuts([PUT]), ReplicaAcks(False, [0]), ReplicaAck(False, complete=False)),
        (GET, ReplicaGets([GET]), ReplicaRecords([RECORD]), RECORD),
        (GET, ReplicaGets([GET]), OtherPlacement([]), OtherPlacement([])),
    ],
)
def test_what_an_earlier_release_sends_singly_is_answered_singly(
    room, message, batch, answer, reply
):
    room.answer = answer
    room.send(message)
    assert room.replica == [batch]
    assert room.replies == [reply]


def test_an_earlier_release_gets_an_error_for_a_damaged_copy_and_never_nothing(room):
    room.answer = ReplicaRecords([None])
    room.send(GET)
    assert room.replies[0].kind == "Damaged"


def test_the_replicas_error_is_a_reply_too(room):
    room.answer = NodeUnavailable("gone")
    room.send(ReplicaGet(0, b"b\0k", 0))
    (reply,) = room.replies
    assert isinstance(reply, Failure)
    assert reply.kind == "NodeUnavailable"


def test_gossip_is_handed_over_and_not_answered(room):
    room.send(Gossip(b"rumour"))
    assert room.gossip == [b"rumour"]
    assert room.replies == []


def test_a_table_is_merged_when_sent_and_returned_when_asked_for(room):
    room.send(TABLE)
    room.send(GetTable())
    assert room.tables == [TABLE]
    assert room.replies == [Done(), TABLE]


def test_a_node_answers_with_its_own_figures(room):
    room.send(GetNodeFacts())
    room.send(GetHints())
    room.send(GetSync(True))
    room.send(GetActivity())
    assert room.replies == [FACTS, HINTS, SYNC, ACTIVITY]


def test_a_node_answers_for_its_settings_and_refuses_in_words(room):
    room.send(GetConfig(""))
    room.send(SetConfig("", [("weight", "2")]))
    assert room.replies == [CONFIG, Failure("WrongState", "weight stays", "not_applied", {})]


def test_a_node_answers_how_far_it_knows_another_store_to_be(room):
    room.send(AskProgress(NODE))
    assert room.replies == [Progress(7, [3])]


class OtherLink:
    """A link that notes what had been replied when it was closed."""

    def __init__(self, room: Room, process: int = 0) -> None:
        self.room = room
        self.process = process_name(process)
        self.closed: list[list[object]] = []

    def close(self, reason) -> None:
        self.closed.append(list(self.room.replies))


def test_a_flush_ends_the_older_links_of_its_node_before_it_is_answered(room):
    older, other = OtherLink(room), OtherLink(room)
    incoming_links = room.incoming_links
    incoming_links.add(cast(Any, older), NODE)
    incoming_links.add(cast(Any, other), b"o" * 16)
    incoming_links.add(cast(Any, room), NODE)
    room.send(Flush())
    assert (older.closed, other.closed) == ([[]], [])
    assert room.replies == [Done()]


@pytest.mark.parametrize("is_collector", [False, True])
def test_a_confirmation_first_ends_the_links_of_its_participants_other_processes(
    room, is_collector
):
    earlier, current, outsider = OtherLink(room, 1), OtherLink(room, 2), OtherLink(room, 3)
    for link, node in ((earlier, NODE), (current, NODE), (outsider, b"o" * 16)):
        room.incoming_links.add(cast(Any, link), node)
    confirm = ConfirmBatch([(0, 0)], NODE, 1, 1, 1, [(NODE, 7)], 0, [2])
    if is_collector:
        room.requests.answer_here(confirm, room.replies.append)
    else:
        room.send(confirm)
    assert (earlier.closed, current.closed, outsider.closed) == ([[]], [], [])
    assert room.replies == [Done()]


def test_joins_and_forwarded_puts_are_passed_on(room):
    join = Join(NODE, "n2", "", 1, "host:1")
    put = Put(b"b\0k", b"v", b"", bytes(16), 0, Quorum(), 0)
    for message in (join, put):
        room.send(message)
    assert room.joins == [join]
    assert room.forwarded == [put]
    assert room.replies == []


def test_a_malformed_body_ends_the_link(room):
    kind, _ = encode_body(GetTable())
    with pytest.raises(ProtocolError):
        room.requests.handle(cast(Any, room), frame_of(kind, b"garbage"))
