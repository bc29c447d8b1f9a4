"""Where a request is carried out: here, or at a primary, and never forwarded twice."""

from __future__ import annotations

import dataclasses

import msgspec
import pytest
import trio
from msgspec.structs import replace

from dynamo_py.causality import Dot, Sibling, decode_record, encode_record, timestamp_at
from dynamo_py.causality.attempts import ATTEMPTS_MAX
from dynamo_py.causality.data_types import Operation, encode_change
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
    NodeUnavailable,
    Overloaded,
    ProtocolError,
    QuorumNotMet,
    SyncFailed,
    WrongState,
)
from dynamo_py.requests.coordinator.forwarding import FORWARD_S
from dynamo_py.wire.client.values import Get, Put, Quorum, Scan, Stored
from dynamo_py.wire.levels import UNKNOWN_LEVEL
from dynamo_py.wire.peer.replicas import ReplicaGet, ReplicaPut

REFUSED = NodeUnavailable("no connection", outcome="not_applied")
LOST = NodeUnavailable("the connection was lost")
STORED = Stored(b"", ["n0", "n1"], [], False, 1, 2)


@pytest.fixture
def outsider(make_world):
    """A coordinator that is no primary of the key."""
    return make_world(me=4)


async def test_a_primary_coordinates_itself(world, autojump_clock):
    await world.put()
    assert world.links.asked == []
    assert len(world.peers.of(ReplicaPut)) == 2


async def test_a_conditional_put_is_decided_by_the_first_primary_that_is_up(
    make_world, autojump_clock
):
    second = make_world(me=1)
    second.links.answers[0] = STORED
    assert await second.put(if_unchanged=True) == STORED
    assert second.peers.asked == []
    for alone in (make_world(me=0), make_world(me=1, downs=[0])):
        await alone.put(if_unchanged=True)
        assert alone.links.asked == []


async def test_a_conditional_put_is_decided_here_if_no_earlier_primary_answers(
    make_world, autojump_clock
):
    third = make_world(me=2)
    third.links.answers.update({0: REFUSED, 1: REFUSED})
    await third.put(if_unchanged=True)
    assert [k for k, _ in third.links.asked] == [0, 1]
    assert len(third.peers.of(ReplicaPut)) == 2


async def test_a_conditional_put_is_refused_where_its_context_lacks_a_write(world, autojump_clock):
    await world.put(b"first", if_unchanged=True)
    with pytest.raises(ConditionFailed) as caught:
        await world.put(b"second", if_unchanged=True, write_id=b"2" * 16)
    assert caught.value.outcome == "not_applied"
    repeated = await world.put(b"first", if_unchanged=True, attempt=1)
    assert repeated.siblings == 1


async def test_a_put_that_replaces_all_leaves_nothing_beside_it(world, autojump_clock):
    for number in b"123":
        last = await world.put(b"%d" % number, replaces_all=True, write_id=bytes([number]) * 16)
        assert last.siblings == 1


async def test_a_node_that_is_no_primary_forwards_a_put(outsider, autojump_clock):
    outsider.links.answers[0] = STORED
    assert await outsider.put() == STORED
    assert [k for k, _ in outsider.links.asked] == [0]
    assert outsider.peers.asked == []


async def test_a_forwarded_write_is_not_forwarded_again(outsider, autojump_clock):
    with pytest.raises(NodeUnavailable, match="no primary") as caught:
        await outsider.put(is_forwarded=True)
    assert caught.value.outcome == "not_applied"
    assert outsider.links.asked == []


async def test_a_put_is_forwarded_to_the_next_primary_if_one_does_not_answer(
    outsider, autojump_clock
):
    outsider.links.answers.update({0: REFUSED, 1: STORED})
    assert await outsider.put() == STORED
    assert [(k, put.attempt) for k, put in outsider.links.asked] == [(0, 0), (1, 0)]


async def test_a_primary_with_a_broken_disk_decides_nothing(make_world, autojump_clock):
    second = make_world(me=1)
    second.links.answers[0] = SyncFailed("restart the node", outcome="not_applied")
    await second.put(if_unchanged=True)
    assert [k for k, _ in second.links.asked] == [0]
    assert [put.attempt for put in second.links.asked[0][1:]] == [0]
    assert len(second.peers.of(ReplicaPut)) == 2


