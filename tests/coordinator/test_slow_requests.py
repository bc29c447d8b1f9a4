"""The memory of slow requests: the last one of each key, and of so many keys."""

from __future__ import annotations

from dynamo_py.requests.coordinator.slow_requests import KEYS_MAX, SLOW_S, SlowRequests, Timeline


def trail_of(took_s: float, *, what: str = "get") -> Timeline:
    now = iter((10.0, 10.0 + took_s))
    trail = Timeline(what, lambda: next(now))
    trail.mark("answered", b"n" * 16)
    return trail


def test_only_slow_requests_are_kept():
    slow = SlowRequests()
    slow.record([b"fast"], trail_of(SLOW_S / 2))
    slow.record([b"slow"], trail_of(SLOW_S * 2))
    assert slow.find(b"fast") is None
    assert slow.find(b"slow") is not None


def test_the_last_slow_request_of_a_key_is_kept():
    slow = SlowRequests()
    slow.record([b"k"], trail_of(1))
    last = trail_of(2)
    slow.record([b"k"], last)
    assert slow.find(b"k") is last


def test_a_bounded_number_of_keys_is_kept_the_latest():
    slow = SlowRequests()
    for k in range(KEYS_MAX + 1):
        slow.record([b"%d" % k], trail_of(1))
    slow._check()
    assert slow.find(b"0") is None
    assert slow.find(b"%d" % KEYS_MAX) is not None


def test_a_timeline_names_each_step_with_its_node_and_time():
    (line,) = trail_of(0.25, what="put").lines(lambda node: "n1")
    assert line.split() == ["250.0", "ms", "put:", "n1", "answered"]


def test_a_timeline_without_steps_took_no_time():
    assert Timeline("get", lambda: 1.0).took_s == 0
