"""The values that readers see: expired versions of CRDTs, and restored values beside others."""

from __future__ import annotations

import random
from itertools import count

import pytest
from msgspec.structs import replace

from dynamo_py.causality import (
    EMPTY,
    NOTHING_SEEN,
    Dot,
    Record,
    Sibling,
    merge_all,
    timestamp_at,
    with_fields,
)
from dynamo_py.causality.data_types import (
    TYPE_FIELD,
    Operation,
    TypeState,
    decode_state,
    encode_change,
    encode_state,
    merged_state,
)
from dynamo_py.causality.siblings import ExpiryStamp, with_expiry
from dynamo_py.causality.visibility import live_values, visible_values
from dynamo_py.causality.write_ids import restored_write_id
from dynamo_py.client.values.codecs import value_of
from dynamo_py.errors import WrongState
from dynamo_py.storage.replica.data_types import (
    TypeDraft,
    amount_of,
    joined,
    kept,
    reject_sibling_of_data_type,
)
from dynamo_py.storage.replica.expiry import with_inherited_stamp, with_new_expiry

EU, US = 10, 20
ONE = Operation(amounts={"": 1})
NUMBERS = count(1)


def applied(
    held: Record, change: Operation, actor: int, now_ms: int, ttl_ms: int = 0, kind: str = "set"
) -> Record:
    """Return ``held`` after a node whose clock shows ``now_ms`` has applied ``change``."""
    number = next(NUMBERS)
    timestamp = max(timestamp_at(now_ms), held.timestamp() + 1)
    draft = TypeDraft(held, kind, [encode_change(change)], actor=actor, now_ms=now_ms)
    draft.apply(encode_change(change), timestamp, ttl_ms and now_ms + ttl_ms)
    value, expires_ms = draft.encode(), draft.expires_ms
    write_id = number.to_bytes(16, "big")
    sibling = Sibling(Dot(number, 1, 1), value, timestamp, write_id, expires_ms=expires_ms)
    sibling = with_fields(sibling, {TYPE_FIELD: kind.encode()})
    return held.update(held.context(), with_inherited_stamp(sibling, held, now_ms))


def counted(held: Record, actor: int, now_ms: int) -> Record:
    return applied(held, ONE, actor, now_ms, 100, "counter")


def adding(*members: bytes) -> Operation:
    return Operation(added={"": members})


def state(record: Record, now_ms: int, kind: str = "set") -> TypeState:
    return merged_state(visible_values(record, now_ms, False), kind)


def late_addition() -> Record:
    """Return a counter of 1 in its second window, beside a late version from the first."""
    old = counted(counted(EMPTY, US, 1), US, 2)
    return counted(old, EU, 101).merge(counted(old, US, 100))


def half_expired_set() -> Record:
    """Return a set whose version with ``b`` lives until 1002, and that with ``c`` until 102."""
    base = applied(EMPTY, adding(b"a"), EU, 1, 100)
    return applied(base, adding(b"b"), EU, 2, 1000).merge(applied(base, adding(b"c"), US, 3, 99))


@pytest.mark.parametrize(("actor", "now_ms"), [(EU, 102), (US, 102), (US, 60)])
def test_a_late_addition_stays_out_of_the_next_window_even_if_the_clock_is_behind(actor, now_ms):
    record = late_addition()
    assert state(record, now_ms, "counter").amount() == amount_of(record, now_ms) == 1
    assert amount_of(counted(record, actor, now_ms)) == 2


@pytest.mark.parametrize("now_ms", [60, 102])
def test_expire_revives_no_expired_version_on_any_replica(now_ms):
    record = late_addition()
    extended = with_new_expiry(record, record.timestamp() + 1, 5000, now_ms)
    for merged in (extended, extended.merge(record), record.merge(extended)):
        assert state(merged, 4000, "counter").amount() == 1


def test_a_version_that_has_replaced_an_extended_version_takes_its_expiry_time():
    base = applied(EMPTY, adding(b"a"), EU, 1, 100)
    extended = with_new_expiry(base, timestamp_at(50), 200, 50)
    extended = with_new_expiry(extended, timestamp_at(150), 300, 150)
    merged = extended.merge(applied(base, adding(b"b"), US, 2))
    assert state(merged, 250).members() == {b"a", b"b"}


