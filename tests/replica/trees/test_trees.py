"""A replica's hash trees: built during writes, updated by them, and built again after damage."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from builders import build_replica
from dynamo_py.causality import (
    NOTHING_SEEN,
    Dot,
    HybridClock,
    Minter,
    Record,
    Sibling,
    encode_record,
    vector_of,
)
from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import Damaged, DiskFull
from dynamo_py.storage.engine import ALL_KEYS, KeyRange, RowChange, RowPage, Space
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.storage.replica.trees.hash_tree import EMPTY_HASH, STEP_BYTES, HashTree, digest_of
from dynamo_py.storage.replica.trees.range_digests import ends_range
from dynamo_py.storage.replica.trees.replica_tree import ADDED, ReplicaTree
from dynamo_py.storage.replica.trees.trees import PAGE_ROWS, Trees
from dynamo_py.storage.replica.writes import Write
from single_steps import merge_one, write_one

P = 3


class Home:
    """A replica and its trees, over a store that the test can damage."""

    def __init__(self, store) -> None:
        self.store = store
        self.scanned_damage: list[int] = []
        self.trees = Trees(store, on_damage=self.scanned_damage.append, wall_ms=int)
        self.replica = build_replica(
            store,
            Minter(random.Random(1)),
            HybridClock(lambda: 0),
            wall_ms=lambda: 0,
            on_damage=lambda partition: None,
            on_changes=self.trees.note_changes,
        )
        self.replica.on_unreadable.subscribe(self.trees.damage_found)
        self.replica.on_scanned.subscribe(self.trees.add_recovered)

    def merge(self, key: bytes, number: int) -> None:
        merge_one(self.replica, P, key, record(number))

    def build(self) -> None:
        while P in self.trees.unbuilt():
            self.trees.build_page(P)

    def tree(self) -> HashTree:
        found = self.trees.tree(P)
        assert found is not None
        return found


def record(number: int) -> bytes:
    dot = Dot(number + 1, 1, 1)
    return encode_record(Record(vector_of([dot]), (Sibling(dot, b"v", 0, bytes(16)),)))


def root_of(*rows: tuple[bytes, bytes]) -> int:
    tree = ReplicaTree()
    tree.change_all(ADDED, rows)
    return tree.hashes.root()


def key_of(number: int) -> bytes:
    return b"b\0%05d" % number


@pytest.fixture
def home(make_node) -> Home:
    return Home(make_node(1).store)


def test_a_tree_is_built_once_it_is_asked_for(home):
    home.merge(b"b\0a", 1)
    calls = []
    home.trees.on_wanted.subscribe(lambda: calls.append(True))
    assert home.trees.unbuilt() == []
    assert home.trees.size(P) == (0, 0)
    assert home.trees.tree(P) is None
    assert (home.trees.unbuilt(), len(calls)) == ([P], 1)
    home.build()
    assert home.tree().root() == root_of((b"b\0a", record(1)))
    assert home.trees.is_built(P)
    assert not home.trees.is_built(P + 1)


def test_only_trees_without_records_are_built_at_once(home):
    home.merge(b"b\0a", 1)
    home.trees.want(P + 1)
    home.trees.build_empty([P - 1, P, P + 1])
    assert [home.trees.tree(each).root() for each in (P - 1, P + 1)] == [EMPTY_HASH] * 2
    assert not home.trees.is_built(P)
    assert home.trees.unbuilt() == []


def test_a_write_during_the_scan_is_counted_once_on_either_side_of_its_position(home):
    for number in range(PAGE_ROWS + 50):
        home.merge(key_of(number * 2), 1)
    home.trees.want(P)
    home.trees.build_page(P)
    assert not home.trees.is_built(P)
    for number in (0, 1, 2 * PAGE_ROWS - 2, 2 * PAGE_ROWS - 1, 2 * PAGE_ROWS, 99_999):
        home.merge(key_of(number), 2)
    home.build()
    assert home.trees.is_built(P)
    home.trees._check()


large_notes = st.lists(
    st.tuples(
        st.sampled_from(["put", "put", "drop", "build", "dirty"]),
        st.sampled_from([b"a", b"b", b"c"]),
        st.sampled_from([3, LARGE_VALUE_BYTES, STEP_BYTES + 1]),
    ),
    max_size=20,
)


@pytest.mark.slow
@given(large_notes)
def test_large_records_are_hashed_in_steps_and_count_like_others(notes):
    rows: dict[bytes, bytes] = {}
    trees = Trees(Rows(rows), on_damage=lambda partition: None, wall_ms=int)
    wanted = []
    trees.on_wanted.subscribe(lambda: wanted.append(P))
    trees.want(P)
    for number, (what, key, size_bytes) in enumerate(notes):
        if what == "build":
            trees.build_page(P)
        elif what == "dirty":
            trees.mark_dirty(P)
        else:
            old, new = rows.get(key), None if what == "drop" else bytes([number]) * size_bytes
            rows.pop(key, None)
            if new is not None:
                rows[key] = new
            wanted.clear()
            trees.note_changes([RecordChange(P, key, old, new, None)])
            assert not (wanted and trees.is_built(P)), "the builder is called for nothing"
    while trees.is_building(P):
        assert trees.tree(P) is None
        assert trees.unbuilt() == [P]
        trees.build_page(P)
    trees._check()
    assert trees.tree(P).root() == root_of(*rows.items())
    assert trees._unhashed == {}


class Rows:
    """A store of one partition, as far as trees read it."""

    def __init__(self, rows: dict[bytes, bytes]) -> None:
        self.rows = rows

    def scan(
        self,
        space: Space,
        partition: int,
        start: bytes,
        limit: int,
        within: KeyRange = ALL_KEYS,
    ) -> RowPage:
        (first, *rest) = [*sorted(row for row in self.rows.items() if row[0] > start), None]
        return RowPage((first,) if first else (), (), first[0] if first and rest[:-1] else None)


KEYS = [key_of(number) for number in range(9)] + [
    key for key in map(key_of, range(3000)) if ends_range(key)
][:5]
"""Some of them end a range."""

changes = st.lists(
    st.tuples(
        st.sampled_from(["merge", "merge", "write", "drop", "forget", "build", "dirty", "read"]),
        st.sampled_from(KEYS),
        st.integers(1, 4),
    ),
    max_size=40,
)


@given(changes)
def test_a_built_tree_is_that_of_a_full_scan_after_any_changes(make_node, steps):
    home = Home(make_node(1).store)
    home.trees.want(P)
    for kind, key, which in steps:
        held = home.store.get(Space.RECORDS, P, key)
        if kind == "merge":
            home.merge(key, which)
        elif kind == "write":
            write = Write(NOTHING_SEEN, bytes(which), b"%016d" % which, False, 0)
            write_one(home.replica, P, key, write)
        elif kind == "drop" and held is not None:
            assert home.replica.drop(P, RowPage(((key, held),))) == 1
        elif kind == "forget" and held is not None:
            home.replica.collect(P, [(key, digest_of(key, held), False)])
        elif kind == "build":
            home.trees.build_page(P)
        elif kind == "dirty":
            home.trees.mark_dirty(P)
        elif kind == "read":
            read_range(home)
        home.trees._check()
        if home.trees.is_built(P):
            assert home.trees.size(P) == scanned(home)
    home.build()
    assert home.trees.size(P) == scanned(home)
    assert home.tree().root() == root_of(*home.store.scan(Space.RECORDS, P, b"", 99).rows)
    while read_range(home):
        pass
    assert not home.trees.ranges(P).uncut
    home.trees._check()


def test_keys_that_come_in_order_are_not_read_again(home):
    home.trees.want(P)
    home.build()
    for number in range(3000):
        home.merge(key_of(number), 1)
    assert len(home.trees.ranges(P).ends) > 5
    assert not read_range(home)
    home.trees._check()


def read_range(home: Home) -> bool:
    """Read a page of two rows."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dynamo_py.storage.replica.trees.trees.PAGE_ROWS", 2)
        return home.trees.read_range(P)


