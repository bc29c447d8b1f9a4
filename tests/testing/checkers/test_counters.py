"""A counter has every acknowledged increment, and none that nobody tried."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dynamo_py.testing.checkers.counters import Counted, check_counters, check_numbers


def found(final: int) -> list[str]:
    return check_counters({"k": final}, acknowledged={"k": 5}, attempted={"k": 7})


@pytest.mark.parametrize("final", [5, 6, 7])
def test_any_value_from_the_acknowledged_to_the_attempted_is_right(final):
    assert found(final) == []


def test_a_counter_with_less_than_was_acknowledged_is_wrong():
    assert found(4) == ["k has 4 in the end, and 5 were acknowledged"]


def test_a_counter_with_more_than_was_attempted_is_wrong():
    assert found(8) == ["k has 8 in the end, and only 7 were attempted"]


def test_a_counter_that_is_missing_in_the_end_is_0():
    assert check_counters({}, acknowledged={"k": 1}, attempted={"k": 1}) == [
        "k has 0 in the end, and 1 were acknowledged"
    ]


def got(number: int | None, began_s: float, ended_s: float, *, is_read: bool = False) -> Counted:
    return Counted("c1", began_s, ended_s, number, is_read)


def test_numbers_in_the_order_of_time_are_right():
    unknown = got(None, 0, 1)
    history = [got(1, 0, 3), got(2, 1, 2), unknown, got(4, 2, 3), got(4, 5, 6, is_read=True)]
    assert check_numbers("k", history) == []


@pytest.mark.parametrize(
    ("second", "what"),
    [
        (got(2, 4, 5), "k: c1 got 2 from 2.000 to 3.000 s, and so did c1 got 2 from"),
        (got(1, 4, 5), "k: c1 got 2 from 2.000 to 3.000 s, and later c1 got 1 from"),
        (got(1, 4, 5, is_read=True), "k: c1 got 2 from 2.000 to 3.000 s, and later c1 read 1 from"),
        (got(5, 4, 5), "k: c1 got 5 from 4.000 to 5.000 s, and only 3 additions had begun"),
    ],
)
def test_a_wrong_number_is_found(second, what):
    found = check_numbers("k", [got(1, 0, 1), got(2, 2, 3), second])
    assert any(line.startswith(what) for line in found), found


def test_an_unknown_addition_does_not_count_after_its_clients_next_read():
    unknown, late = got(None, 0, 1), Counted("c2", 4, 5, 1, is_read=True)
    assert check_numbers("k", [unknown, Counted("c2", 2, 3, 0, is_read=True), late]) == []
    (line,) = check_numbers("k", [unknown, got(0, 2, 3, is_read=True), late])
    assert "no addition can have made 1" in line


def is_linearizable(left: list[Counted], value: int = 0) -> bool:
    """The naive model: tries every order, in which unknown additions may also be left out."""
    answered = [each for each in left if each.number is not None]
    if not answered:
        return True
    for each in left:
        after = value + (not each.is_read)
        is_early = any(other.ended_s <= each.began_s for other in answered)
        if is_early or each.number not in (None, after):
            continue
        rest = [other for other in left if other is not each and not is_settled(other, by=each)]
        if is_linearizable(rest, after):
            return True
    return False


def is_settled(addition: Counted, *, by: Counted) -> bool:
    is_next_read = by.is_read and by.client == addition.client and by.began_s >= addition.ended_s
    return addition.number is None and is_next_read


def test_the_checker_agrees_with_a_search_through_all_orders():
    generator, verdicts = random.Random(1), Counter()
    for _ in range(3000):
        history = []
        for _ in range(generator.randint(2, 6)):
            began_s, kind = generator.uniform(0, 4), generator.choice("uuarr")
            number = None if kind == "u" else generator.randint(kind == "a", 1 + int(began_s))
            times = began_s, began_s + generator.uniform(0.1, 2)
            history.append(Counted(generator.choice("ab"), *times, number, kind == "r"))
        expected = is_linearizable(history)
        assert (check_numbers("k", history) == []) is expected, history
        verdicts[expected] += 1
    assert min(verdicts[True], verdicts[False]) > 500
