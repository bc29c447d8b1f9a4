"""The order in which a replica executes requests while some of them wait for its disk."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from dynamo_py.errors import Overloaded
from dynamo_py.runtime.observability.unexpected_errors import raise_again
from dynamo_py.server.peers.deferred_requests import WAITING_BYTES_MAX, DeferredRequests
from dynamo_py.storage.engine import DamagedStore
from dynamo_py.storage.replica.change_log.entries import EntryStore
from dynamo_py.wire.peer.ballots import AskPromise
from dynamo_py.wire.peer.change_log import GetLogEntries
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaGets, ReplicaPut, ReplicaPuts
from dynamo_py.wire.peer.tombstones import Barrier, Flush
from held_reads import cold_store, store_record

HOT, COLD = b"hot", b"cold"


def puts(*keys, ballot=0):
    return ReplicaPuts([ReplicaPut(0, key, 0, b"", ballot=ballot) for key in keys])


def get(key, ballot=0):
    return ReplicaGets([ReplicaGet(0, key, 0, ballot)])


def echo(asked, reply):
    reply(asked)


@pytest.fixture
async def replica(nursery):
    store, reads = cold_store(nursery)
    await store_record(store, (0, HOT), b"v")
    store.get_records([(0, HOT)])
    return DeferredRequests(store.prefetch, None, raise_again), reads


@pytest.mark.parametrize(
    ("requests", "order"),
    [
        ([puts(COLD), get(HOT), puts(HOT), puts(HOT, ballot=1)], [1, 2, 3, 0]),
        ([puts(COLD), Flush(), Barrier(0), get(HOT)], [3, 0, 1, 2]),
        ([puts(COLD), puts(b"other"), Flush()], [1, 0, 2]),
        ([get(COLD), Flush()], [1, 0]),
        ([puts(COLD), get(COLD)], [0, 1]),
        ([puts(COLD, HOT, ballot=1), get(HOT, ballot=1)], [0, 1]),
        ([puts(COLD), AskPromise(0, 0, 1, bytes(16), b""), puts(HOT, ballot=1)], [0, 1, 2]),
    ],
)
async def test_only_independent_requests_overtake_each_other(replica, requests, order):
    deferred, reads = replica
    answers = []
    for asked in requests:
        deferred.answer(echo, asked, answers.append, 0)
    while reads.started:
        reads.finish(-1)
        deferred._check()
    assert answers == [requests[number] for number in order]


async def test_a_nodes_own_barrier_waits_but_its_own_write_does_not(replica):
    deferred, reads = replica
    answers = []
    deferred.answer(echo, puts(COLD), answers.append, 0)
    deferred.answer_own(echo, Barrier(0), answers.append)
    deferred.answer_own(echo, puts(b"own"), answers.append)
    reads.finish()
    assert answers == [puts(b"own"), puts(COLD), Barrier(0)]


@pytest.mark.parametrize("partition", [0, 2**20])
async def test_damage_or_an_invalid_request_is_left_to_the_handler(nursery, partition):
    store, _ = cold_store(nursery)
    (log := EntryStore(store, Mock(floor=0), lambda: 0)).load(sequence=0)
    store.engine.scan = Mock(side_effect=DamagedStore("malformed"))
    asked, answers = GetLogEntries(partition, 0), []
    DeferredRequests(store.prefetch, log, raise_again).answer(echo, asked, answers.append, 0)
    assert answers == [asked]


async def test_requests_are_rejected_while_too_many_bytes_wait(replica):
    deferred, reads = replica
    answers = []
    for _ in range(2):
        deferred.answer(echo, puts(COLD), answers.append, WAITING_BYTES_MAX)
    reads.finish()
    deferred.answer(echo, puts(HOT), answers.append, 0)
    assert list(map(type, answers)) == [Overloaded, ReplicaPuts, ReplicaPuts]