def test_no_way_of_writing_a_set_brings_back_the_members_of_an_expired_version():
    record = half_expired_set()
    assert state(record, 100).members() == {b"a", b"b", b"c"}
    assert state(applied(record, adding(b"d"), US, 200), 200).members() == {b"a", b"b", b"d"}
    assert decode_state(kept(record, 200).value).members() == {b"a", b"b"}
    put = joined(record, NOTHING_SEEN, "set", encode_state(TypeState()), 200)
    assert decode_state(put).members() == {b"a", b"b"}


@pytest.mark.parametrize(("renewed_ms", "members"), [(100, {b"a", b"b"}), (101, {b"b"})])
def test_only_a_timely_renewal_extends_a_concurrent_version(renewed_ms, members):
    short = applied(EMPTY, adding(b"a"), EU, 1, 100)
    record = short.merge(applied(EMPTY, adding(b"b"), US, renewed_ms, 1000))
    assert state(record, 500).members() == members
    assert state(applied(record, adding(b"c"), EU, 500), 900).members() == members | {b"c"}


@pytest.mark.parametrize("ttl_ms", [0, 1000])
def test_a_change_that_only_keeps_a_long_ttl_extends_nothing(ttl_ms):
    base = applied(EMPTY, adding(b"a"), EU, 1, ttl_ms)
    record = applied(base, adding(b"brief"), EU, 2, 50).merge(applied(base, adding(b"b"), US, 3))
    assert state(record, 100).members() == {b"a", b"b"}


def test_a_write_that_has_found_the_value_expired_is_no_renewal_despite_its_timestamp():
    base = applied(EMPTY, adding(b"a"), EU, 1, 100)
    created = applied(base, adding(b"new"), EU, 101, 1000)
    (sibling,) = created.siblings
    lagging = with_expiry(sibling, sibling.expires_ms, ExpiryStamp(timestamp_at(100), False))
    record = replace(created, siblings=(lagging,)).merge(applied(base, adding(b"b"), US, 2))
    assert state(record, 200).members() == {b"new"}


def test_a_removal_outlives_its_version_but_a_repeated_addition_removes_nothing():
    base = applied(EMPTY, adding(b"gone", b"again"), EU, 1, 100)
    short = applied(base, Operation(removed={"": (b"gone",)}, added={"": (b"again",)}), US, 3, 99)
    record = short.merge(applied(base, adding(b"b"), EU, 2, 1000))
    assert state(record, 100).members() == state(record, 200).members() == {b"again", b"b"}


def test_the_nested_fields_of_an_expired_map_stay_gone():
    def fields(name: str) -> Operation:
        return Operation(
            amounts={f"{name}\0n": 1},
            added={f"{name}\0s": (b"\1",)},
            values={f"{name}\0r": b"\1"},
            flags={f"{name}\0f": True},
        )

    old = applied(EMPTY, fields("old"), US, 1, 100, "map")
    late = applied(old, fields("old"), US, 100, kind="map")
    record = applied(old, fields("new"), EU, 101, 100, "map").merge(late)
    record = applied(record, fields("next"), EU, 102, kind="map")
    assert value_of("map", state(record, 102, "map")).keys() == {"new", "next"}


def test_a_put_is_rejected_next_to_a_set_only_until_the_set_expires():
    record = applied(EMPTY, adding(b"a"), EU, 1, 100)
    with pytest.raises(WrongState, match="holds a set"):
        reject_sibling_of_data_type(record, NOTHING_SEEN, lambda: 100)
    reject_sibling_of_data_type(record, NOTHING_SEEN, lambda: 101)


def test_a_newer_delete_hides_a_plain_value_but_no_crdt():
    tombstone = Sibling(Dot(0, 1, 1), None, timestamp_at(9), bytes(16))
    plain = EMPTY.update(NOTHING_SEEN, Sibling(Dot(0, 2, 1), b"v", 1, b"\xff" * 16))
    for record, exists in ((plain, False), (counted(EMPTY, EU, 1), True)):
        deleted = record.update(NOTHING_SEEN, tombstone)
        assert bool(visible_values(deleted, 10, True)) == exists
        assert visible_values(deleted, 10, False) == live_values(deleted, 10)
        assert [each.value for each in live_values(deleted, 10)] == [record.siblings[0].value]


