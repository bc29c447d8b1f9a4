"""The checker of strong keys refuses each kind of wrong history, and accepts all right ones.

It is held against a search through all orders, which is right by its shortness, on many small
histories. Larger right ones come from a dumb store, which has one value.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain, combinations, permutations

import pytest

from dynamo_py.testing.checkers.linearizability import check_linearizable
from dynamo_py.testing.history import History, Outcome, RecordedRead, RecordedWrite

ACKNOWLEDGED, UNKNOWN, NOT_APPLIED = Outcome.ACKNOWLEDGED, Outcome.UNKNOWN, Outcome.NOT_APPLIED
NOTHING: frozenset[str] = frozenset()


def put(
    name: str,
    at: float,
    *saw: str,
    until: float | None = None,
    outcome: Outcome = ACKNOWLEDGED,
    is_delete: bool = False,
    is_forced: bool = False,
    found: Iterable[str] | None = None,
) -> RecordedWrite:
    """A put that lasts for half a second, and is acknowledged unless it has found something."""
    return RecordedWrite(
        key="k",
        write=name,
        is_delete=is_delete,
        saw=frozenset(saw),
        client=f"of-{name}",
        began_s=at,
        ended_s=at + 0.5 if until is None else until,
        outcome=outcome if found is None else NOT_APPLIED,
        degraded=False,
        is_forced=is_forced,
        found=None if found is None else frozenset(found),
    )


def delete(name: str, at: float, *saw: str, **facts) -> RecordedWrite:
    return put(name, at, *saw, is_delete=True, **facts)


def read(at: float, *found: str, until: float | None = None) -> RecordedRead:
    return RecordedRead(
        "k", "reader", frozenset(found), at, at + 0.5 if until is None else until, False
    )


def history(*operations: RecordedWrite | RecordedRead) -> History:
    return History(
        [each for each in operations if isinstance(each, RecordedWrite)],
        [each for each in operations if isinstance(each, RecordedRead)],
    )


A, B = put("a", 1), put("b", 2, "a")
LOST = {"outcome": UNKNOWN}

WRONG = {
    "an acknowledged put is missing": [A, read(2)],
    "two puts where there is nothing both succeed": [A, put("b", 1.2)],
    "two changes of one value both succeed": [A, B, put("c", 2.2, "a")],
    "an old context succeeds": [A, B, put("c", 3, "a")],
    "a change is made of a value that nobody wrote": [A, put("b", 2, "x")],
    "a change is made of a value that comes later": [A, put("b", 2, "c"), put("c", 3, "b")],
    "a read finds what nobody wrote": [A, read(2, "x")],
    "a read finds what was replaced": [A, B, read(3, "a")],
    "a read finds what comes later": [read(1, "a"), put("a", 2)],
    "a read finds siblings": [A, put("b", 1.2, is_forced=True), read(2, "a", "b")],
    "a read finds a put that was not applied": [put("a", 1, outcome=NOT_APPLIED), read(2, "a")],
    "a second read finds an older value": [
        A,
        put("b", 2, "a", until=9),
        read(3, "b"),
        read(4, "a"),
    ],
    "two reads find two puts in two orders": [
        put("a", 1, until=9, is_forced=True),
        put("b", 1, until=9, is_forced=True),
        *(read(2, "a"), read(3, "b"), read(4, "a")),
    ],
    "an overwrite is missing": [A, put("b", 2, is_forced=True), read(3, "a")],
    "a delete has left the value": [A, delete("d", 2, "a"), read(3, "a")],
    "a delete of whatever is there has left it": [A, delete("d", 2, is_forced=True), read(3, "a")],
    "a deleted value is back": [A, delete("d", 2, "a"), read(3), read(4, "a")],
    "a put where there is nothing replaces a value": [A, put("b", 2), read(3, "b")],
    "a value is changed after its delete": [A, delete("d", 2, "a"), put("b", 3, "a")],
    "a delete takes what was replaced": [A, B, delete("d", 3, "a")],
    "a refusal shows what was replaced": [A, B, put("c", 3, found=["a"])],
    "a refusal shows nothing, where there is a value": [A, put("b", 2, "x", found=[])],
    "what was asked for is refused": [A, put("b", 2, "a", found=["a"])],
    "a change that was refused has happened": [A, put("b", 2, "x", found=["a"]), read(3, "b")],
    "an unknown change happens after a read that does not show it": [
        A,
        put("b", 2, "a", **LOST),
        read(3, "a"),
        read(4, "b"),
    ],
    "a read leaves an unknown change to surface while it lasts": [
        A,
        put("b", 2, "a", **LOST),
        read(3, "a", until=9),
        put("c", 4, found=["a"], until=5),
        read(6, "b"),
    ],
    "an unknown change happens after a refusal that does not show it": [
        A,
        put("b", 2, "a", **LOST),
        put("c", 3, found=["a"]),
        read(4, "b"),
    ],
    "an unknown delete happens after a read that shows the value": [
        A,
        delete("d", 2, "a", **LOST),
        read(3, "a"),
        read(4),
    ],
    "an unknown change happens twice": [
        put("a", 1, is_forced=True, **LOST),
        put("b", 2, "a"),
        read(3, "a"),
    ],
    "a change happens again after a delete": [A, delete("d", 2, "a"), put("b", 3), read(4, "a")],
    "a change is made of an unknown one that others have replaced": [
        A,
        put("b", 2, "a", **LOST),
        put("c", 3, "a"),
        put("d", 4, "b"),
    ],
}

RIGHT = {
    "nothing happens": [read(1)],
    "one after the other": [A, read(1.6, "a"), B, read(3, "b"), delete("d", 4, "b"), read(5)],
    "a read meets a put, and finds it": [A, read(1, "a")],
    "a read meets a put, and does not find it": [A, read(1)],
    "changes overlap, and their chain tells the order": [
        put("c", 1, "b", until=3),
        put("b", 1, "a", until=3),
        put("a", 1, until=3),
    ],
    "an unknown change happens late": [A, put("b", 2, "a", **LOST), put("c", 5, "b")],
    "an unknown change never happens": [A, put("b", 2, "a", **LOST), read(3, "a"), read(4, "a")],
    "a read that began before the error leaves it open": [
        A,
        put("b", 2, "a", until=4, **LOST),
        read(3, "a"),
        read(5, "b"),
    ],
    "an unknown delete makes room": [A, delete("d", 2, "a", **LOST), put("b", 3), read(4, "b")],
    "an overwrite replaces what nobody has seen": [A, put("b", 1, is_forced=True), read(2, "b")],
    "an overwrite comes before the put that it meets": [
        put("a", 1, is_forced=True),
        put("b", 1, "a"),
        read(2, "b"),
    ],
    "the context of a delete": [A, delete("d", 2, "a"), put("b", 3, "d"), read(4, "b")],
    "a refusal shows what others have just put": [A, put("b", 1, found=["a"])],
    "two absences around a value": [
        *(read(1, until=9), read(1, until=2), put("a", 3), read(4, "a")),
        *(delete("d", 5, "a"), read(6)),
    ],
}


@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_history_is_refused(name: str) -> None:
    assert len(check_linearizable(history(*WRONG[name]))) == 1
    assert not is_linearizable(history(*WRONG[name]))


@pytest.mark.parametrize("name", RIGHT)
def test_a_right_history_is_accepted(name: str) -> None:
    assert check_linearizable(history(*RIGHT[name])) == []
    assert is_linearizable(history(*RIGHT[name]))


@pytest.mark.parametrize("outcome", [UNKNOWN, NOT_APPLIED])
def test_an_earlier_attempt_of_a_refused_put_may_have_happened(outcome: Outcome) -> None:
    """It was seen and replaced. Then the second attempt is refused for another value."""
    refused = replace(put("b", 2, "a", until=6, found=["c"]), outcome=outcome)
    seen = history(A, refused, read(3, "b"), put("c", 4, "b"), read(7, "c"))
    assert bool(check_linearizable(seen)) is (outcome is NOT_APPLIED)
    assert check_linearizable(history(A, refused, put("c", 4, "a"), read(7, "b")))


def test_a_put_that_expected_no_value_is_not_refused_without_one() -> None:
    deleted = A, delete("d", 2, "a")
    assert check_linearizable(history(*deleted, put("b", 3, "a", found=[]))) == []
    assert check_linearizable(history(*deleted, put("b", 3, found=[])))
    assert check_linearizable(history(*deleted, put("b", 3, "d", found=[])))


def test_the_operation_is_named_with_what_there_can_have_been() -> None:
    other = replace(put("x", 1), key="other")
    assert check_linearizable(history(A, B, read(3, "a"), other)) == [
        "k: the read of reader from 3.000 to 3.500 s found a, and there can have been only b"
    ]
    assert check_linearizable(history(A, put("b", 1.2))) == [
        "k: b of of-b, in place of nothing (acknowledged at 1.700 s), and there can have been"
        " only a"
    ]


def test_what_a_key_has_in_the_end_counts() -> None:
    ended = history(A, B)
    ended.final["k"] = frozenset("b")
    assert check_linearizable(ended) == []
    ended.final["k"] = frozenset("a")
    assert check_linearizable(ended) == ["k: in the end there is a, and there can have been only b"]


# --- a search through all orders ----------------------------------------------------------------


def is_linearizable(history: History) -> bool:
    """Whether there is an order. Of the unknown writes any may be left out."""
    unknown = [write for write in history.writes if write.outcome is UNKNOWN]
    certain = [write for write in history.writes if write.outcome is not UNKNOWN]
    chosen = chain.from_iterable(combinations(unknown, count) for count in range(len(unknown) + 1))
    deletes = {write.write for write in history.writes if write.is_delete}
    return any(
        is_right(order, deletes)
        for happened in chosen
        for order in orders([*certain, *history.reads, *happened])
    )


def orders(
    operations: list[RecordedWrite | RecordedRead],
) -> Iterator[tuple[RecordedWrite | RecordedRead, ...]]:
    """All orders in which nothing comes after what began when it had ended."""
    for order in permutations(operations):
        if not any(must_precede(later, one) for one, later in combinations(order, 2)):
            yield order


def must_precede(one: RecordedWrite | RecordedRead, other: RecordedWrite | RecordedRead) -> bool:
    is_open = isinstance(one, RecordedWrite) and one.outcome is UNKNOWN and not shows(other)
    return one.ended_s <= other.began_s and not is_open


def shows(operation: RecordedWrite | RecordedRead) -> bool:
    return isinstance(operation, RecordedRead) or operation.found is not None


def is_right(order: Iterable[RecordedWrite | RecordedRead], deletes: set[str]) -> bool:
    value = NOTHING
    for each in order:
        if isinstance(each, RecordedRead):
            if each.found != value:
                return False
        elif each.found is not None:
            matches = each.saw - deletes == value and (value or not each.is_delete)
            if each.found != value or matches:
                return False
        elif each.outcome is not NOT_APPLIED:
            if not each.is_forced and each.saw - deletes != value:
                return False
            value = NOTHING if each.is_delete else frozenset({each.write})
    return True


def scrambled(generator: random.Random) -> History:
    """A small history in which each operation shows and replaces anything."""
    names = ["a", "b", "c"]

    def some() -> list[str]:
        return generator.choice([[], *([name] for name in names)])

    def times() -> dict[str, float]:
        at = generator.randrange(6)
        return {"at": at, "until": at + generator.choice((0.5, 1.5, 3.5))}

    writes = []
    for name in names:
        how = generator.choice(({}, {}, {"is_forced": True}, {"found": some()}, LOST))
        kind = generator.choice((put, put, delete))
        time = times()
        writes.append(kind(name, time.pop("at"), *(set(some()) - {name}), **time, **how))
    return history(*writes, *(read(times()["at"], *some()) for _ in range(2)))


@pytest.mark.parametrize("seed", range(4))
def test_the_checker_agrees_with_a_search_through_all_orders(seed: int) -> None:
    generator = random.Random(seed)
    verdicts = []
    for _ in range(500):
        each = scrambled(generator)
        verdicts.append(is_linearizable(each))
        assert (check_linearizable(each) == []) is verdicts[-1], each
    assert 10 < sum(verdicts) < 450


# --- large histories ----------------------------------------------------------------------------


def recorded(generator: random.Random, count: int) -> History:
    """What clients see of a store that has one value, and does one thing at a time.

    An unknown write happens at once, later or never; no later than the next read that shows.
    """
    value, shown = NOTHING, History()
    late: list[RecordedWrite] = []
    deletes = set()

    def apply(write: RecordedWrite) -> bool:
        nonlocal value
        is_applied = write.is_forced or write.saw - deletes == value
        if is_applied:
            value = NOTHING if write.is_delete else frozenset({write.write})
        return is_applied

    for now in range(count):
        began_s, ended_s = now - generator.random() * 4, now + generator.random() * 4
        for each in [each for each in late if generator.random() < 0.2]:
            late.remove(each)
            apply(each)
        if generator.random() < 0.4:
            shown.reads.append(read(began_s, *value, until=ended_s))
        else:
            saw = generator.choice((value, value, NOTHING, frozenset({f"w{now - 3}"})))
            write = put(
                f"w{now}",
                began_s,
                *saw,
                until=ended_s,
                is_delete=generator.random() < 0.2,
                is_forced=generator.random() < 0.2,
            )
            if write.is_delete:
                deletes.add(write.write)
            if generator.random() < 0.1:
                write = replace(write, outcome=UNKNOWN)
                late.append(write)
            elif not apply(write):
                write = replace(write, outcome=NOT_APPLIED, found=value)
            shown.writes.append(write)
            if write.found is None:
                continue
        late = [each for each in late if each.ended_s > began_s]
    return shown


@pytest.mark.parametrize("seed", range(8))
def test_what_a_store_of_one_value_shows_is_right(seed: int) -> None:
    assert check_linearizable(recorded(random.Random(seed), 2000)) == []


@pytest.mark.parametrize("seed", range(8))
def test_a_replaced_value_in_one_read_of_many_is_found(seed: int) -> None:
    right = recorded(random.Random(seed), 300)
    wrong = [
        (read, write.saw)
        for write in right.writes
        for read in right.reads
        if write.outcome is ACKNOWLEDGED and write.saw and not write.is_forced
        if write.ended_s <= read.began_s
    ]
    for read, found in random.Random(seed).sample(wrong, 10):
        reads = [replace(each, found=found) if each is read else each for each in right.reads]
        assert len(check_linearizable(replace(right, reads=reads))) == 1


@pytest.mark.parametrize("is_listed", [False, True])
def test_only_a_get_settles_a_write_whose_outcome_is_unknown(is_listed: bool) -> None:
    missed = replace(read(2, "a"), is_listed=is_listed)
    late = history(put("a", 0), put("b", 1, "a", outcome=UNKNOWN), missed, read(3, "b"))
    late.final["k"] = frozenset({"b"})
    assert (check_linearizable(late) == []) == is_listed
