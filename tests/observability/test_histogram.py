"""Durations counted by steps."""

from __future__ import annotations

import pytest

from dynamo_py.runtime.observability.histogram import BOUNDS_S, Histogram


def test_a_duration_counts_in_the_first_step_whose_bound_it_does_not_exceed():
    histogram = Histogram()
    for duration_s in (0.0, BOUNDS_S[0], BOUNDS_S[0] * 1.01, BOUNDS_S[-1], BOUNDS_S[-1] * 1.01):
        histogram.count(duration_s)
    assert histogram.counts == [2, 1, *[0] * (len(BOUNDS_S) - 3), 1, 1]
    assert histogram.total == 5
    assert histogram.sum_s == pytest.approx(2.01 * (BOUNDS_S[0] + BOUNDS_S[-1]))
