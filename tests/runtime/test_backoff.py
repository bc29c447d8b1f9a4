"""A backoff doubles its pause up to a maximum, until it is reset."""

from __future__ import annotations

from dynamo_py.runtime.backoff import Backoff


def pauses(backoff: Backoff, count: int) -> list[float]:
    return [backoff.take_pause_s() for _ in range(count)]


def test_the_pauses_double_up_to_the_maximum():
    assert pauses(Backoff(0.5, 3), 5) == [0.5, 1, 2, 3, 3]


def test_without_a_maximum_the_pauses_keep_doubling():
    assert pauses(Backoff(1), 40) == [2**n for n in range(40)]


def test_reading_the_pause_does_not_change_it():
    backoff = Backoff(1, 8)
    backoff.double()
    assert [backoff.pause_s, backoff.pause_s] == [2, 2]


def test_a_reset_starts_the_sequence_again():
    backoff = Backoff(1, 8)
    before = pauses(backoff, 6)
    backoff.reset()
    assert pauses(backoff, 6) == before


def test_thousands_of_failures_do_not_overflow():
    assert pauses(Backoff(0.05, 0.4), 5000)[-1] == 0.4
