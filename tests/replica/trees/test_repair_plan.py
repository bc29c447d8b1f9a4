"""Which of two copies gets the other's record of a key."""

from __future__ import annotations

import pytest

from dynamo_py.causality import (
    Context,
    Dot,
    Record,
    Sibling,
    encode_context,
    encode_record,
    vector_of,
)
from dynamo_py.errors import ProtocolError
from dynamo_py.storage.replica.trees.hash_tree import digest_of
from dynamo_py.storage.replica.trees.repair_plan import (
    differing,
    newest_ms,
    plan_repair,
    reused_dots,
)
from dynamo_py.wire.peer.anti_entropy import LeafRow

KEY = b"b\0k"
A, B = Dot(1, 1, 1), Dot(2, 1, 1)


def record(*dots: Dot, retired: tuple[bytes, ...] = (), value: bytes = b"v") -> Record:
    siblings = tuple(Sibling(dot, value, 5 << 16, bytes([dot.boot]) * 16) for dot in dots)
    return Record(vector_of(dots), siblings, retired)


def row_of(theirs: Record) -> LeafRow:
    context = encode_context(Context(theirs.vector))
    return LeafRow(KEY, context, digest_of(KEY, encode_record(theirs)))


def plan(mine: Record | None, theirs: Record | None, *, unknown_there: tuple[bytes, ...] = ()):
    held = None if mine is None else encode_record(mine)
    rows = [] if theirs is None else [row_of(theirs)]
    found = plan_repair(rows, unknown_there, lambda key: held)
    return found.fetch, found.push


@pytest.mark.parametrize(
    ("mine", "theirs", "fetch", "push"),
    [
        (record(A), record(A), False, False),
        (record(A, B), record(A), True, True),  # They may have changed the expiry time of A.
        (Record(record(A, B).vector, record(B).siblings), record(A), False, True),
        (record(A), record(A, B), True, False),
        (record(A), record(B), True, True),
        (None, record(A), True, False),
        (record(A), record(A, retired=(b"r" * 16,)), True, True),
        (record(A), record(A, value=b"other"), True, True),
    ],
    ids=["equal", "ahead", "replaced", "behind", "concurrent", "missing", "retired", "clash"],
)
def test_a_record_goes_to_each_copy_that_lacks_a_part_of_it(mine, theirs, fetch, push):
    assert plan(mine, theirs) == ((KEY,) if fetch else (), (KEY,) if push else ())


def test_a_key_with_an_unknown_digest_is_pushed_unless_it_is_deleted_here_or_listed_there():
    assert plan(record(A), None, unknown_there=(KEY,)) == ((), (KEY,))
    assert plan(None, None, unknown_there=(KEY,)) == ((), ())
    assert plan(record(A), record(A, B), unknown_there=(KEY,)) == ((KEY,), ())


def test_a_key_that_goes_both_ways_counts_once():
    held = encode_record(record(A))
    assert plan_repair([row_of(record(B))], (), lambda key: held).keys == 1


def test_a_row_without_a_valid_context_is_a_protocol_error():
    with pytest.raises(ProtocolError):
        plan_repair([LeafRow(KEY, b"no context", 1)], (), lambda key: encode_record(record(A)))


def test_hashes_are_compared_by_position_in_lists_of_equal_length():
    assert differing([1, 2, 3], [1, 5, 3]) == [1]
    with pytest.raises(ProtocolError):
        differing([1, 2], [1])


def test_a_dot_with_two_values_is_found():
    assert reused_dots(record(A, B), record(A)) == []
    assert reused_dots(record(A, B), record(A, value=b"other")) == [A]


def test_the_newest_write_gives_a_record_its_time():
    assert newest_ms(record(A)) == 5
    assert newest_ms(Record()) == 0
