"""What other nodes ask of this one's replica: answered once, by one idea of the primaries."""

from __future__ import annotations

import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from builders import build_replica, build_replica_requests, idle_prefetcher
from dynamo_py.background.purging.tombstones.requests import TombstoneRequests
from dynamo_py.causality import (
    Dot,
    HybridClock,
    Minter,
    Record,
    Sibling,
    decode_record,
    encode_record,
    vector_of,
)
from dynamo_py.cluster.maps.members import MemberMap
from dynamo_py.cluster.maps.ownership import OwnershipTable
from dynamo_py.cluster.view import ClusterView, Placement
from dynamo_py.errors import (
    Damaged,
    DiskFull,
    InvalidRequest,
    NodeUnavailable,
    ProtocolError,
    StorageError,
    WrongState,
)
from dynamo_py.server.peers.replica_requests import ANY_PLACEMENT
from dynamo_py.server.peers.transfer_requests import TransferRequests
from dynamo_py.storage.engine import EngineStats, RowChange, RowPage, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.paging import BARE_FROM_BYTES
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.client.cluster import GetTransfers
from dynamo_py.wire.messages import Done, Message
from dynamo_py.wire.peer.anti_entropy import (
    GetLeaves,
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetTree,
)
from dynamo_py.wire.peer.membership import TableEntry
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    GetPage,
    HandOff,
    OtherPlacement,
    Page,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecord,
    ReplicaRecords,
)
from dynamo_py.wire.peer.tombstones import (
    AskWatermark,
    Barrier,
    Collect,
    Confirm,
    InspectKeys,
    Watermark,
)
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyPartition, CopyProgress, GetSizes
from ring import Ring

ME, OTHER = b"m" * 16, b"o" * 16
KEY = b"b\0k"
DOT = Dot(1, 1, 1)


def record(value: bytes) -> bytes:
    return encode_record(Record(vector_of([DOT]), (Sibling(DOT, value, 0, bytes(16)),)))


RECORD = record(b"v")
NEWER = 77
"""The walk of a coordinator that knows another table."""


