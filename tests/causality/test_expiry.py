"""Merging of records whose expiry times were changed, against a model of the changes."""

from __future__ import annotations

import random
from itertools import permutations

import pytest
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Dot,
    Record,
    Sibling,
    decode_record,
    encode_record,
    merge_all,
    timestamp_at,
    with_fields,
)
from dynamo_py.causality.data_types import TYPE_FIELD
from dynamo_py.storage.replica.expiry import with_inherited_stamp, with_new_expiry
from dynamo_py.storage.replica.trees.repair_plan import reused_dots


def written(held: Record, at_ms: int, value: bytes | None = b"v", data_type: bytes = b"") -> Record:
    """Return ``held`` after a write, with a new actor, that replaces all of its siblings."""
    sibling = Sibling(Dot(at_ms, 1, 1), value, timestamp_at(at_ms), at_ms.to_bytes(16, "big"))
    if data_type:
        expires_ms = max((each.expires_ms for each in held.values(at_ms)), default=0)
        sibling = with_fields(replace(sibling, expires_ms=expires_ms), {TYPE_FIELD: data_type})
    return held.update(held.context(), with_inherited_stamp(sibling, held, at_ms))


def changed(held: Record, at_ms: int, expires_ms: int) -> Record:
    return with_new_expiry(held, timestamp_at(at_ms), expires_ms, at_ms)


def expiry_times(*records: Record) -> list[int]:
    """Merge ``records`` in every order, and return the expiry times of the remaining values."""
    (merged,) = {merge_all(order) for order in permutations(records)}
    return [each.expires_ms for each in merged.values(0)]


@pytest.mark.parametrize("seed", range(40))
def test_replicas_converge_on_the_last_change_of_each_value_that_nothing_replaced(seed):
    rng, replicas = random.Random(seed), [EMPTY] * 3
    expected: dict[Dot, int] = {}
    for at_ms in range(1, 25):
        at, action = rng.randrange(3), rng.choice(("put", "delete", "expire", "expire", "merge"))
        held = replicas[at]
        if action == "merge":
            replicas[at] = held.merge(rng.choice(replicas))
        elif action == "expire":
            expires_ms = rng.choice((0, rng.randrange(100, 200)))
            replicas[at] = changed(held, at_ms, expires_ms)
            expected |= {each.dot: expires_ms for each in held.siblings if each.dot in expected}
        else:
            replicas[at] = written(held, at_ms, b"v" if action == "put" else None)
            expected = {dot: ms for dot, ms in expected.items() if not held.vector.covers(dot)}
            if action == "put":
                expected[Dot(at_ms, 1, 1)] = 0
    (encoded,) = {encode_record(merge_all(order)) for order in permutations(replicas)}
    merged = decode_record(encoded)
    assert {each.dot: each.expires_ms for each in merged.values(0)} == expected
    assert all(merged.descends(each) and not reused_dots(merged, each) for each in replicas)


def test_a_second_attempt_of_a_write_gets_the_changed_expiry_of_the_first():
    first = written(EMPTY, 1)
    second = EMPTY.update(NOTHING_SEEN, replace(first.siblings[0], dot=Dot(9, 1, 1), retried=True))
    assert not changed(first, 2, 50).merge(second).values(50)


def test_a_changed_expiry_does_not_hide_two_values_under_one_dot():
    one, other = written(EMPTY, 1), written(EMPTY, 1, b"other")
    assert reused_dots(changed(one, 2, 50), other) == [Dot(1, 1, 1)]


def test_a_concurrent_operation_on_a_crdt_gets_the_changed_expiry():
    counter = written(EMPTY, 1, data_type=b"counter")
    assert expiry_times(changed(counter, 2, 50), written(counter, 3, data_type=b"counter")) == [50]


def test_an_operation_after_the_changed_expiry_time_is_not_lost():
    counter = written(EMPTY, 1, data_type=b"counter")
    assert expiry_times(changed(counter, 2, 50), written(counter, 60, data_type=b"counter")) == [0]


@pytest.mark.parametrize("expires_ms", [0, 30, 50, 90])
@pytest.mark.parametrize("copies_stamp", [False, True])
def test_a_crdt_from_an_older_release_is_not_altered_by_an_earlier_change(copies_stamp, expires_ms):
    stale = changed(written(EMPTY, 1, data_type=b"set"), 2, 50)
    (before,) = stale.siblings
    fields = dict(before.fields) if copies_stamp else before.value_fields
    sibling = Sibling(Dot(3, 1, 1), b"v", timestamp_at(3), bytes(16), expires_ms=expires_ms)
    older = stale.update(stale.context(), with_fields(sibling, fields))
    for record in (older, written(older, 4, data_type=b"set")):
        assert stale.merge(record) == record.merge(stale) == record
    assert expiry_times(changed(older, 5, 70), written(older, 6, data_type=b"set")) == [70]


@pytest.mark.parametrize("between", [None, b"plain"])
def test_a_stale_replica_does_not_give_a_recreated_crdt_the_old_expiry(between):
    stale = changed(written(EMPTY, 1, data_type=b"set"), 2, 50)
    recreated = written(written(stale, 3, between), 4, data_type=b"set")
    assert expiry_times(stale, written(recreated, 5, data_type=b"set")) == [0]


def attempt_at(at_ms: int, *, is_retry: bool) -> Record:
    """Return a replica that has only this attempt of a write with a TTL of 100 ms."""
    sibling = Sibling(Dot(at_ms, 1, 1), b"v", timestamp_at(at_ms), b"id", is_retry, at_ms + 100)
    return EMPTY.update(NOTHING_SEEN, sibling)


@pytest.mark.parametrize("is_retry", [False, True])
def test_an_attempt_that_follows_a_retry_does_not_extend_the_ttl(is_retry):
    retry, late = attempt_at(10, is_retry=True), attempt_at(50, is_retry=is_retry)
    assert [len(retry.merge(late).values(now_ms)) for now_ms in (109, 110)] == [1, 0]
    assert expiry_times(retry, changed(late, 60, 500)) == [500]


def test_an_attempt_that_precedes_a_retry_does_not_shorten_the_ttl():
    record = attempt_at(10, is_retry=False).merge(attempt_at(50, is_retry=True))
    assert [len(record.values(now_ms)) for now_ms in (149, 150)] == [1, 0]
