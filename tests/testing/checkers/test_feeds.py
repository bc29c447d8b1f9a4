"""The checks of the states that a reader of the change feed receives."""

from __future__ import annotations

import pytest

from dynamo_py.causality import EMPTY, Context, Dot, Sibling
from dynamo_py.testing.checkers.feeds import FeedView


def after(record, number, value, expires_ms=0):
    write = Sibling(Dot(1, 1, number), value, number, bytes([number]), expires_ms=expires_ms)
    return record.update(Context(record.vector), write)


FIRST = after(EMPTY, 1, b"first")
SECOND = after(FIRST, 2, b"second", expires_ms=100)
DELETED = after(SECOND, 3, None)


@pytest.mark.parametrize(
    ("states", "violations"),
    [
        ((FIRST, FIRST, SECOND, DELETED, EMPTY, DELETED), 0),
        ((SECOND, FIRST), 1),
        ((DELETED, SECOND), 1),
        ((FIRST, EMPTY, FIRST), 1),
    ],
)
def test_only_an_older_state_after_a_newer_one_is_a_violation(states, violations):
    view = FeedView()
    assert sum(len(view.apply(b"k", state)) for state in states) == violations


def test_a_missed_write_or_delete_is_a_violation_but_a_purged_value_is_not():
    view = FeedView()
    view.apply(b"k", SECOND)
    assert view.differences({b"k": SECOND, b"other": DELETED}, 0) == []
    assert view.differences({}, 100) == []
    for final in ({}, {b"k": DELETED}, {b"k": FIRST}, {b"k": SECOND, b"other": FIRST}):
        assert len(view.differences(final, 0)) == 1
