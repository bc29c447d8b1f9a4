"""Requests that are begun together: one message to a replica, an outcome for each."""

from __future__ import annotations

import dataclasses
import gc
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from builders import idle_phases
from dynamo_py.config import KEY_BYTES_MAX, VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest, NodeUnavailable, ProtocolError, QuorumNotMet
from dynamo_py.requests.coordinator.batch import Batch
from dynamo_py.requests.coordinator.retries import PlacementChanged, RetryAlone
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from dynamo_py.wire.peer.replicas import (
    BATCH_BYTES_MAX,
    OtherPlacement,
    ReplicaAcks,
    ReplicaGet,
    ReplicaGets,
    ReplicaPut,
    ReplicaPuts,
    ReplicaRecord,
    ReplicaRecords,
)

WAIT_S = 5.0


def put(key, number, *, value=b"v", **quorum) -> Put:
    return Put(key, value, b"", bytes([number]) * 16, 0, Quorum(**quorum), 0)


def neighbour_of(world, key) -> bytes:
    """Return another key of the same partition."""
    partition_of = world.coordinator.view.partition_of
    others = (key + b"%d" % number for number in range(10_000))
    return next(each for each in others if partition_of(each) == partition_of(key))


def begin(world, requests):
    """Begin them; what each is told comes into the list that is returned, by its place."""
    told: list = [None] * len(requests)

    def answer(numbers, outcomes) -> None:
        for number, outcome in zip(numbers, outcomes, strict=True):
            assert told[number] is None, "told once"
            told[number] = outcome

    for number in world.coordinator.begin(requests, answer, wait_s=WAIT_S):
        told[number] = "unbatched"
    return told


async def test_puts_travel_as_one_message_and_each_is_answered(world, key, autojump_clock):
    told = begin(world, [put(key, 1), put(neighbour_of(world, key), 2), put(key, 3)])
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Stored] * 3
    assert all(len(outcome.acked) == 2 and "n0" in outcome.acked for outcome in told)
    assert [outcome.siblings for outcome in told] == [1, 1, 2]
    sent = [asked.message.puts for asked in world.peers.of(ReplicaPuts)]
    values = [[world.values_of(each.record) for each in puts] for puts in sent]
    assert values == [[[b"v", b"v"], [b"v"]]] * 2, "a key's last record has all of its puts"
    assert world.peers.of(ReplicaPut) == []


async def test_gets_travel_as_one_message_and_each_is_answered(world, key, autojump_clock):
    world[1].record = world.record(b"v", 1)
    told = begin(world, [Get(key, Quorum(), 0)] * 3)
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Fetched] * 3
    assert world.values_of(told[2].record) == [b"v"]
    sent = [(asked.node, len(asked.message.gets)) for asked in world.peers.of(ReplicaGets)]
    assert sent == [(1, 3), (0, 3)], "another node, and meanwhile this one itself"
    assert world.peers.of(ReplicaGet) == []


async def test_a_refused_put_does_not_hold_up_the_rest_of_its_batch(world, key, autojump_clock):
    too_large = put(key, 2, value=bytes(VALUE_BYTES_MAX + 1))
    told = begin(world, [put(key, 1), too_large, put(key, 3, answers=9), put(key, 4)])
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Stored, InvalidRequest, InvalidRequest, Stored]


async def test_a_get_that_did_not_fit_into_the_answer_is_begun_again(world, key, autojump_clock):
    """It has too much to say in one message."""
    sound = ReplicaRecord(world.record(b"v", 1), True, [])
    world[0].answers = ReplicaRecords([sound] * 3)
    world[1].answers = ReplicaRecords([sound] * 2)
    told = begin(world, [Get(key, Quorum(), 0)] * 3)
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Fetched, Fetched, RetryAlone]


async def test_an_unreadable_record_fails_its_batch_with_a_protocol_error(
    world, key, autojump_clock
):
    """Another node may write a format that this one does not know yet."""
    sound = ReplicaRecord(world.record(b"v", 1), True, [])
    world[0].answers = ReplicaRecords([sound] * 2)
    world[1].answers = ReplicaRecords([sound, ReplicaRecord(b"?", True, [])])
    told = begin(world, [Get(key, Quorum(), 0)] * 2)
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [ProtocolError] * 2


