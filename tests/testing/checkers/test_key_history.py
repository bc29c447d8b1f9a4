"""Which writes supersede which, held against a simple model."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.testing.checkers.key_history import KeyHistory, by_key
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite

NAMES = "abcdefgh"
WRITES = st.fixed_dictionaries(
    {
        name: st.tuples(st.frozensets(st.sampled_from(NAMES)), st.sampled_from(Outcome))
        for name in NAMES
    }
)


def reachable(edges: set[tuple[str, str]], start: str) -> set[str]:
    """Everything that ``edges`` lead to from ``start``."""
    reached: set[str] = set()
    while True:
        more = {to for here, to in edges if here in {start, *reached}} - reached
        if not more:
            return reached
        reached |= more


@given(WRITES, st.lists(st.sampled_from(NAMES)))
def test_a_write_supersedes_all_that_can_be_reached_even_in_cycles(writes_by_name, sources):
    writes = {
        name: RecordedWrite("k", name, False, saw, "c", 0.0, 0.0, outcome, False)
        for name, (saw, outcome) in writes_by_name.items()
    }
    edges = {
        (name, older)
        for name, (saw, outcome) in writes_by_name.items()
        if outcome is not Outcome.NOT_APPLIED
        for older in saw
    }
    expected: dict[str, str] = {}
    for source in sources:
        for name in reachable(edges, source):
            expected.setdefault(name, source)
    assert KeyHistory("k", writes, [], frozenset()).superseded_by(sources) == expected


def write(name: str, key: str) -> RecordedWrite:
    return RecordedWrite(key, name, False, frozenset(), "c", 0.0, 0.0, Outcome.ACKNOWLEDGED, False)


def test_each_key_has_its_own_history_in_the_order_of_the_keys():
    read = RecordedRead("c", "c1", frozenset({"w3"}), 0.0, 0.0, False)
    final = {"d": frozenset({"w4"})}
    histories = by_key(History([write("w1", "b"), write("w2", "a")], [read], final))
    assert [each.key for each in histories] == ["a", "b", "c", "d"]
    assert [list(each.writes) for each in histories] == [["w2"], ["w1"], [], []]
    assert [len(each.reads) for each in histories] == [0, 0, 1, 0]
    assert [each.final for each in histories][2:] == [frozenset(), frozenset({"w4"})]


def test_two_writes_with_one_name_are_refused():
    with pytest.raises(ValueError, match="k: two writes are named w1"):
        by_key(History([write("w1", "k"), write("w1", "k")]))
