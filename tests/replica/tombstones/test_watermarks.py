"""Watermarks only rise, and are on disk before anybody relies on them."""

from __future__ import annotations

from dynamo_py.errors import StorageError
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.tombstones.watermarks import Watermarks

A, B = b"a" * 16, b"b" * 16


def none_removed(node: bytes) -> bool:
    return False


def test_each_nodes_highest_watermark_survives_a_restart(node):
    committed = []
    watermarks = Watermarks(node.store)
    watermarks.advance([(A, 5), (B, 7)], committed.append, is_removed=none_removed)
    watermarks.advance([(A, 3), (B, 9)], committed.append, is_removed=none_removed)
    assert committed == [None, None]
    reopened = Watermarks(node.store)
    assert [reopened.of(A), reopened.of(B), reopened.of(b"c" * 16)] == [5, 9, 0]


def test_the_watermarks_of_removed_nodes_go(node):
    watermarks = Watermarks(node.store)
    watermarks.advance([(A, 5), (B, 7)], lambda error: None, is_removed=none_removed)
    watermarks.advance([(A, 6)], lambda error: None, is_removed=lambda member: member == B)
    for each in (watermarks, Watermarks(node.store)):
        assert [each.of(A), each.of(B)] == [6, 0]


def test_the_callback_waits_for_the_disk_even_if_the_watermark_is_known(node):
    node.store.is_held = True
    committed = []
    watermarks = Watermarks(node.store)
    watermarks.advance([(A, 5)], committed.append, is_removed=none_removed)
    watermarks.advance([(A, 5)], committed.append, is_removed=none_removed)
    assert committed == []
    node.store.commit()
    assert committed == [None, None]


def test_a_watermark_that_could_not_be_stored_is_stored_by_the_next_call(node):
    node.store.is_held = True
    errors = []
    watermarks = Watermarks(node.store)
    watermarks.advance([(A, 5)], errors.append, is_removed=none_removed)
    node.store.rows.clear()
    node.store.commit(StorageError("the disk is full"))
    assert [str(error) for error in errors] == ["the disk is full"]
    watermarks.advance([(A, 5)], errors.append, is_removed=none_removed)
    node.store.commit()
    assert Watermarks(node.store).of(A) == 5


def test_a_damaged_row_counts_as_none(node):
    Watermarks(node.store).advance([(A, 5)], lambda error: None, is_removed=none_removed)
    node.store.damage(Space.META, 0, b"promises")
    assert Watermarks(node.store).of(A) == 0
