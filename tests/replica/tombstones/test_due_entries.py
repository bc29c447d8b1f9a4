"""Which entries of the due index a record has."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.causality import Dot, Record, Sibling, VersionVector
from dynamo_py.causality.attempts import attempt_of
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.causality.write_ids import MARKER, restored_write_id
from dynamo_py.storage.replica.tombstones.collection_candidates import (
    FEW_LANES,
    UNDATED_MS,
    UNNEEDED_MAX,
    is_gone_at,
    trimmed,
)
from dynamo_py.storage.replica.tombstones.due_entries import (
    OVERGROWN,
    PURGED_KINDS,
    ROUNDING_MS_MAX,
    TRIMMABLE,
    all_entries_of,
    entries_of,
    key_of,
    time_of,
)

FEW = [Dot(boot, 1, 1) for boot in range(5, 5 + UNNEEDED_MAX)]
MANY = [*FEW, Dot(9, 1, 1)]
LANES = [attempt_of(1, MARKER + bytes([k] * 14)) for k in range(FEW_LANES + 1)]


def sibling(boot, value=b"v", *, expires_ms=0, ms=1000):
    return Sibling(Dot(boot, 1, 1), value, timestamp_at(ms), b"w%d" % boot, False, expires_ms)


def restored(boot, **options):
    write_id = restored_write_id(timestamp_at(500), boot)
    return msgspec.structs.replace(sibling(boot, **options), write_id=write_id)


def record(*siblings, dead=(), retired=()):
    entries = tuple(sorted([*(each.dot for each in siblings), *dead]))
    return Record(VersionVector(entries), siblings, tuple(retired))


def test_the_stored_form_is_frozen():
    assert entries_of(b"k", record(sibling(1, None))) == (b"d\0\0\0\0\0\0\x03\xe8k",)
    assert entries_of(b"k", record(sibling(1, expires_ms=2))) == (b"e\0\0\0\0\0\0\0\x02k",)
    assert time_of(entries_of(b"k", record(sibling(1, expires_ms=61_000)))[0]) == 61_439
    assert entries_of(b"k", record(sibling(1), dead=MANY)) == (b"ok",)
    assert entries_of(b"k", record(sibling(1), dead=FEW)) == (b"tk",)


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (record(sibling(1)), []),
        (record(sibling(1), sibling(2, None), sibling(3, expires_ms=5)), []),
        (record(sibling(1), retired=[b"id"]), ["t"]),
        (record(sibling(1, None), sibling(2, None, ms=2000), dead=FEW), ["d2000"]),
        (record(sibling(1, None), dead=MANY), ["d1000", "o"]),
        (record(sibling(1, expires_ms=7), sibling(2, expires_ms=5), sibling(3, None)), ["e7"]),
        (record(sibling(1, expires_ms=2**64 - 1), dead=FEW), [f"e{2**64 - 1}", "t"]),
        (record(dead=FEW), [f"d{UNDATED_MS}"]),
        (record(restored(1), restored(2), dead=FEW, retired=[b"id"]), []),
        (record(restored(1), sibling(2), dead=FEW), ["t"]),
        (record(restored(1, expires_ms=9), dead=FEW), ["e9"]),
        (record(restored(1), dead=MANY), ["o"]),
    ],
)
def test_a_record_has_the_entries_for_what_can_be_removed_from_it(stored, expected):
    entries = entries_of(b"b\0k", stored)
    times = [str(time_of(each)) if each[:1] in PURGED_KINDS else "" for each in entries]
    assert [chr(each[0]) + time for each, time in zip(entries, times, strict=True)] == expected
    assert all(key_of(each) == b"b\0k" for each in entries)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.lists(st.tuples(st.sampled_from([b"v", None]), st.integers(0, 3)), max_size=3),
    st.integers(0, len(MANY)),
    st.sampled_from([(), (b"id",), LANES[:1], LANES]),
)
def test_entries_promise_only_what_collection_can_do(values, dead, retired):
    siblings = [sibling(k, v, expires_ms=ms, ms=10**9) for k, (v, ms) in enumerate(values, 1)]
    stored = record(*siblings, dead=MANY[:dead], retired=retired)
    assert entries_of(b"k", stored) == all_entries_of(b"k", stored)
    kinds = {each[:1] for each in entries_of(b"k", stored)}
    assert bool(kinds & {*PURGED_KINDS}) == is_gone_at(stored, UNDATED_MS)
    if not is_gone_at(stored, 0):
        assert bool(kinds & {TRIMMABLE, OVERGROWN}) == (trimmed(stored) != stored)
    assert not {each[:1] for each in entries_of(b"k", trimmed(stored))} & {TRIMMABLE, OVERGROWN}


@given(st.integers(1, 2**40).flatmap(lambda most: st.integers(1, most)))
def test_an_entry_is_never_before_the_expiry_and_only_a_little_after_it(lifetime_ms):
    (entry,) = entries_of(b"k", record(sibling(1, expires_ms=1000 + lifetime_ms)))
    assert 0 <= time_of(entry) - 1000 - lifetime_ms <= min(lifetime_ms / 32, ROUNDING_MS_MAX)
