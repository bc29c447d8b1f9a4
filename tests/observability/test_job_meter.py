"""A job's estimate follows its recent progress."""

from __future__ import annotations

import pytest

from dyn_cli.framework.estimates import rate_and_time_left
from dynamo_py.runtime.observability.job_meter import JobMeter


@pytest.mark.parametrize(
    ("every_10_s", "text"),
    [
        pytest.param([900, 900], "", id="no progress"),
        pytest.param([500, 400, 300], ", 10 keys/s, about 30 s left", id="steady"),
        pytest.param([500, 300, 400], ", 10 keys/s, about 40 s left", id="new work"),
        pytest.param([9000, *range(100, 20, -10)], ", 60 keys/min, about 30 s left", id="slower"),
        pytest.param([30, 20] + [10] * 11, "", id="stalled"),
        pytest.param([13] * 30 + [12] * 31, ", 6 keys/h, about 2 h left", id="large units"),
    ],
)
def test_the_estimate_follows_the_recent_rate(every_10_s, text):
    meter = JobMeter()
    for step, left in enumerate(every_10_s):
        meter.record(left, 10.0 * step)
    assert rate_and_time_left(meter.per_s, "key", meter.left_s) == text
