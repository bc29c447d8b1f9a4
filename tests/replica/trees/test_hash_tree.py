"""Hash trees: equal for equal records, updated in place, and different only where records are."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.storage.replica.trees.hash_tree import (
    EMPTY_HASH,
    FANOUT,
    LEAVES,
    HashTree,
    digest_of,
    leaf_of,
)
from dynamo_py.storage.replica.trees.replica_tree import ADDED, REMOVED, ReplicaTree
from ring import partition_of, position_of

keys = st.binary(min_size=1, max_size=6)
records = st.binary(min_size=1, max_size=12)
changes = st.lists(st.tuples(keys, st.none() | records), max_size=40)


def tree_of(rows: Iterable[tuple[bytes, bytes]]) -> HashTree:
    tree = ReplicaTree()
    tree.change_all(ADDED, rows)
    return tree.hashes


def leaves_of(tree: HashTree) -> list[int]:
    return [leaf for inner in range(FANOUT) for leaf in tree.children(1, inner)]


def model(rows: dict[bytes, bytes]) -> list[int]:
    """The leaves, computed from all rows at once."""
    leaves = [0] * LEAVES
    for key, record in rows.items():
        leaves[leaf_of(key)] ^= digest_of(key, record)
    return leaves


@given(changes)
def test_an_updated_tree_equals_a_new_tree_of_the_same_rows(made):
    updated, rows = ReplicaTree(), {}
    tree = updated.hashes
    for key, new in made:
        if key in rows:
            updated.change_all(REMOVED, [(key, rows.pop(key))])
        if new is not None:
            updated.change_all(ADDED, [(key, new)])
            rows[key] = new
    assert leaves_of(tree) == model(rows)
    assert tree.root() == tree_of(reversed(rows.items())).root()
    assert (tree.root() == EMPTY_HASH) == (not rows)
    tree._check()


@given(st.dictionaries(keys, records), st.dictionaries(keys, records))
def test_roots_are_equal_exactly_if_all_records_are(mine, theirs):
    assert (tree_of(mine.items()).root() == tree_of(theirs.items()).root()) == (mine == theirs)


@pytest.mark.slow
@given(st.dictionaries(keys, records), keys, records)
def test_one_record_that_differs_changes_one_leaf_and_one_inner_node(rows, key, record):
    mine, theirs = tree_of(rows.items()), tree_of(({**rows, key: record}).items())
    differing_inner = [
        i
        for i, (a, b) in enumerate(zip(mine.children(0, 0), theirs.children(0, 0), strict=True))
        if a != b
    ]
    leaf = leaf_of(key)
    is_new = rows.get(key) != record
    assert differing_inner == ([leaf // FANOUT] if is_new else [])
    differing = [
        i for i, (a, b) in enumerate(zip(leaves_of(mine), leaves_of(theirs), strict=True)) if a != b
    ]
    assert differing == ([leaf] if is_new else [])


def test_a_node_without_records_below_it_has_the_empty_hash():
    assert HashTree().root() == EMPTY_HASH
    assert HashTree().children(0, 0) == [EMPTY_HASH] * FANOUT


def test_the_root_is_the_same_as_in_release_0_3():
    tree = tree_of((b"key %d" % number, b"record") for number in range(100))
    assert tree.root() == 2571479257013664179


def test_a_digest_depends_on_where_the_key_ends():
    assert digest_of(b"ab", b"c") != digest_of(b"a", b"bc")


def test_the_keys_of_one_partition_spread_over_the_leaves():
    keys = [b"b\0%d" % number for number in range(40_000)]
    inside = [key for key in keys if partition_of(position_of(key), 16) == 3]
    assert len({leaf_of(key) for key in inside}) > LEAVES * 0.85


@pytest.mark.parametrize(("level", "index"), [(0, 1), (1, FANOUT), (1, -1), (2, 0), (-1, 0)])
def test_only_the_root_and_inner_nodes_have_children(level, index):
    with pytest.raises(IndexError):
        HashTree().children(level, index)