async def test_a_put_is_marked_as_repeated_once_a_primary_may_have_written_it(
    outsider, autojump_clock
):
    outsider.links.answers.update({0: None, 1: LOST, 2: STORED})
    await outsider.put()
    assert [(k, put.attempt) for k, put in outsider.links.asked] == [(0, 0), (1, 1), (2, 2)]
    assert {put.write_id for _, put in outsider.links.asked} == {bytes(16)}


async def test_every_attempt_carries_the_age_of_the_first(outsider, autojump_clock):
    outsider.links.answers.update({0: None, 1: LOST, 2: STORED})
    await outsider.put(attempt=3, age_ms=700)
    first, second, third = (put.age_ms for _, put in outsider.links.asked)
    assert 700 <= first < 710
    waited_ms = FORWARD_S * 1000
    assert 700 + waited_ms <= second <= third < 720 + waited_ms


async def test_a_repeated_put_older_than_the_memory_of_attempts_is_refused(
    world, key, autojump_clock
):
    record = decode_record(world.record(b"0", 1))
    for number in range(1, ATTEMPTS_MAX + 2):
        dot, timestamp = Dot(9, 1, number), timestamp_at(1_700_000_000_000) + number
        sibling = Sibling(dot, b"%d" % number, timestamp, bytes([number] * 16))
        record = record.update(record.context(), sibling)
    world[1].record = encode_record(record)
    with pytest.raises(DeadlineExceeded, match="cannot retry safely") as caught:
        await world.put(b"again", write_id=REPEATED, attempt=1, age_ms=1)
    assert caught.value.outcome == "unknown"
    assert b"again" not in world.values_of(world.replica.get(0, key))


async def test_a_silent_primary_leaves_time_for_the_next_one(outsider, autojump_clock):
    outsider.links.answers.update({0: None, 1: STORED})
    assert await outsider.put(timeout_s=0.5) == replace(STORED, has_failed_over=True)


async def test_a_primary_that_is_believed_down_is_not_asked(make_world, autojump_clock):
    world = make_world(me=4, downs=[0])
    world.links.answers[1] = STORED
    await world.put()
    assert [k for k, _ in world.links.asked] == [1]


async def test_where_no_primary_answers_the_node_writes_hints_itself(make_world, autojump_clock):
    world = make_world(me=4, downs=[0, 1, 2])
    for k in (0, 1, 2):
        world[k].error = REFUSED
    stored = await world.put()
    assert world.links.asked == []
    assert sorted(stored.acked) == ["n3", "n4"]
    assert {hint.holder for hint in stored.hinted} == {"n3", "n4"}
    assert stored.degraded
    assert stored.primaries == 0


async def test_a_forwarded_put_returns_the_primarys_error(outsider, autojump_clock):
    outsider.links.answers[0] = QuorumNotMet("no", required=2, acked=("n0",))
    with pytest.raises(QuorumNotMet):
        await outsider.put()
    assert len(outsider.links.asked) == 1


async def test_silent_primaries_end_a_forwarded_put_with_an_error(outsider, autojump_clock):
    outsider.links.answers[0] = None
    for k in range(4):
        outsider[k].is_silent = True
    with pytest.raises((QuorumNotMet, DeadlineExceeded)) as caught:
        await outsider.put(timeout_s=1.0)
    assert caught.value.outcome == "unknown"


async def test_a_wrong_answer_to_a_forwarded_put_is_a_protocol_error(outsider, autojump_clock):
    outsider.links.answers[0] = Get(b"b\0k", Quorum(), 0)
    with pytest.raises(ProtocolError) as caught:
        await outsider.put()
    assert caught.value.outcome == "unknown"


# --- repeated puts -------------------------------------------------------------------------------

REPEATED = (7).to_bytes(16, "big")
"""The write id of ``world.record(value, 7)``."""


async def test_a_first_attempt_reads_nothing_before_it_writes(world, autojump_clock):
    await world.put()
    assert world.peers.of(ReplicaGet) == []


