"""`Replica.drop` removes copies that others hold; `Replica.collect` removes proven tombstones."""

from __future__ import annotations

import pytest

from dynamo_py.causality import NOTHING_SEEN, Context, Record, decode_record
from dynamo_py.errors import DiskFull
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.writes import Write, Written
from planted_bugs import with_planted_bugs
from single_steps import merge_one, write_one

P = 3
KEY = b"bucket\0key"


def put(node, value, number, *, context: Context = NOTHING_SEEN, key=KEY, expires_ms=0) -> Written:
    write = Write(context, value, number.to_bytes(16, "big"), False, expires_ms)
    return write_one(node.replica, P, key, write)


def merge(node, encoded, *, key=KEY) -> None:
    merge_one(node.replica, P, key, encoded)


def copy_of(node) -> Record:
    return decode_record(node.replica.get(P, KEY))


def values_in(record: Record) -> set[bytes]:
    return {s.value for s in record.values(0) if s.value is not None}


def drop(node) -> int:
    return node.replica.drop(P, node.replica.scan(P, b"", 10))


def collect(node, digest: int, *, is_dropped: bool = True) -> bool:
    return bool(node.replica.collect(P, [(KEY, digest, is_dropped)]))


# --- drop --------------------------------------------------------------------------------------


def test_all_records_of_a_page_are_dropped_and_no_others(node):
    encoded = put(node, b"a", 1).encoded
    for key in (b"bucket\0another", b"bucket\0last"):
        merge(node, encoded, key=key)
    assert node.replica.drop(P, node.replica.scan(P, b"", 2)) == 2
    assert [key for key, _ in node.replica.scan(P, b"", 10).rows] == [b"bucket\0last"]
    assert [drop(node), drop(node)] == [1, 0]


def test_a_drop_is_reported_to_hash_trees_and_candidates(node):
    put(node, b"a", 1)
    held, reported = node.replica.get(P, KEY), []
    node.replica._on_changes = reported.extend
    drop(node)
    assert reported == [RecordChange(P, KEY, held, None, None)]


def test_a_copy_that_comes_back_after_its_drop_mints_under_a_new_actor(node, make_node):
    first = put(node, b"a", 1)
    drop(node)
    merge(node, first.encoded)
    second = put(node, b"b", 2).record.siblings[-1].dot
    assert second.actor != first.record.siblings[0].dot.actor
    other = make_node(2)
    merge(other, first.encoded)
    merge(other, node.replica.get(P, KEY))
    assert values_in(copy_of(other)) == {b"a", b"b"}


def test_a_copy_that_the_store_refuses_to_drop_keeps_its_actor(node):
    put(node, b"a", 1)
    before = node.replica.get(P, KEY)
    node.store.refusal = DiskFull("no room")
    with pytest.raises(DiskFull):
        drop(node)
    node.store.refusal = None
    assert node.replica.get(P, KEY) == before
    assert put(node, b"b", 2).record.siblings[-1].dot.counter == 2


def test_a_damaged_copy_is_dropped_without_being_read(node):
    first = put(node, b"a", 1)
    reported = []
    node.replica._on_changes = reported.extend
    node.store.damage(Space.RECORDS, P, KEY)
    assert drop(node) == 1
    assert node.replica.get(P, KEY) is None
    assert reported == [RecordChange(P, KEY, None, None, None)]
    merge(node, first.encoded)
    assert put(node, b"b", 2).record.siblings[-1].dot.actor != first.record.siblings[0].dot.actor


# --- collect: compare and drop -----------------------------------------------------------------


def test_a_tombstone_with_the_digest_is_collected_and_its_actor_given_up(node):
    tombstone = put(node, None, 1)
    changes = []
    node.replica._on_changes = changes.extend
    digest = digest_of(KEY, tombstone.encoded)
    assert collect(node, digest)
    assert node.replica.get(P, KEY) is None
    assert changes == [RecordChange(P, KEY, tombstone.encoded, None, None, digest)]
    again = put(node, b"v", 2).record
    assert again.vector.entries[0].actor != tombstone.record.vector.entries[0].actor
    assert len(again.vector.entries) == 1


@with_planted_bugs
def test_a_copy_that_has_changed_is_not_collected_even_if_it_is_a_tombstone(node):
    tombstone = put(node, None, 1)
    newer = put(node, None, 2, context=tombstone.record.context())
    assert not collect(node, digest_of(KEY, tombstone.encoded))
    assert node.replica.get(P, KEY) == newer.encoded


def test_a_key_without_a_copy_is_not_collected(node):
    assert not collect(node, 0)


@with_planted_bugs
def test_a_value_is_not_collected_before_it_has_expired(node):
    digest = digest_of(KEY, put(node, b"v", 1, expires_ms=node.now_ms + 1).encoded)
    assert not collect(node, digest)
    node.now_ms += 1
    assert collect(node, digest)


def test_a_copy_that_has_nothing_to_trim_is_left_alone(node):
    digest = digest_of(KEY, put(node, b"v", 1).encoded)
    assert not collect(node, digest, is_dropped=False)
