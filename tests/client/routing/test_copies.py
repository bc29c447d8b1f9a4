"""A get that is alone compares the copies of two replicas, and turns to a coordinator in doubt."""

from __future__ import annotations

import math
from functools import partial
from itertools import permutations

import pytest
from msgspec.structs import replace

from dynamo_py.causality import Dot, Record, Sibling, encode_record, vector_of
from dynamo_py.client.connecting import connect
from dynamo_py.client.routing import distances
from dynamo_py.client.routing.copies import FirstTwoEqual
from dynamo_py.client.transport import direct_gets
from dynamo_py.errors import DynamoError, NodeUnavailable
from dynamo_py.net.links.latencies import Latencies
from dynamo_py.wire.client.buckets import BucketEntry, BucketProperties
from dynamo_py.wire.client.values import Copy, Fetched, Get, GetCopy
from dynamo_py.wire.messages import Message

BY_COORDINATOR = Fetched(None, 0, ["n1"], False, 1)
DOT = Dot(1, 1, 1)
RECORD = encode_record(Record(vector_of([DOT]), (Sibling(DOT, b"apples", 1, bytes(16)),)))


def sound_copy(message: Message, **other) -> Copy:
    assert isinstance(message, GetCopy)
    fields = {
        "record": RECORD if message.with_record else None,
        "digest": 7,
        "now_ms": 0,
        "node": "n1" if message.with_record else "n2",
        "placement_digest": 5,
    }
    return Copy(**{**fields, **other})


@pytest.fixture
def cluster(cluster_elsewhere, monkeypatch):
    # However busy this machine is, no node counts as paused, slow or far, and no read times out.
    # Otherwise the client would ask other nodes.
    monkeypatch.setattr(direct_gets, "COPIES_S", 60.0)
    monkeypatch.setattr(distances, "FAR_S", math.inf)
    monkeypatch.setattr(direct_gets, "PAUSED_S", math.inf)
    monkeypatch.setattr(Latencies, "is_suspect", lambda *_: False)
    monkeypatch.setattr(Latencies, "expected_s", lambda *_: 0.0)
    cluster_elsewhere.answer_all(lambda message: BY_COORDINATOR)
    for node in cluster_elsewhere.nodes:
        node.copy = sound_copy
    return cluster_elsewhere


@pytest.fixture
def get(run, cluster):
    """Gets a key with each client in turn, and returns what was found."""

    def get(bucket: str = "carts", **quorum):
        found = []

        async def main(store) -> None:
            while wanted(cluster) != {True, False}:  # Until there is a link to both nodes.
                await store.bucket("other").get("alice")
            for node in cluster.nodes:
                node.asked.clear()
            # With this timeout, no attempt is repeated because the machine is busy.
            found.append(await store.bucket(bucket).get("alice", timeout=60, **quorum))

        run(main, cluster.addresses[0])
        return found[0]

    return get


def wanted(cluster) -> set[bool]:
    """What copies were asked for: with the record, with its digest only."""
    return {message.with_record for message in cluster.asked if isinstance(message, GetCopy)}


def kinds(cluster) -> list[type]:
    """The kinds of requests, without those of the warm-up, which may still arrive after it."""
    return [type(each) for each in cluster.asked if not each.key.startswith(b"other\0")]


def test_two_equal_copies_are_an_answer(get, cluster):
    found = get()
    assert (found.one(), found.replied, found.degraded) == (b"apples", ("n1", "n2"), False)
    assert kinds(cluster) == [GetCopy, GetCopy]
    assert wanted(cluster) == {True, False}


@pytest.mark.parametrize(
    "other",
    [{"digest": 8}, {"placement_digest": 6}, {"node": "n1"}, NodeUnavailable("gone")],
    ids=["other record", "other placement", "same node", "error"],
)
def test_a_coordinator_is_asked_where_the_copies_do_not_agree(get, cluster, other):
    def second(message: Message) -> Message | DynamoError:
        if message.with_record or isinstance(other, DynamoError):
            return sound_copy(message) if message.with_record else other
        return sound_copy(message, **other)

    for node in cluster.nodes:
        node.copy = second

    assert not get().exists
    assert kinds(cluster).count(Get) == 1


def test_copies_that_do_not_count_are_no_answer(get, cluster):
    for node in cluster.nodes:
        node.copy = lambda message: sound_copy(message, digest=0, placement_digest=0)

    assert not get().exists
    assert kinds(cluster).count(Get) == 1


def test_a_coordinator_carries_out_what_asks_for_another_quorum(get, cluster):
    entry = BucketEntry("quick", 1, BucketProperties(r=1))
    cluster.ring = replace(cluster.ring, buckets=[entry])
    get("quick")
    assert kinds(cluster) == [Get]
    get("carts", r=1)
    assert kinds(cluster) == [Get]


def test_a_coordinator_is_asked_for_what_a_majority_decides(get, cluster):
    get("strong/seats")
    assert kinds(cluster) == [Get]


async def test_after_a_pause_a_silent_node_holds_up_no_get(running_cluster, monkeypatch):
    monkeypatch.setattr(direct_gets, "COPIES_S", 60.0)  # No read may time out on a busy machine.
    monkeypatch.setattr(distances, "FAR_S", math.inf)
    async with running_cluster(3) as cluster, connect(*cluster.addresses) as store:
        cluster.answer_all(lambda message: BY_COORDINATOR)
        for node in cluster.nodes:
            node.copy = partial(sound_copy, node=node.name)
        session = store._requests.session
        router, bucket = session.router, store.bucket("carts")
        # A direct get before all links are open would fail, and send later gets to a coordinator.
        await session.open_links()
        for address in cluster.addresses:
            await session.links.wait_connected(address)
        for silent in cluster.nodes:
            silent.copy = lambda message: None
            for node in cluster.nodes:
                node.asked.clear()
            router._stats.reset_latencies()
            router.start_hedging(session.monotonic())
            found = await bucket.get("alice")
            others = {node.name for node in cluster.nodes if node is not silent}
            assert (found.one(), set(found.replied)) == (b"apples", others)
            assert set(kinds(cluster)) == {GetCopy}
            silent.copy = partial(sound_copy, node=silent.name)


COPIES = {
    "a": Copy(RECORD, 7, 0, "a", 5),
    "b": Copy(None, 7, 0, "b", 5),
    "c": Copy(RECORD, 7, 0, "c", 5),
    "older": Copy(RECORD, 6, 0, "d", 5),
    "of another placement": Copy(RECORD, 7, 0, "e", 6),
    "that does not count": Copy(None, 0, 0, "f", 0),
    "lost": NodeUnavailable("gone"),
}


@pytest.mark.parametrize("names", list(permutations(COPIES, 3)), ids=", ".join)
def test_the_first_two_equal_copies_are_an_answer(names):
    answers = []
    take = FirstTwoEqual(3, answers.append)
    sound = [name for name in names if name in "abc"]
    for count, name in enumerate(names, 1):
        take(COPIES[name])
        is_decided = len(set(names[:count]) & set(sound[:2])) == 2
        assert len(answers) == (is_decided or count == 3)
    if len(sound) < 2:
        assert answers == [COPIES[names[-1]]]
    else:
        (found,) = answers
        assert (found.record, set(found.replied)) == (RECORD, set(sound[:2]))
