"""The simulated rows of `bench.partitions`."""

from __future__ import annotations

import pytest

from bench import partition_requests


@pytest.mark.slow
def test_the_traffic_of_calls_on_ten_keys_hardly_depends_on_the_partitions(monkeypatch):
    monkeypatch.setattr(partition_requests, "LARGE_KEYS", 300)
    monkeypatch.setattr(partition_requests, "REPEATS", 1)
    few, many = (partition_requests.measure_calls(3, count, seed=0) for count in (64, 1024))
    for name in partition_requests.CALLS:
        assert many[name][0].messages.total() <= 2 * few[name][0].messages.total(), name
        assert many[name][0].bytes.total() <= 2 * few[name][0].bytes.total(), name
