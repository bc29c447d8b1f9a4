"""Groups that are too large or too busy are named once, with what to do."""

from __future__ import annotations

import pytest

from builders import build_activity_meter
from dynamo_py.server.clients.activity import SAMPLE_EVERY_STEPS
from dynamo_py.server.clients.group_warnings import ADVICE, GroupWarnings
from dynamo_py.server.diagnosis.rules.clients import HOT_GROUP_PER_S
from dynamo_py.server.diagnosis.rules.data import LARGE_GROUP_KEYS
from dynamo_py.wire.client.activity import PAST_STEP_S
from dynamo_py.wire.client.values import Fetched, Get, Quorum

ANN = b"sorted/orders\0ann"


@pytest.mark.parametrize(
    ("keys", "per_s", "all_per_s", "named"),
    [
        (LARGE_GROUP_KEYS - 1, HOT_GROUP_PER_S - 1, HOT_GROUP_PER_S, []),
        (LARGE_GROUP_KEYS, 0, HOT_GROUP_PER_S, ["a group is very large"]),
        (1, HOT_GROUP_PER_S, HOT_GROUP_PER_S, ["a group has most requests of this node"]),
        (1, HOT_GROUP_PER_S, 3 * HOT_GROUP_PER_S, []),
    ],
)
def test_a_group_is_named_once_it_is_too_large_or_too_busy(caplog, keys, per_s, all_per_s, named):
    warnings = GroupWarnings()
    for _ in range(3):
        warnings.update([(ANN, keys)], [(ANN, per_s)], all_per_s)
    assert [what for what in named if what not in caplog.text] == []
    assert len(caplog.records) == len(named)
    assert (ADVICE in caplog.text) == bool(named)
    assert warnings.metrics() == {"busiest_group_requests_per_second": per_s}


def test_groups_are_counted_for_one_step_of_a_minute_though_nobody_asks(caplog):
    now_s = 0.0
    meter = build_activity_meter(lambda: now_s, largest_groups=lambda count: [(ANN, 9000)])
    assert meter.metrics()["largest_group_keys"] == 9000, "without waiting for a sample"
    watched = []
    for _ in range(2 * SAMPLE_EVERY_STEPS + 1):
        now_s += PAST_STEP_S
        meter.record_answered(0, 0)
        watched.append(meter.is_watched)
        if meter.is_watched:
            for number in range(HOT_GROUP_PER_S * PAST_STEP_S):
                get = Get(ANN + b"/%d" % (number % 7), Quorum(), 0)
                meter.record(get, Fetched(b"record", 0, [], False, 0), 0.001)
    assert watched.count(True) < 6
    assert meter.metrics()["busiest_group_requests_per_second"] == HOT_GROUP_PER_S
    assert caplog.text.count("most requests") == 1
    (found,) = meter.report("n1", 0).nodes
    assert found.large_groups == [(ANN, 9000)]
