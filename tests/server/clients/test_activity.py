"""What a node tells of its clients' requests, and when it measures them."""

from __future__ import annotations

import pytest

from builders import build_activity_meter
from dynamo_py.errors import QuorumNotMet
from dynamo_py.requests.coordinator.slow_requests import SLOW_S, Timeline
from dynamo_py.server.clients.activity import (
    KEYS_MAX,
    SHOWN_MAX,
    WATCHED_S,
    WINDOW_S,
)
from dynamo_py.wire.client.activity import PAST_STEPS_MAX, KeyClient, KeyFigure
from dynamo_py.wire.client.values import Fetched, Get, Put, Quorum, Stored
from object_graph import long_strings

GET = Get(b"b\0k", Quorum(), 0)
PUT = Put(b"b\0k", b"value", b"", b"w" * 16, 0, Quorum(), 0)
STORED = Stored(b"", [], [], False, 1, 0)
FOUND = Fetched(b"record", 0, [], False, 0)


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


def test_requests_are_measured_only_while_someone_asks(clock):
    meter = build_activity_meter(clock)
    assert not meter.is_watched
    meter.report("n1", 0)
    assert meter.is_watched
    clock.now_s += WATCHED_S + 1
    meter.record(GET, FOUND, 0.001)
    assert not meter.is_watched


def test_figures_cover_the_present_window_and_the_one_before(clock):
    meter = build_activity_meter(clock)
    meter.report("n1", 0)
    for _ in range(3):
        clock.now_s += WINDOW_S
        meter.record(GET, FOUND, 0.001)
        (found,) = meter.report("n1", 2).nodes
    assert (found.node, found.window_ms, found.in_flight) == ("n1", 2 * WINDOW_S * 1000, 2)
    ((latency_us, count),) = found.gets
    assert count == 2
    assert latency_us == pytest.approx(1000, rel=0.1)
    assert found.hot == [KeyFigure(GET.key, 2)]


def test_the_largest_values_and_the_keys_with_most_values_come_first(clock):
    meter = build_activity_meter(clock, conflicts={b"b\0two": 2, b"b\0many": 40})
    meter.record(PUT, STORED, 0.1)
    meter.record_size(b"b\0large", 300_000)
    (found,) = meter.report("n1", 0).nodes
    assert found.large == [KeyFigure(b"b\0large", 300_000), KeyFigure(PUT.key, 5)]
    assert found.siblings == [KeyFigure(b"b\0many", 40), KeyFigure(b"b\0two", 2)]


def test_errors_are_counted_by_kind_with_the_last_message(clock):
    meter = build_activity_meter(clock)
    for text in ("first", "last"):
        meter.record_error(QuorumNotMet(text, required=2))
    clock.now_s += 1
    (error,) = meter.report("n1", 0).nodes[0].errors
    assert error == ("QuorumNotMet", 2, "last", 1000)
    assert meter.errors == 2


def test_a_slow_request_is_shown_once_with_the_time_of_each_stage(clock):
    meter = build_activity_meter(clock)
    line = Timeline("put", clock)
    clock.now_s += SLOW_S
    line.mark("stored", b"\1")
    clock.now_s += 1
    line.mark("answered")
    meter.slow.record([b"b\0k", b"b\0l"], line)
    (found,) = meter.report("n1", 0).nodes[0].slow
    assert found.stages == [("01 stored", 50_000), ("answered", 1_000_000)]


def test_the_number_of_keys_and_slow_requests_is_bounded(clock):
    meter = build_activity_meter(clock)
    meter.report("n1", 0)
    for number in range(KEYS_MAX + 10):
        meter.record(Get(b"b\0%d" % number, Quorum(), 0), FOUND, 0.001)
    meter._check()
    assert len(meter.report("n1", 0).nodes[0].hot) == SHOWN_MAX


def test_a_busy_long_key_is_reported_although_few_long_keys_are_kept(clock, monkeypatch):
    monkeypatch.setattr("dynamo_py.runtime.observability.rankings.KEYS_BYTES_MAX", 4000)
    meter, client = build_activity_meter(clock), ("ann", "host")
    meter.report("n1", 0)
    busy, *others = (b"b\0%998d" % number for number in range(50))
    for other in others:
        for key in (busy, busy, other):
            meter.record_client(client, Get(key, Quorum(), 0), STORED, 0.001)
            meter.record(Get(key, Quorum(), 0), STORED, 0.001)
            meter.sibling_writers.record(key, client, 9 if key == busy else 2)
    (found,) = meter.report("n1", 0).nodes
    assert found.hot[0] == KeyFigure(busy, 98)
    assert found.hot_clients[0] == KeyClient(busy, *client, 98)
    assert found.sibling_writers[0] == KeyClient(busy, *client, 9)
    assert long_strings({"meter": meter}, 1000).total() <= 2 * 4


def test_the_past_is_counted_also_while_nobody_asks(clock):
    meter = build_activity_meter(clock)
    for answered in range(PAST_STEPS_MAX + 2):
        meter.record_answered(3 * answered, answered)
    (found,) = meter.report("n1", 0).nodes
    assert found.past == [(3, 1)] * PAST_STEPS_MAX