class Store:
    """A memory engine that is told when to commit."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self.prefetch = idle_prefetcher()
        self.is_damaged = False
        self.refusal: StorageError | None = None
        self.waiting: list[OnCommit] = []
        self.durables: list[bool] = []

    def stats(self) -> EngineStats:
        return self.engine.stats()

    @property
    def sequence(self) -> int:
        return self.engine.sequence

    @property
    def hint_bytes(self) -> int:
        return self.engine.hint_bytes

    def get_records(self, addresses: Sequence[tuple[int, bytes]], **options) -> dict:
        return {} if self.is_damaged else self.engine.get_records(addresses)

    def stored_among(self, space: Space, partition: int, keys: Sequence[bytes]) -> set[bytes]:
        return self.engine.stored_among(space, partition, keys)

    def scan(self, *asked, **named) -> RowPage:
        return self.engine.scan(*asked, **named)

    def occupied(self, space: Space, among: range) -> list[int]:
        return list(among)

    def is_empty(self, space: Space) -> bool:
        return self.engine.is_empty(space)

    def get(self, space: Space, partition: int, key: bytes) -> bytes | None:
        if self.is_damaged and space is Space.RECORDS:
            raise Damaged("a row fails its checksum")
        return self.engine.get(space, partition, key)

    def submit(
        self, changes: Sequence[RowChange], on_commit: OnCommit, *, durable: bool = False
    ) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.engine.apply(changes)
        self.durables.append(durable)
        self.waiting.append(on_commit)

    def commit(self, error=None):
        for on_commit in self.waiting:
            on_commit(error)
        self.waiting.clear()


class Home:
    def __init__(
        self,
        *,
        is_durable: bool = True,
        me: bytes = ME,
        tombstone_requests: TombstoneRequests | None = None,
        handover: TransferRequests | None = None,
    ) -> None:
        self.store = Store()
        replica = build_replica(
            self.store,
            Minter(random.Random(1)),
            HybridClock(lambda: 0),
            wall_ms=lambda: 0,
            on_damage=lambda partition: None,
        )
        table = OwnershipTable([TableEntry(t, 0, 1, (ME, OTHER)[t % 2]) for t in range(4)])
        placement = Placement(table, Ring(table.owners, 2))
        view = ClusterView(me, "c", b"c" * 16, placement, MemberMap(), {})
        self.placement_digest = placement.digest(1)
        self.entries = placement.deciding_entries(1)
        self.in_sync_replicas = InSyncReplicas(self.store, 4)
        self.requests = build_replica_requests(
            replica,
            self.in_sync_replicas,
            lambda: view,
            is_durable=is_durable,
            tombstones=tombstone_requests,
            transfers=handover,
        )

    def ask(self, message):
        """All that the request is answered with, now and later."""
        replies: list[object] = []
        self.requests.answer(message, replies.append)
        return replies

    def ask_now(self, message):
        (reply,) = self.ask(message)
        return reply


def put(*fields: Any) -> ReplicaPuts:
    """A batch of one."""
    return ReplicaPuts([ReplicaPut(*fields)])


def get(*fields: Any) -> ReplicaGets:
    """A batch of one."""
    return ReplicaGets([ReplicaGet(*fields)])


@pytest.fixture
def home() -> Home:
    return Home()


def test_a_record_is_acknowledged_when_it_is_committed_and_then_read(home):
    replies = home.ask(put(1, KEY, home.placement_digest, RECORD))
    assert replies == []
    home.store.commit()
    assert replies == [ReplicaAcks(True, [0], has_no_siblings=True)], "the copy may not vote"
    assert home.ask_now(get(1, KEY, home.placement_digest)) == ReplicaRecords(
        [ReplicaRecord(RECORD, False, [])]
    )


def test_an_acknowledgement_without_an_fsync_says_so():
    home = Home(is_durable=False)
    replies = home.ask(put(1, KEY, home.placement_digest, RECORD))
    home.store.commit()
    (ack,) = replies
    assert isinstance(ack, ReplicaAcks)
    assert not ack.durable


def test_a_failed_commit_is_the_answer_to_a_put(home):
    replies = home.ask(put(1, KEY, home.placement_digest, RECORD))
    failure = StorageError("the disk is gone")
    home.store.commit(failure)
    assert replies == [failure]


def puts(home: Home, *numbers: int) -> ReplicaPuts:
    """Records of so many keys, in partition 1 of which nothing is known, and in 3."""
    walks = {partition: home.requests._view().placement.digest(partition) for partition in (1, 3)}
    return ReplicaPuts(
        [
            ReplicaPut(partition, b"b\0%d" % number, walks[partition], RECORD)
            for number in numbers
            for partition in (1, 3)
        ]
    )


def test_a_batch_of_puts_is_acknowledged_once_all_are_committed(home):
    home.in_sync_replicas.hold(3, ())
    home.store.commit()
    replies = home.ask(puts(home, 1, 2))
    assert replies == []
    home.store.commit()
    assert replies == [ReplicaAcks(True, non_voting=[0, 2], has_no_siblings=True)]


def test_a_batch_that_the_store_refuses_in_part_gets_one_error(home):
    together = puts(home, 1)
    together.puts.append(ReplicaPut(1, KEY, home.placement_digest, b"no record"))
    replies = home.ask(together)
    home.store.commit()
    assert [type(reply) for reply in replies] == [ProtocolError]


def test_no_put_of_a_batch_is_stored_if_one_names_another_placement(home):
    together = puts(home, 1)
    together.puts.append(ReplicaPut(1, KEY, NEWER, RECORD))
    assert home.ask_now(together) == OtherPlacement(home.entries)
    assert home.store.waiting == []


def test_a_batch_of_gets_has_one_answer(home):
    gets = [ReplicaGet(1, KEY, home.placement_digest)] * 2
    assert home.ask_now(ReplicaGets(gets)) == ReplicaRecords([ReplicaRecord(None, False, [])] * 2)
    gets.append(ReplicaGet(1, KEY, NEWER))
    assert home.ask_now(ReplicaGets(gets)) == OtherPlacement(home.entries)


def test_a_batch_of_gets_of_large_records_is_answered_in_part(home):
    held = record(bytes(BATCH_BYTES_MAX // 2))
    home.ask(put(1, KEY, home.placement_digest, held))
    home.store.commit()
    answer = home.ask_now(ReplicaGets([ReplicaGet(1, KEY, home.placement_digest)] * 5))
    assert [found.record for found in answer.records] == [held] * 2


def test_a_damaged_copy_is_marked_in_the_answer_and_never_missing(home):
    home.in_sync_replicas.hold(1, ())
    home.store.is_damaged = True
    together = ReplicaGets([ReplicaGet(1, KEY, home.placement_digest)])
    assert home.ask_now(together) == ReplicaRecords([None])


def test_an_answer_says_whether_the_copy_may_vote(home):
    home.in_sync_replicas.hold(1, ())
    assert home.ask_now(get(1, KEY, home.placement_digest)) == ReplicaRecords(
        [ReplicaRecord(None, True, [])]
    )


def asked_by_others(home: Home) -> list[Message]:
    return [
        get(1, KEY, home.placement_digest),
        put(1, KEY, home.placement_digest, RECORD),
        put(1, KEY, home.placement_digest, RECORD, OTHER),
        HandOff(1, KEY, home.placement_digest, RECORD),
        GetPage(1, home.placement_digest, b"", b"", 10, False),
        GetRoots([]),
        GetTree(1, home.placement_digest, 0, [0]),
        GetRangeSums(1, home.placement_digest, b""),
        GetLeaves(1, home.placement_digest, [0], b"", None, []),
        GetRecords(1, home.placement_digest, [KEY]),
        InspectKeys(1, home.placement_digest, OTHER, 1, [KEY]),
        Barrier(1),
        Confirm(1, home.placement_digest, OTHER, 1, 1, 1, []),
        Collect(1, home.placement_digest, 1, []),
        CopyPartition(1, home.placement_digest, OTHER, 1, 1),
        ConfirmCopy(1, home.placement_digest, OTHER, NEWER),
        GetSizes(),
        GetTransfers(),
    ]


def test_a_node_that_does_not_serve_yet_refuses_requests_to_its_copies(home):
    home.in_sync_replicas.hold(1, ())
    home.store.durables.clear()
    home.in_sync_replicas.suspend()
    for message in asked_by_others(home):
        refusal = home.ask_now(message)
        assert isinstance(refusal, NodeUnavailable), message
        assert refusal.outcome == "not_applied"
    assert home.store.durables == [], "nothing was stored"
    home.in_sync_replicas.resume()
    assert home.ask_now(get(1, KEY, home.placement_digest)) == ReplicaRecords(
        [ReplicaRecord(None, True, [])]
    )


def test_a_node_that_does_not_serve_yet_answers_for_watermarks():
    asked: list[Message] = []

    def answer(message, reply):
        asked.append(message)
        reply(Watermark(7))

    tombstone_requests = SimpleNamespace(handlers={AskWatermark: answer})
    home = Home(tombstone_requests=cast(Any, tombstone_requests))
    home.in_sync_replicas.suspend()
    assert home.ask_now(AskWatermark(OTHER)) == Watermark(7)
    assert asked == [AskWatermark(OTHER)]


class Handover:
    """Answers of a gainer, by the message that was asked."""

    def __init__(self) -> None:
        self.asked: list[Message] = []
        self.handlers = dict.fromkeys(
            (CopyPartition, ConfirmCopy, GetSizes, GetTransfers), self.answer
        )

    def answer(self, message, reply):
        self.asked.append(message)
        reply(CopyProgress(True, ""))


def test_a_transfer_is_refused_by_another_placement():
    handover = Handover()
    home = Home(handover=cast(Any, handover))
    for other in (CopyPartition(1, NEWER, OTHER, 1, 1), ConfirmCopy(1, NEWER, OTHER, NEWER)):
        assert home.ask_now(other) == OtherPlacement(home.entries)
    assert handover.asked == []
    for message in (
        CopyPartition(1, home.placement_digest, OTHER, 1, 1),
        ConfirmCopy(1, home.placement_digest, OTHER, NEWER),
        GetSizes(),
        GetTransfers(),
    ):
        assert home.ask_now(message) == CopyProgress(True, "")
        assert handover.asked.pop() == message
    assert isinstance(
        home.ask_now(CopyPartition(4, home.placement_digest, OTHER, 1, 1)), InvalidRequest
    )


def test_transfers_are_refused_without_a_receiver(home):
    for message in (CopyPartition(1, home.placement_digest, OTHER, 1, 1), GetSizes()):
        assert isinstance(home.ask_now(message), InvalidRequest)


def test_a_hint_is_read_with_its_targets(home):
    home.ask(put(1, KEY, home.placement_digest, RECORD, OTHER))
    assert home.ask_now(get(1, KEY, home.placement_digest)) == ReplicaRecords(
        [ReplicaRecord(RECORD, False, [OTHER])]
    )


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_delivered_hint_is_answered_once_it_is_on_disk(is_durable):
    home = Home(is_durable=is_durable)
    for _ in range(2):  # the second time nothing has to change
        replies = home.ask(HandOff(1, KEY, home.placement_digest, RECORD))
        assert replies == []
        home.store.commit()
        assert replies == [Done()]
    assert home.store.durables == [True, True]
    assert home.ask_now(get(1, KEY, home.placement_digest)) == ReplicaRecords(
        [ReplicaRecord(RECORD, False, [])]
    )


def test_a_hint_whose_commit_fails_is_not_confirmed(home):
    replies = home.ask(HandOff(1, KEY, home.placement_digest, RECORD))
    home.store.commit(StorageError("the disk is gone"))
    assert [type(reply) for reply in replies] == [StorageError]


def test_a_hint_is_not_taken_by_a_node_that_is_no_primary():
    home = Home(me=b"x" * 16)
    assert isinstance(home.ask_now(HandOff(1, KEY, home.placement_digest, RECORD)), WrongState)
    assert home.store.engine.is_empty(Space.RECORDS)


def test_a_request_by_another_placement_does_nothing(home):
    for message in (
        put(1, KEY, NEWER, RECORD),
        put(1, KEY, NEWER, RECORD, OTHER),
        get(1, KEY, NEWER),
        GetPage(1, NEWER, b"", b"", 10, False),
        HandOff(1, KEY, NEWER, RECORD),
    ):
        assert home.ask_now(message) == OtherPlacement(home.entries)
    assert home.store.engine.is_empty(Space.RECORDS)
    assert home.store.engine.is_empty(Space.HINTS)


def test_a_nodes_own_copy_can_be_read_under_any_placement(home):
    assert home.ask_now(get(1, KEY, ANY_PLACEMENT)) == ReplicaRecords(
        [ReplicaRecord(None, False, [])]
    )


def test_a_page_has_the_records_in_order_and_without_values_if_bare(home):
    for key in (b"b\0y", b"b\0x"):
        home.ask(put(1, key, home.placement_digest, RECORD))
    page = home.ask_now(GetPage(1, home.placement_digest, b"b\0", b"", 1, False))
    assert page == Page([(b"b\0x", RECORD)], b"b\0x", [], complete=False)
    home.in_sync_replicas.hold(1, ())
    large = Sibling(DOT, bytes(BARE_FROM_BYTES), 0, bytes(16))
    home.ask(
        put(1, b"b\0z", home.placement_digest, encode_record(Record(vector_of([DOT]), (large,))))
    )
    bare = home.ask_now(GetPage(1, home.placement_digest, b"b\0", b"b\0x", 10, True))
    assert bare.complete
    assert [key for key, _ in bare.rows] == [b"b\0y", b"b\0z"]
    assert [decode_record(row).siblings[0].value for _, row in bare.rows] == [b"v", b""]


@pytest.mark.parametrize(
    "message",
    [
        get(4, KEY, 0),
        put(4, KEY, 0, RECORD),
        GetPage(10**6, 0, b"", b"", 1, True),
        Done(),
    ],
)
def test_a_message_that_replicas_do_not_answer_is_refused(home, message):
    assert isinstance(home.ask_now(message), InvalidRequest)


def test_the_stores_refusal_is_the_answer_to_a_put(home):
    home.store.refusal = DiskFull("no room")
    assert home.ask(put(1, KEY, home.placement_digest, RECORD)) == [home.store.refusal]


def test_malformed_record_bytes_are_refused(home):
    for target in (None, OTHER):
        reply = home.ask_now(put(1, KEY, home.placement_digest, b"garbage", target))
        assert isinstance(reply, ProtocolError)
