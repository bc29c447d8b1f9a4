"""When to dial what: the rules beside a dumb model of them, on a clock that the tests set."""

from __future__ import annotations

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.errors import NodeUnavailable, PermissionDenied
from dynamo_py.net.links.dialing import (
    BACKOFF_FIRST_S,
    BACKOFF_MAX_S,
    NEXT_ENDPOINT_S,
    OVERDUE_AFTER_S,
    REFUSED_MAX_S,
    Dialer,
    HappyEyeballs,
)
from dynamo_py.net.tcp.sockets import Endpoint, HandshakeRefused
from dynamo_py.wire.handshake import HANDSHAKE_S

GONE, DENIED = NodeUnavailable("connection refused"), PermissionDenied("nobody knows you")
TOO_MANY = HandshakeRefused("this is one of too many")


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def dialer(clock) -> Dialer:
    return Dialer(clock, Random(1))


# --- one attempt ----------------------------------------------------------------------------------

SPANS_S = st.sampled_from([0.0, 0.1, 0.4, 0.5, 0.6, 1.2, 7.0])
PLACES = st.lists(st.tuples(SPANS_S, st.booleans()), min_size=1, max_size=6)
"""For each place: after how long it ends, and whether with an answer."""


def dialed(places: list[tuple[float, bool]]) -> tuple[list[float], float]:
    """When each place is dialed, and when the first answer is there: a dumb model."""
    begun = [0.0]
    while True:
        ends = [(at + took_s, ok) for at, (took_s, ok) in zip(begun, places, strict=False)]
        answered_s = min((end for end, ok in ends if ok), default=math.inf)
        failed = [end for end, ok in ends if not ok and end > begun[-1]]
        next_s = min([begun[-1] + NEXT_ENDPOINT_S, *failed])
        if next_s > answered_s or len(begun) == len(places):
            return begun, answered_s
        begun.append(next_s)


@given(PLACES)
def test_places_are_dialed_one_after_the_other_until_one_answers(drawn):
    # No two events at the same moment, whose order would not be known.
    places = [(took_s + 2**number / 1000, ok) for number, (took_s, ok) in enumerate(drawn)]
    clock = Clock()
    attempt = HappyEyeballs(range(len(places)), clock)
    running: dict[int, float] = {}
    begun, answered_s = [], math.inf
    while answered_s == math.inf and (running or len(begun) < len(places)):
        while (place := attempt.next()) is not None:
            begun.append(clock.now)
            running[place] = clock.now + places[place][0]
        first = min(running, key=running.__getitem__)
        if running[first] > clock.now + attempt.wait_s:
            clock.now += attempt.wait_s
            continue
        clock.now = running.pop(first)
        if places[first][1]:
            answered_s = clock.now
        else:
            attempt.failed(GONE)
    expected_begun, expected_answered_s = dialed(places)
    assert begun == pytest.approx(expected_begun)
    assert answered_s == pytest.approx(expected_answered_s)


@pytest.mark.parametrize("errors", [[GONE, DENIED, GONE], [DENIED, GONE, GONE]])
def test_if_all_places_fail_the_error_is_what_a_node_has_said(clock, errors):
    attempt = HappyEyeballs(errors, clock)
    for error in errors:
        assert attempt.next() is error
        attempt.failed(error)
    with pytest.raises(PermissionDenied):
        attempt.next()


def test_the_place_that_has_answered_last_is_dialed_first(dialer):
    places = [Endpoint("store:1", f"10.0.0.{number}") for number in range(4)]
    assert dialer.found(places) == places
    dialer.made(places[2])
    assert [each.numeric_host[-1] for each in dialer.found(places)] == ["2", "0", "1", "3"]


# --- one address ----------------------------------------------------------------------------------

EVENTS = st.lists(st.tuples(st.sampled_from([GONE, DENIED, TOO_MANY, None]), SPANS_S), max_size=40)


@given(EVENTS, st.randoms(use_true_random=False))
def test_pauses_grow_with_failures_in_a_row_and_stay_within_their_bounds(events, random):
    clock = Clock()
    dialer, whole_s = Dialer(clock, Random(random.getrandbits(64))), BACKOFF_FIRST_S
    assert dialer.pause_s == 0
    for error, took_s in events:
        begun = clock.now
        dialer.start_attempt()
        dialer.found(["n1:1"])
        clock.now += took_s
        if error is None:
            dialer.made("n1:1")
            assert (dialer.reason, dialer.refusal) == (None, None)
            dialer.lost("gone")
            whole_s, since_s = BACKOFF_FIRST_S, begun
        else:
            dialer.failed(error)
            assert dialer.refusal is (error if error is DENIED else None)
            if error is TOO_MANY:
                whole_s, since_s = min(whole_s * 4, REFUSED_MAX_S), clock.now
            else:
                whole_s, since_s = min(whole_s * 2, BACKOFF_MAX_S), begun
        assert dialer.reason is not None
        ends_s = clock.now + dialer.pause_s
        assert clock.now <= ends_s <= max(clock.now, since_s + whole_s)
        assert ends_s >= since_s + whole_s / 2 - 1e-6
        clock.now = ends_s


@pytest.mark.parametrize(("error", "is_new"), [(GONE, False), (DENIED, False), (TOO_MANY, True)])
def test_an_address_is_new_until_something_speaks_against_its_node(dialer, clock, error, is_new):
    dialer.start_attempt()
    assert dialer.is_new
    dialer.failed(error)
    assert dialer.is_new == is_new
    clock.now += HANDSHAKE_S
    dialer.failed(error)
    assert not dialer.is_new


def test_another_attempt_is_due_once_the_last_has_dialed_in_vain(dialer, clock):
    dialer.start_attempt()
    clock.now += 60
    assert not dialer.is_overdue, "a slow name server is not asked twice"
    dialer.found(["n1:1"])
    assert not dialer.is_overdue
    clock.now += 2 * OVERDUE_AFTER_S
    assert dialer.is_overdue
    dialer.made("n1:1")
    assert not dialer.is_overdue


def test_each_replaced_attempt_gives_the_next_one_twice_as_long(dialer, clock):
    for factor in (1, 2, 4):
        dialer.start_attempt()
        dialer.found(["n1:1"])
        clock.now += 0.9 * factor * OVERDUE_AFTER_S
        assert not dialer.is_overdue
        clock.now += 0.2 * factor * OVERDUE_AFTER_S
        assert dialer.is_overdue
    dialer.failed(NodeUnavailable("no answer"))
    dialer.start_attempt()
    dialer.found(["n1:1"])
    clock.now += 1.1 * OVERDUE_AFTER_S
    assert dialer.is_overdue


def test_an_address_that_was_given_up_is_never_dialed(dialer: Dialer):
    dialer.give_up("it is not known")
    assert (dialer.pause_s, dialer.is_new, dialer.reason) == (math.inf, False, "it is not known")
