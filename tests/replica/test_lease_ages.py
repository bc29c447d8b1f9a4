"""The age of a lease is a lower bound, also when the table of locks is full."""

from __future__ import annotations

import random

import pytest

from dynamo_py.causality import EMPTY, Dot, Sibling, encode_record
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.storage.replica.lease_ages import LeaseAges
from dynamo_py.wire.locks import Claim, encode_claim


def record_of(number: int) -> bytes:
    claim = encode_claim(Claim("id", 5.0, "holder"))
    write = Sibling(Dot(ORDERED, 0, number), claim, number, number.to_bytes(16, "big"))
    return encode_record(EMPTY.update(EMPTY.context(), write))


@pytest.mark.parametrize("timed_max", [2, 5])
def test_an_age_is_exact_while_the_table_has_space_and_never_too_high(timed_max, monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.replica.lease_ages.TIMED_LOCKS_MAX", timed_max)
    generator, now_s = random.Random(1), 0
    copies: dict[bytes, bytes | None] = {}
    written_s: dict[bytes, int] = {}
    ages = LeaseAges(lambda: now_s, lambda partition, key: copies[key])
    for now_s in range(1, 300):
        key = b"%d" % generator.randrange(5)
        before = copies.get(key)
        copies[key] = generator.choice([record_of(now_s), before, None])
        ages.observe(key, before, copies[key])
        if copies[key] != before:
            written_s[key] = now_s
        assert ages.age_s(0, key, record_of(1000)) == 0, "this node does not have that write"
        for each, copy in copies.items():
            if copy is not None:
                age_s, true_s = ages.age_s(0, each, copy), now_s - written_s[each]
                assert age_s == true_s if timed_max == 5 else age_s <= true_s
    now_s += 100
    assert all(ages.age_s(0, key, copy) >= 100 for key, copy in copies.items() if copy)
    ages.reset()
    assert all(ages.age_s(0, key, copy) == 0 for key, copy in copies.items() if copy)


def test_long_keys_beyond_the_limit_are_not_listed_but_change_no_age(monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.replica.lease_ages.KEYS_BYTES_MAX", 2000)
    long_keys, now_s = [b"%d" % number * 1000 for number in range(4)], 0
    copies: dict[bytes, bytes | None] = {}
    ages = LeaseAges(lambda: now_s, lambda partition, key: copies[key])

    def write(key, record):
        ages.observe(key, copies.get(key), record)
        copies[key] = record

    write(b"abandoned", record_of(1))
    for now_s in range(1, 10):
        for key in [*long_keys, b"short"]:
            write(key, record_of(now_s))
    now_s = 10
    assert ages.age_s(0, b"abandoned", record_of(1)) == 10
    assert [ages.age_s(0, key, record_of(9)) for key in long_keys] == [1] * 4
    assert [ages.holder(0, key) for key in long_keys] == [("holder", 9)] * 4
    assert ages.held() == [*long_keys[:2], b"short"]

    write(long_keys[0], None)
    write(long_keys[3], record_of(10))
    assert set(ages.held()) == {long_keys[1], long_keys[3], b"short"}