def scanned(home: Home) -> tuple[int, int]:
    rows = home.store.scan(Space.RECORDS, P, b"", 99).rows
    return len(rows), sum(len(key) + len(encoded) for key, encoded in rows)


def test_a_hint_is_not_in_the_tree(home):
    home.trees.want(P)
    home.build()
    merge_one(home.replica, P, b"b\0a", record(1), hinted_for=b"o" * 16)
    assert home.tree().root() == EMPTY_HASH


def test_a_record_that_the_store_refuses_is_not_in_the_tree(home):
    home.trees.want(P)
    home.build()
    home.store.refusal = DiskFull("no room")
    with pytest.raises(DiskFull):
        home.merge(b"b\0a", 1)
    assert home.tree().root() == EMPTY_HASH


def test_after_a_failed_commit_every_tree_is_built_again(home):
    home.trees.want(P)
    home.trees.want(P + 1)
    home.build()
    home.merge(b"b\0a", 1)
    home.store.rows.clear()
    home.trees.mark_all_dirty()
    assert home.trees.unbuilt() == [P, P + 1]
    home.build()
    assert home.tree().root() == EMPTY_HASH


def test_a_damaged_record_is_reported_and_left_out_until_it_is_replaced(home):
    home.merge(b"b\0a", 1)
    home.merge(b"b\0b", 2)
    home.store.damage(Space.RECORDS, P, b"b\0a")
    home.trees.want(P)
    home.build()
    assert home.scanned_damage == [P]
    assert home.trees.size(P) == (1, len(b"b\0b") + len(record(2)))
    assert not home.trees.is_built(P)
    assert home.tree().root() == root_of((b"b\0b", record(2)))
    home.merge(b"b\0a", 1)
    assert home.tree().root() == root_of((b"b\0a", record(1)), (b"b\0b", record(2)))
    assert home.trees.is_built(P)