@pytest.mark.slow
async def test_large_puts_travel_in_several_messages(world, key, autojump_clock):
    half = bytes(BATCH_BYTES_MAX // 2)
    keys = [key, neighbour_of(world, key)] * 2
    told = begin(world, [put(each, number, value=half) for number, each in enumerate(keys, 1)])
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Stored] * 4
    for replica in (1, 2):
        sent = [asked.message for asked in world.peers.asked if asked.node == replica]
        sizes = [len(each.puts) if isinstance(each, ReplicaPuts) else 1 for each in sent]
        assert sizes == [2, 1, 1], "each record holds the values before it"


async def test_a_batch_that_meets_another_placement_is_begun_again(world, key, autojump_clock):
    world[1].other_placements = [OtherPlacement([])]
    world[2].is_silent = True
    told = begin(world, [put(key, 1, answers=3), put(key, 2, answers=3)])
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [PlacementChanged] * 2


async def test_a_silent_replica_is_replaced_for_every_put_of_a_batch(world, key, autojump_clock):
    world[1].is_silent = world[2].is_silent = True
    told = begin(world, [put(key, 1), put(key, 2)])
    await trio.sleep(1.0)
    for outcome in told:
        assert outcome.acked in (["n0", "n3"], ["n0", "n4"])
    assert all(outcome.degraded for outcome in told)


async def test_every_put_of_a_batch_ends_at_its_deadline(make_world, key, autojump_clock):
    world = make_world(nodes=3)
    for k in (1, 2):
        world[k].error = NodeUnavailable("gone")
    told = begin(world, [put(key, 1), put(key, 2)])
    await trio.sleep(WAIT_S + 0.1)
    assert [type(outcome) for outcome in told] == [QuorumNotMet] * 2


async def test_puts_end_at_their_deadline_while_the_disk_of_their_coordinator_hangs(
    make_world, key, monkeypatch, autojump_clock
):
    """Nobody says that such a commit has failed."""

    async def hang(work):
        await trio.sleep(2 * WAIT_S)
        return work()

    world = make_world(nodes=3)
    monkeypatch.setattr(world.committer, "_offload", hang)
    told = begin(world, [put(key, 1, answers=3), put(key, 2, answers=3)])
    await trio.sleep(WAIT_S - 0.1)
    assert told == [None, None]
    await trio.sleep(0.2)
    assert [type(outcome) for outcome in told] == [QuorumNotMet] * 2
    assert told[0].acked == ("n1", "n2")


@pytest.mark.slow
@pytest.mark.parametrize("request_of", [put, lambda key, number: Get(key, Quorum(), 0)])
async def test_a_batch_leaves_no_reference_cycles(world, key, request_of, autojump_clock):
    """A node looks for garbage among what is new alone, and seldom for the rest."""
    begin(world, [request_of(key, 1), request_of(key, 2)])
    await trio.sleep(10)
    gc.collect()
    gc.disable()
    try:
        begin(world, [request_of(key, 3), request_of(key, 4)])
        await trio.sleep(10)
        assert gc.collect() == 0
    finally:
        gc.enable()


async def test_conditional_and_repeated_puts_go_with_no_batch(world, key, autojump_clock):
    repeated = Put(key, b"v", b"", bytes(16), 1, Quorum(), 0)
    conditional = Put(key, b"v", b"", bytes(16), 0, Quorum(), 0, if_absent=True)
    told = begin(world, [repeated, put(key, 1), conditional])
    await trio.sleep(0.1)
    assert (told[0], type(told[1]), told[2]) == ("unbatched", Stored, "unbatched")


async def test_an_invalid_key_affects_only_its_own_request(world, key, autojump_clock):
    bucket = key.partition(b"\0")[0]
    invalid = [bucket, bucket + b"\0", key + bytes(KEY_BYTES_MAX), b"\xff\0k", b"\0k"]
    told = begin(world, [Get(each, Quorum(), 0) for each in (key, *invalid, key)])
    await trio.sleep(0.1)
    assert [type(outcome) for outcome in told] == [Fetched, *[InvalidRequest] * 5, Fetched]


