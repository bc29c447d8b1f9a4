"""A node answers the requests of an ownership transfer, and requests for sizes."""

from __future__ import annotations

from typing import Any, cast

import pytest

from dynamo_py.causality import Dot, Record, Sibling, encode_record, vector_of
from dynamo_py.errors import Overloaded
from dynamo_py.server.peers.transfer_requests import TransferRequests
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.cluster import GetTransfers, TransferFigures, Transfers
from dynamo_py.wire.peer.transfers import (
    ConfirmCopy,
    CopyConfirmed,
    CopyPartition,
    CopyProgress,
    GetSizes,
    PartitionSize,
    Sizes,
)

GIVER = b"g" * 16
KEY = b"b\0k"
DOT = Dot(1, 1, 1)
RECORD = encode_record(Record(vector_of([DOT]), (Sibling(DOT, b"v", 0, bytes(16)),)))
RUNNING = Transfers([TransferFigures(1, "n1", "n2", 1, 2, 3, 4, 5, "copying")], [], [], [])


class FakeReceiver:
    """A receiver that has copied everything, and confirms when the test says so."""

    def __init__(self) -> None:
        self.requests: list[CopyPartition] = []
        self.waiting: list[Any] = []
        self.is_full = False

    def copy_partition(self, request, reply):
        self.requests.append(request)
        reply(CopyProgress(True, ""))

    def confirm_copy(self, request, reply):
        if self.is_full:
            raise Overloaded("too many", retry_after=1.0)
        self.waiting.append(reply)


class Home:
    """A node that is a primary of partitions 0 and 2."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self.engine.apply([RowChange(Space.RECORDS, p, KEY, RECORD) for p in range(3)])
        self.trees = Trees(cast(Any, self.engine), on_damage=lambda partition: None, wall_ms=int)
        self.receiver = FakeReceiver()
        self.requests = TransferRequests(
            cast(Any, self.receiver), self.trees, lambda: [0, 2], lambda: RUNNING
        )

    def ask(self, message) -> list[object]:
        replies: list[object] = []
        self.requests.handlers[type(message)](message, replies.append)
        return replies


@pytest.fixture
def home() -> Home:
    return Home()


def test_a_request_for_a_copy_is_answered_with_its_progress(home):
    request = CopyPartition(1, 7, GIVER, 10, 1000)
    assert home.ask(request) == [CopyProgress(True, "")]
    assert home.receiver.requests == [request]


def test_a_request_for_a_confirmation_is_answered_when_the_copy_is_confirmed(home):
    replies = home.ask(ConfirmCopy(1, 7, GIVER, 8))
    assert replies == []
    home.receiver.waiting[0](CopyConfirmed())
    assert replies == [CopyConfirmed()]


def test_a_confirmation_is_refused_when_the_receiver_is_overloaded(home):
    home.receiver.is_full = True
    with pytest.raises(Overloaded):
        home.ask(ConfirmCopy(1, 7, GIVER, 8))


def test_sizes_are_reported_for_a_primarys_copies_once_they_are_counted(home):
    assert home.ask(GetSizes()) == [Sizes([])]
    assert home.trees.unbuilt() == [0, 2], "counting them has begun"
    home.trees.build_page(2)
    size = len(KEY) + len(RECORD)
    assert home.ask(GetSizes()) == [Sizes([PartitionSize(2, 1, size)])]
    home.trees.build_page(0)
    both = [PartitionSize(0, 1, size), PartitionSize(2, 1, size)]
    assert home.ask(GetSizes()) == [Sizes(both)]


def test_running_transfers_are_reported(home):
    assert home.ask(GetTransfers()) == [RUNNING]