@pytest.mark.parametrize("value", [b"v", None])
async def test_a_repeated_put_gets_no_second_dot_if_a_quorum_knows_the_first(
    world, key, value, autojump_clock
):
    world[1].record = record = world.record(value, 7)
    stored = await world.put(value, write_id=REPEATED, attempt=1)
    await world.settle()
    assert stored.siblings == 1
    assert world.replica.get(0, key) == world[1].record == world[2].record == record


async def test_a_repeated_put_that_was_superseded_stays_superseded(world, key, autojump_clock):
    earlier = decode_record(world.record(b"earlier", 7))
    later = Sibling(Dot(9, 1, 1), b"later", 8, bytes(16))
    world[1].record = encode_record(earlier.update(earlier.context(), later))
    stored = await world.put(b"earlier", write_id=REPEATED, attempt=1)
    assert world.values_of(world.replica.get(0, key)) == [b"later"]
    assert "n0" in stored.acked


async def test_an_unknown_repeated_put_is_stored_and_marked_as_repeated(world, key, autojump_clock):
    world[1].record = world.record(b"other", 1)
    await world.put(b"v", write_id=REPEATED, attempt=1)
    assert [asked.node for asked in world.peers.of(ReplicaGet)] == [1, 0]
    siblings = decode_record(world.replica.get(0, key)).siblings
    assert sorted((s.value, s.retried) for s in siblings) == [(b"other", False), (b"v", True)]


def change_primaries_during_a_read(world, partition, nursery):
    owners = list(world.view.table.owners)
    owners[(partition + 2) % len(owners)] = owners[(partition + 3) % len(owners)]
    world[1].delay_s = 0.02

    async def change() -> None:
        await trio.sleep(0.01)
        world.view = dataclasses.replace(world.view_of(owners), nodes=world.view.nodes)

    nursery.start_soon(change)


async def test_a_repeated_put_uses_the_placement_that_holds_after_its_read(
    world, key, nursery, autojump_clock
):
    partition = world.view.partition_of(key)
    before = world.view.placement.digest(partition)
    change_primaries_during_a_read(world, partition, nursery)
    await world.put(attempt=1)
    assert before in {asked.message.placement_digest for asked in world.peers.of(ReplicaGet)}
    after = world.view.placement.digest(partition)
    assert {asked.message.placement_digest for asked in world.peers.of(ReplicaPut)} == {after}


async def test_a_repeated_put_is_refused_if_no_quorum_answers_its_read(
    make_world, key, autojump_clock
):
    world = make_world(nodes=3)
    world[1].error = world[2].error = REFUSED
    with pytest.raises(QuorumNotMet, match="not repeated") as caught:
        await world.put(attempt=1)
    assert (caught.value.outcome, caught.value.required) == ("unknown", 2)
    assert (caught.value.acked, caught.value.retryable) == ((), True)
    assert world.replica.get(0, key) is None
    assert world.peers.of(ReplicaPut) == []


async def test_a_coordinator_that_has_the_earlier_attempt_reads_nothing(world, key, autojump_clock):
    await world.put()
    held = world.replica.get(0, key)
    await world.put(attempt=1)
    assert world.peers.of(ReplicaGet) == []
    assert world.replica.get(0, key) == held


async def test_a_repeated_put_with_w_1_needs_one_replica(make_world, key, autojump_clock):
    world = make_world(nodes=3)
    world[1].error = world[2].error = REFUSED
    stored = await world.put(w=1, attempt=1)
    assert stored.acked == ["n0"]


async def test_a_repeated_put_leaves_time_for_fallbacks_in_its_read_and_its_write(
    world, autojump_clock
):
    """Who reaches W for the write reaches R for the read: silent primaries cost each its budget."""
    world[1].is_silent = world[2].is_silent = world[4].is_silent = True
    stored = await world.put(attempt=1, timeout_s=2.0)
    assert stored.acked == ["n0", "n3"]


async def test_a_fallback_coordinator_stores_an_earlier_attempt_as_a_hint(
    make_world, key, autojump_clock
):
    world = make_world(me=4)
    world.links.answers.update({0: LOST, 1: REFUSED, 2: REFUSED})
    world[0].error = world[1].error = REFUSED
    world[2].record = record = world.record(b"v", 7)
    await world.put(b"v", write_id=REPEATED)
    assert world.replica.get(0, key) is None
    assert world.replica.hints.get(0, key).record == record