def test_a_record_that_becomes_readable_again_returns_to_the_tree(home):
    home.merge(b"b\0a", 1)
    home.store.damage(Space.RECORDS, P, b"b\0a")
    home.trees.want(P)
    home.build()
    home.store.submit([RowChange(Space.RECORDS, P, b"b\0a", record(1))], lambda error: None)
    for _ in range(2):
        home.replica.scan(P, b"", 1)
        assert home.tree().root() == root_of((b"b\0a", record(1)))


def test_a_tree_is_built_again_after_a_read_has_found_damage(home):
    home.merge(b"b\0a", 1)
    home.trees.want(P)
    home.build()
    home.store.damage(Space.RECORDS, P, b"b\0a")
    with pytest.raises(Damaged):
        home.replica.get(P, b"b\0a")
    assert home.trees.unbuilt() == [P]
    home.merge(b"b\0a", 7)
    home.build()
    assert home.trees.is_built(P)
    home.trees._check()


def test_the_check_finds_a_record_that_is_in_the_tree_alone(home):
    home.trees.want(P)
    home.build()
    home.trees.note_changes([RecordChange(P, b"b\0a", None, record(1), None)])
    with pytest.raises(AssertionError):
        home.trees._check()


def test_a_dropped_tree_is_freed_and_not_built_again(home):
    home.trees.want(P)
    home.trees.drop(P)
    assert home.trees.by_partition == {}
    home.trees.mark_dirty(P)
    home.trees.build_page(P)
    assert home.trees.unbuilt() == []


@pytest.mark.slow
def test_the_largest_groups_come_first_with_about_as_many_keys_as_they_have(home, monkeypatch):
    monkeypatch.setattr("dynamo_py.storage.replica.trees.trees.LARGE_GROUP_KEYS", 1024)
    sizes = {b"ann": 6000, b"bob": 9000, b"cem": 20}
    for name, keys in sizes.items():
        for number in range(keys):
            home.merge(b"sorted/x\0%s/%d" % (name, number), 1)
    for number in range(3000):
        home.merge(key_of(number), 1)
    assert home.trees.largest_groups(5) == []
    home.trees.want(P)
    home.build()
    (first, most), (second, fewer) = home.trees.largest_groups(5)
    assert (first, second) == (b"sorted/x\0bob", b"sorted/x\0ann")
    assert most == pytest.approx(9000, rel=0.4)
    assert fewer == pytest.approx(6000, rel=0.4)
    assert home.trees.largest_groups(1) == [(first, most)]
