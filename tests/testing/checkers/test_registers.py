"""Each checker of registers on small histories of one key, "k"."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from dynamo_py.testing.checkers.registers import (
    check_deletes_stay_deleted,
    check_no_phantoms,
    check_nothing_lost,
    check_reads_see_acknowledged_writes,
    check_reads_show_nothing_superseded,
    check_siblings_are_concurrent,
    check_superseded_stays_superseded,
)
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite

ACKNOWLEDGED, UNKNOWN, NOT_APPLIED = Outcome.ACKNOWLEDGED, Outcome.UNKNOWN, Outcome.NOT_APPLIED
LASTS_S = 0.5


def put(
    name: str,
    *,
    saw: Iterable[str] = (),
    at: float = 1.0,
    until: float | None = None,
    client: str = "c1",
    outcome: Outcome = ACKNOWLEDGED,
    is_delete: bool = False,
    degraded: bool = False,
) -> RecordedWrite:
    """A put that is acknowledged after half a second, unless the arguments say otherwise."""
    ended_s = at + LASTS_S if until is None else until
    return RecordedWrite(
        "k", name, is_delete, frozenset(saw), client, at, ended_s, outcome, degraded
    )


def delete(name: str, **facts) -> RecordedWrite:
    return put(name, is_delete=True, **facts)


def read(
    *found: str, at: float = 10.0, until: float | None = None, degraded: bool = False
) -> RecordedRead:
    """A read of client c9 that takes half a second, unless the arguments say otherwise."""
    ended_s = at + LASTS_S if until is None else until
    return RecordedRead("k", "c9", frozenset(found), at, ended_s, degraded)


def history(*operations: RecordedWrite | RecordedRead, final: Iterable[str] = ()) -> History:
    return History(
        [each for each in operations if isinstance(each, RecordedWrite)],
        [each for each in operations if isinstance(each, RecordedRead)],
        {"k": frozenset(final)},
    )


# --- no phantoms --------------------------------------------------------------------------------


@pytest.mark.parametrize("outcome", [ACKNOWLEDGED, UNKNOWN])
def test_a_put_can_be_found_from_its_beginning_on(outcome):
    operations = put("w1", at=2, until=9, outcome=outcome), read("w1", at=1, until=2)
    assert check_no_phantoms(history(*operations, final={"w1"})) == []


def test_a_value_that_nobody_wrote_is_a_phantom_even_in_a_degraded_read():
    assert check_no_phantoms(history(read("w1", degraded=True), final={"w2"})) == [
        "k: the read of c9 from 10.000 to 10.500 s found w1, which nobody wrote",
        "k: w2 is there in the end, which nobody wrote",
    ]


def test_the_value_of_a_put_that_was_not_applied_is_a_phantom():
    write = put("w1", outcome=NOT_APPLIED)
    assert check_no_phantoms(history(write, read("w1"), final={"w1"})) == [
        "k: the read of c9 from 10.000 to 10.500 s found w1, whose put by c1 was not applied",
        "k: w1 is there in the end, whose put by c1 was not applied",
    ]


def test_a_value_that_is_found_before_its_put_began_is_a_phantom():
    operations = put("w1", at=2.5), read("w1", at=1, until=2)
    assert check_no_phantoms(history(*operations, final={"w1"})) == [
        "k: the read of c9 from 1.000 to 2.000 s found w1, whose put by c1 began only at 2.500 s"
    ]


def test_a_delete_that_is_found_as_a_value_is_a_phantom():
    found = check_no_phantoms(history(delete("d1"), read("d1"), final={"d1"}))
    assert len(found) == 2
    assert all("which is a delete" in line for line in found)


# --- siblings are concurrent --------------------------------------------------------------------


def test_writes_that_did_not_see_each_other_may_be_siblings():
    operations = put("w1"), put("w2", saw={"w1"}), put("w3", saw={"w1"}), read("w2", "w3")
    assert check_siblings_are_concurrent(history(*operations, final={"w1"})) == []


def test_a_value_beside_one_that_superseded_it_is_a_false_conflict():
    operations = put("w1"), put("w2", saw={"w1"}), read("w1", "w2", degraded=True)
    assert check_siblings_are_concurrent(history(*operations, final={"w1", "w2"})) == [
        "k: in the end there is w1 beside w2, which superseded it",
        "k: the read of c9 from 10.000 to 10.500 s found w1 beside w2, which superseded it",
    ]


# --- nothing is lost ----------------------------------------------------------------------------


def test_an_acknowledged_value_that_is_gone_is_lost():
    assert check_nothing_lost(history(put("w1"), final={"w1"})) == []
    found = check_nothing_lost(history(put("w1", at=2)))
    assert found == ["k: w1 of c1 was acknowledged at 2.500 s, and is lost"]


def test_a_value_that_a_later_write_saw_and_replaced_is_kept():
    writes = put("w1"), put("w2", saw={"w1"})
    assert check_nothing_lost(history(*writes, final={"w2"})) == []


def test_a_value_that_is_replaced_by_a_write_that_did_not_see_it_is_lost():
    assert len(check_nothing_lost(history(put("w1"), put("w2"), final={"w2"}))) == 1


def test_a_value_is_lost_if_the_write_that_replaced_it_is_gone_too():
    writes = put("w1"), put("w2", saw={"w1"}, outcome=UNKNOWN)
    assert len(check_nothing_lost(history(*writes))) == 1


def test_a_value_that_was_not_acknowledged_may_be_gone():
    assert check_nothing_lost(history(put("w1", outcome=UNKNOWN))) == []


@pytest.mark.parametrize(
    ("outcome", "lost"), [(ACKNOWLEDGED, []), (UNKNOWN, []), (NOT_APPLIED, ["w2"])]
)
def test_a_value_that_a_delete_saw_may_be_gone_unless_the_delete_was_not_applied(outcome, lost):
    writes = put("w1"), put("w2", saw={"w1"}), delete("d3", saw={"w2"}, outcome=outcome)
    found = check_nothing_lost(history(*writes, final={"w1"}))
    assert [line.split()[1] for line in found] == lost


def test_a_value_that_a_delete_did_not_see_must_survive_it():
    writes = put("w1"), put("w2"), delete("d3", saw={"w1"})
    found = check_nothing_lost(history(*writes))
    assert [line.split()[1] for line in found] == ["w2"]


# --- superseded values stay superseded ----------------------------------------------------------


def test_a_value_that_an_acknowledged_put_superseded_must_not_be_back():
    writes = put("w1"), put("w2", saw={"w1"}, at=2)
    assert check_superseded_stays_superseded(history(*writes, final={"w2"})) == []
    for final in ({"w1"}, {"w1", "w2"}):
        assert check_superseded_stays_superseded(history(*writes, final=final)) == [
            "k: w1 was superseded by w2 (acknowledged at 2.500 s), and is back"
        ]


def test_a_put_of_unknown_outcome_has_superseded_values_only_if_its_own_is_there():
    writes = put("w1"), put("w2", saw={"w1"}, outcome=UNKNOWN)
    assert check_superseded_stays_superseded(history(*writes, final={"w1"})) == []
    assert check_superseded_stays_superseded(history(*writes, final={"w1", "w2"})) == [
        "k: w1 was superseded by w2 (its outcome unknown), and is back"
    ]


# --- deleted values stay deleted ----------------------------------------------------------------


def test_a_value_that_an_acknowledged_delete_saw_must_not_be_back():
    writes = put("w1"), put("w2"), delete("d3", saw={"w1"}, at=11.8)
    assert check_deletes_stay_deleted(history(*writes, final={"w2"})) == []
    assert check_deletes_stay_deleted(history(*writes, final={"w1", "w2"})) == [
        "k: w1 was deleted by d3 (acknowledged at 12.300 s), and is back"
    ]


@pytest.mark.parametrize("outcome", [UNKNOWN, NOT_APPLIED])
def test_a_delete_that_was_not_acknowledged_promises_nothing(outcome):
    writes = put("w1"), delete("d2", saw={"w1"}, outcome=outcome)
    assert check_deletes_stay_deleted(history(*writes, final={"w1"})) == []


def test_a_value_that_is_back_is_reported_by_one_of_the_two_checkers():
    deleted = history(put("w1"), delete("d2", saw={"w1"}), final={"w1"})
    superseded = history(put("w1"), put("w2", saw={"w1"}), final={"w1"})
    assert check_superseded_stays_superseded(deleted) == []
    assert check_deletes_stay_deleted(superseded) == []


# --- reads see acknowledged writes --------------------------------------------------------------


def test_a_read_must_find_a_put_that_was_acknowledged_before():
    assert check_reads_see_acknowledged_writes(history(put("w1"), read("w1"))) == []
    assert check_reads_see_acknowledged_writes(history(put("w1", at=2), read())) == [
        "k: the read of c9 from 10.000 to 10.500 s misses w1 (of c1, acknowledged at 2.500 s)"
    ]
    assert check_reads_see_acknowledged_writes(history(put("w1", at=2, client="c9"), read())) == [
        "k: the read of c9 from 10.000 to 10.500 s misses w1 (its own, acknowledged at 2.500 s)"
    ]


@pytest.mark.parametrize(("until", "violations"), [(10.0, 1), (10.001, 0)])
def test_a_read_may_miss_a_put_that_was_acknowledged_after_it_began(until, violations):
    operations = put("w1", at=2, until=until), read(at=10.0)
    assert len(check_reads_see_acknowledged_writes(history(*operations))) == violations


def test_a_read_may_miss_a_put_if_either_of_them_is_degraded_or_the_put_failed():
    for operations in (
        (put("w1", degraded=True), read()),
        (put("w1"), read(degraded=True)),
        (put("w1", outcome=UNKNOWN), read()),
    ):
        assert check_reads_see_acknowledged_writes(history(*operations)) == []


def test_a_read_that_finds_a_later_value_has_seen_the_put():
    writes = put("w1"), put("w2", saw={"w1"}, outcome=UNKNOWN), put("w3", saw={"w2"})
    assert check_reads_see_acknowledged_writes(history(*writes, read("w3"))) == []


def test_a_read_that_finds_only_a_sibling_has_missed_the_put():
    operations = put("w1"), put("w2"), read("w2")
    assert len(check_reads_see_acknowledged_writes(history(*operations))) == 1


@pytest.mark.parametrize(
    ("facts", "violations"),
    [
        ({"saw": {"w2"}, "at": 10.5, "outcome": ACKNOWLEDGED}, 0),
        ({"saw": {"w2"}, "at": 10.5, "outcome": UNKNOWN}, 0),
        ({"saw": {"w2"}, "at": 10.6}, 1),
        ({"saw": {"w2"}, "outcome": NOT_APPLIED}, 1),
        ({"saw": {"w1"}}, 1),
    ],
)
def test_a_read_may_find_nothing_if_a_delete_may_have_taken_effect_before_it_ended(
    facts, violations
):
    writes = put("w1"), put("w2", saw={"w1"}), delete("d3", **facts)
    found = check_reads_see_acknowledged_writes(history(*writes, read(at=10, until=10.5)))
    assert len([line for line in found if "misses w2" in line]) == violations


# --- reads show nothing superseded --------------------------------------------------------------


def test_a_read_must_not_find_a_value_that_was_superseded_or_deleted_before():
    superseded = put("w1"), put("w2", saw={"w1"}, at=2), read("w1")
    assert check_reads_show_nothing_superseded(history(*superseded)) == [
        "k: the read of c9 from 10.000 to 10.500 s found w1,"
        " which w2 of c1 (acknowledged at 2.500 s) had superseded"
    ]
    deleted = put("w1"), put("w3"), delete("d2", saw={"w1"}, at=2), read("w1", "w3")
    assert check_reads_show_nothing_superseded(history(*deleted)) == [
        "k: the read of c9 from 10.000 to 10.500 s found w1,"
        " which d2 of c1 (acknowledged at 2.500 s) had deleted"
    ]


@pytest.mark.parametrize(("until", "violations"), [(10.0, 1), (10.001, 0)])
def test_a_read_may_find_a_value_that_was_superseded_after_it_began(until, violations):
    operations = put("w1"), put("w2", saw={"w1"}, at=2, until=until), read("w1", at=10)
    assert len(check_reads_show_nothing_superseded(history(*operations))) == violations


def test_the_write_that_was_acknowledged_first_is_named():
    late = put("w2", saw={"w1"}, at=2, until=20)
    early = put("w3", saw={"w1"}, at=2, until=3)
    for writes in ((late, early), (early, late)):
        found = check_reads_show_nothing_superseded(history(put("w1"), *writes, read("w1")))
        assert [line.split("which ")[1].split()[0] for line in found] == ["w3"]


def test_a_read_may_miss_a_write_if_either_of_them_is_degraded_or_the_write_failed():
    for operations in (
        (put("w2", saw={"w1"}, degraded=True), read("w1")),
        (put("w2", saw={"w1"}), read("w1", degraded=True)),
        (put("w2", saw={"w1"}, outcome=UNKNOWN), read("w1")),
    ):
        assert check_reads_show_nothing_superseded(history(put("w1"), *operations)) == []