async def test_only_the_keys_on_which_replicas_differ_are_repaired(world, key, autojump_clock):
    value, missing = ReplicaRecord(world.record(b"v", 1), True, []), ReplicaRecord(None, True, [])
    world[0].answers = ReplicaRecords([value, missing, missing, value])
    world[1].answers = ReplicaRecords([value, value, missing, missing])
    told = begin(world, [Get(key, Quorum(), 0)] * 4)
    await trio.sleep(0.1)
    assert [each.record for each in told] == [value.record, value.record, None, value.record]
    assert [asked.node for asked in world.peers.of(ReplicaPut)] == [0, 1]


async def test_a_damaged_copy_affects_only_its_own_key(world, key, autojump_clock):
    """What one node answers, it answers for all keys; that one is damaged is said of it."""
    sound = ReplicaRecord(world.record(b"v", 1), True, [])
    world[0].answers = world[1].answers = ReplicaRecords([None, sound])
    for replica in (2, 3, 4):
        world[replica].error = NodeUnavailable("gone")
    told = begin(world, [Get(key, Quorum(), 0)] * 2)
    await trio.sleep(1.0)
    assert isinstance(told[0], QuorumNotMet)
    assert told[0].acked == ()
    assert not told[1].degraded
    assert world.values_of(told[1].record) == [b"v"]


async def test_a_node_with_hints_elsewhere_degrades_the_gets_it_votes_for(
    world, key, autojump_clock
):
    votes, votes_not = (ReplicaRecord(world.record(b"v", 1), vote, []) for vote in (True, False))
    world[0].answers = ReplicaRecords([votes, votes])
    world[1].answers = ReplicaRecords([votes, votes_not])
    world[2].answers = ReplicaRecords([votes_not, votes])
    world.view = dataclasses.replace(world.view, hinted=frozenset({bytes([2]) * 16}))
    told = begin(world, [Get(key, Quorum(), 0)] * 2)
    await trio.sleep(1.0)
    assert [outcome.degraded for outcome in told] == [True, False]


async def test_the_other_replicas_are_sent_to_before_this_node_does_its_own_part(
    world, key, autojump_clock, monkeypatch
):
    asked = []

    def send_now():
        commits = world.committer.statistics().commits
        asked.append((sorted(each.node for each in world.peers.asked), commits))
        world.peers.asked.clear()

    monkeypatch.setattr(world.phases, "send_now", send_now)
    begin(world, [put(key, 1)])
    await trio.sleep(0.1)
    begin(world, [Get(key, Quorum(), 0)])
    assert asked == [([1, 2], 0), ([1], 1)]


async def test_a_short_answer_is_split_from_the_first_get_on(world, key, autojump_clock):
    record = ReplicaRecord(world.record(b"v", 1), True, [])
    told = []

    class ShortOfWords:
        def ask(self, view, node, message, *, on_reply, **_):
            assert isinstance(message, ReplicaGets)
            on_reply(ReplicaRecords([record]))

    dependencies = cast(Any, SimpleNamespace(peers=ShortOfWords(), phases=idle_phases))
    dependencies.clock = SimpleNamespace(monotonic=trio.current_time)
    batch = Batch(dependencies, world.view, wait_s=1.0)
    for _ in range(2):
        batch.ask(b"n2", ReplicaGets([ReplicaGet(0, key, 1)]), told.append)
    batch.send()
    assert told == [ReplicaRecords([record]), ReplicaRecords([])]


async def test_only_puts_into_non_voting_copies_are_degraded(world, key, autojump_clock):
    world[1].answers = ReplicaAcks(True, [1])
    world[2].is_silent = True
    other = neighbour_of(world, key)
    told = begin(world, [put(key, 1), put(key, 2), put(other, 3), put(key, 4), put(other, 5)])
    await trio.sleep(0.1)
    assert [outcome.degraded for outcome in told] == [False, False, True, False, True]
