"""The window grows with timely acknowledgements; the rate follows the latest events."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.background.repair.hinted_handoff.flow_control import (
    ACK_S_GOOD,
    BYTES_MAX,
    RATE_S,
    WINDOW_FIRST,
    WINDOW_MAX,
    Rate,
    Window,
)


def round_of(window: Window, latency_s: float) -> None:
    """Fill the window, and acknowledge everything."""
    count = 0
    while window.can_send(1):
        window.sent(1)
        count += 1
    for _ in range(count):
        window.acked(1, latency_s)


def test_the_window_grows_by_about_one_a_round_up_to_its_bound():
    window = Window()
    round_of(window, 0.001)
    assert window.size == pytest.approx(WINDOW_FIRST + 1, abs=0.2)
    for _ in range(1000):
        round_of(window, 0.001)
    assert window.size == WINDOW_MAX
    window._check()


def test_slow_acknowledgements_do_not_grow_the_window():
    window = Window()
    round_of(window, ACK_S_GOOD * 1.1)
    assert window.size == WINDOW_FIRST


def test_a_failure_halves_the_window_down_to_one_request():
    window = Window()
    for expected in (2.0, 1.0, 1.0):
        window.sent(1)
        window.failed(1)
        assert window.size == expected
    assert window.can_send(1)
    window.sent(1)
    assert not window.can_send(1)


def test_a_released_request_makes_room_and_leaves_the_size():
    window = Window()
    window.sent(1)
    window.released(1)
    assert (window.size, window.in_flight) == (WINDOW_FIRST, 0)


def test_bytes_in_flight_are_bounded_and_a_large_record_goes_alone():
    window = Window()
    window.sent(BYTES_MAX)
    assert not window.can_send(1)
    window.acked(BYTES_MAX, 0)
    assert window.can_send(BYTES_MAX * 4)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(["sent", "acked", "failed", "released"]), st.floats(0, 1)))
)
def test_the_window_stays_within_its_bounds(steps):
    window = Window()
    for what, latency_s in steps:
        if what == "sent":
            window.sent(10)
        elif window.in_flight:
            match what:
                case "acked":
                    window.acked(10, latency_s)
                case "failed":
                    window.failed(10)
                case "released":
                    window.released(10)
        window._check()


def test_a_rate_is_right_from_its_first_seconds_and_after_a_pause():
    rate = Rate()
    for started_s in (0, 1000):
        for step in range(200):
            rate.record(started_s + step * 0.01)
        assert rate.per_second(started_s + 1.99) == pytest.approx(100, rel=0.05)


def test_a_rate_decays_to_zero_once_events_stop():
    rate = Rate()
    assert rate.per_second(0) == 0
    for step in range(1000):
        rate.record(step * 0.1)
    assert rate.per_second(99.9) == pytest.approx(10, rel=0.05)
    assert rate.per_second(99.9 + RATE_S * 10) < 0.01
