"""A group of changes has the same effect as its changes one after another."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dynamo_py.causality import NOTHING_SEEN
from dynamo_py.causality.data_types import Operation, TypeState, decode_state, encode_change
from dynamo_py.causality.excerpts import excerpt_for, with_excerpt
from dynamo_py.causality.write_ids import MARKER
from dynamo_py.errors import ConditionFailed, InvalidRequest, WrongState
from dynamo_py.storage.replica import data_types, recent_states
from dynamo_py.storage.replica.writes import ChangeGroup, Write
from single_steps import write_one

NAMES = ["a", "b", "c", "a\0x", "a\0y", "a\0x\0z", "b\0x"]
ONE = Operation(amounts={"": 1})


def random_change(rng: random.Random) -> Operation:
    def some(value):
        return {rng.choice(NAMES): value} if rng.random() < 0.3 else {}

    removed, added = (tuple(rng.sample([b"1", b"2", b"3", b"4"], 2)) for _ in range(2))
    seen = rng.choice([None, {actor: rng.randrange(20) for actor in range(3)}])
    fields = map(some, (1, removed, added, b"v", rng.random() < 0.5))
    return Operation(frozenset(some(0)), *fields, seen)


def after(state, changes, actor, first):
    errors = []
    for now, change in enumerate(changes, first):
        try:
            state = state.changed(change, actor, now)
        except WrongState:
            errors.append(now)
    return state, errors


@pytest.mark.slow
def test_changes_of_an_excerpt_have_the_same_effect_and_errors():
    for seed in range(1000):
        rng, state = random.Random(seed), TypeState()
        for actor in range(2):
            changes = [random_change(rng) for _ in range(8)]
            state = state.merge(after(TypeState(), changes, actor, 1)[0])
        changes, actor = [random_change(rng) for _ in range(rng.randint(1, 4))], rng.randrange(3)
        excerpt = excerpt_for(state, changes)
        changed, errors = after(excerpt, changes, actor, 10)
        assert (with_excerpt(state, excerpt, changed), errors) == after(state, changes, actor, 10)


def change(lane, operation=ONE, data_type="counter", **fields):
    write_id = MARKER + lane.to_bytes(5) + bytes(9)
    write = Write(NOTHING_SEEN, encode_change(operation), write_id, False, 0, data_type=data_type)
    return replace(write, **fields)


def write_all(node, writes):
    group = ChangeGroup(writes)
    record = write_one(node.replica, 3, b"b\0k", replace(writes[0], group=group)).record
    record._check()
    return record, [each if isinstance(each, int) else type(each) for each in group.results]


async def test_the_record_recognizes_a_retry_of_each_change(make_node):
    node, writes = make_node(1), [change(lane) for lane in range(30)]
    assert write_all(node, [*writes, writes[0]])[1] == [*range(1, 31), 30]
    retries = [replace(write, retried=True) for write in writes]
    assert write_all(node, [*retries, change(30)])[1] == [30] * 30 + [31]


async def test_a_rejected_change_affects_no_other_and_is_not_remembered(make_node):
    writes = [
        change(0, data_type="set", value=b"?"),
        change(1),
        change(2, data_type="set"),
        change(3, if_unchanged=True),
        change(4),
    ]
    record, results = write_all(make_node(1), writes)
    assert results == [InvalidRequest, 1, WrongState, ConditionFailed, 2]
    assert record.write_ids() == {writes[1].write_id, writes[4].write_id}


async def test_each_change_sees_the_expiry_time_that_the_earlier_ones_have_left(make_node):
    ends_ms = [1, 0, 2**50, 2**51, 0]
    writes = [change(lane, expires_ms=end_ms) for lane, end_ms in enumerate(ends_ms)]
    record, results = write_all(make_node(1), writes)
    assert (results, record.siblings[0].expires_ms) == ([1, 1, 2, 3, 4], 2**50)


async def test_a_large_set_is_decoded_once_and_fills_up_to_its_limit(make_node, monkeypatch):
    def addition(lane, numbers):
        return change(lane, Operation(added={"": tuple(b"%39d" % n for n in numbers)}), "set")

    node = make_node(1)
    record, _ = write_all(node, [addition(0, range(100))])
    monkeypatch.setattr(data_types, "STATE_BYTES_MAX", len(record.siblings[0].value) + 175)
    with patch.object(recent_states, "decode_state", wraps=decode_state) as decode:
        record, results = write_all(node, [addition(n, [n]) for n in range(100, 105)])
    assert (results, decode.call_count) == ([0, 0, 0, InvalidRequest, InvalidRequest], 1)
    assert len(decode_state(record.siblings[0].value).members()) == 103
