"""Terms lie in the order of the values that they stand for."""

from __future__ import annotations

import math
import random
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal, localcontext
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.wire.terms import TimeText, parse_text, term_of

numbers = (
    st.integers()
    | st.integers(-(2**2000), 2**2000)
    | st.floats(allow_nan=False)
    | st.sampled_from([0, -1, 1, 0.5, -0.5, 2**53, 2**53 + 1, -(2**53) - 1, 1e300, float("inf")])
)


@given(numbers, numbers)
def test_terms_of_numbers_lie_in_their_order(one, other):
    assert (term_of(one) < term_of(other)) == (one < other)
    assert (term_of(one) == term_of(other)) == (one == other)


@given(st.text(), st.text())
def test_terms_of_texts_lie_in_the_order_of_their_code_points(one, other):
    assert (term_of(one) < term_of(other)) == (one < other)


@given(st.datetimes(timezones=st.just(UTC)), st.integers(1, 10**9))
def test_terms_of_times_lie_in_their_order(moment, more_ms):
    try:
        later = moment + timedelta(milliseconds=more_ms)
    except OverflowError:
        return
    assert term_of(moment) < term_of(later)


def test_kinds_of_values_lie_apart():
    kinds = [10**9, "10", datetime(1970, 1, 1, tzinfo=UTC), False, True, b"\0"]
    terms = [term_of(value) for value in kinds]
    assert terms == sorted(terms)


@pytest.mark.parametrize("value", [None, {}, {"a": 1}, math.nan, Decimal("NaN"), Decimal("sNaN")])
def test_other_values_have_no_term(value):
    assert term_of(value) is None


def as_printed(number) -> Decimal:
    """Return the decimal that a number stands for. Large floats are exact integers."""
    return Decimal(repr(number) if isinstance(number, float) and abs(number) < 2**52 else number)


@pytest.mark.parametrize("seed", range(3))
def test_decimals_sort_among_integers_and_floats(seed):
    choice = random.Random(seed)
    floats = [0.0, 9.99, 0.1, 1.0, 5e-324, 1e23, 2.0**52, 2.0**52 - 0.5, 2.0**53, 1e308]
    floats += [choice.random() * 10 ** choice.randrange(-20, 20) for _ in range(60)]
    floats += [math.nextafter(each, side) for each in floats for side in (0, math.inf)]
    pool = [*floats, math.inf, 10**23, 2**53 + 1, 10**400]
    with localcontext(prec=800):
        for each in floats:
            tiny = Decimal(choice.randrange(1, 99)).scaleb(Decimal(each).adjusted() - 30)
            pool += [Decimal(each), Decimal(repr(each)), Decimal(repr(each)) + tiny]
            pool += [Decimal(repr(each)) - tiny, Decimal(repr(each)) + tiny * 10]
    texts = "1E+23 1E+400 1E+4300 1.5E+4300 1E+999999999 1E-999999999 9.990 0E-8 Infinity"
    pool += map(Decimal, texts.split())
    pool += [each.copy_negate() if isinstance(each, Decimal) else -each for each in pool]
    for one, other in pairwise(sorted(pool, key=as_printed)):
        if as_printed(one) == as_printed(other):
            assert term_of(one) == term_of(other), (one, other)
        else:
            assert term_of(one) < term_of(other), (one, other)


def test_texts_of_times_sort_chronologically_in_any_notation():
    choice, moments = random.Random(1), {}
    for _ in range(500):
        moment = datetime(choice.choice((2, 1969, 2027, 9998)), 1, 1, tzinfo=UTC)
        moment += timedelta(hours=choice.randrange(30), microseconds=choice.choice((0, 1, 500_000)))
        zone = timezone(timedelta(minutes=choice.choice((0, 0, 330, -480))))
        text = moment.astimezone(zone).isoformat(choice.choice("T "))
        moments[text.replace("+00:00", choice.choice(("Z", "", "+00:00")))] = moment
    for one, other in pairwise(sorted(moments, key=moments.get)):
        assert (parse_text(one) < parse_text(other)) == (moments[one] < moments[other])
        assert (parse_text(one) == parse_text(other)) == (moments[one] == moments[other])


@pytest.mark.parametrize("text", ["0001-01-01T00:00:00+02:00", "9999-12-31T23:59:59-02:00"])
def test_a_time_at_the_end_of_the_calendar_is_parsed(text):
    assert isinstance(parse_text(text), TimeText)


@pytest.mark.parametrize(
    "text",
    ["", "-", "01234", "1_000", "1.", " 1", "1\n", "NaN", "1e" + "9" * 30, "2027-13-01", "1٢"],
)
def test_other_texts_are_neither_numbers_nor_times(text):
    assert parse_text(text) is None
