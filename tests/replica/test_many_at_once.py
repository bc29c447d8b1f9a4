"""Many writes or merges at once leave what single ones leave."""

from __future__ import annotations

from copy import copy

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality import NOTHING_SEEN, decode_record, encode_context
from dynamo_py.causality.attempts import attempt_of, youngest
from dynamo_py.causality.codec import encode_record
from dynamo_py.causality.siblings import EMPTY, Context, Record, Sibling
from dynamo_py.causality.version_vector import Dot, vector_of
from dynamo_py.errors import Damaged
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.replica import LOOKED_UP_TOGETHER
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.peer.replicas import ReplicaPut
from single_steps import write_one

P = 3
KEYS = [b"b\0%d" % number for number in range(2 * LOOKED_UP_TOGETHER)]
PLACES = [(partition, key) for partition in (P, P + 1) for key in KEYS]


def ignore(error) -> None:
    pass


def write_of(number: int, *, sees_all: bool = False) -> Write:
    context = None if sees_all else NOTHING_SEEN
    return Write(context, b"value %d" % number, number.to_bytes(16, "big"), False, 0)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.lists(st.sampled_from(PLACES), min_size=1), st.booleans()), max_size=6),
)
def test_many_writes_leave_what_single_ones_leave(make_node, rounds):
    """Also where a batch has several writes to a key, or keys of several partitions."""
    many, single, merged = (make_node(seed) for seed in (1, 1, 2))
    number = 0
    for places, sees_all in rounds:
        writes = []
        for partition, key in places:
            number += 1
            writes.append((partition, key, write_of(number, sees_all=sees_all)))
        written = many.replica.write(writes, ignore)
        assert written == [write_one(single.replica, *each) for each in writes]
        records = [
            ReplicaPut(partition, key, 0, each.encoded, None, each.base)
            for (partition, key, _), each in zip(writes, written, strict=True)
        ]
        merged.replica.merge(records, ignore)
    assert many.store.rows == single.store.rows == merged.store.rows


def test_the_short_way_of_a_first_write_leaves_what_the_long_one_leaves(make_node):
    short, long = make_node(1), make_node(1)
    for number, is_retried in enumerate((False, True)):
        write = msgspec.structs.replace(write_of(number), retried=is_retried, expires_ms=2**50)
        # An equal context that is another object is taken for one that a client has sent.
        general = msgspec.structs.replace(write, context=copy(NOTHING_SEEN))
        assert (write.is_plain, general.is_plain) == (True, False)
        found = [
            write_one(node.replica, P, KEYS[number], each)
            for node, each in ((short, write), (long, general))
        ]
        assert found[0] == found[1]
    assert short.store.rows == long.store.rows


@given(
    st.lists(
        st.tuples(
            st.integers(0, 9), st.integers(1, 4), st.booleans(), st.sampled_from((b"v", None))
        )
    )
)
def test_a_write_leaves_the_same_whether_its_context_comes_as_bytes_or_not(make_node, history):
    short, long = make_node(1), make_node(1)
    contexts = [NOTHING_SEEN]
    for number, replies_ago, is_retried, value in history:
        context = contexts[-min(replies_ago, len(contexts))]
        write = Write(context, value, number.to_bytes(16, "big"), is_retried, 0)
        as_sent = msgspec.structs.replace(write, context=encode_context(context))
        found = [
            write_one(node.replica, P, KEYS[0], each)
            for node, each in ((short, as_sent), (long, write))
        ]
        assert found[0] == found[1]
        contexts.append(found[0].context)
    assert short.store.rows == long.store.rows


def test_writes_that_see_all_replace_all_and_return_its_context(node):
    for number in (1, 2):
        write_one(node.replica, P, KEYS[0], write_of(number))
    held = decode_record(node.store.rows[Space.RECORDS, P, KEYS[0]])
    written = write_one(node.replica, P, KEYS[0], write_of(3, sees_all=True))
    assert [sibling.value for sibling in written.record.siblings] == [b"value 3"]
    assert written.context.vector.descends(held.vector)


def test_a_write_that_replaces_a_damaged_copy_fails_alone(node):
    write_one(node.replica, P, KEYS[0], write_of(1))
    node.store.damage(Space.RECORDS, P, KEYS[0])
    writes = [(P, key, write_of(number, sees_all=True)) for number, key in enumerate(KEYS, 2)]
    outcomes = node.replica.write(writes, ignore)
    assert [isinstance(each, Damaged) for each in outcomes] == [True] + [False] * (len(KEYS) - 1)
    assert node.damaged_partitions == [P]


def test_two_writes_of_a_batch_replace_a_damaged_copy(node):
    write_one(node.replica, P, KEYS[0], write_of(1))
    node.store.damage(Space.RECORDS, P, KEYS[0])
    outcomes = node.replica.write([(P, KEYS[0], write_of(number)) for number in (2, 3)], ignore)
    assert [len(written.record.siblings) for written in outcomes] == [1, 2]


def test_reading_many_keys_omits_those_with_a_hint_or_a_damaged_record(node):
    stored = [write_one(node.replica, P, KEYS[n], write_of(n)).encoded for n in range(3)]
    node.store.damage(Space.RECORDS, P, KEYS[1])
    node.replica.merge([ReplicaPut(P, KEYS[2], 0, stored[2], bytes(16))], ignore)
    found = node.replica.read_ordinary([(P, key) for key in KEYS[:4]])
    assert found == {(P, KEYS[0]): stored[0], (P, KEYS[3]): None}


@given(st.lists(st.integers(0, 20), min_size=1, max_size=9, unique=True))
def test_the_context_of_a_single_value_has_the_newest_attempts_and_timestamp(timestamps):
    only = Sibling(Dot(1, 1, 1), b"v", timestamps[0], b"own")
    superseded = youngest(attempt_of(timestamp, b"%d" % timestamp) for timestamp in timestamps[1:])
    record = Record(vector_of([only.dot]), (only,), (), superseded)
    seen = youngest((*superseded, only.attempt))
    assert record.context() == Context(record.vector, max(timestamps), seen)


def test_hints_of_a_batch_are_committed_with_it(node):
    told = []
    node.store.is_held = True
    records = [ReplicaPut(P, key, 0, encode_record(EMPTY), bytes(16)) for key in KEYS]
    node.replica.merge(records, told.append)
    assert told == []
    node.store.commit()
    assert told == [None]
    assert node.replica.hints.backlog(bytes(16)).count == len(KEYS)
