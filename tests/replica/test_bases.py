"""A record that comes with the digest of what it was made from takes that one's place."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.causality import NOTHING_SEEN, decode_record
from dynamo_py.storage.replica import replica as replica_module
from dynamo_py.storage.replica.writes import Write, Written
from single_steps import merge_one, write_one

P = 3
KEY = b"bucket\0key"


def put(node, number, *, context=NOTHING_SEEN) -> Written:
    write = Write(context, b"%d" % number, number.to_bytes(16, "big"), False, 0)
    return write_one(node.replica, P, KEY, write)


def merge(node, written: Written, *, base: int) -> None:
    merge_one(node.replica, P, KEY, written.encoded, base=base)


def test_a_copy_that_is_just_the_base_is_replaced_without_a_merge(node, make_node, monkeypatch):
    other = make_node(2)
    first = put(node, 1)
    merge(other, first, base=first.base)
    second = put(node, 2, context=first.context)
    read = []
    for name in ("decode_record", "decode_outline"):
        monkeypatch.setattr(
            replica_module, name, lambda data: read.append(data) or decode_record(data)
        )
    merge(other, second, base=second.base)
    assert read == [second.encoded]
    assert other.replica.get(P, KEY) == node.replica.get(P, KEY) == second.encoded


def test_a_record_made_from_another_copy_is_merged(node, make_node):
    other = make_node(2)
    put(other, 1)
    put(node, 2)
    written = put(node, 3)
    merge(other, written, base=written.base)
    record = decode_record(other.replica.get(P, KEY))
    assert {s.value for s in record.siblings} == {b"1", b"2", b"3"}


def test_a_hint_is_no_base(node):
    put(node, 1)
    write = Write(NOTHING_SEEN, b"2", (2).to_bytes(16, "big"), False, 0)
    target = b"t" * 16
    write_one(node.replica, P, KEY, write, hinted_for=target)
    assert put(node, 3).base == 0


@pytest.mark.slow
@given(st.data())
def test_replacing_by_base_gives_the_same_copies_as_merging(make_node, data):
    """Two coordinators write; others are told of some writes, in any order, with or without."""
    writers = [make_node(1), make_node(2)]
    with_bases, without = make_node(3), make_node(4)
    contexts = [NOTHING_SEEN]
    written = []
    for number in range(data.draw(st.integers(1, 8))):
        writer = data.draw(st.sampled_from(writers))
        written.append(put(writer, number + 1, context=data.draw(st.sampled_from(contexts))))
        contexts.append(written[-1].context)
        if data.draw(st.booleans()):
            merge(writers[0] if writer is writers[1] else writers[1], written[-1], base=0)
    for one in data.draw(st.lists(st.sampled_from(written), max_size=12)):
        merge(with_bases, one, base=one.base)
        merge(without, one, base=0)
        assert with_bases.replica.get(P, KEY) == without.replica.get(P, KEY)