@pytest.mark.parametrize("seed", range(20))
def test_a_change_adds_to_exactly_the_members_that_a_reader_sees_and_replicas_converge(seed):
    chance, records = random.Random(seed), [EMPTY] * 3
    behind_ms = [chance.randrange(40) for _ in records]
    for time_ms in range(100, 700, 10):
        at, member = chance.randrange(3), b"%d" % time_ms
        now_ms, held = time_ms - behind_ms[at], records[at]
        before, action = state(held, now_ms).members(), chance.choice("aaammme")
        if action == "a":
            ttl_ms = chance.choice((30, 100))
            records[at] = applied(held, adding(member), 10 + at, now_ms, ttl_ms)
            assert state(records[at], now_ms).members() == before | {member}
        elif action == "e":
            timestamp = max(timestamp_at(now_ms), held.timestamp(), held.expiry_timestamp()) + 1
            records[at] = with_new_expiry(held, timestamp, now_ms + 100, now_ms)
            assert state(records[at], now_ms).members() == before
        else:
            records[at] = held.merge(chance.choice(records))
    final = merge_all(records * 2)
    assert all(final.merge(each) == each.merge(final) == final for each in records)


def concurrent(writes):
    """Make a record from (time in ms, value, expiry time, original time or 0 if not restored)."""
    record = EMPTY
    for actor, (at_ms, value, ends_ms, original_ms) in enumerate(writes, 1):
        write_id = bytes([255, actor]) * 8
        if original_ms:
            write_id = restored_write_id(timestamp_at(original_ms), nonce=actor)
        sibling = Sibling(Dot(actor, 0, 1), value, timestamp_at(at_ms), write_id, False, ends_ms)
        record = record.update(NOTHING_SEEN, sibling)
    return record


@pytest.mark.parametrize(
    ("others", "visible"),
    [
        ([(5, b"older", 0, 0)], [b"restored"]),
        ([(20, b"newer", 0, 0)], [b"newer"]),
        ([(20, b"expired before the restore", 30, 0)], [b"restored"]),
        ([(20, b"expired after the restore", 45, 0)], []),
        ([(20, None, 0, 0)], [b"restored"]),
        ([(20, b"deleted", 0, 0), (30, None, 0, 0)], [b"restored"]),
        ([(20, None, 0, 0), (30, b"newer", 0, 0)], [b"newer"]),
        ([(20, None, 0, 0), (30, b"newer backup", 0, 15)], [b"newer backup"]),
        ([(20, b"newer", 0, 0), (50, None, 0, 0)], []),
    ],
)
def test_a_restored_value_loses_only_to_a_value_that_the_restore_would_have_kept(others, visible):
    record = concurrent([*others, (40, b"restored", 0, 10)])
    assert [each.value for each in visible_values(record, 60, True)] == visible


@pytest.mark.parametrize("seed", range(5))
def test_concurrent_writes_and_restores_end_as_if_each_had_seen_the_earlier_ones(seed):
    chance = random.Random(seed)
    for _ in range(200):
        writes, value, ends_ms, written_ms = [], None, 0, 0
        for at_ms in sorted(chance.sample(range(20, 100), chance.randint(2, 5))):
            new = chance.choice([None, b"%d" % at_ms, b"%d" % at_ms])
            new_ends_ms = chance.choice([0, at_ms + chance.randint(1, 60)]) if new else 0
            original_ms = chance.choice([0, chance.randrange(1, at_ms)]) if new else 0
            writes.append((at_ms, new, new_ends_ms, original_ms))
            is_alive = value and not 0 < ends_ms <= at_ms
            if not (is_alive and 0 < original_ms < written_ms):
                value, ends_ms, written_ms = new, new_ends_ms, original_ms or at_ms
        expected = [value] if value and not 0 < ends_ms <= 110 else []
        assert [each.value for each in visible_values(concurrent(writes), 110, True)] == expected
