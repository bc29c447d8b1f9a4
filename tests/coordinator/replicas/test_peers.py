"""Asking a replica when two nodes have two ideas of who the primaries are."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from dynamo_py.cluster.maps.regions import first_region
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.requests.coordinator.replicas.peers import Peers
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import Table, TableEntry
from dynamo_py.wire.peer.replicas import (
    HandOff,
    OtherPlacement,
    ReplicaAcks,
    ReplicaGet,
    ReplicaPut,
    ReplicaPuts,
)
from dynamo_py.wire.peer.roster import LinkChallenge, OfferRecords

ME, OTHER = b"m" * 16, b"o" * 16
MESSAGE = ReplicaGet(0, b"b\0k", 1)
ENTRY = TableEntry(0, 0, 2, OTHER)
TABLE = Table("c", b"c" * 16, 1, 1, [ENTRY], [])


@dataclass
class FakeLinks:
    answers: list[Message | DynamoError] = field(default_factory=list)
    requests: list[tuple[str, Message]] = field(default_factory=list)
    told: list[tuple[str, Message]] = field(default_factory=list)

    def request(self, address, message, *, wait_s, on_reply, node):
        assert node[:1].decode() == address
        self.requests.append((address, message))
        on_reply(self.answers.pop(0))

    def tell(self, address, message):
        self.told.append((address, message))

    def link_to(self, address):
        return self


@dataclass
class FakeTables:
    is_news: bool
    table: Any = field(default_factory=lambda: TABLE)
    learned: list[list[TableEntry]] = field(default_factory=list)

    def merge_entries(self, entries, source):
        self.learned.append(list(entries))
        return self.is_news

    def merge_table(self, news):
        self.table = news
        return True

    def message(self):
        return self.table


def ask(node, answers, *, is_news=False, table=TABLE, times=1):
    """What ``node`` was asked, what was told to it, and what came of it."""
    links, tables = FakeLinks(list(answers)), FakeTables(is_news, table)
    local: list[Message] = []
    replies: list[Message | DynamoError] = []

    def answer_locally(message, on_reply):
        local.append(message)
        on_reply(ReplicaAcks(True, []))

    view = SimpleNamespace(me=ME, address_of=lambda node: node[:1].decode())
    peers = Peers(cast(Any, links), tables, answer_locally, gate=PartitionGate())
    for _ in range(times):
        peers.ask(cast(Any, view), node, MESSAGE, wait_s=1.0, on_reply=replies.append)
    return SimpleNamespace(links=links, tables=tables, local=local, replies=replies)


def test_this_node_is_asked_without_a_link():
    found = ask(ME, [])
    assert found.local == [MESSAGE]
    assert found.links.requests == []
    assert found.replies == [ReplicaAcks(True, [])]


@pytest.mark.parametrize("answer", [ReplicaAcks(True, []), NodeUnavailable("gone")])
def test_a_replicas_answer_or_error_is_passed_on(answer):
    found = ask(OTHER, [answer])
    assert found.links.requests == [("o", MESSAGE)]
    assert found.replies == [answer]


def test_a_newer_placement_is_learned_and_passed_on():
    found = ask(OTHER, [OtherPlacement([ENTRY])], is_news=True)
    assert found.tables.learned == [[ENTRY]]
    assert len(found.links.requests) == 1
    assert found.replies == [OtherPlacement([ENTRY])]


def test_a_replica_with_an_older_placement_is_sent_the_newer_and_asked_again():
    found = ask(OTHER, [OtherPlacement([]), ReplicaAcks(True, [])])
    assert found.links.told == [("o", TABLE)]
    assert found.links.requests == [("o", MESSAGE)] * 2
    assert found.replies == [ReplicaAcks(True, [])]


def test_the_state_is_sent_once_for_many_rejected_requests():
    found = ask(OTHER, [OtherPlacement([]), ReplicaAcks(True, [])] * 3, times=3)
    assert found.links.told == [("o", TABLE)]


def test_a_replica_that_keeps_its_placement_is_asked_twice_at_most():
    found = ask(OTHER, [OtherPlacement([]), OtherPlacement([])])
    assert len(found.links.requests) == 2
    assert found.replies == [OtherPlacement([])]


def test_a_newer_number_of_replicas_is_fetched_before_the_request_restarts():
    old, new = (replace(TABLE, regions=[first_region(n)]) for n in (2, 3))
    found = ask(OTHER, [OtherPlacement([]), OtherPlacement([]), new], table=old)
    assert found.tables.table == new
    assert found.replies == [OtherPlacement([])]


# --- what is under way -----------------------------------------------------------------------

PUT = ReplicaPuts([ReplicaPut(3, b"b\0k", 1, b"record")])


class HeldLinks(FakeLinks):
    """Links on which nothing is answered before a test says so."""

    def request(self, address, message, *, wait_s, on_reply, node):
        self.requests.append((address, message))
        self.answer = on_reply


def sent(message) -> tuple[Peers, HeldLinks, list[bool]]:
    """A message on its way; the list has something in it once nothing is under way any more."""
    links, finished = HeldLinks(), []
    peers = Peers(
        cast(Any, links), FakeTables(False), lambda message, on_reply: None, gate=PartitionGate()
    )
    view = SimpleNamespace(me=ME, address_of=lambda node: node[:1].decode())
    peers.in_flight.flushed(OTHER, 0)
    peers.ask(cast(Any, view), OTHER, message, wait_s=1.0, on_reply=lambda reply: None)
    peers.in_flight.when_finished([3], lambda: finished.append(True))
    return peers, links, finished


@pytest.mark.parametrize("message", [PUT, HandOff(3, b"b\0k", 1, b"record")])
def test_a_record_is_in_flight_until_its_answer(message):
    peers, links, finished = sent(message)
    assert finished == []
    links.answer(ReplicaAcks(True, []))
    assert finished == [True]
    assert peers.in_flight.may_have_unread([OTHER]) == {}


def test_a_record_that_is_sent_again_stays_in_flight():
    _, links, finished = sent(PUT)
    links.answer(OtherPlacement([]))
    assert finished == []
    links.answer(ReplicaAcks(True, []))
    assert finished == [True]


def test_a_silent_node_is_noted_before_its_record_leaves_flight():
    peers, links, _ = sent(PUT)
    doubted: list[list[bytes]] = []
    peers.in_flight.when_finished(
        [3], lambda: doubted.append(list(peers.in_flight.may_have_unread([OTHER])))
    )
    links.answer(NodeUnavailable("the link was lost"))
    assert doubted == [[OTHER]]


def test_a_get_is_not_counted_as_a_record_in_flight():
    _, _, finished = sent(MESSAGE)
    assert finished == [True]


def send_repair(gate, answers, on_tell):
    links, replies = FakeLinks(answers), []
    vars(links)["tell"] = lambda address, message: on_tell()
    peers = Peers(cast(Any, links), FakeTables(False), lambda message, on_reply: None, gate=gate)
    view = SimpleNamespace(me=ME, address_of=lambda node: "o")
    repair = ReplicaPuts([ReplicaPut(0, b"b\0k", 1, b"", is_repair=True)])
    peers.ask(cast(Any, view), OTHER, repair, wait_s=1.0, on_reply=replies.append)
    return [type(message) for _, message in links.requests]


def test_a_repeated_offer_stays_an_offer_even_if_the_node_has_entered():
    (gate := PartitionGate()).activate(1, 0, 1)
    answers = [OtherPlacement([ENTRY]), ReplicaAcks(True, [])]
    assert send_repair(gate, answers, lambda: gate.open(1)) == [OfferRecords, OfferRecords]


def test_a_challenged_record_is_not_sent_again_after_a_withdrawal():
    (gate := PartitionGate()).activate(1, 1, 1)
    answers = [LinkChallenge(5), ReplicaAcks(True, [])]
    assert send_repair(gate, answers, lambda: gate.close(1)) == [ReplicaPuts, OfferRecords]