async def test_a_put_after_a_forwarding_of_unknown_outcome_counts_as_repeated(
    make_world, key, autojump_clock
):
    world = make_world(me=4)
    world.links.answers.update({0: LOST, 1: REFUSED, 2: REFUSED})
    for k in range(4):
        world[k].error = REFUSED
    with pytest.raises(QuorumNotMet, match="not repeated") as caught:
        await world.put()
    assert caught.value.outcome == "unknown"
    assert world.replica.hints.get(0, key) is None


# --- put only if absent -------------------------------------------------------------------------


async def test_if_absent_refuses_where_a_value_is_found(world, autojump_clock):
    world[0].record = world[1].record = world.record(b"old", 1)
    with pytest.raises(WrongState, match="exists"):
        await world.put(if_absent=True)
    await world.settle()
    assert world.values_of(world[1].record) == [b"old"]


async def test_if_absent_accepts_a_repetition_of_its_own_write(world, autojump_clock):
    world[0].record = world[1].record = world.record(b"v", 0)
    await world.put(if_absent=True, write_id=bytes(16))


async def test_if_absent_accepts_a_repetition_that_was_superseded(world, autojump_clock):
    earlier = decode_record(world.record(b"earlier", 7))
    later = Sibling(Dot(9, 1, 1), b"later", 8, bytes(16))
    world[0].record = world[1].record = encode_record(earlier.update(earlier.context(), later))
    await world.put(if_absent=True, write_id=REPEATED, attempt=1)
    await world.settle()
    assert world.values_of(world[1].record) == [b"later"]


async def test_if_absent_replaces_a_tombstone(world, autojump_clock):
    await world.put(None, write_id=b"1" * 16)
    assert (await world.put(if_absent=True, write_id=b"2" * 16)).siblings == 1


async def test_if_absent_is_decided_by_the_first_primary_that_is_up(make_world, autojump_clock):
    world = make_world(me=2)
    world.links.answers.update({0: REFUSED, 1: STORED})
    assert await world.put(if_absent=True) == STORED
    assert [k for k, _ in world.links.asked] == [0, 1]
    world.links.answers[1] = REFUSED
    assert (await world.put(if_absent=True)).siblings == 1  # Nobody before it answers.


# --- bad requests -------------------------------------------------------------------------------


@pytest.mark.parametrize("key", [b"", b"no separator", b"\0key", b"bucket\0", b"\xff\0key"])
async def test_a_malformed_key_is_refused(world, autojump_clock, key):
    deadline = trio.current_time() + 5
    with pytest.raises(InvalidRequest):
        await world.coordinator.carry_out(Get(key, Quorum(), 0), deadline=deadline)
    with pytest.raises(InvalidRequest):
        await world.coordinator.carry_out(
            Put(key, b"v", b"", bytes(16), 0, Quorum(), 0), deadline=deadline
        )
    assert world.peers.asked == []


async def test_a_value_that_is_too_big_is_refused(world, autojump_clock):
    with pytest.raises(InvalidRequest, match="at most"):
        await world.put(bytes(VALUE_BYTES_MAX + 1))


async def test_a_malformed_context_is_refused(world, key, autojump_clock):
    put = Put(key, b"v", b"garbage", bytes(16), 0, Quorum(), 0)
    with pytest.raises(InvalidRequest):
        await world.coordinator.carry_out(put, deadline=trio.current_time() + 5)
    assert world.peers.asked == []


@pytest.mark.parametrize(("first", "outcome"), [(LOST, "unknown"), (REFUSED, "not_applied")])
async def test_a_put_that_fails_after_a_silent_forwarding_has_an_unknown_outcome(
    outsider, first, outcome, autojump_clock
):
    outsider.links.answers.update({0: first, 1: REFUSED, 2: REFUSED})
    outsider.replica.hints.bytes_max = 0
    with pytest.raises(Overloaded) as caught:
        await outsider.put()
    assert caught.value.outcome == outcome


