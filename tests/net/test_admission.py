"""The admission policy, as one table per check."""

from __future__ import annotations

import pytest

from dynamo_py.config import LARGE_VALUE_BYTES
from dynamo_py.errors import DynamoError
from dynamo_py.net.admission import (
    ANY_TIMEOUT_MS,
    BACKLOG_BYTES,
    WINDOW_AT_REST,
    WINDOW_MIN,
    Admission,
    RequestWindow,
    SenderBacklog,
    after_socket_wait,
    before_upload_wait,
)

ADMITTED = None
FULL = (
    "Overloaded: {} requests are in flight here, the most that may (server.client_requests_max):"
    " try again"
)
BEHIND = "Overloaded: this node has more than it can serve in time: try again"
HELD_UP = (
    "Overloaded: held up for half of its time, since this node has more than it can serve: try"
    " again"
)
UPLOADS = "Overloaded: 1024 clients wait here to send large values, the most that may: try again"


def verdict(error: DynamoError | None) -> str | None:
    if error is None:
        return ADMITTED
    assert error.outcome == "not_applied"
    return f"{type(error).__name__}: {error.message}"


@pytest.mark.parametrize(
    ("in_flight", "queue_wait_s", "socket_wait_ms", "expected"),
    [
        (9, 0.0, 0, ADMITTED),
        (9, 0.02, 0, ADMITTED),
        (9, 0.5, 0, (1500, BEHIND)),
        (9, 0.0, 600, (1200, BEHIND)),
        (9, 0.5, 600, (1500, BEHIND)),
        (9, 0.5, 800, (1600, BEHIND)),
        (10, 0.0, 0, (ANY_TIMEOUT_MS, FULL.format(10))),
        (10, 0.5, 600, (ANY_TIMEOUT_MS, FULL.format(10))),
    ],
)
def test_before_decoding_the_wait_decides_which_timeouts_are_too_short(
    in_flight, queue_wait_s, socket_wait_ms, expected
):
    cutoff = Admission(10).before_decoding(in_flight, True, queue_wait_s, socket_wait_ms)
    assert (cutoff and (cutoff.timeout_ms, verdict(cutoff.error))) == expected


@pytest.mark.parametrize(
    ("state", "in_flight", "keys", "admin", "own"),
    [
        ("", 9, ADMITTED, ADMITTED, ADMITTED),
        ("", 10, FULL.format(10), ADMITTED, FULL.format(10)),
        ("", 19, FULL.format(10), ADMITTED, FULL.format(10)),
        ("", 20, FULL.format(10), FULL.format(20), FULL.format(10)),
        ("drained", 0, "NodeUnavailable: drained", ADMITTED, ADMITTED),
        ("shortage", 0, "Overloaded: shortage", ADMITTED, ADMITTED),
        ("drained shortage", 0, "NodeUnavailable: drained", ADMITTED, ADMITTED),
        ("drained", 10, FULL.format(10), ADMITTED, FULL.format(10)),
        ("stopping drained", 20, *["Overloaded: stopping"] * 3),
        ("starting", 0, *["Overloaded: this node is starting: ask another one"] * 3),
    ],
)
def test_on_arrival_the_state_and_the_load_decide_for_each_kind(state, in_flight, keys, admin, own):
    admission = Admission(10, **{name: name for name in state.split() if name != "starting"})
    found = [
        verdict(admission.on_arrival(kind, in_flight, state != "starting"))
        for kind in ("keys", "admin", "own")
    ]
    assert found == [keys, admin, own]


@pytest.mark.parametrize(
    ("waited_ms", "size_bytes", "read_bytes", "expected"),
    [
        (501, 100, BACKLOG_BYTES, HELD_UP),
        (500, 100, BACKLOG_BYTES, ADMITTED),
        (501, 100, BACKLOG_BYTES - 1, ADMITTED),
        (501, LARGE_VALUE_BYTES, BACKLOG_BYTES, ADMITTED),
    ],
)
def test_a_small_request_is_rejected_after_half_of_its_timeout_in_a_backlog(
    waited_ms, size_bytes, read_bytes, expected
):
    error = after_socket_wait(waited_ms, 1000, size_bytes=size_bytes, read_bytes=read_bytes)
    assert verdict(error) == expected


@pytest.mark.parametrize(("waiting", "expected"), [(1023, ADMITTED), (1024, UPLOADS)])
def test_the_queue_for_uploads_is_bounded(waiting, expected):
    assert verdict(before_upload_wait(waiting)) == expected


def saturated(window, *, rate, lag_s, seconds, from_s=0):
    """Keep ``window`` full, while ``rate`` requests finish per second."""
    for step in range(1, 10 * seconds + 1):
        room = int(window.size) - window.running
        window.running += room
        window.started += room + rate // 10
        window.adjust(from_s + step / 10, lag_s)
    return window


@pytest.mark.parametrize(("rate", "size"), [(10, 16), (200, WINDOW_MIN), (10_000, 1500)])
def test_with_lag_a_window_holds_only_the_work_of_a_moment(rate, size):
    window = saturated(RequestWindow(), rate=rate, lag_s=0.0, seconds=1)
    assert window.size > 4096, "without lag, slow requests are only waiting for something"
    saturated(window, rate=rate, lag_s=0.1, seconds=3, from_s=1)
    assert window.size == pytest.approx(size, rel=0.01)


def test_an_unused_window_returns_to_its_size_at_rest():
    window = saturated(RequestWindow(), rate=10_000, lag_s=0.1, seconds=1)
    window.running = 0
    for step in range(11, 50):
        window.adjust(step / 10, 0.0)
    assert window.is_at_rest(5.0)
    assert window.size == WINDOW_AT_REST


def test_a_backlog_predicts_the_wait_from_its_recent_rate():
    backlog = SenderBacklog(0.0)
    backlog.waiting = 100
    backlog.expired = 1
    assert backlog.expected_wait_s(0.5, is_nearly_full=False) == 0
    backlog.expired = 20
    for at_s in [step / 1000 for step in range(5000)] + [5 + step / 50 for step in range(500)]:
        backlog.record_start(at_s)
    assert backlog.expected_wait_s(15.0, is_nearly_full=False) == pytest.approx(2.0, rel=0.1)
    assert backlog.expected_wait_s(15.0, is_nearly_full=True) == float("inf")
