"""The cycle checker, against known anomalies and against a search of all serial orders."""

from __future__ import annotations

import random
from itertools import combinations, permutations

import pytest

from dynamo_py.testing.checkers.serializability import ListCall, check_serializable
from dynamo_py.testing.history import Outcome

UNKNOWN, NOT_APPLIED = Outcome.UNKNOWN, Outcome.NOT_APPLIED


def call(actions: str, began_s=0, ended_s=9, outcome=Outcome.ACKNOWLEDGED) -> ListCall:
    """``x=12`` reads the list [1, 2] from the key x, and ``x+3`` appends 3 to it."""
    reads = [(each[0], list(map(int, each[2:]))) for each in actions.split() if each[1] == "="]
    appends = [(each[0], int(each[2:])) for each in actions.split() if each[1] == "+"]
    return ListCall("c1", began_s, ended_s, outcome, reads, appends)


HISTORIES = {
    "no calls": ([], "", None),
    "serial": ([call("x= x+1 y+2", 0, 1), call("x=1 y=2 x+3", 2, 3)], "x=13 y=2", None),
    "own append": ([call("x= x+1 x=1 x+2")], "x=12", None),
    "own aborted append": ([call("x+1 x=1", outcome=NOT_APPLIED)], "", None),
    "read at the same instant": ([call("x+1", 0, 1), call("x=", 1, 2)], "x=1", None),
    "unknown and absent": ([call("x+1 y+2", outcome=UNKNOWN)], "", None),
    "unknown and late": ([call("x+1", 0, 1, UNKNOWN), call("x=", 2, 3)], "x=1", None),
    "aborted skew": ([call("x+1 y+2"), call("x=1 y=", outcome=NOT_APPLIED)], "x=1 y=2", None),
    "lost write": ([call("x+1")], "", "lost"),
    "half a commit": ([call("x+1 y+2", outcome=UNKNOWN)], "x=1", "half applied"),
    "doubled write": ([call("x+1")], "x=11", "applied twice"),
    "invented write": ([], "x=1", "never written"),
    "wrong outcome": ([call("x+1", outcome=NOT_APPLIED)], "x=1", "applied despite not_applied"),
    "aborted read": ([call("x+1", outcome=NOT_APPLIED), call("x=1")], "", "uncommitted read"),
    "write cycle": ([call("x+1 y+2"), call("x+3 y+4")], "x=13 y=42", "cycle"),
    "intermediate read": ([call("x+1 x+2"), call("x=1")], "x=12", "cycle"),
    "circular reads": ([call("x+1 y=2"), call("y+2 x=1")], "x=1 y=2", "cycle"),
    "read skew": ([call("x+1 y+2"), call("x=1 y=")], "x=1 y=2", "cycle"),
    "write skew": ([call("y= x+1"), call("x= y+2", outcome=UNKNOWN)], "x=1 y=2", "cycle"),
    "long fork": ([call("x+1"), call("y+2"), call("x=1 y="), call("x= y=2")], "x=1 y=2", "cycle"),
    "stale read": ([call("x+1", 0, 1), call("y=", 2, 9), call("x=", 3, 4)], "x=1", "cycle"),
    "torn gets": ([call("x+1 y+2"), call("x=1", 1, 2), call("y=", 3, 4)], "x=1 y=2", "cycle"),
}


@pytest.mark.parametrize(("calls", "final", "anomaly"), HISTORIES.values(), ids=HISTORIES)
def test_a_history_has_exactly_its_anomaly(calls, final, anomaly):
    found = check_serializable(calls, dict(call(final).reads))
    assert [line.partition(":")[0] for line in found] == ([anomaly] if anomaly else [])


def test_a_cycle_names_its_calls_and_dependencies():
    (line,) = check_serializable([call("x+1", 0, 1), call("x=", 2, 3)], {"x": [1]})
    assert "appends 1 to x) -real time->" in line
    assert "reads x up to []) -read-write->" in line


def is_serial(order, final) -> bool:
    lists = {key: [] for key in final}
    for each in order:
        if any(lists[key] != seen for key, seen in each.reads):
            return False
        for key, element in each.appends:
            lists[key].append(element)
    return lists == final and all(a.began_s <= b.ended_s for a, b in combinations(order, 2))


def test_the_checker_agrees_with_a_search_of_all_orders():
    generator, verdicts = random.Random(1), set()
    for _ in range(400):
        final = {key: generator.sample(range(4), generator.randint(0, 2)) for key in "xy"}
        calls = [call("", generator.randint(0, 3), generator.randint(3, 5)) for _ in range(4)]
        for number, each in enumerate(calls):
            each.ended_s = max(each.began_s, each.ended_s - 2)
            each.appends = [(key, number) for key in final if number in final[key]]
            key = generator.choice("xy")
            if number not in (seen := final[key][: generator.randint(0, 2)]):
                each.reads = [(key, seen)]
        has_order = any(is_serial(order, final) for order in permutations(calls))
        assert has_order == (not check_serializable(calls, final)), (calls, final)
        verdicts.add(has_order)
    assert verdicts == {True, False}