@pytest.mark.parametrize(("first", "outcome"), [(LOST, "unknown"), (REFUSED, "not_applied")])
async def test_a_refusal_by_the_next_primary_does_not_speak_for_a_silent_one(
    outsider, first, outcome, autojump_clock
):
    outsider.links.answers.update({0: first, 1: Overloaded("too much")})
    with pytest.raises(Overloaded) as caught:
        await outsider.put()
    assert caught.value.outcome == outcome


@pytest.mark.parametrize(("first", "doubted"), [(LOST, 1), (REFUSED, 0)])
async def test_a_node_that_may_have_an_unread_forwarded_put_is_noted(
    outsider, first, doubted, autojump_clock
):
    in_flight = outsider.coordinator._forwarding._in_flight
    for node in outsider.view.nodes:
        in_flight.flushed(node, 0)
    outsider.links.answers.update({0: first, 1: STORED})
    await outsider.put()
    assert len(in_flight.may_have_unread(outsider.view.nodes)) == doubted


def with_levels(view: ClusterView, *levels: int) -> ClusterView:
    nodes = zip(view.nodes.items(), levels, strict=True)
    seen = {node: msgspec.structs.replace(n, level=level) for (node, n), level in nodes}
    return dataclasses.replace(view, nodes=seen)


async def test_named_fields_wait_for_members_whose_release_is_old_or_unknown(world, autojump_clock):
    fields = {"f": b"1"}
    world.view = with_levels(world.view, 1, 0, 1, UNKNOWN_LEVEL, 1)
    with pytest.raises(WrongState, match="upgrade n1, n3, or start it if it is down"):
        await world.put(fields=fields)
    assert world.view.oldest_release == "0.1"
    world.view = with_levels(world.view, 1, 1, 1, UNKNOWN_LEVEL, 1)
    with pytest.raises(NodeUnavailable, match="start it if it is down") as caught:
        await world.put(fields=fields)  # It may only be joining: clients try again.
    assert caught.value.outcome == "not_applied"
    world.view = with_levels(world.view, 1, 1, 1, 1, 1)
    await world.put(fields=fields)


async def test_sorted_buckets_wait_for_members_of_older_releases(world, autojump_clock):
    """These would place its keys elsewhere, and answer scans with others."""
    key, range_of = b"sorted/orders\0ann/1", {"low": b"carts\0a"}

    def scan(prefix: bytes, **more: object) -> Scan:
        return Scan(world.view.partition_of(key), prefix, b"", 9, Quorum(), 0, **more)

    asked = [
        Put(key, b"v", b"", bytes(16), 0, Quorum(), 0),
        Get(key, Quorum(), 0),
        scan(b"sorted/orders\0"),
        scan(b"carts\0", **range_of),
    ]
    world.view = with_levels(world.view, 2, 1, 2, UNKNOWN_LEVEL, 0)
    for message in asked:
        with pytest.raises(WrongState, match=r"need release 0\.3 on every node: upgrade n1, n4$"):
            await world.coordinator.carry_out(message, deadline=trio.current_time() + 5)


async def test_a_key_without_a_group_is_refused_in_sorted_buckets(world, autojump_clock):
    world.view = with_levels(world.view, 2, 2, 2, 2, 2)
    with pytest.raises(InvalidRequest, match="write 'GROUP/ann'"):
        await world.coordinator.carry_out(
            Put(b"sorted/orders\0/ann", b"v", b"", bytes(16), 0, Quorum(), 0),
            deadline=trio.current_time() + 5,
        )


async def test_a_change_whose_ring_changes_while_it_reads_starts_again_as_a_first_attempt(
    world, key, nursery, autojump_clock
):
    nodes = {node: msgspec.structs.replace(n, level=1) for node, n in world.view.nodes.items()}
    world.view = dataclasses.replace(world.view, nodes=nodes)
    change_primaries_during_a_read(world, world.view.partition_of(key), nursery)
    stored = await world.put(encode_change(Operation(amounts={"": 1})), data_type="counter")
    assert (stored.amount, stored.is_retried) == (1, False)
    after = world.view.placement.digest(world.view.partition_of(key))
    assert {asked.message.placement_digest for asked in world.peers.of(ReplicaPut)} == {after}
